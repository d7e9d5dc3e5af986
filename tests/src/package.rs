//! The Debian package that tests install on booted machines.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::{env, fs};

use anyhow::{Result, ensure};
use overlay_netns_harness::{Binaries, run};
use overlay_packaging::platform::Architecture;

/// The variable that names a directory with a release's files, to use instead of the development build.
const RELEASE: &str = "OVERLAY_RELEASE_DIR";

/// Writes the development build's packages of these formats, such as `tar,rpm`, into a directory.
///
/// # Errors
/// When they cannot be built.
pub fn pack(formats: &str, directory: &Path) -> Result<()> {
    let mut dist = Command::new(Binaries::for_tests()?.path("overlay-lab"));
    run(dist.args(["dist", "--dev", "--format", formats, "--out"]).arg(directory)).map(drop)
}

/// Puts the package into a directory. It is built once for all tests, and kept in memory.
///
/// # Errors
/// When it cannot be built or written.
pub fn download(directory: &Path) -> Result<()> {
    static PACKAGES: Mutex<Vec<(PathBuf, Vec<u8>)>> = Mutex::new(Vec::new());
    let mut packages = PACKAGES.lock().unwrap_or_else(PoisonError::into_inner);

    if packages.is_empty() {
        let built = tempfile::tempdir()?;
        let release = env::var_os(RELEASE).map(PathBuf::from);
        if release.is_none() {
            pack("deb", built.path())?;
        }
        let ending = format!("_{}.deb", Architecture::OWN.debian_name());
        for file in fs::read_dir(release.as_deref().unwrap_or(built.path()))? {
            let file = file?;
            if file.file_name().to_string_lossy().ends_with(&ending) {
                packages.push((file.file_name().into(), fs::read(file.path())?));
            }
        }
    }

    ensure!(packages.len() == 1, "{RELEASE} must have exactly one Debian package for this architecture");
    let (name, bytes) = &packages[0];
    Ok(fs::write(directory.join(name), bytes)?)
}
