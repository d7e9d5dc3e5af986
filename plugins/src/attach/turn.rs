//! One change at a time in a container's namespace: engines may attach several networks at once, and each link is set up by what
//! the others are.
//!
//! The lock is `flock(2)` on the namespace itself, so it is the same under every path and leaves no file behind.

use std::fs::{File, TryLockError};
use std::time::{Duration, Instant};

use overlay_control::api::ApiError;
use overlay_control::codes::Code;

use super::Namespace;

/// How long others are waited for: several calls in a row, each of which ends within 3 s.
const PATIENCE: Duration = Duration::from_secs(15);
/// How often the lock is tried.
const AGAIN: Duration = Duration::from_millis(5);

/// The right to change the links of a namespace; it ends with this value.
#[derive(Debug)]
pub struct Turn {
    _lock: Option<File>,
}

impl Turn {
    /// Waits until nobody else changes the namespace. A namespace that is gone needs no lock.
    ///
    /// # Errors
    /// When somebody else keeps it for too long.
    pub fn take(namespace: &Namespace) -> Result<Self, ApiError> {
        Self::take_within(namespace, PATIENCE)
    }

    /// The same with a given patience.
    pub(crate) fn take_within(namespace: &Namespace, patience: Duration) -> Result<Self, ApiError> {
        let lock = File::open(namespace.path()).ok();
        let end = Instant::now() + patience;
        while lock.as_ref().is_some_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock))) {
            if Instant::now() >= end {
                return Err(ApiError::new(
                    Code::Busy,
                    format!("the namespace {} is busy", namespace.path().display()),
                    format!("another process has kept it locked for {} s", patience.as_secs()),
                    "try again; `lslocks` shows who holds the lock",
                ));
            }
            std::thread::sleep(AGAIN);
        }
        Ok(Self { _lock: lock })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_caller_waits_for_the_first_and_gives_up_in_time() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let namespace = Namespace(file.path().to_owned());
        let first = Turn::take(&namespace).unwrap();
        assert_eq!(Turn::take_within(&namespace, AGAIN).unwrap_err().code.as_str(), Code::Busy.name());
        drop(first);
        Turn::take(&namespace).unwrap();
        Turn::take(&Namespace::named("no-such-namespace")).unwrap();
    }
}
