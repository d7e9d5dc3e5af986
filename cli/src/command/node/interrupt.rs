//! Turns Ctrl-C and its relatives into an error, so that `node add` can withdraw its token before it ends.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use overlay_control::api::ApiError;
use overlay_control::codes::Code;
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};

/// How often a wait looks for a signal.
pub(super) const POLL: Duration = Duration::from_millis(50);

/// Remembers whether a signal has asked the command to end.
#[derive(Clone, Default)]
pub(super) struct InterruptFlag(Arc<AtomicBool>);

impl InterruptFlag {
    /// Catches the signals until the process ends.
    pub(super) fn catch() -> Result<Self, ApiError> {
        let interrupt = Self::default();
        interrupt.listen().map_err(|error| {
            ApiError::new(Code::Io, "cannot catch signals", error.to_string(), "check the limits with `ulimit -a`")
        })?;
        Ok(interrupt)
    }

    /// Fails once a signal has arrived.
    pub(super) fn check(&self) -> Result<(), ApiError> {
        if !self.0.load(Ordering::Relaxed) {
            return Ok(());
        }
        let why = "it got Ctrl-C or another signal; a step that has begun on the other host runs to its end";
        Err(ApiError::new(Code::Io, "the command was interrupted", why, "run it again to finish"))
    }

    /// Waits for a prompt on the terminal. After a signal it gives up, and turns the echo back on.
    pub(super) fn ask<T: Send + 'static>(&self, prompt: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
        let terminal = File::open("/dev/tty").ok();
        let modes = terminal.as_ref().and_then(|terminal| tcgetattr(terminal).ok());

        let asking = thread::spawn(prompt);
        while !asking.is_finished() {
            if let Err(error) = self.check() {
                if let Some((terminal, modes)) = terminal.zip(modes) {
                    // The terminal may be gone.
                    let _ = tcsetattr(terminal, OptionalActions::Flush, &modes);
                }
                return Err(error);
            }
            thread::sleep(POLL);
        }
        Ok(asking.join().expect("a question does not panic"))
    }

    fn listen(&self) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
            let _entered = runtime.enter();
            let mut signals = signal(kind)?;
            let has_arrived = Arc::clone(&self.0);
            runtime.spawn(async move {
                signals.recv().await;
                has_arrived.store(true, Ordering::Relaxed);
            });
        }

        thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        Ok(())
    }
}
