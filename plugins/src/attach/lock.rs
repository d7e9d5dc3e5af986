//! Serialises changes to a container's namespace. Engines may attach several networks at once, and each link's setup
//! depends on the other links.
//!
//! The lock is `flock(2)` on a file that only root can open, so nothing in the container can hold it. The file is named
//! after the namespace's inode, which is the same whichever path is used, and the lock's owner removes it.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use overlay_control::api::ApiError;
use overlay_control::codes::Code;

use super::{Namespace, RUN_DIRECTORY};

/// How long to wait for the lock: enough for several calls in a row, each of which ends within 3 s.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between attempts to take the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The lock on a namespace's links, released on drop.
#[derive(Debug)]
pub struct NamespaceLock {
    lock: Option<(PathBuf, File)>,
}

impl NamespaceLock {
    /// Waits until no one else is changing the namespace. A namespace that is gone needs no lock, and a caller that
    /// cannot write to `/run` goes ahead without one.
    ///
    /// # Errors
    /// When someone else holds the lock for too long.
    pub fn take(namespace: &Namespace) -> Result<Self, ApiError> {
        Self::take_within(namespace, LOCK_TIMEOUT)
    }

    /// Like `take`, with a given timeout.
    pub(crate) fn take_within(namespace: &Namespace, timeout: Duration) -> Result<Self, ApiError> {
        Self::take_in(Path::new(RUN_DIRECTORY), namespace, timeout)
    }

    fn take_in(directory: &Path, namespace: &Namespace, timeout: Duration) -> Result<Self, ApiError> {
        let Ok(inode) = fs::metadata(namespace.path()).map(|file| file.ino()) else { return Ok(Self { lock: None }) };
        let path = directory.join(format!("{inode}.lock"));
        let end = Instant::now() + timeout;
        loop {
            let is_made = DirBuilder::new().recursive(true).mode(0o700).create(directory).is_ok();
            match try_lock(&path) {
                Ok(Some(file)) => return Ok(Self { lock: Some((path, file)) }),
                Ok(None) => {}
                // The last owner has just removed the directory.
                Err(error) if is_made && error.kind() == io::ErrorKind::NotFound => {}
                Err(_) => return Ok(Self { lock: None }),
            }
            if Instant::now() >= end {
                return Err(ApiError::new(
                    Code::Busy,
                    format!("the namespace {} is busy", namespace.path().display()),
                    format!("another process has kept it locked for {} s", timeout.as_secs()),
                    "try again; `lslocks` shows who holds the lock",
                ));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}

impl Drop for NamespaceLock {
    fn drop(&mut self) {
        if let Some((path, _still_locked)) = &self.lock {
            let _ = fs::remove_file(path);
            // Fails, as it should, while anything else is in there.
            let _ = path.parent().map(fs::remove_dir);
        }
    }
}

/// Returns the locked file, or `None` if someone else holds the lock or removed the file before we got it.
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = File::options().append(true).create(true).mode(0o600).open(path)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    Ok((file.metadata()?.nlink() > 0).then_some(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_caller_waits_for_the_first_but_nobody_waits_for_a_lock_on_the_namespace() {
        let (file, directory) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempdir().unwrap());
        let (namespace, locks) = (Namespace(file.path().to_owned()), directory.path().join("locks"));
        file.as_file().lock().unwrap();
        let take = |namespace: &Namespace| NamespaceLock::take_in(&locks, namespace, RETRY_INTERVAL);
        let first = take(&namespace).unwrap();
        assert_eq!(take(&namespace).unwrap_err().code.as_str(), Code::Busy.name());
        assert_eq!(fs::metadata(&locks).unwrap().mode() & 0o077, 0);
        drop(first);
        take(&namespace).unwrap();
        take(&Namespace::named("no-such-namespace")).unwrap();
        assert!(!locks.exists());
    }
}
