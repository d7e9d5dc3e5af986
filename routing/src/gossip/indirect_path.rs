//! Finds an indirect path to a member without a direct one: a relay (another member that forwards) or a stream (a WebSocket).
//!
//! Each host chooses for its own datagrams, and only by path probes that came back. A datagram that merely arrives never changes the
//! choice, so a path that works in one direction cannot make it flap. `punch` restores the direct path.

use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::GossipMessage;
use overlay_wire::gossip::body::FEATURE_USES_RELAYS;
use rand_core::Rng as _;

use super::indirect_state::{CandidateProbe, DatagramPath, IndirectPath, ProbeGoal};
use super::peer::Peer;
use super::punch;
use super::transport::GossipTransport;
use super::view::{GossipEvent, MemberState};

/// How long a direct first contact is tried before indirect paths are.
const DIRECT_HEAD_START: Duration = Duration::from_millis(200);
/// A direct path is kept while any answer came over it within this time. A member that was stalled answers on all paths at once.
const DIRECT_GRACE: Duration = Duration::from_millis(500);
/// The interval between comparisons of relays.
const COMPARE_EVERY: Duration = Duration::from_secs(20);
/// The least gain for which the relay is changed, besides a fifth of the round trip.
const MIN_RTT_GAIN: Duration = Duration::from_millis(5);
/// Relays drawn at random, besides those that either host has named.
const RANDOM_RELAYS: usize = 2;
/// With this many members away, each attempt tries only one relay.
const MANY_UNREACHABLE: u32 = 16;

impl Peer {
    /// Whether the path in use has failed too often for ordinary loss to explain it.
    pub(super) fn is_failing(&self) -> bool {
        let rounds = self.verification.rounds_needed(true) / 3;
        !matches!(self.state, MemberState::Up | MemberState::Suspect) || self.verification.failed >= rounds
    }

    /// Schedules probes of indirect paths, unless a direct answer comes first.
    pub(super) fn schedule_indirect_search(&mut self, now: Instant) {
        if self.features & FEATURE_USES_RELAYS != 0 || self.indirect.stream.is_some() {
            self.indirect.next_search.get_or_insert(now + DIRECT_HEAD_START);
        }
    }
}

/// Tries the indirect paths to a member whose path fails. `unreachable_count` is the number of members that are away.
pub(super) fn try_indirect_paths(transport: &mut GossipTransport, host: HostId, unreachable_count: u32, now: Instant) {
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    peer.indirect.next_search = None;
    if !peer.is_failing() {
        return;
    }
    let (stream, current) = (peer.indirect.stream.map(IndirectPath::Stream), peer.indirect.current());
    let mut relays = relays_to(transport, host);
    if unreachable_count >= MANY_UNREACHABLE && relays.len() > 1 {
        relays.retain(|relay| Some(IndirectPath::Relay(*relay)) != current);
        relays = vec![relays[transport.rng.next_u32() as usize % relays.len()]];
    }
    for indirect_path in stream.into_iter().chain(relays.into_iter().map(IndirectPath::Relay)) {
        try_path(transport, host, DatagramPath::IndirectPath(indirect_path), ProbeGoal::Failover, now);
    }
}

/// Tries the relays other than the one in use.
pub(super) fn try_other_relays(transport: &mut GossipTransport, host: HostId, goal: ProbeGoal, now: Instant) {
    let current = transport.peers.get(&host).and_then(|peer| peer.indirect.current());
    for relay in relays_to(transport, host).into_iter().map(IndirectPath::Relay).filter(|it| Some(*it) != current) {
        try_path(transport, host, DatagramPath::IndirectPath(relay), goal, now);
    }
}

/// Compares the relays of a few members that are due.
pub(super) fn compare_tick(transport: &mut GossipTransport, now: Instant) {
    let is_due = |peer: &&Peer| peer.indirect.next_compare.is_some_and(|at| at <= now);
    let due: Vec<HostId> = transport.peers.values().filter(is_due).map(|peer| peer.host).take(4).collect();
    let pause = COMPARE_EVERY * punch::pause_factor(transport);
    for host in due {
        let Some(peer) = transport.peers.get_mut(&host) else { continue };
        peer.indirect.next_compare = Some(now + pause);
        // A stream that has stalled once may work again.
        if let Some(stream) = peer.indirect.stream {
            try_path(
                transport,
                host,
                DatagramPath::IndirectPath(IndirectPath::Stream(stream)),
                ProbeGoal::Replace,
                now,
            );
        }
        try_other_relays(transport, host, ProbeGoal::Compare, now);
    }
}

/// The relays that may lead to a member: those that it or this host has named, and a few others.
fn relays_to(transport: &mut GossipTransport, host: HostId) -> Vec<HostId> {
    let Some(peer) = transport.peers.get(&host).filter(|peer| peer.features & FEATURE_USES_RELAYS != 0) else {
        return Vec::new();
    };
    let named = peer.indirect.helper.iter().chain(&peer.indirect.faster_relay).chain(&peer.reach.relays);
    let named: Vec<HostId> = named.chain(&transport.relaying.home_relays).copied().collect();
    let mut found = Vec::new();
    for relay in named.into_iter().chain(transport.random_reachable(RANDOM_RELAYS, host)) {
        if relay != host && !found.contains(&relay) && transport.relay_hop(relay).is_some() {
            found.push(relay);
        }
    }
    found
}

pub(super) fn try_path(
    transport: &mut GossipTransport,
    host: HostId,
    path: DatagramPath,
    goal: ProbeGoal,
    now: Instant,
) {
    let nonce = transport.rng.next_u64();
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    peer.indirect.add_probe(CandidateProbe { nonce, path, sent: now, goal });
    transport.send_on(host, &GossipMessage::PathProbe { nonce }, path);
}

/// Handles the answer to a probe of an indirect path. Returns whether that path is now in use.
pub(super) fn handle_answer(
    transport: &mut GossipTransport,
    host: HostId,
    found: IndirectPath,
    probe: CandidateProbe,
    now: Instant,
) -> bool {
    let has_lower_id = transport.host() < host;
    let Some(peer) = transport.peers.get_mut(&host) else { return false };
    let (round_trip, current) = (now.saturating_duration_since(probe.sent), peer.indirect.current());
    if let IndirectPath::Stream(stream) = found {
        peer.indirect.stream = Some(stream);
    }
    let is_recent = |at: Instant| now.saturating_duration_since(at) < DIRECT_GRACE;
    let should_switch = match (current, probe.goal, found) {
        (None, ..) => peer.is_failing() && !peer.indirect.answered_directly.is_some_and(is_recent),
        (Some(current), ..) if current == found => false,
        // Only a stream lets the member relay for this host.
        (Some(IndirectPath::Relay(_)), _, IndirectPath::Stream(_)) | (_, ProbeGoal::Replace, _) => true,
        (_, ProbeGoal::Compare, IndirectPath::Relay(relay)) => {
            let is_faster = peer.rtt.is_some_and(|old| round_trip + MIN_RTT_GAIN.max(old / 5) <= old);
            let was_faster = peer.indirect.faster_relay.take_if(|faster| *faster == relay).is_some();
            if is_faster && !was_faster && peer.indirect.faster_relay.is_none() {
                (peer.indirect.faster_relay, peer.indirect.next_compare) = (Some(relay), Some(now));
            }
            is_faster && was_faster
        }
        _ => peer.is_failing(),
    };
    if !should_switch {
        return false;
    }
    let since = peer.indirect.in_use.map_or(now, |(_, since)| since);
    if current.is_none() {
        punch::begin_search(peer, has_lower_id, now);
    }
    peer.indirect.forget_probes();
    peer.indirect.in_use = Some((found, since));
    peer.indirect.next_compare = matches!(found, IndirectPath::Relay(_)).then_some(now + COMPARE_EVERY);
    (peer.validated_source, peer.probe, peer.rtt, peer.indirect.faster_relay) = (None, None, Some(round_trip), None);
    transport.outbox.emit(GossipEvent::PathChanged { host, bypass: Some(found) });
    true
}
