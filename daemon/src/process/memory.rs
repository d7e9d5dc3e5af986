//! Returns the memory that only the daemon's start has needed.

use std::time::Duration;

use overlay_forwarder::pages;
use tokio::sync::watch;

/// The time in which a daemon usually finds its members and builds its first tables.
const START_LASTS: Duration = Duration::from_secs(6);

/// Waits until the start is over, unless `stop` is set before.
pub(crate) async fn release_after_start(mut stop: watch::Receiver<bool>) {
    tokio::select! {
        _ = stop.changed() => return,
        () = tokio::time::sleep(START_LASTS) => {}
    }

    let release = || {
        pages::trim_heap();
        pages::release_code();
    };
    let _ = tokio::task::spawn_blocking(release).await;
}
