//! A file mapped into memory, so that what workers store there outlives the process without a system call.

#![allow(unsafe_code)]

use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::AtomicU64;

use overlay_dataplane::service::PersistentMemory;
use rustix::fs::{FallocateFlags, fallocate};

/// The mapping. The file stays when it is dropped.
#[derive(Debug)]
pub struct MappedFile {
    start: *mut AtomicU64,
    words: usize,
}

// SAFETY: the memory is used only through atomics, and is unmapped only when the value is dropped.
unsafe impl Send for MappedFile {}
// SAFETY: as above.
unsafe impl Sync for MappedFile {}

impl MappedFile {
    /// Maps a file of this many words. One that is missing or has another size begins as zeros.
    ///
    /// # Errors
    /// When the file cannot be made, or its file system has no room for it.
    pub fn open(path: &Path, words: usize) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).mode(0o600).custom_flags(libc::O_NOFOLLOW).open(path)?;
        let bytes = words * size_of::<AtomicU64>();
        if file.metadata()?.len() != bytes as u64 {
            file.set_len(0)?;
        }
        // A store to a page that the file system has no room for would end the process.
        fallocate(&file, FallocateFlags::empty(), 0, bytes as u64)?;
        let rights = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping of an open file of that length, at a place that the kernel chooses.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), bytes, rights, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { start: start.cast(), words })
    }
}

impl PersistentMemory for MappedFile {
    fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping begins at a page, has this length and lives as long as `self`. Any bits are a valid word.
        unsafe { std::slice::from_raw_parts(self.start, self.words) }
    }
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        // SAFETY: the mapping is this value's, and no reference into it is left.
        unsafe { libc::munmap(self.start.cast(), self.words * size_of::<AtomicU64>()) };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    #[test]
    fn words_outlive_the_mapping_unless_the_size_changes() {
        let place = tempfile::tempdir().unwrap();
        let open = |words| MappedFile::open(&place.path().join("words"), words).unwrap();
        open(1000).words()[999].store(7, Ordering::Relaxed);
        assert_eq!(open(1000).words()[999].load(Ordering::Relaxed), 7);
        assert_eq!(open(1001).words()[999].load(Ordering::Relaxed), 0);
    }
}
