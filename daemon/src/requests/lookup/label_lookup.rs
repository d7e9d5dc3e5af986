//! Fetches the labels of pods for `trace`, `policy test`, `capture` and `flow list`.
//!
//! Nodes of a large cluster send labels only on request. If all labels arrive in records, there is no query and no wait.

use std::net::IpAddr;
use std::time::Duration;

use overlay_wire::gossip::LabelSet;
use tokio::time::{Instant, sleep};

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

/// The timeout for answers. It allows for one lost datagram and a deferred rebuild.
const TIMEOUT: Duration = Duration::from_millis(800);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of times a search is sent. Gossip does not retry it, since most members have nothing to answer.
const SEARCHES: usize = 2;

/// Asks for the labels of these addresses and waits briefly for them. Those of a pod that has ended never come.
pub(crate) async fn fetch(director: &DirectorHandle, gossip_view: &GossipView, addresses: Vec<IpAddr>) {
    let mut missing = director.call(|done| DirectorRequest::AskLabels(addresses, done)).await.unwrap_or_default();
    wait_until(|| {
        let view = gossip_view.view.load();
        while missing.pop_if(|address| view.identities.labels(*address).is_some()).is_some() {}
        missing.is_empty()
    })
    .await;
}

/// Asks other nodes for the pods that have these addresses, if there are network policies, and waits briefly for them.
pub(crate) async fn fetch_pods(director: &DirectorHandle, packet_path: &PacketPath, addresses: &[IpAddr]) {
    let untold = || -> Vec<IpAddr> {
        let snapshot = packet_path.shared.snapshot.load();
        let pod_policy = snapshot.tables.policy.pod_policy().filter(|pod_policy| !pod_policy.policies().is_empty());
        addresses
            .iter()
            .copied()
            .filter(|address| pod_policy.is_some_and(|pod_policy| pod_policy.awaits_pod(*address)))
            .collect()
    };
    let missing = untold();
    if !missing.is_empty() && director.changes.send(DirectorRequest::AskPods(missing)).await.is_ok() {
        wait_until(|| untold().is_empty()).await;
    }
}

/// Asks for the labels of these addresses without waiting.
pub(crate) fn prefetch(director: &DirectorHandle, addresses: Vec<IpAddr>) {
    // If the director is busy, the packets are shown without names.
    let _ = director.changes.try_send(DirectorRequest::AskLabels(addresses, tokio::sync::oneshot::channel().0));
}

/// Asks all nodes for the addresses that carry these labels, and waits briefly until one is known.
pub(crate) async fn search(director: &DirectorHandle, gossip_view: &GossipView, requested: LabelSet) {
    let carries = |labels: &LabelSet| requested.iter().all(|(key, value)| labels.get(key) == Some(value));
    let is_found = || gossip_view.view.load().identities.known().any(|(_, labels)| carries(labels));
    for _ in 0..SEARCHES {
        let asked =
            director.call(|done| DirectorRequest::SearchLabels(requested.clone(), done)).await.unwrap_or_default();
        if asked == 0 || wait_until(is_found).await {
            return;
        }
    }
}

async fn wait_until(mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
