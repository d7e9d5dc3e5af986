//! The files that the tests of one run of `cargo lab test` share. They come from its programs, so the next run makes them again.

use anyhow::{Context as _, Result};
use std::path::{Path, PathBuf};

use crate::cache;

/// The variable in which the suite names their directory.
pub const VARIABLE: &str = "OVERLAY_TEST_FILES";
/// The directory in it that has the files of a release. The suite packs them before the tests.
pub const PACKAGES: &str = "packages";

/// The directory with the packages of the programs under test.
pub fn packages() -> Result<PathBuf> {
    Ok(directory()?.join(PACKAGES))
}

/// The directory that `make` fills for the first test that asks. The others wait for it.
pub fn once(name: &str, make: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    cache::once_in(&directory()?, name, (), make)
}

fn directory() -> Result<PathBuf> {
    let directory = std::env::var_os(VARIABLE).map(PathBuf::from);
    directory.context("this test needs the packages that the suite builds\nnext: run it with `cargo lab test`")
}
