//! A disk that a test can fill.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Enough for a host's state, and quick to fill.
const SIZE_BYTES: u64 = 4 << 20;

/// A small file system in memory, mounted over a directory until this is dropped.
#[derive(Debug)]
pub struct Disk(PathBuf);

impl Disk {
    /// Mounts it. A daemon sees only the mounts that were made before its start.
    pub fn mount(directory: &Path) -> Result<Disk> {
        std::fs::create_dir_all(directory)?;
        let options = format!("size={SIZE_BYTES},mode=0700");
        let words = ["-t", "tmpfs", "-o", &options, "overlay-faults"];
        let status = Command::new("mount").args(words).arg(directory).status()?;
        ensure!(status.success(), "mounting a small file system: {status}");
        Ok(Disk(directory.to_owned()))
    }

    /// Takes all room.
    pub fn fill(&self) -> Result<()> {
        let mut file = std::fs::File::create(self.0.join("filler")).context("no room for a file to fill the disk")?;
        for size in [4096, 512, 1] {
            while file.write_all(&vec![7; size]).is_ok() {}
        }
        Ok(())
    }

    /// Gives the room back.
    pub fn free(&self) -> Result<()> {
        std::fs::remove_file(self.0.join("filler")).context("freeing the disk")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Daemons that are still there keep it until they end.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
