//! Flows as shown to people, and their removal by selector.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::{PeerIndex, Prefix};

use super::entry::{FlowEntry, ProtocolState, TICKS_PER_SECOND, Tick};
use super::sctp::SctpState;
use super::tcp::TcpState;
use super::{Conntrack, FlowDirection, FlowKey};
use crate::flow_state::FlowState;
use crate::policy::FlowTuple;
use crate::reason::TrafficCount;
use crate::slots::FlowSlot;

/// One flow at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlowSnapshot {
    /// The first packet's tuple.
    pub tuple: FlowTuple,
    /// The tuple of packets in the other direction; differs from the reverse only under translation.
    pub reply_tuple: FlowTuple,
    /// The state.
    pub state: FlowState,
    /// Traffic in the original direction.
    pub original: TrafficCount,
    /// Traffic in the reply direction.
    pub reply: TrafficCount,
    /// Time since the first packet.
    pub age: Duration,
    /// Time since the last packet.
    pub idle: Duration,
    /// Time until the flow ends without another packet.
    pub timeout: Duration,
    /// The peer at the far end; `None` where both ends are on this host or beyond the overlay.
    pub peer: Option<PeerIndex>,
    /// Whether the kernel's fast path carries it, in one direction at least.
    pub is_in_kernel: bool,
    /// Whether the other end has answered, and not only with a reset.
    pub is_answered: bool,
    /// The same, or the other end has at least agreed to a connection that was never completed, or has not refused UDP datagrams.
    pub is_accepted: bool,
}

/// A filter for flows; fields that are `None` match everything.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ConntrackSelector {
    /// Upper-layer protocol.
    pub protocol: Option<u8>,
    /// Original source.
    pub src: Option<Prefix>,
    /// Original destination.
    pub dst: Option<Prefix>,
    /// Original source port.
    pub src_port: Option<u16>,
    /// Original destination port.
    pub dst_port: Option<u16>,
    /// The peer at the far end.
    pub peer: Option<PeerIndex>,
}

impl ConntrackSelector {
    /// Whether a flow with this tuple and peer is chosen.
    #[must_use]
    pub fn matches(&self, tuple: &FlowTuple, peer: Option<PeerIndex>) -> bool {
        self.protocol.is_none_or(|protocol| protocol == tuple.protocol)
            && self.src.is_none_or(|prefix| prefix.contains(tuple.src))
            && self.dst.is_none_or(|prefix| prefix.contains(tuple.dst))
            && self.src_port.is_none_or(|port| port == tuple.src_port)
            && self.dst_port.is_none_or(|port| port == tuple.dst_port)
            && self.peer.is_none_or(|own| Some(own) == peer)
    }
}

fn peer_of(entry: &FlowEntry) -> Option<PeerIndex> {
    (entry.peer != u32::MAX).then_some(PeerIndex(entry.peer))
}

pub(super) fn span(from: Tick, to: Tick) -> Duration {
    Duration::from_millis(u64::from(to.saturating_sub(from)) * u64::from(1000 / TICKS_PER_SECOND))
}

/// The state of a flow as people see it.
pub(super) fn state_of(entry: &FlowEntry) -> FlowState {
    match (&entry.track, entry.replied) {
        (ProtocolState::Tcp(tcp), _) => match tcp.state {
            TcpState::SynSent => FlowState::SynSent,
            TcpState::SynReceived => FlowState::SynReceived,
            TcpState::Established => FlowState::Established,
            TcpState::FinWait => FlowState::FinWait,
            TcpState::LastAck => FlowState::LastAck,
            TcpState::TimeWait => FlowState::TimeWait,
            TcpState::Closed => FlowState::Closed,
        },
        (ProtocolState::Sctp(sctp), _) if sctp.state == SctpState::Established => FlowState::Established,
        (ProtocolState::Sctp(sctp), _) if sctp.state == SctpState::Closed => FlowState::Closed,
        (ProtocolState::Udp | ProtocolState::Echo | ProtocolState::Other | ProtocolState::Sctp(_), true) => {
            FlowState::Replied
        }
        (ProtocolState::Udp | ProtocolState::Echo | ProtocolState::Other | ProtocolState::Sctp(_), false) => {
            FlowState::Unreplied
        }
    }
}

fn snapshot(entry: &FlowEntry, slot: Option<&FlowSlot>, now: Tick) -> FlowSnapshot {
    let state = state_of(entry);
    FlowSnapshot {
        tuple: entry.original.tuple(),
        reply_tuple: entry.reply.tuple(),
        state,
        original: entry.traffic[0],
        reply: entry.traffic[1],
        age: span(0, now.wrapping_sub(entry.created)),
        idle: entry.timeout().saturating_sub(span(now, entry.expires)),
        timeout: span(now, entry.expires),
        peer: peer_of(entry),
        is_in_kernel: slot.is_some_and(FlowSlot::is_started),
        is_answered: entry.assured,
        is_accepted: entry.is_accepted(),
    }
}

impl Conntrack {
    /// Up to `limit` live flows that `selector` chooses, ordered by tuple. Each shard is locked once, in turn.
    #[must_use]
    pub fn flows(&self, selector: &ConntrackSelector, limit: usize, now: Instant) -> Vec<FlowSnapshot> {
        let now = self.tick(now);
        let mut flows = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock();
            let chosen = shard
                .iter()
                .filter(|(_, entry)| entry.expires > now)
                .filter(|(_, entry)| selector.matches(&entry.original.tuple(), peer_of(entry)))
                .take(limit - flows.len())
                .map(|(_, entry)| snapshot(entry, self.offload_slot(entry), now));
            flows.extend(chosen);
            if flows.len() >= limit {
                break;
            }
        }
        flows.sort_by_key(|flow| {
            let tuple = flow.tuple;
            (tuple.src, tuple.dst, tuple.protocol, tuple.src_port, tuple.dst_port)
        });
        flows
    }

    /// Whether `client` opened a flow to `server` that has not expired.
    pub(crate) fn was_opened_by(&self, protocol: u8, client: SocketAddr, server: SocketAddr, now: Instant) -> bool {
        let key = FlowKey::new(client.ip(), server.ip(), protocol, client.port(), server.port());
        let (now, hash) = (self.tick(now), key.symmetric_hash(&self.secret));
        let mut shard = self.shards[self.shard_of(hash)].lock();
        let found = shard.find(&key, hash).filter(|(_, direction)| *direction == FlowDirection::Original);
        found.and_then(|(handle, _)| shard.get(handle)).is_some_and(|entry| entry.expires > now)
    }

    /// Calls `visit` for every live flow. Each shard is copied in turn, so no lock is held meanwhile.
    pub(crate) fn visit_flows(&self, now: Instant, mut visit: impl FnMut(&FlowSnapshot)) {
        let (now, mut flows) = (self.tick(now), Vec::new());
        for shard in &self.shards {
            let is_live = |(_, entry): &(u32, &FlowEntry)| entry.expires > now;
            flows.extend(
                shard.lock().iter().filter(is_live).map(|(_, entry)| snapshot(entry, self.offload_slot(entry), now)),
            );
            flows.drain(..).for_each(|flow| visit(&flow));
        }
    }

    /// Removes every flow that `selector` chooses; returns how many. Their next packets are decided as new.
    pub fn kill(&self, selector: &ConntrackSelector) -> usize {
        let mut killed = 0;
        for shard in &self.shards {
            let mut shard = shard.lock();
            let chosen: Vec<u32> = shard
                .iter()
                .filter(|(_, entry)| selector.matches(&entry.original.tuple(), peer_of(entry)))
                .map(|(slot, _)| slot)
                .collect();
            killed += chosen.len();
            for slot in chosen {
                shard.remove(slot, &self.source_quotas);
            }
        }
        killed
    }
}
