//! How a server is told to stop.

use tokio::sync::watch;

/// The order that a server watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Halt {
    /// Go on serving.
    NotRequested,
    /// Stop now, because the daemon ends.
    Immediate,
    /// Accept nothing new, and finish what is under way. A successor serves the same sockets.
    Graceful,
}

/// Waits for the order to stop. A sender that is gone means [`Halt::AtOnce`].
pub(crate) async fn wait_for_shutdown(shutdown: &watch::Receiver<Halt>) -> Halt {
    shutdown
        .clone()
        .wait_for(|shutdown| *shutdown != Halt::NotRequested)
        .await
        .map_or(Halt::Immediate, |shutdown| *shutdown)
}
