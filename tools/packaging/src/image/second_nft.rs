//! The image's second `nft`, which is from before release 1.1.2 if the first is from after it, and the other way round.
//!
//! `libs/plumbing/src/nft/program.rs` says why, and chooses between them.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::licences;
use super::system::Files;
use crate::binaries::target_directory;
use crate::debian::{Origin, unpack};
use crate::platform::Architecture;

/// Adds it to the tree of an image that has the files of `system`.
pub(super) fn add(tree: &Path, system: &Files, architecture: Architecture) -> Result<()> {
    let version = licences::version_of(system, "nftables")?;
    let is_old = Command::new("dpkg").args(["--compare-versions", &version, "lt", "1.1.2"]).status()?.success();
    let (suite, name) = if is_old { ("trixie", "nft-newer") } else { ("bookworm", "nft-older") };
    let files = fetch(Origin { architecture, suite: Some(suite) }, suite)?;
    let home = tree.join("usr/lib/overlay").join(name);
    ["libraries", "xtables"].iter().try_for_each(|part| fs::create_dir_all(home.join(part)))?;
    for (path, source) in files.paths().zip(files.sources()?) {
        let file = path.file_name().context("a file has a name")?.to_string_lossy();
        let place = match &*file {
            "nft" => home.join("nft"),
            _ if path.parent().is_some_and(|parent| parent.ends_with("xtables")) => home.join("xtables").join(&*file),
            _ if file.starts_with("ld-linux") => home.join("loader"),
            _ => home.join("libraries").join(&*file),
        };
        fs::copy(&source, place).with_context(|| format!("cannot copy {}", source.display()))?;
    }
    licences::copy_of_packages(&files, &home.join("doc"), &tree.join("usr/share/common-licenses"))
}

/// The packages are fetched once for each build directory.
fn fetch(origin: Origin<'_>, suite: &str) -> Result<Files> {
    let target = target_directory()?;
    let directory = target.join(format!("nft-{suite}-{}", origin.architecture.name()));
    fs::create_dir_all(&target)?;
    let lock = File::create(directory.with_extension("lock"))?;
    lock.lock()?;
    if !directory.exists() {
        let stage = tempfile::tempdir_in(&target)?;
        unpack(origin, &Files::packages(), stage.path()).context("fetching the image's second nft")?;
        fs::rename(stage.keep(), &directory)?;
    }
    Files::of_nft(origin.architecture, directory.join("root").canonicalize()?)
}
