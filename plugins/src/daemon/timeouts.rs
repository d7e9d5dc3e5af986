//! Timeouts for calls to the daemon: long while it is busy, short when it is unresponsive.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::Request;
use overlay_control::{ControlClient, ControlError};
use parking_lot::Mutex;

/// The longest wait for a busy daemon.
pub(crate) const LONGEST_WAIT: Duration = Duration::from_secs(60);
/// The interval between liveness checks.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Decides whether to keep waiting for a silent daemon.
pub(crate) type KeepWaiting = Arc<dyn Fn() -> bool + Send + Sync>;

/// The time limits of one operation. Clones share the last sign of life, so all its connections count together.
#[derive(Clone)]
pub(crate) struct DaemonTimeouts {
    /// How long the daemon may give no sign of life.
    max_silence: Duration,
    last_alive: Arc<Mutex<Instant>>,
    deadline: Instant,
    keep_waiting: Option<KeepWaiting>,
}

impl DaemonTimeouts {
    /// Starts the clock.
    pub(crate) fn new(max_silence: Duration) -> Self {
        let now = Instant::now();
        Self { max_silence, last_alive: Arc::new(Mutex::new(now)), deadline: now + LONGEST_WAIT, keep_waiting: None }
    }

    /// Asks `keep_waiting` before giving up.
    pub(crate) fn with_keep_waiting(self, keep_waiting: KeepWaiting) -> Self {
        Self { keep_waiting: Some(keep_waiting), ..self }
    }

    /// The limits of a first step, which leaves half of the silence for the rest.
    pub(crate) fn half(&self) -> Self {
        Self { max_silence: self.max_silence / 2, ..self.clone() }
    }

    /// Notes a sign of life.
    pub(super) fn note_alive(&self) {
        *self.last_alive.lock() = Instant::now();
    }

    /// The time left until the silence timeout.
    pub(super) fn remaining(&self) -> Duration {
        self.max_silence.saturating_sub(self.last_alive.lock().elapsed())
    }

    /// Looks for a sign of life of the daemon at `socket`.
    ///
    /// # Errors
    /// When it is time to give up.
    pub(crate) fn check_alive(&self, socket: &Path) -> Result<(), ControlError> {
        if is_alive(socket, self.remaining().clamp(Duration::from_millis(1), POLL_INTERVAL)) {
            self.note_alive();
        }
        let error = match () {
            () if self.remaining().is_zero() => ControlError::Timeout(self.max_silence),
            () if Instant::now() >= self.deadline => ControlError::Timeout(LONGEST_WAIT),
            () => return Ok(()),
        };
        if self.keep_waiting.as_ref().is_some_and(|keep_waiting| keep_waiting()) {
            self.note_alive();
            return Ok(());
        }
        Err(error)
    }
}

/// Whether the daemon answers a request that costs nothing, or waits for a processor or the disk.
fn is_alive(socket: &Path, timeout: Duration) -> bool {
    let Ok(mut client) = ControlClient::connect(socket) else { return false };
    let process = rustix::net::sockopt::socket_peercred(&client).map(|peer| peer.pid.as_raw_nonzero().get());
    if process.is_ok_and(|process| process.unsigned_abs() != std::process::id() && is_busy(process)) {
        return true;
    }
    matches!(
        client.set_timeout(timeout).and_then(|()| client.call(Request::Version)),
        Ok(_) | Err(ControlError::Api(_))
    )
}

fn is_busy(process: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let mut states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    // The state follows the thread's name, which may contain anything.
    states.any(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'D'])))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use overlay_control::api::Response;
    use overlay_control::frame::{self, ControlReply, MAX_REPLY_BYTES, PROTOCOL_VERSION, ReplyFrame, RequestFrame};

    use super::*;
    use crate::daemon::DaemonSession;

    const SILENCE: Duration = Duration::from_secs(1);

    #[test]
    fn daemon_that_works_longer_than_the_silence_is_waited_for() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("slow.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                std::thread::spawn(move || {
                    let Ok(Some(body)) = frame::read(&mut stream, MAX_REPLY_BYTES) else { return };
                    if frame::decode::<RequestFrame>(&body).unwrap().request != Request::Version {
                        std::thread::sleep(SILENCE * 2);
                    }
                    let reply = ControlReply::Ok(Box::new(Response::Done { changed: true, notes: Vec::new() }));
                    let _ =
                        frame::write(&mut stream, &ReplyFrame { version: PROTOCOL_VERSION, reply }, MAX_REPLY_BYTES);
                });
            }
        });
        DaemonSession::connect_with(&socket, DaemonTimeouts::new(SILENCE)).unwrap().commit(1).unwrap();
    }

    #[test]
    fn silent_daemon_is_waited_for_until_the_reprieve_ends() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("hung.sock");
        let _listener = UnixListener::bind(&socket).unwrap();
        let asked = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&asked);
        let timeouts =
            DaemonTimeouts::new(SILENCE / 10).with_keep_waiting(Arc::new(move || counted.fetch_add(1, Relaxed) < 2));
        let error = DaemonSession::connect_with(&socket, timeouts).unwrap().commit(1).unwrap_err();
        assert!(matches!(error, ControlError::Timeout(_)), "{error}");
        assert_eq!(asked.load(Relaxed), 3);
    }
}
