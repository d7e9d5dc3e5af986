//! NAT hole punching: looks for a direct path while an indirect path is in use, and returns to it.
//!
//! The host with the lower id asks the other through the indirect path, and both send path probes at once. That opens NATs which keep their
//! ports. A router without an input filter remembers a probe that comes early, and then gives its own host another port. So two hosts
//! behind NAT later stay silent until such entries have expired, and begin with a TTL that ends between their routers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::GossipMessage;
use overlay_wire::gossip::body::FEATURE_NAT;
use overlay_wire::gossip::reach::ReachMessage;
use rand_core::Rng as _;

use super::indirect_state::{CandidateProbe, DatagramPath, DirectPathSearch, ProbeGoal};
use super::paths;
use super::peer::{INDIRECT_PROBE_RATE, Peer};
use super::reflexive::{ReflexiveAddresses, is_private};
use super::transport::GossipTransport;
use super::view::GossipEvent;

/// The TTL of each step of a round, where 0 is the usual one. The first step opens each side's own NAT for the second.
const DEFAULT_TTLS: &[u8] = &[0, 0];
/// The lowest TTL comes twice, because a lost request would spoil all later steps.
const RISING_TTLS: &[u8] = &[2, 2, 3, 4, 5, 6, 8, 0, 0];
/// The least time between two steps, and between two checks of an address that answers.
const STEP_GAP: Duration = Duration::from_millis(200);
/// The rounds that two hosts behind NAT try before they fall silent, and about five minutes of them if they have had a direct path.
const DEFAULT_TTL_ROUNDS: u32 = 3;
const DEFAULT_TTL_ROUNDS_AFTER_OUTAGE: u32 = 40;
/// The silence before a round with low TTLs. Routers keep an unanswered UDP entry for 30 to 60 s.
const SILENCE: Duration = Duration::from_secs(65);
/// The longest pause between rounds with the default TTL.
const MAX_PAUSE: Duration = Duration::from_secs(8);
/// How much longer the host with the higher id waits, in case the other has a direct path and so starts no round.
const HIGHER_ID_DELAY: Duration = Duration::from_secs(5);
/// The consecutive answers that a direct path must give.
const ANSWERS_TO_RETURN: u32 = 3;
/// An address that has not answered for this long starts its count again.
const ANSWER_LIFE: Duration = Duration::from_secs(2);
/// A direct path that fails within this time gets a cooldown, each time twice as long, within these bounds.
const STABLE_AFTER: Duration = Duration::from_secs(60);
const COOLDOWN: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(300));

/// The factor by which pauses grow with the number of indirect paths, so that the probes of one host stay few.
pub(super) fn pause_factor(transport: &GossipTransport) -> u32 {
    1 + transport.relaying.indirect_count / 32
}

/// Starts the search, when a member's first indirect path is taken.
pub(super) fn begin_search(peer: &mut Peer, has_lower_id: bool, now: Instant) {
    let unstable = peer.indirect.last_return.filter(|(at, _)| now.saturating_duration_since(*at) < STABLE_AFTER);
    let cooldown = unstable.map_or(Duration::ZERO, |(_, cooldown)| (cooldown * 2).clamp(COOLDOWN.0, COOLDOWN.1));
    let next_step = Some(now + cooldown + if has_lower_id { Duration::ZERO } else { HIGHER_ID_DELAY });
    let previous_address = peer.endpoint.filter(|_| peer.state.is_reachable());
    peer.indirect.search = DirectPathSearch {
        previous_address,
        cooldown_until: Some(now + cooldown),
        next_step,
        ..DirectPathSearch::default()
    };
}

/// Starts the rounds again, because one of the two hosts has another address.
pub(super) fn search_again(peer: &mut Peer, now: Instant) {
    if peer.indirect.in_use.is_some() {
        let search = &mut peer.indirect.search;
        (search.round, search.step, search.next_step) = (0, 0, search.cooldown_until.max(Some(now)));
    }
}

fn is_in_cooldown(peer: &Peer, now: Instant) -> bool {
    peer.indirect.search.cooldown_until.is_some_and(|until| now < until)
}

/// The pause before a round, and its steps.
fn plan_round(peer: &Peer, reflexive: &ReflexiveAddresses, round: u32) -> (Duration, &'static [u8]) {
    let plain_rounds = match peer.indirect.search.previous_address {
        None => Some(DEFAULT_TTL_ROUNDS),
        Some(left) => (!is_private(left.ip())).then_some(DEFAULT_TTL_ROUNDS_AFTER_OUTAGE),
    };
    match plain_rounds.and_then(|plain| round.checked_sub(plain)) {
        Some(later) if reflexive.is_behind_nat() && peer.features & FEATURE_NAT != 0 => {
            (SILENCE * (1 << later.min(2)), RISING_TTLS)
        }
        _ => (Duration::from_millis(500 << round.min(8)).min(MAX_PAUSE), DEFAULT_TTLS),
    }
}

/// Takes the steps that are due for a member.
pub(super) fn handle_timeout(
    transport: &mut GossipTransport,
    reflexive: &ReflexiveAddresses,
    host: HostId,
    now: Instant,
) {
    let pause_factor = pause_factor(transport);
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    let is_check_due = peer.indirect.search.next_check.take_if(|at| *at <= now).is_some();
    let check = peer.indirect.search.answering.filter(|_| is_check_due);
    if peer.indirect.search.next_step.is_some_and(|at| at <= now) {
        let DirectPathSearch { round, step, .. } = peer.indirect.search;
        let (_, steps) = plan_round(peer, reflexive, round);
        let (next, pause) = if step + 1 < steps.len() {
            ((round, step + 1), STEP_GAP.max(peer.rtt.unwrap_or_default()))
        } else {
            ((round.saturating_add(1), 0), plan_round(peer, reflexive, round.saturating_add(1)).0 * pause_factor)
        };
        let (search, ttl) = (&mut peer.indirect.search, steps.get(step).copied().unwrap_or(0));
        ((search.round, search.step), search.next_step) = (next, Some(now + pause));
        transport.send(host, &GossipMessage::Reach(ReachMessage::Punch { ttl, endpoints: reflexive.reported(now) }));
        punch(transport, host, ttl, now);
    }
    if let Some((address, ..)) = check {
        probe(transport, host, address, 0, now);
    }
}

/// Does as a member asks. The caller has removed the addresses that must not be used.
pub(super) fn handle_punch(
    transport: &mut GossipTransport,
    reflexive: &ReflexiveAddresses,
    host: HostId,
    (ttl, endpoints): (u8, Vec<SocketAddr>),
    now: Instant,
) {
    let (has_lower_id, pause_factor) = (transport.host() < host, pause_factor(transport));
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    if !peer.indirect_probe_budget.take(INDIRECT_PROBE_RATE, 4, now) {
        transport.outbox.counters.rate_limited += 1;
        return;
    }
    if is_in_cooldown(peer, now) {
        return;
    }
    if !has_lower_id && peer.indirect.in_use.is_some() {
        // Rounds of its own would break the leader's silence.
        let (longest, _) = plan_round(peer, reflexive, u32::MAX);
        (peer.indirect.search.step, peer.indirect.search.next_step) =
            (0, Some(now + longest * pause_factor + HIGHER_ID_DELAY));
    }
    peer.indirect.search.punch_addresses = endpoints;
    punch(transport, host, ttl, now);
}

/// Probes every known address of a member. Only IPv4 has the routers that low TTLs are for.
fn punch(transport: &mut GossipTransport, host: HostId, ttl: u8, now: Instant) {
    let Some(peer) = transport.peers.get(&host) else { return };
    let mut addresses = peer.candidates();
    addresses.extend(&peer.indirect.search.punch_addresses);
    addresses.sort_unstable();
    addresses.dedup();
    for to in addresses.into_iter().filter(|to| ttl == 0 || to.is_ipv4()) {
        probe(transport, host, to, ttl, now);
    }
}

fn probe(transport: &mut GossipTransport, host: HostId, to: SocketAddr, ttl: u8, now: Instant) {
    let nonce = transport.rng.next_u64();
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    peer.indirect.add_probe(CandidateProbe {
        nonce,
        path: DatagramPath::Direct(to),
        sent: now,
        goal: ProbeGoal::Return,
    });
    transport.send_with_ttl(host, &GossipMessage::PathProbe { nonce }, to, ttl);
}

/// Tests the direct path, after something came directly from a member that is reached by an indirect path.
pub(super) fn handle_direct_datagram(transport: &mut GossipTransport, host: HostId, from: SocketAddr, now: Instant) {
    let should_probe = |peer: &Peer| {
        peer.indirect.in_use.is_some()
            && !is_in_cooldown(peer, now)
            && peer.indirect.search.next_check.is_none()
            && !peer.indirect.is_trying(DatagramPath::Direct(from), STEP_GAP / 2, now)
    };
    if transport.peers.get(&host).is_some_and(should_probe) {
        probe(transport, host, from, 0, now);
    }
}

/// Counts an answer from a direct address. Returns whether the indirect path has ended.
pub(super) fn handle_direct_answer(
    transport: &mut GossipTransport,
    host: HostId,
    from: SocketAddr,
    round_trip: Duration,
    now: Instant,
) -> bool {
    let Some(peer) = transport.peers.get_mut(&host) else { return false };
    let (Some((_, since)), is_failing) = (peer.indirect.in_use, peer.is_failing()) else { return false };
    let is_recent = |at: Instant| now.saturating_duration_since(at) < ANSWER_LIFE;
    if is_in_cooldown(peer, now) && !is_failing {
        return false;
    }
    let search = &mut peer.indirect.search;
    let answers = match search.answering.filter(|(.., at)| is_recent(*at)) {
        Some((address, ..)) if address != from => return false,
        Some((_, answers, _)) => answers + 1,
        None => 1,
    };
    // An address needs only one answer if it has not failed: the indirect path merely answered first.
    let has_not_failed = search.previous_address.is_none_or(|left| left != from && is_recent(since));
    if answers < ANSWERS_TO_RETURN && !has_not_failed && !is_failing {
        (search.answering, search.next_check) = (Some((from, answers, now)), Some(now + STEP_GAP));
        if answers == 1 {
            transport.outbox.emit(GossipEvent::DirectPathAnswers { host });
        }
        return false;
    }
    let cooldown = search.cooldown_until.map(|until| until.saturating_duration_since(since)).unwrap_or_default();
    peer.indirect.end();
    (peer.indirect.last_return, peer.rtt) = (Some((now, cooldown)), Some(round_trip));
    peer.paths.note_first_contact(now);
    paths::use_path(transport, host, from, now);
    transport.outbox.emit(GossipEvent::PathChanged { host, bypass: None });
    true
}
