//! Path selection for members with several addresses: abandoning a dead address, returning to the preferred one,
//! following a member to newly published addresses, and keeping NAT mappings open.
//!
//! A path probe tests one address in both directions without switching to it, so a healthy path stays in use while
//! another is tested. Otherwise the path is set by the newest authenticated datagram, and by first contact, which tries
//! all addresses at once. Of two members, the one with the lower host id returns to its preferred address and the other
//! follows. The one with the higher id returns only if the other would still see it at the same address and so would
//! not switch. Without this rule, two members that prefer different address families would keep switching each other's
//! paths.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_wire::gossip::{GossipMessage, HostBody, Record};
use overlay_wire::{HostId, Prefix};
use rand_core::Rng as _;

use super::indirect_state::DatagramPath;
use super::path_state::{PendingPathProbe, ProbePurpose};
use super::peer::{MAX_CANDIDATES, Peer};
use super::peers::GossipPeers;
use super::reflexive::{ReflexiveAddresses, is_private};
use super::transport::GossipTransport;
use super::view::{GossipEvent, MemberAuthority, MemberState};

/// How long the answer to a path probe may take.
const PATH_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How many consecutive answers the preferred address must give before we return to it.
const ANSWERS_TO_RETURN: u32 = 3;
/// The initial and maximum interval between probes of a member's preferred address.
const RETURN_PAUSE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));
/// The initial and maximum interval between attempts to leave a path that loses packets.
const FAILOVER_PAUSE: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(64));
/// How long a path must lose packets before we leave it, since a handshake may be in progress.
const FAILOVER_AFTER: Duration = Duration::from_secs(2);
/// How much longer the member with the higher host id waits before it leaves such a path.
const HIGHER_ID_DELAY: Duration = Duration::from_secs(5);
/// How long the member with the lower host id stays at an address after switching to it. Without this, two members that
/// switch at the same time could chase each other forever.
const MIN_TIME_ON_PATH: Duration = Duration::from_millis(1500);
/// A member behind a NAT sends to each member at least this often. RFC 4787, section 4.3, asks for mappings of two
/// minutes, but some last only 20 s.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// Within this time after first contact, one answer from the preferred address is enough. Later the address may be
/// flapping.
const QUICK_RETURN_WINDOW: Duration = Duration::from_secs(60);
/// Each tick probes one preferred address, plus one for each group of this many members. Every member is probed
/// within this many ticks.
const MEMBERS_PER_RETURN_PROBE: usize = 16;
/// The maximum number of keepalives per tick.
const KEEPALIVES_PER_TICK: usize = 64;

/// Whether packets reach a member and come back, as observed on the data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataPath {
    /// Packets get through in both directions.
    Works,
    /// The last one is overdue.
    Late,
    /// Three in a row were lost.
    Fails,
}

impl Peer {
    /// The address to use for as long as it answers: the configured one, then one on a shared link, then the first published.
    fn preferred(&self) -> Option<SocketAddr> {
        let near = self.paths.shared_link_address.as_ref().filter(|near| self.published.contains(near));
        self.member.endpoints.first().or(near).or(self.published.first()).copied()
    }

    /// Its private address in one of these networks, unless it prefers another private address or another family.
    fn address_on(&self, links: &[Prefix]) -> Option<SocketAddr> {
        let first =
            self.published.first().filter(|first| self.member.endpoints.is_empty() && !is_private(first.ip()))?;
        let is_near = |ip: IpAddr| is_private(ip) && links.iter().any(|link| link.contains(ip));
        self.published.iter().find(|at| at.is_ipv4() == first.is_ipv4() && is_near(at.ip())).copied()
    }

    /// Whether this is the address at which the member sees this host over the path in use.
    fn sees_us_at(&self, address: Option<SocketAddr>) -> bool {
        self.is_path_validated() && address.is_some() && self.observed == address
    }
}

/// Replaces the configured addresses of certified members, and immediately tries the members that are not answering.
pub(super) fn set_endpoints(transport: &mut GossipTransport, given: &BTreeMap<HostId, SocketAddr>, now: Instant) {
    let of = |host: &HostId| given.get(host).copied();
    let is_other = |peer: &&Peer| {
        peer.authority != MemberAuthority::Static && peer.member.endpoints.first().copied() != of(&peer.host)
    };
    let others: Vec<HostId> = transport.peers.values().filter(is_other).map(|peer| peer.host).collect();
    if others.is_empty() {
        return;
    }
    for host in others {
        let Some(peer) = transport.peers.get_mut(&host) else { continue };
        peer.member.endpoints = of(&host).into_iter().collect();
        if !peer.state.is_reachable() && !peer.member.endpoints.is_empty() {
            peer.restart_contact(now);
        }
    }
    transport.refresh_endpoints();
}

/// Tries a member's other addresses while gossip gets through and packets do not. Returns whether to try other relays instead.
pub(super) fn note_data_path(transport: &mut GossipTransport, member: HostId, found: DataPath, now: Instant) -> bool {
    let delay = if transport.host() < member { Duration::ZERO } else { HIGHER_ID_DELAY };
    let Some(peer) = transport.peers.get_mut(&member) else { return false };
    let paths = &mut peer.paths;
    if found != DataPath::Fails || peer.state != MemberState::Up {
        paths.next_failover = None;
        // In a large cluster gossip's own probe may be minutes away.
        if found == DataPath::Late && peer.state == MemberState::Up && peer.probe.is_none() {
            transport.start_probe(member, now);
        }
        return false;
    }
    let due = *paths.next_failover.get_or_insert_with(|| {
        paths.failover_pause = FAILOVER_PAUSE.0;
        now + FAILOVER_AFTER + delay
    });
    if now < due {
        return false;
    }
    paths.next_failover = Some(now + paths.failover_pause);
    paths.failover_pause = (paths.failover_pause * 2).min(FAILOVER_PAUSE.1);
    let current = match peer.path() {
        Some(DatagramPath::Direct(current)) if peer.endpoint.is_some() => current,
        Some(DatagramPath::IndirectPath(_)) => return true,
        _ => return false,
    };
    let others: Vec<SocketAddr> = peer.candidates().into_iter().filter(|other| *other != current).collect();
    others.into_iter().for_each(|other| try_path(transport, member, other, ProbePurpose::Failover, now));
    false
}

fn try_path(transport: &mut GossipTransport, host: HostId, to: SocketAddr, purpose: ProbePurpose, now: Instant) {
    let nonce = transport.rng.next_u64();
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    let probes = &mut peer.paths.probes;
    probes.retain(|probe| probe.to != to && now.saturating_duration_since(probe.sent) < PATH_PROBE_TIMEOUT);
    if probes.len() >= MAX_CANDIDATES {
        probes.remove(0);
    }
    probes.push(PendingPathProbe { nonce, to, sent: now, purpose });
    transport.send_on(host, &GossipMessage::PathProbe { nonce }, DatagramPath::Direct(to));
}

/// Replies to the path probe's source without changing the path in use.
pub(super) fn handle_path_probe(transport: &mut GossipTransport, host: HostId, from: DatagramPath, nonce: u64) {
    transport.answer(host, &GossipMessage::PathAck { nonce, observed: from.direct() }, from);
}

/// Handles the answer to a path probe. Returns whether it was accepted.
pub(super) fn handle_path_ack(
    transport: &mut GossipTransport,
    host: HostId,
    from: SocketAddr,
    nonce: u64,
    observed: Option<SocketAddr>,
    now: Instant,
) -> bool {
    let has_lower_id = transport.host() < host;
    let Some(peer) = transport.peers.get_mut(&host).filter(|peer| peer.indirect.in_use.is_none()) else { return false };
    let is_answered = |probe: &PendingPathProbe| probe.nonce == nonce && probe.to == from;
    let Some(at) = peer.paths.probes.iter().position(is_answered) else { return false };
    let probe = peer.paths.probes[at];
    if probe.purpose != ProbePurpose::Failover && !has_lower_id && !peer.sees_us_at(observed) {
        // Switching would make the member switch too. Keep the probe as if there had been no answer.
        return false;
    }
    peer.paths.probes.remove(at);
    if now.saturating_duration_since(probe.sent) >= PATH_PROBE_TIMEOUT {
        return false;
    }
    let proven = match probe.purpose {
        ProbePurpose::Failover | ProbePurpose::FirstReturn => true,
        ProbePurpose::SharedLink => {
            (peer.paths.shared_link_address, peer.paths.next_return, peer.paths.consecutive_answers) =
                (Some(from), None, 0);
            false
        }
        ProbePurpose::Return => {
            peer.paths.consecutive_answers += 1;
            peer.paths.consecutive_answers >= ANSWERS_TO_RETURN && peer.preferred() == Some(from)
        }
    };
    if proven {
        peer.paths.probes.clear();
        let preferred_address = peer
            .preferred()
            .filter(|preferred_address| peer.endpoint == Some(*preferred_address) && from != *preferred_address);
        if let (ProbePurpose::Failover, Some(preferred_address)) = (probe.purpose, preferred_address) {
            peer.paths.avoid(preferred_address, now);
        }
        use_path(transport, host, from, now);
    }
    true
}

/// Switches to the source of the newest authenticated datagram, and sends from the address on which it arrived.
pub(super) fn switch_to_source(transport: &mut GossipTransport, host: HostId, from: SocketAddr, now: Instant) {
    let has_lower_id = transport.host() < host;
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    if peer.endpoint != Some(from) {
        let is_recent = peer.paths.moved_at.is_some_and(|at| now.saturating_duration_since(at) < MIN_TIME_ON_PATH);
        // Hold only an address that the member published or that was configured. Otherwise an attacker whose copy of a
        // datagram arrives before the original could hold the path.
        let is_known = |at: &SocketAddr| peer.member.endpoints.contains(at) || peer.published.contains(at);
        if has_lower_id && is_recent && peer.endpoint.as_ref().is_some_and(is_known) {
            return;
        }
        peer.paths.moved_at = Some(now);
    }
    transport.move_endpoint(host, from);
}

/// Switches to an address that has answered, and makes the member follow.
pub(super) fn use_path(transport: &mut GossipTransport, host: HostId, to: SocketAddr, now: Instant) {
    transport.move_endpoint(host, to);
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    peer.paths.consecutive_answers = 0;
    peer.paths.moved_at = Some(now);
    peer.probe = None;
    if peer.validated_source != Some(to) {
        peer.validated_source = Some(to);
        transport.outbox.emit(GossipEvent::SourceValidated { host, source: to });
    }
    // A probe is newer than every earlier datagram, so the member switches too.
    transport.start_probe(host, now);
}

/// Probes the preferred address of members that are currently reached at another, most overdue first.
pub(super) fn return_tick(transport: &mut GossipTransport, now: Instant) {
    let due = |peer: &Peer| {
        let paths = &peer.paths;
        let preferred_address = peer
            .preferred()
            .filter(|preferred_address| peer.endpoint.is_some_and(|current| current != *preferred_address))?;
        let is_avoided =
            paths.avoided.is_some_and(|avoided| avoided.address == preferred_address && now < avoided.until);
        let is_due = peer.is_up_directly()
            && peer.channel.is_some()
            && !is_avoided
            && paths.next_return.is_none_or(|at| at <= now);
        is_due.then_some((paths.next_return, peer.host, preferred_address))
    };
    let mut due: Vec<(Option<Instant>, HostId, SocketAddr)> = transport.peers.values().filter_map(due).collect();
    due.sort_unstable();
    due.truncate(1 + transport.peers.len() / MEMBERS_PER_RETURN_PROBE);
    due.into_iter().for_each(|(_, host, preferred_address)| probe_preferred(transport, host, preferred_address, now));
}

/// Probes members' addresses in the networks of this host's own links. Many sites use the same private range, so such an address is
/// preferred only once it has answered.
pub(super) fn shared_link_tick(transport: &mut GossipTransport, links: &[Prefix], now: Instant) {
    let due = |peer: &Peer| {
        let is_due = peer.is_up_directly() && peer.paths.next_shared_link_probe.is_none_or(|at| at <= now);
        let near = peer.address_on(links).filter(|near| is_due && peer.paths.shared_link_address != Some(*near))?;
        Some((peer.host, near))
    };
    let most = 1 + transport.peers.len() / MEMBERS_PER_RETURN_PROBE;
    let due: Vec<(HostId, SocketAddr)> = transport.peers.values().filter_map(due).take(most).collect();
    for (host, near) in due {
        if let Some(paths) = transport.peers.get_mut(&host).map(|peer| &mut peer.paths) {
            let known_for = paths
                .first_contact_at
                .map_or(QUICK_RETURN_WINDOW, |contacted_at| now.saturating_duration_since(contacted_at));
            paths.next_shared_link_probe = Some(now + known_for.min(RETURN_PAUSE.1));
        }
        try_path(transport, host, near, ProbePurpose::SharedLink, now);
    }
}

fn probe_preferred(transport: &mut GossipTransport, host: HostId, preferred_address: SocketAddr, now: Instant) {
    let mut purpose = ProbePurpose::Return;
    if let Some(peer) = transport.peers.get_mut(&host) {
        let paths = &mut peer.paths;
        let known_for = paths.first_contact_at.map(|contacted_at| now.saturating_duration_since(contacted_at));
        let pause = if let Some(time) = known_for.filter(|time| *time < QUICK_RETURN_WINDOW) {
            purpose = ProbePurpose::FirstReturn;
            // The answer may be lost, so retry after one second, then two, four and so on.
            time.max(Duration::from_secs(1))
        } else {
            if paths.probes.iter().any(|probe| probe.purpose == ProbePurpose::Return) || paths.return_pause.is_zero() {
                // The last one was not answered, or this is the first.
                paths.shared_link_address.take_if(|_| !paths.return_pause.is_zero());
                paths.consecutive_answers = 0;
                paths.return_pause = (paths.return_pause * 2).clamp(RETURN_PAUSE.0, RETURN_PAUSE.1);
            } else {
                paths.return_pause = RETURN_PAUSE.0;
            }
            paths.return_pause
        };
        paths.next_return = Some(now + pause);
        paths.probes.retain(|probe| probe.purpose != ProbePurpose::Return);
    }
    try_path(transport, host, preferred_address, purpose, now);
}

/// Keeps the mappings of a NAT open by probing idle members. Members that see a local address are on this side of the
/// NAT.
pub(super) fn keepalive_tick(
    transport: &mut GossipTransport,
    reflexive: &ReflexiveAddresses,
    own: &[SocketAddr],
    now: Instant,
) {
    if !reflexive.is_behind_nat() {
        return;
    }
    let is_foreign = |address: SocketAddr| !reflexive.is_own(address, own);
    let idle = |peer: &&Peer| {
        peer.is_up_directly()
            && peer.probe.is_none()
            && peer.verification.next.is_none()
            && now.saturating_duration_since(peer.round_began) >= KEEPALIVE
            && peer.observed.is_none_or(is_foreign)
    };
    let hosts: Vec<HostId> =
        transport.peers.values().filter(idle).map(|peer| peer.host).take(KEEPALIVES_PER_TICK).collect();
    hosts.into_iter().for_each(|host| transport.start_probe(host, now));
}

/// Called when a member without a direct path publishes new addresses. Both ends try each other immediately, which is what opens
/// a path through two NATs. Returns whether there are new ones.
pub(super) fn contact_new_addresses(peers: &mut GossipPeers, record: &Record, now: Instant) -> bool {
    let endpoints = HostBody::decode(&record.body).map(|body| body.endpoints).unwrap_or_default();
    let Some(peer) = peers.get_mut(&record.key.owner) else { return false };
    let candidates = peer.candidates();
    let has_moved = endpoints.iter().any(|endpoint| !candidates.contains(endpoint));
    if has_moved && !peer.state.is_reachable() {
        peer.restart_contact(now);
    }
    has_moved
}
