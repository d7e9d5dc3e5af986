//! The packages that tests install on booted machines.

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, Result, bail};
use overlay_netns_harness::run_files;
use overlay_packaging::platform::Architecture;

/// The variable that names a directory with a release's files, to use instead of the development build.
const RELEASE: &str = "OVERLAY_RELEASE_DIR";

/// The directory with the packages under test.
///
/// # Errors
/// When no release is named, and the suite has not packed one.
pub fn directory() -> Result<PathBuf> {
    env::var_os(RELEASE).map_or_else(run_files::packages, |release| Ok(release.into()))
}

/// The Debian package for this machine's architecture in a directory.
///
/// # Errors
/// When there is none.
pub fn find_debian(directory: &Path) -> Result<PathBuf> {
    find(directory, &format!("_{}.deb", Architecture::OWN.debian_name()))
}

/// Puts the Debian package into a directory.
///
/// # Errors
/// When there is none, or it cannot be copied.
pub fn download(destination: &Path) -> Result<()> {
    let package = find_debian(&directory()?)?;
    fs::copy(&package, destination.join(package.file_name().unwrap_or_default()))?;
    Ok(())
}

/// The only file in a directory whose name has this ending.
///
/// # Errors
/// When there is none, or more than one.
pub fn find(directory: &Path, ending: &str) -> Result<PathBuf> {
    let files = fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))?;
    let mut found: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
    found.retain(|file| file.to_string_lossy().ends_with(ending));

    match found.as_slice() {
        [only] => Ok(only.clone()),
        _ => bail!("{} must have exactly one file that ends with {ending}", directory.display()),
    }
}
