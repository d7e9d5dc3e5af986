//! Accepts the streams of hosts without UDP.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::carry::{LastSealed, StreamContext, StreamProgress, StreamRole, carry};
use super::socket;
use crate::process::shutdown::wait_for_shutdown;
use crate::state::streams::StreamEnd;

/// The most streams: two for each member of the largest cluster, as while a successor takes over.
const MAX_STREAMS: usize = 2048;
/// The share of one member, which has room for streams that broke unnoticed.
const MAX_PER_MEMBER: usize = 8;
/// The most callers that are not known yet. The oldest of the address with the most makes room for a new one.
const MAX_UNKNOWN_CALLERS: usize = 128;
/// The pause after `accept` has failed, as it does when no descriptor is left.
const RETRY_AFTER: Duration = Duration::from_millis(100);

struct AcceptedStream {
    address: IpAddr,
    progress: Arc<StreamProgress>,
    task: JoinHandle<()>,
}

/// Accepts callers until it is told to stop. Their streams go on after that.
pub(super) async fn accept(listener: std::net::TcpListener, local: Arc<StreamContext>) {
    let (listener, acceptor) = match TcpListener::from_std(listener).and_then(|it| Ok((it, socket::acceptor()?))) {
        Ok(both) => both,
        Err(error) => return tracing::error!(cause = %error, "streams cannot be accepted"),
    };
    let mut callers: Vec<AcceptedStream> = Vec::new();
    loop {
        let accepted = tokio::select! {
            biased;
            _ = wait_for_shutdown(&local.shutdown) => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((tcp, from)) = accepted else {
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        };
        callers.retain(|caller| !caller.task.is_finished());
        evict_unknown(&mut callers);
        while let Some(at) = stream_to_evict(&Vec::from_iter(callers.iter().map(|caller| caller.progress.sealed()))) {
            callers.remove(at).task.abort();
        }
        let (acceptor, local, progress) = (acceptor.clone(), Arc::clone(&local), Arc::<StreamProgress>::default());
        let (address, watched) = (from.ip().to_canonical(), Arc::clone(&progress));
        let task = tokio::spawn(async move {
            let end = StreamEnd { remote: (address, from.port()).into(), proxy: None };
            let cause = match socket::accept(&acceptor, tcp).await {
                Ok(socket) => carry(socket, (StreamRole::Listener, end), local, progress).await.to_string(),
                Err(error) => error.to_string(),
            };
            tracing::debug!(%from, %cause, "a caller's stream has ended");
        });
        callers.push(AcceptedStream { address, progress: watched, task });
    }
}

fn evict_unknown(callers: &mut Vec<AcceptedStream>) {
    let unknown: Vec<usize> = (0..callers.len()).filter(|at| !callers[*at].progress.is_known()).collect();
    let from_there = |at: &&usize| unknown.iter().filter(|it| callers[**it].address == callers[**at].address).count();
    if unknown.len() >= MAX_UNKNOWN_CALLERS
        && let Some(at) = unknown.iter().rev().max_by_key(from_there).copied()
    {
        callers.remove(at).task.abort();
    }
}

/// The stream that has to end: the least recently used of a member beyond its share, or of the largest users if there is no room.
fn stream_to_evict(streams: &[Option<LastSealed>]) -> Option<usize> {
    let mut counts: HashMap<[u8; 8], usize> = HashMap::new();
    for sealed in streams.iter().flatten() {
        *counts.entry(sealed.tag).or_default() += 1;
    }
    let most = counts.values().copied().max().filter(|most| *most > MAX_PER_MEMBER || streams.len() >= MAX_STREAMS)?;

    let known = streams.iter().enumerate().filter_map(|(at, sealed)| Some((at, (*sealed)?)));
    known.filter(|(_, sealed)| counts[&sealed.tag] == most).min_by_key(|(_, sealed)| sealed.at).map(|(at, _)| at)
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn member_with_too_many_streams_loses_its_own() {
        let stream = |member: usize| Some(LastSealed { tag: (member as u64).to_be_bytes(), at: Instant::now() });
        let mut streams = vec![stream(1), None];
        streams.extend([stream(2); MAX_PER_MEMBER]);
        assert_eq!(stream_to_evict(&streams), None);
        streams.push(stream(2));
        assert_eq!(stream_to_evict(&streams), Some(2));

        let full = Vec::from_iter((1..MAX_STREAMS).chain([7]).map(stream));
        assert_eq!(stream_to_evict(&full), Some(6));
    }
}
