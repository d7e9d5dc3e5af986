//! On-demand queries: whether a member answers right now, what its clock says, and what it would do with a packet.
//!
//! They are independent of the probe rounds and do not affect their timing. Like any reply, a reply to a query proves
//! that the path works. An unanswered query is forgotten and has no effect.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{GossipMessage, TraceAnswer, TracedPacket};
use rand_core::Rng as _;

use super::outbox::Outbox;
use super::peers::GossipPeers;
use super::transport::GossipTransport;
use super::view::GossipEvent;

/// The maximum number of outstanding queries. The oldest is dropped first.
const MAX_QUERIES: usize = 256;
/// How long an answer may take.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueryKind {
    Reach,
    Clock,
    Trace,
}

#[derive(Debug, Clone, Copy)]
struct OutstandingQuery {
    host: HostId,
    kind: QueryKind,
    sent: Instant,
}

/// The outstanding queries, by nonce.
#[derive(Debug, Default)]
pub(super) struct OutstandingQueries(BTreeMap<u64, OutstandingQuery>);

impl OutstandingQueries {
    fn ask(&mut self, nonce: u64, query: OutstandingQuery) {
        self.0.retain(|_, asked| query.sent.saturating_duration_since(asked.sent) < QUERY_TIMEOUT);
        if self.0.len() >= MAX_QUERIES
            && let Some(oldest) = self.0.iter().min_by_key(|(_, asked)| asked.sent).map(|(nonce, _)| *nonce)
        {
            self.0.remove(&oldest);
        }
        self.0.insert(nonce, query);
    }

    /// Removes the query that an answer belongs to, and returns its round-trip time.
    fn answered(&mut self, nonce: u64, host: HostId, kind: QueryKind, now: Instant) -> Option<Duration> {
        let asked = self.0.get(&nonce).filter(|asked| asked.host == host && asked.kind == kind)?;
        let took = now.saturating_duration_since(asked.sent);
        self.0.remove(&nonce);
        (took < QUERY_TIMEOUT).then_some(took)
    }

    /// Forgets the queries to a former member.
    pub(super) fn forget(&mut self, host: HostId) {
        self.0.retain(|_, asked| asked.host != host);
    }

    /// Probes a member now, and tries first contact if it is not reachable.
    pub(super) fn check(&mut self, transport: &mut GossipTransport, member: HostId, now: Instant) {
        let nonce = transport.rng.next_u64();
        let Some(peer) = transport.peers.get_mut(&member) else { return };
        if !peer.state.is_reachable() {
            peer.restart_contact(now);
        }
        if peer.channel.is_some() {
            let message = GossipMessage::Probe { nonce, plain: peer.own_plain_status };
            self.ask(nonce, OutstandingQuery { host: member, kind: QueryKind::Reach, sent: now });
            transport.send(member, &message);
        }
    }

    /// Asks a member for its clock; false when it cannot be reached.
    pub(super) fn ask_clock(&mut self, transport: &mut GossipTransport, member: HostId, now: Instant) -> bool {
        let answers = can_answer(&transport.peers, member);
        if answers {
            let nonce = transport.rng.next_u64();
            self.ask(nonce, OutstandingQuery { host: member, kind: QueryKind::Clock, sent: now });
            transport.send(member, &GossipMessage::ClockRequest { nonce });
        }
        answers
    }

    /// Asks a member what it would do with a packet. Returns the nonce of the query.
    pub(super) fn ask_trace(
        &mut self,
        transport: &mut GossipTransport,
        member: HostId,
        packet: TracedPacket,
        now: Instant,
    ) -> Option<u64> {
        if !can_answer(&transport.peers, member) {
            return None;
        }
        let nonce = transport.rng.next_u64();
        self.ask(nonce, OutstandingQuery { host: member, kind: QueryKind::Trace, sent: now });
        transport.send(member, &GossipMessage::TraceRequest { nonce, packet });
        Some(nonce)
    }

    /// The round-trip time of an on-demand probe; `None` for any other probe.
    pub(super) fn handle_ack(&mut self, host: HostId, nonce: u64, now: Instant) -> Option<Duration> {
        self.answered(nonce, host, QueryKind::Reach, now)
    }

    /// Reports the answer to a trace query.
    pub(super) fn handle_trace(
        &mut self,
        outbox: &mut Outbox,
        host: HostId,
        nonce: u64,
        answer: TraceAnswer,
        now: Instant,
    ) {
        if self.answered(nonce, host, QueryKind::Trace, now).is_some() {
            outbox.emit(GossipEvent::TraceAnswered { nonce, answer });
        }
    }

    /// Reports the answer to a clock query. Returns whether it was one.
    pub(super) fn handle_clock(
        &mut self,
        outbox: &mut Outbox,
        host: HostId,
        nonce: u64,
        unix_ms: u64,
        now: Instant,
    ) -> bool {
        let Some(round_trip) = self.answered(nonce, host, QueryKind::Clock, now) else { return false };
        outbox.emit(GossipEvent::ClockAnswered { host, unix_ms, round_trip });
        true
    }
}

/// Whether a member is reachable and there is a channel to it.
fn can_answer(peers: &GossipPeers, member: HostId) -> bool {
    peers.get(&member).is_some_and(|peer| peer.state.is_reachable() && peer.channel.is_some())
}
