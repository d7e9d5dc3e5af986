//! Directories of the daemon, and the locks on them.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use overlay_control::{ApiError, Code};

use crate::process::descriptors::{DescriptorLifetime, DescriptorStore};

/// How long a killed daemon's locks may outlive it. A forked child, such as `nft`, holds all its descriptors until
/// `exec`, which takes a moment on a busy host.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The retry interval for a lock.
const PAUSE: Duration = Duration::from_millis(10);

/// Takes the locks and leaves them in `descriptors`, for this daemon and its successors. So two unrelated daemons never share an interface,
/// a runtime or a state directory.
pub(super) async fn lock(paths: [PathBuf; 2], descriptors: &DescriptorStore) -> Result<(), ApiError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let mut held = Vec::new();
    for path in paths {
        let name = format!("lock:{}", path.display());
        if descriptors.get(&name, DescriptorLifetime::Daemon).is_some() {
            continue;
        }
        let opened = File::options().create(true).truncate(false).write(true).open(&path);
        // Locking needs no write access, and the daemon must also start on a read-only disk.
        let opened = opened.or_else(|error| match error.kind() {
            ErrorKind::ReadOnlyFilesystem => File::open(&path),
            _ => Err(error),
        });
        let file = opened.map_err(|error| {
            ApiError::new(
                Code::Io,
                format!("cannot open {}", path.display()),
                error.to_string(),
                "check that its directory exists and belongs to the daemon's user",
            )
        })?;
        while let Err(error) = file.try_lock() {
            if let TryLockError::Error(error) = error {
                return Err(ApiError::new(
                    Code::Io,
                    format!("cannot lock {}", path.display()),
                    error.to_string(),
                    "keep runtime and state directories on a file system of this host that has locks",
                ));
            }
            if Instant::now() >= deadline {
                return Err(ApiError::new(
                    Code::AlreadyRunning,
                    format!("another daemon holds {}", path.display()),
                    "two daemons cannot share an interface or a directory",
                    "stop the other one, or give this one its own overlay.interface and paths",
                ));
            }
            tokio::time::sleep(PAUSE).await;
        }
        held.push((name, file));
    }
    held.into_iter().for_each(|(name, file)| descriptors.keep(name, DescriptorLifetime::Daemon, file.into()));
    Ok(())
}

pub(super) fn directory(path: &Path) -> Result<(), ApiError> {
    if let Ok(target) = path.read_link()
        && !path.exists()
    {
        return Err(ApiError::new(
            Code::Io,
            format!("cannot use {}", path.display()),
            format!("it is a link to {}, which does not exist or is hidden from the daemon", target.display()),
            "mount or make that directory; under the shipped unit name it in a drop-in with ReadWritePaths=",
        ));
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(path).map_err(|error| {
        ApiError::new(
            Code::Io,
            format!("cannot make the directory {}", path.display()),
            error.to_string(),
            "make it by hand for the daemon's user, or set the paths in the configuration",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lock_that_outlives_its_daemon_for_a_moment_is_waited_for() {
        let directory = tempfile::tempdir().expect("a directory");
        let paths = ["runtime.lock", "state.lock"].map(|name| directory.path().join(name));
        let (former, descriptors) = (DescriptorStore::default(), DescriptorStore::default());
        lock(paths.clone(), &former).await.expect("free");
        let mut next = std::pin::pin!(lock(paths, &descriptors));
        tokio::select! {
            biased;
            _ = &mut next => panic!("it is held"),
            () = std::future::ready(()) => {}
        }
        drop(former);
        next.await.expect("free again");
    }

    #[tokio::test]
    async fn lock_that_is_held_on_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let paths = ["runtime.lock", "state.lock"].map(|name| directory.path().join(name));
        let former = DescriptorStore::default();
        lock(paths.clone(), &former).await.expect("free");
        let began = Instant::now();
        let error = lock(paths, &DescriptorStore::default()).await.expect_err("held");
        assert_eq!(error.code, Code::AlreadyRunning.name());
        assert!(began.elapsed() >= LOCK_TIMEOUT);
    }

    #[test]
    fn link_to_a_missing_directory_is_named() {
        let place = tempfile::tempdir().expect("a directory");
        let link = place.path().join("state");
        std::os::unix::fs::symlink("unmounted", &link).expect("a link");
        assert!(directory(&link).expect_err("nothing is there").why.contains("a link to unmounted"));
    }
}
