//! Queries about packets: those that this host has sent to members, and those that members send, answered by a task of their own.

use std::time::Instant;

use overlay_routing::gossip::{Gossip, GossipEvent};
use overlay_wire::HostId;
use overlay_wire::gossip::{TraceAnswer, TracedPacket};
use tokio::sync::oneshot;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::net::quota::ClientQuota;

/// Concurrent queries from all members, and from one. A member repeats a query that is over the limit.
const MAX_CONCURRENT: usize = 8;
const MAX_CONCURRENT_PER_MEMBER: usize = 2;
/// The most trace requests in flight.
const MAX_PENDING: usize = 64;

pub(crate) struct TraceTracker {
    pending: Vec<(u64, oneshot::Sender<Option<TraceAnswer>>)>,
    quota: ClientQuota<HostId>,
    answer: AnswerTrace,
}

/// Works out this host's part of the path of a packet that a member asks about.
pub(crate) type AnswerTrace =
    Box<dyn Fn(HostId, TracedPacket) -> futures_util::future::BoxFuture<'static, TraceAnswer> + Send + Sync>;

impl TraceTracker {
    pub(crate) fn new(answer: AnswerTrace) -> Self {
        Self { pending: Vec::new(), quota: ClientQuota::new(MAX_CONCURRENT, MAX_CONCURRENT_PER_MEMBER), answer }
    }

    /// Asks a member, and replies when its answer arrives.
    pub(super) fn ask(
        &mut self,
        gossip: &mut Gossip,
        host: HostId,
        packet: TracedPacket,
        answer: oneshot::Sender<Option<TraceAnswer>>,
    ) {
        self.pending.retain(|(_, answer)| !answer.is_closed());
        if self.pending.len() >= MAX_PENDING {
            return;
        }
        // The member judges by labels, and has had no flow that would have brought them.
        for address in [packet.src, packet.dst] {
            gossip.introduce_labels(host, address, Instant::now());
            gossip.introduce_pod(host, address, Instant::now());
        }
        match gossip.ask_trace(host, packet, Instant::now()) {
            Some(nonce) => self.pending.push((nonce, answer)),
            // The caller may be gone.
            None => drop(answer.send(None)),
        }
    }

    /// Begins to answer a query, or hands on an answer.
    pub(super) fn handle_event(&mut self, event: &GossipEvent, director: &DirectorHandle) {
        match event {
            GossipEvent::TraceAsked { host, nonce, packet } => {
                let Some(slot) = self.quota.take(*host) else { return };
                let (changes, host, nonce) = (director.changes.clone(), *host, *nonce);
                let answer = (self.answer)(host, *packet);
                tokio::spawn(async move {
                    let _ = changes.send(DirectorRequest::AnswerTrace(host, nonce, answer.await)).await;
                    drop(slot);
                });
            }
            GossipEvent::TraceAnswered { nonce, answer } => {
                if let Some(at) = self.pending.iter().position(|(pending, _)| pending == nonce) {
                    let (_, waiting) = self.pending.swap_remove(at);
                    // The caller may have given up.
                    let _ = waiting.send(Some(answer.clone()));
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_asks_all_the_time_leaves_others_their_answers() {
        let traces = TraceTracker::new(Box::new(|_, _| Box::pin(std::future::pending()))).quota;
        let host = |at: u8| HostId([at; 16]);
        let mut held: Vec<_> = (0..20).filter_map(|_| traces.take(host(1))).collect();
        assert_eq!(held.len(), MAX_CONCURRENT_PER_MEMBER);
        held.extend((2..20).filter_map(|at| traces.take(host(at))));
        assert_eq!(held.len(), MAX_CONCURRENT);
        held.clear();
        assert!(traces.take(host(1)).is_some());
    }
}
