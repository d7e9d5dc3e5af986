//! How a server is told to stop.

use tokio::sync::watch;

/// The order that a server watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownMode {
    /// Go on serving.
    NotRequested,
    /// Stop now, because the daemon ends.
    Immediate,
    /// Accept nothing new, and finish what is under way. A successor serves the same sockets.
    Graceful,
}

/// Waits for the order to stop. A sender that is gone means [`ShutdownMode::Immediate`].
pub(crate) async fn wait_for_shutdown(shutdown: &watch::Receiver<ShutdownMode>) -> ShutdownMode {
    shutdown
        .clone()
        .wait_for(|shutdown| *shutdown != ShutdownMode::NotRequested)
        .await
        .map_or(ShutdownMode::Immediate, |shutdown| *shutdown)
}
