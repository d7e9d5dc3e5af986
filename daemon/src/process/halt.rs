//! How a server is told to stop.

use tokio::sync::watch;

/// The order that a server watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Halt {
    /// Go on serving.
    Not,
    /// Stop now, because the daemon ends.
    AtOnce,
    /// Accept nothing new, and finish what is under way. A successor serves the same sockets.
    Gently,
}

/// Waits for the order to stop. A sender that is gone means [`Halt::AtOnce`].
pub(crate) async fn halted(halt: &watch::Receiver<Halt>) -> Halt {
    halt.clone().wait_for(|halt| *halt != Halt::Not).await.map_or(Halt::AtOnce, |halt| *halt)
}
