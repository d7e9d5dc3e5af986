//! Keeps a stream open to each listener that gossip asks for.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use getrandom::SysRng;
use overlay_routing::gossip::StreamTarget;
use overlay_wire::HostId;
use rand_core::{Rng as _, UnwrapErr};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::carry::{StreamContext, StreamProgress, StreamRole, carry};
use super::socket::connect;
use crate::process::shutdown::{ShutdownMode, wait_for_shutdown};
use crate::state::streams::StreamEnd;

/// The first and the longest pause before a listener's addresses are tried again.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(16));
/// How long a stream stays open when it is no longer needed here, so that the other end can leave it too.
const LINGER: Duration = Duration::from_secs(5);
/// A stream that has lasted this long is opened again at once.
const STEADY_AFTER: Duration = Duration::from_secs(5);

/// A target by its member, or by its address if the member is unknown.
type TargetKey = Result<HostId, Option<SocketAddr>>;

fn key(target: &StreamTarget) -> TargetKey {
    target.host.ok_or(target.addresses.first().copied())
}

/// Follows the driver's orders until it is told to stop. The streams go on after that.
pub(super) async fn keep_streams(local: Arc<StreamContext>) {
    let (mut orders, mut kept) = (local.table.orders.subscribe(), BTreeMap::<TargetKey, JoinHandle<()>>::new());
    loop {
        let desired: Vec<TargetKey> = orders.borrow_and_update().targets.iter().map(key).collect();
        for unwanted in kept.keys().filter(|key| !desired.contains(key)).copied().collect::<Vec<_>>() {
            let task = kept.remove(&unwanted);
            tokio::spawn(async move {
                sleep(LINGER).await;
                task.inspect(JoinHandle::abort);
            });
        }
        for key in desired {
            kept.entry(key).or_insert_with(|| tokio::spawn(keep_stream(key, Arc::clone(&local))));
        }
        tokio::select! {
            _ = wait_for_shutdown(&local.shutdown) => return,
            _ = orders.changed() => {}
        }
    }
}

/// Calls one listener again and again: at each of its addresses, through the proxy first and then without it.
async fn keep_stream(desired: TargetKey, local: Arc<StreamContext>) {
    let (mut streams, mut pause) = (JoinSet::new(), BACKOFF.0);
    loop {
        let orders = local.table.orders.borrow().clone();
        let is_retired = *local.shutdown.borrow() != ShutdownMode::NotRequested;
        let Some(target) = orders.targets.iter().find(|it| key(it) == desired && !is_retired) else { break };
        let proxies = orders.proxy.iter().map(Some).chain([None]);
        let attempts: Vec<_> = proxies.flat_map(|proxy| target.addresses.iter().map(move |to| (proxy, *to))).collect();
        let mut failures = Vec::new();
        for (proxy, to) in attempts {
            let socket = match connect(to, proxy, local.mark).await {
                Ok(socket) => socket,
                Err(error) => {
                    failures.push(format!("TCP {to}: {error}"));
                    local.table.note_failure(target.host, failures.join("; "));
                    continue;
                }
            };
            let (opened, progress) = (Instant::now(), Arc::<StreamProgress>::default());
            let (side, end) =
                (StreamRole::Caller(target.expected.clone()), StreamEnd { remote: to, proxy: proxy.cloned() });
            let stream = streams.spawn(carry(socket, (side, end), Arc::clone(&local), Arc::clone(&progress))).id();
            // The old stream carries on beside the new one until its listener closes it.
            let ended = async {
                while let Some(ended) = streams.join_next_with_id().await {
                    if let Some((_, cause)) = ended.ok().filter(|(id, _)| *id == stream) {
                        return local.table.note_failure(target.host, format!("the stream to {to} ended: {cause}"));
                    }
                }
            };
            tokio::select! {
                () = ended => {}
                // The old daemon may exit within a second.
                () = progress.asked_to_move.notified() => pause = BACKOFF.0,
            }
            if opened.elapsed() >= STEADY_AFTER {
                pause = BACKOFF.0;
            }
            // Only the last two stay, whatever the listener asks for.
            if streams.len() > 2 {
                streams.shutdown().await;
            }
            break;
        }
        // All callers of a listener lose it at the same moment.
        sleep(pause / 2 + pause * (UnwrapErr(SysRng).next_u32() % 64) / 64).await;
        pause = (pause * 2).min(BACKOFF.1);
    }
    streams.join_all().await;
}
