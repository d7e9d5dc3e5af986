//! Signals from the system, and notifications to the service manager.

use std::sync::atomic::{AtomicBool, Ordering};

use overlay_control::ApiError;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::process::errors::internal;

/// The signals that the daemon handles throughout its life.
pub(crate) struct Signals {
    term: Signal,
    int: Signal,
    hup: Signal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignalAction {
    Stop,
    /// Read the configuration again.
    Reload,
}

impl Signals {
    /// Installs the signal handlers. Needs a tokio runtime.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn take() -> Result<Self, ApiError> {
        let take = |kind| signal(kind).map_err(|error| internal("signals cannot be received", error));
        let (term, int) = (take(SignalKind::terminate())?, take(SignalKind::interrupt())?);
        Ok(Self { term, int, hup: take(SignalKind::hangup())? })
    }

    /// Waits for a signal to stop, and ignores the others.
    pub(crate) async fn stop(&mut self) {
        while self.next().await != SignalAction::Stop {}
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.term.recv() => SignalAction::Stop,
            _ = self.int.recv() => SignalAction::Stop,
            _ = self.hup.recv() => SignalAction::Reload,
        }
    }
}

pub(crate) fn monotonic() -> sd_notify::NotifyState<'static> {
    sd_notify::NotifyState::monotonic_usec_now().unwrap_or(sd_notify::NotifyState::Ready)
}

/// Whether the service manager listens to this process. It ignores a successor, with a warning, until that is the main process.
pub(crate) static IS_MAIN_PROCESS: AtomicBool = AtomicBool::new(true);

pub(crate) fn notify(state: &[sd_notify::NotifyState<'_>]) {
    if !IS_MAIN_PROCESS.load(Ordering::Relaxed) {
        return;
    }
    // Without a service manager there is nobody to tell.
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(cause = %error, "the service manager was not notified");
    }
}
