//! Questions about packets: those this host asked members, and those that members ask, answered by a task of their own.

use std::sync::{Arc, Weak};
use std::time::Instant;

use overlay_routing::gossip::GossipEvent;
use overlay_wire::HostId;
use overlay_wire::gossip::{TraceAnswer, TracedPacket};
use tokio::sync::oneshot;

use super::Director;
use crate::changes::director_handle::Change;

/// Questions of members worked on at once, and of one of them; more are not answered, and asked again.
const AT_ONCE: usize = 8;
const AT_ONCE_OF_ONE: usize = 2;
/// Own questions under way, at most.
const ASKED: usize = 64;

/// Questions about packets.
#[derive(Debug, Default)]
pub(crate) struct Traces {
    asked: Vec<(u64, oneshot::Sender<Option<TraceAnswer>>)>,
    /// Whose questions are worked on; whoever works on one holds it.
    taken: Vec<Weak<HostId>>,
}

impl Traces {
    /// A place for a member's question, until it is dropped.
    fn take(&mut self, member: HostId) -> Option<Arc<HostId>> {
        self.taken.retain(|taken| taken.strong_count() > 0);
        let of_member = self.taken.iter().filter_map(Weak::upgrade).filter(|taken| **taken == member).count();
        if self.taken.len() >= AT_ONCE || of_member >= AT_ONCE_OF_ONE {
            return None;
        }
        let place = Arc::new(member);
        self.taken.push(Arc::downgrade(&place));
        Some(place)
    }
}

/// Works out this host's part of the way of a packet that a member asks about.
pub(crate) type AnswerTrace =
    Box<dyn Fn(HostId, TracedPacket) -> futures_util::future::BoxFuture<'static, TraceAnswer> + Send + Sync>;

impl Director {
    /// Asks a member; the answer is told when it comes.
    pub(super) fn ask_trace(
        &mut self,
        host: HostId,
        packet: TracedPacket,
        answer: oneshot::Sender<Option<TraceAnswer>>,
    ) {
        self.traces.asked.retain(|(_, answer)| !answer.is_closed());
        if self.traces.asked.len() >= ASKED {
            return;
        }
        // The member judges by labels, and has had no flow that would have brought them.
        for address in [packet.src, packet.dst] {
            self.gossip.introduce_labels(host, address, Instant::now());
            self.gossip.introduce_pod(host, address, Instant::now());
        }
        match self.gossip.ask_trace(host, packet, Instant::now()) {
            Some(nonce) => self.traces.asked.push((nonce, answer)),
            // Whoever asked may be gone.
            None => drop(answer.send(None)),
        }
    }

    /// Begins to answer a question, or hands on an answer.
    pub(super) fn trace_event(&mut self, event: &GossipEvent) {
        match event {
            GossipEvent::TraceAsked { host, nonce, packet } => {
                let Some(place) = self.traces.take(*host) else { return };
                let (changes, host, nonce) = (self.parts.director.changes.clone(), *host, *nonce);
                let answer = (self.answer_trace)(host, *packet);
                tokio::spawn(async move {
                    let _ = changes.send(Change::AnswerTrace(host, nonce, answer.await)).await;
                    drop(place);
                });
            }
            GossipEvent::TraceAnswered { nonce, answer } => {
                if let Some(at) = self.traces.asked.iter().position(|(asked, _)| asked == nonce) {
                    let (_, waiting) = self.traces.asked.swap_remove(at);
                    // Whoever asked may have given up.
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
        let mut traces = Traces::default();
        let host = |at: u8| HostId([at; 16]);
        let mut held: Vec<_> = (0..20).filter_map(|_| traces.take(host(1))).collect();
        assert_eq!(held.len(), AT_ONCE_OF_ONE);
        held.extend((2..20).filter_map(|at| traces.take(host(at))));
        assert_eq!(held.len(), AT_ONCE);
        held.clear();
        assert!(traces.take(host(1)).is_some());
    }
}
