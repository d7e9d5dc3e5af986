//! Passes a request to join on to its issuer, and the answer back, for issuers that the joiner cannot reach.
//!
//! Issuers publish the ids of their tokens, so a stranger without a token makes a member send nothing. The exchange is sealed between
//! joiner and issuer. It is larger than a message, and so travels in two halves.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::codec::{Reader, put_socket_addr};
use overlay_wire::gossip::GossipMessage;
use overlay_wire::gossip::reach::{PayloadHalf, ReachMessage};
use overlay_wire::membership::{MemberRights, SignedCertificate};
use overlay_wire::relay::StreamId;
use rand_core::Rng as _;

use super::join_origin::{JoinOrigin, JoinPath};
use super::limiter::{Bucket, Rate};
use super::membership::MemberIntroduction;
use super::transport::GossipTransport;

/// The most requests that await an answer, and the most halves that await their other.
const MAX_WAITING: usize = 256;
/// The requests that are passed on from each budget. Together they must leave room in this host's budget at the issuer.
const FORWARD_RATE: Rate = Rate { per_second: 16, burst: 32 };
/// How long either may wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct JoinForwarder {
    /// The members that publish tokens.
    pub(super) issuers: Vec<HostId>,
    /// The requests that were passed on, by issuer and ticket.
    forwarded: BTreeMap<(HostId, u64), (JoinOrigin, Instant)>,
    halves: BTreeMap<(HostId, u64), (PayloadHalf, Instant)>,
    forward_budgets: BTreeMap<JoinBudget, Bucket>,
}

/// The budget that a request was charged to. A token's id travels in clear, so junk can have one too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum JoinBudget {
    Marked,
    Unmarked,
}

impl JoinForwarder {
    /// The reachable issuer that has published a token.
    pub(super) fn issuer_of(&self, transport: &GossipTransport, token: &[u8; 8]) -> Option<HostId> {
        let mut issuers = self.issuers.iter().filter_map(|host| transport.peers.get(host));
        let found = issuers.find(|it| {
            it.authority.has(MemberRights::ISSUER) && it.state.is_reachable() && it.reach.tokens.contains(token)
        });
        found.map(|peer| peer.host).filter(|_| transport.relaying.is_relay())
    }

    pub(super) fn forward_request(
        &mut self,
        transport: &mut GossipTransport,
        issuer: HostId,
        origin: JoinOrigin,
        datagram: &[u8],
        budget: JoinBudget,
        now: Instant,
    ) {
        if !self.forward_budgets.entry(budget).or_insert_with(|| Bucket::full(FORWARD_RATE, now)).take(
            FORWARD_RATE,
            1,
            now,
        ) {
            transport.outbox.counters.rate_limited += 1;
            return;
        }
        let (ticket, mut payload) = (transport.rng.next_u64(), Vec::new());
        insert_bounded(&mut self.forwarded, (issuer, ticket), origin, now);
        put_socket_addr(&mut payload, origin.address);
        payload.extend_from_slice(datagram);
        for half in PayloadHalf::split(ticket, &payload) {
            transport.send(issuer, &GossipMessage::Reach(ReachMessage::Join(half)));
        }
    }

    /// Returns a request that a member has passed on, once both halves are there.
    pub(super) fn handle_request(
        &mut self,
        member: HostId,
        half: PayloadHalf,
        now: Instant,
    ) -> Option<(JoinOrigin, Vec<u8>)> {
        let path = JoinPath::Forwarded(member, half.ticket);
        let payload = self.reassemble(member, half, now)?;
        let mut reader = Reader::new(&payload);
        let address = reader.socket_addr("joiner's address").ok()?;
        Some((JoinOrigin { address, path }, reader.rest().to_vec()))
    }

    /// Sends an issuer's answer to the joiner, once both halves are there. Returns the joiner if it was admitted.
    pub(super) fn handle_answer(
        &mut self,
        transport: &mut GossipTransport,
        issuer: HostId,
        half: PayloadHalf,
        now: Instant,
    ) -> Option<MemberIntroduction> {
        let key = (issuer, half.ticket);
        let (origin, _) = *self.forwarded.get(&key)?;
        let payload = self.reassemble(issuer, half, now)?;
        self.forwarded.remove(&key);
        let mut reader = Reader::new(&payload);
        let len = reader.u16("answer's length").ok()?;
        let datagram = reader.bytes("answer", len.into()).ok()?.to_vec();
        answer(transport, origin, datagram, SignedCertificate::decode(reader.rest()).ok())
    }

    fn reassemble(&mut self, member: HostId, half: PayloadHalf, now: Instant) -> Option<Vec<u8>> {
        let key = (member, half.ticket);
        match self.halves.remove(&key).filter(|(other, _)| other.is_second != half.is_second) {
            Some((other, _)) if half.is_second => Some([other.bytes, half.bytes].concat()),
            Some((other, _)) => Some([half.bytes, other.bytes].concat()),
            None => {
                insert_bounded(&mut self.halves, key, half, now);
                None
            }
        }
    }
}

/// Sends an answer back along its request's path. Returns the joiner if it was admitted and gets the answer from this host.
pub(super) fn answer(
    transport: &mut GossipTransport,
    origin: JoinOrigin,
    datagram: Vec<u8>,
    admitted: Option<SignedCertificate>,
) -> Option<MemberIntroduction> {
    match origin.path {
        JoinPath::Direct(source) => {
            transport.outbox.transmit(source, origin.address, datagram);
            let endpoints = StreamId::at(origin.address).is_none().then_some(origin.address).into_iter().collect();
            admitted.map(|certificate| MemberIntroduction { certificate, endpoints })
        }
        JoinPath::Forwarded(member, ticket) => {
            let certificate = admitted.map(|it| it.to_bytes()).unwrap_or_default();
            let payload = [&(datagram.len() as u16).to_be_bytes()[..], &datagram, &certificate].concat();
            for half in PayloadHalf::split(ticket, &payload) {
                transport.send(member, &GossipMessage::Reach(ReachMessage::JoinAnswer(half)));
            }
            None
        }
    }
}

/// Adds an entry. The oldest makes room for it.
fn insert_bounded<T>(table: &mut BTreeMap<(HostId, u64), (T, Instant)>, key: (HostId, u64), value: T, now: Instant) {
    table.retain(|_, (_, at)| now.saturating_duration_since(*at) < WAIT_TIMEOUT);
    if table.len() >= MAX_WAITING
        && let Some(oldest) = table.iter().min_by_key(|(_, (_, at))| *at).map(|(key, _)| *key)
    {
        table.remove(&oldest);
    }
    table.insert(key, (value, now));
}
