//! The task that keeps this host's part in the networks in line with their definitions.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::process::clock::aligned_tick;
use crate::requests::DefinedNetworks;

/// The interval at which this host notices that a removed network has lost its last container.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Follows the store until `stop` is set.
pub(crate) async fn follow_networks(networks: Arc<DefinedNetworks>, mut stop: watch::Receiver<bool>) {
    let mut changes = networks.writer.definitions.latest.subscribe();
    let mut reported = Vec::new();

    loop {
        let failures = tokio::select! {
            failures = networks.reconcile() => failures,
            _ = stop.changed() => return,
        };
        for failure in failures.iter().filter(|failure| !reported.contains(*failure)) {
            networks.events.warn("network-behind", None, failure.clone());
        }
        reported = failures;

        tokio::select! {
            _ = stop.changed() => return,
            _ = changes.changed() => {}
            () = aligned_tick(CHECK_INTERVAL) => {}
        }
    }
}
