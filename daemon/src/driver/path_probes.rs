//! Driving the probes of each member's path ([`overlay_dataplane::probing`]), and applying their findings.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::probing::{EchoRound, PathFindings, ProbePace, ProbedPath, RunDelivery};
use overlay_forwarder::peers::{TunnelPeer, TunnelPeerKind};
use overlay_forwarder::probe::{self, DataPathState};
use overlay_forwarder::snapshot::Snapshot;
use overlay_routing::gossip::MemberView;
use overlay_wire::Prefix;

use crate::driver::DriverParts;
use crate::health::events::EventLog;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;

/// The shortest pause between two checks of one path.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// In a large cluster the pause is this much for each member, so that a host makes at most ten checks a second.
const PER_MEMBER: Duration = Duration::from_millis(100);
/// The most concurrent checks. After a fault in a large cluster, some paths then recover early rather than all late.
const MAX_IN_FLIGHT: usize = 32;
/// The most checks started per iteration, which spreads them over time.
const MAX_STARTS: usize = 8;

/// The next member to begin a check.
#[derive(Debug, Default)]
pub(super) struct PathProbes {
    next: usize,
}

impl PathProbes {
    /// Sends the probes that are due, and returns whether any finding changed.
    pub(super) fn advance(&mut self, parts: &DriverParts, now: Instant) -> bool {
        let (view, snapshot) = (parts.gossip_view.view.load(), parts.packet_path.shared.snapshot.load());
        let every = CHECK_EVERY.max(PER_MEMBER * view.members.len() as u32);
        let mut paths: Vec<LivePath<'_>> =
            view.members.iter().filter_map(|member| LivePath::to(member, parts, &snapshot)).collect();
        if paths.is_empty() {
            return false;
        }
        self.next %= paths.len();
        paths.rotate_left(self.next);
        let mut has_changed = false;
        let in_flight = paths.iter().filter(|path| path.is_checking).count();
        let mut starts_left = MAX_IN_FLIGHT.saturating_sub(in_flight).min(MAX_STARTS);
        for path in &paths {
            let may_begin = starts_left > 0;
            self.next += usize::from(may_begin);
            if path.is_checking || may_begin {
                let (before, has_sent, after) = path.advance(parts, every, now);
                starts_left -= usize::from(has_sent && !path.is_checking);
                has_changed |= before != after;
                log_changes(&parts.events, &path.member.name, before, after);
            }
        }
        has_changed
    }
}

/// The path to a member that answers.
struct LivePath<'a> {
    member: &'a MemberView,
    peer: Arc<TunnelPeer>,
    /// The path as the kernel describes it. Any change starts a new check.
    probed: ProbedPath,
    /// The source and destination addresses of the echo requests.
    ends: (IpAddr, IpAddr),
    is_checking: bool,
}

impl<'a> LivePath<'a> {
    fn to(member: &'a MemberView, parts: &DriverParts, snapshot: &Snapshot) -> Option<Self> {
        let peer = parts.peer_table.find_peer(&TunnelPeerKind::Member(member.host))?;
        let probed = snapshot.peer(peer.index)?.probed?;
        let is_checking = {
            let probes = peer.probes.lock();
            (probes.state() == DataPathState::Up).then(|| probes.path.is_checking())?
        };
        Some(Self { member, peer, probed, ends: echo_ends(&parts.host_info, member)?, is_checking })
    }

    /// Sends what is due. Returns the findings before, whether anything was sent, and the findings after.
    fn advance(&self, parts: &DriverParts, every: Duration, now: Instant) -> (PathFindings, bool, PathFindings) {
        let (before, round, after) = {
            let mut probes = self.peer.probes.lock();
            let pace = ProbePace { every, round_trip: probes.round_trip().unwrap_or_default() };
            (probes.path.findings(), probes.path.handle_timeout(&self.probed, pace, now), probes.path.findings())
        };
        (
            before,
            round.is_some_and(|round| {
                parts.packet_path.workers.probe(self.peer.index, packets(&round, self.ends, &parts.packet_path))
            }),
            after,
        )
    }
}

/// An address of this host and one of the member that an echo can pass between.
pub(super) fn echo_ends(host_info: &StaticHostInfo, member: &MemberView) -> Option<(IpAddr, IpAddr)> {
    member.host_record.as_ref()?.prefixes.iter().map(Prefix::host_address).find_map(|to| {
        let from = host_info.addresses.iter().find(|from| from.is_ipv4() == to.is_ipv4())?;
        Some((*from, to))
    })
}

/// Builds a round's echo requests, grouped in *runs*: batches that are sent together with segmentation offload (GSO).
fn packets(round: &EchoRound, ends: (IpAddr, IpAddr), packet_path: &PacketPath) -> Vec<Vec<Vec<u8>>> {
    let mut position = 0;
    let mut packet = |probe| {
        position += 1;
        probe::padded_request(ends, packet_path.shared.probe_id, probe, position)
    };
    round.iter().map(|run| run.iter().copied().filter_map(&mut packet).collect()).collect()
}

fn log_changes(events: &EventLog, name: &str, before: PathFindings, after: PathFindings) {
    let events = &events;
    match after.path_mtu {
        same if same == before.path_mtu => {}
        Some(mtu) => events.warn("path-mtu", Some(name), format!("packets above {mtu} bytes are lost on the path")),
        None => events.info("path-mtu", Some(name), "packets as large as the route allows arrive again"),
    }
    // `Spoiled` means that the path loses GSO batches.
    match (before.runs == RunDelivery::Spoiled, after.runs == RunDelivery::Spoiled) {
        (false, true) => {
            events.warn("segmentation-off", Some(name), "batched datagrams are lost; sending them one by one")
        }
        (true, false) => events.info("segmentation-on", Some(name), "batched datagrams arrive again"),
        _ => {}
    }
}
