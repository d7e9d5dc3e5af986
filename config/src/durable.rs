//! Replaces state files atomically: after a crash at any point, a file holds either the old bytes or the new ones. All
//! state files are replaced this way.
//!
//! The new bytes go to a temporary file in the same directory, which is synced and renamed; then the directory is synced.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, Mode, OFlags, fsync, openat, renameat, unlinkat};
use rustix::io::Errno;

/// Whether another process owns the state files.
static IS_FORBIDDEN: AtomicBool = AtomicBool::new(false);

/// A replacement that takes so long is remembered.
const SLOW_WRITE: Duration = Duration::from_secs(1);

static WRITES: Mutex<WriteTracker> = Mutex::new(WriteTracker { started: Vec::new(), last_slow: None });

struct WriteTracker {
    /// The start of each replacement that is under way.
    started: Vec<Instant>,
    last_slow: Option<(Instant, Duration)>,
}

/// A replacement that is under way.
struct TimedWrite(Instant);

impl TimedWrite {
    fn start() -> Self {
        let now = Instant::now();
        writes().started.push(now);
        Self(now)
    }
}

impl Drop for TimedWrite {
    fn drop(&mut self) {
        let mut writes = writes();
        if let Some(at) = writes.started.iter().position(|start| *start == self.0) {
            writes.started.swap_remove(at);
        }
        if self.0.elapsed() >= SLOW_WRITE {
            writes.last_slow = Some((Instant::now(), self.0.elapsed()));
        }
    }
}

fn writes() -> MutexGuard<'static, WriteTracker> {
    WRITES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The age of the oldest replacement that is under way in this process.
#[must_use]
pub fn oldest_write() -> Option<Duration> {
    writes().started.iter().min().map(Instant::elapsed)
}

/// The end and the duration of the last replacement that took a second or more.
#[must_use]
pub fn last_slow_write() -> Option<(Instant, Duration)> {
    writes().last_slow
}

/// Makes every replacement in this process fail. During a take-over, only one of the two daemons may write.
pub fn forbid_writes() {
    IS_FORBIDDEN.store(true, Ordering::SeqCst);
}

/// Undoes [`forbid_writes`].
pub fn allow_writes() {
    IS_FORBIDDEN.store(false, Ordering::SeqCst);
}

/// Whether [`forbid_writes`] is active.
#[must_use]
pub fn are_writes_forbidden() -> bool {
    IS_FORBIDDEN.load(Ordering::SeqCst)
}

/// A file that is about to be replaced.
#[derive(Debug, Clone, Copy)]
pub struct FileReplacement<'a> {
    /// The directory that holds it.
    pub directory: BorrowedFd<'a>,
    /// Its name there.
    pub name: &'a OsStr,
    /// The name that the new file has until it is complete.
    pub temporary: &'a OsStr,
    /// The new file's permissions, before the umask.
    pub mode: u32,
}

impl FileReplacement<'_> {
    /// Replaces the file by what `fill` writes, and returns what `fill` returned.
    ///
    /// # Errors
    /// When `fill` or the system fails. The old file is still in place then, unless only the last sync failed.
    pub fn write<T>(self, fill: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
        let Self { directory, name, temporary, mode } = self;
        if are_writes_forbidden() {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "it is written once the take-over has ended"));
        }
        let _timed = TimedWrite::start();
        let write = || {
            // A file left by a crash could be a link that someone else planted, so never write through it.
            match unlinkat(directory, temporary, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let mut file = File::from(openat(directory, temporary, flags, Mode::from_raw_mode(mode))?);
            let filled = fill(&mut file)?;
            file.sync_all()?;
            renameat(directory, temporary, directory, name)?;
            fsync(directory)?;
            Ok(filled)
        };
        // A partial file only wastes space. If it cannot be removed now, the next attempt tries again.
        write().inspect_err(|_| unlinkat(directory, temporary, AtFlags::empty()).unwrap_or(()))
    }
}

/// Replaces a file given by path. The temporary file has `extension` in place of the file's own.
///
/// # Errors
/// As for [`FileReplacement::write`], or when the path names no file in a directory.
pub fn replace<T>(
    path: &Path,
    extension: &str,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<T>,
) -> io::Result<T> {
    let temporary = path.with_extension(extension);
    let (Some(parent), Some(name), Some(temporary)) = (path.parent(), path.file_name(), temporary.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    FileReplacement { directory: File::open(parent)?.as_fd(), name, temporary, mode }.write(fill)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;

    use super::*;

    #[test]
    fn failed_write_keeps_the_old_file_and_a_planted_link_is_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let [path, temporary, victim] = ["state", "state.new", "victim"].map(|name| directory.path().join(name));
        fs::write(&victim, "theirs").unwrap();
        std::os::unix::fs::symlink(&victim, &temporary).unwrap();
        replace(&path, "new", 0o600, |file| file.write_all(b"old")).unwrap();
        let half = |file: &mut File| file.write_all(b"ne").and(Err::<(), _>(io::ErrorKind::StorageFull.into()));
        assert_eq!(replace(&path, "new", 0o600, half).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!([&path, &victim].map(|file| fs::read_to_string(file).unwrap()), ["old", "theirs"]);
        assert!(!temporary.exists());
    }
}
