//! Driving the probes of each member's path ([`overlay_dataplane::probing`]), and putting their findings in force.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_dataplane::probing::{Findings, Pace, Round, Runs};
use overlay_routing::gossip::MemberView;

use crate::core::{Core, host_address};
use crate::peers::PeerKind;
use crate::probe::{self, DataState};
use crate::snapshot::Snapshot;

/// The shortest pause between two checks of one path.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// In a large cluster the pause is this much for each member, so that a host makes at most ten checks a second.
const PER_MEMBER: Duration = Duration::from_millis(100);
/// Rounds sent in one turn at most. A round has up to nine packets.
const AT_ONCE: usize = 32;

/// Whose turn it is.
#[derive(Debug, Default)]
pub(super) struct PathProbes {
    next: usize,
}

impl PathProbes {
    /// Sends the probes that are due; whether any finding has changed.
    pub(super) fn advance(&mut self, core: &Core, now: Instant) -> bool {
        let (view, snapshot) = (core.view.load(), core.shared.snapshot.load());
        let count = view.members.len();
        let every = CHECK_EVERY.max(PER_MEMBER * count as u32);
        let (mut rounds, mut has_changed) = (0, false);
        for _ in 0..count {
            self.next = (self.next + 1) % count;
            let Some(step) = advance_one(core, &snapshot, &view.members[self.next], every, now) else { continue };
            has_changed |= step.has_changed;
            rounds += usize::from(step.has_sent);
            if rounds == AT_ONCE {
                break;
            }
        }
        has_changed
    }
}

struct Step {
    has_sent: bool,
    has_changed: bool,
}

/// `None` for a member that cannot be probed now.
fn advance_one(core: &Core, snapshot: &Snapshot, member: &MemberView, every: Duration, now: Instant) -> Option<Step> {
    let peer = core.find_peer(&PeerKind::Member(member.host))?;
    let path = snapshot.peer(peer.index)?.probed?;
    let ends = echo_ends(core, member)?;
    let (before, round, after) = {
        let mut probes = peer.probes.lock();
        if probes.state() != DataState::Up {
            return None;
        }
        let pace = Pace { every, round_trip: probes.round_trip().unwrap_or_default() };
        (probes.path.findings(), probes.path.handle_timeout(&path, pace, now), probes.path.findings())
    };
    let has_sent = round.is_some_and(|round| core.workers.probe(peer.index, packets(&round, ends, core)));
    record(core, &member.name, before, after);
    Some(Step { has_sent, has_changed: before != after })
}

/// An address of this host and one of the member that an echo can pass between.
pub(super) fn echo_ends(core: &Core, member: &MemberView) -> Option<(IpAddr, IpAddr)> {
    member.host_record.as_ref()?.prefixes.iter().map(host_address).find_map(|to| {
        let from = core.host_addresses.iter().find(|from| from.is_ipv4() == to.is_ipv4())?;
        Some((*from, to))
    })
}

fn packets(round: &Round, ends: (IpAddr, IpAddr), core: &Core) -> Vec<Vec<Vec<u8>>> {
    let mut place = 0;
    let mut packet = |probe| {
        place += 1;
        probe::padded_request(ends, core.shared.probe_id, probe, place)
    };
    round.iter().map(|run| run.iter().copied().filter_map(&mut packet).collect()).collect()
}

fn record(core: &Core, name: &str, before: Findings, after: Findings) {
    let events = &core.events;
    match after.path_mtu {
        same if same == before.path_mtu => {}
        Some(mtu) => events.warn("path-mtu", Some(name), format!("packets above {mtu} bytes vanish on the way")),
        None => events.info("path-mtu", Some(name), "packets as large as the route allows arrive again"),
    }
    match (before.runs == Runs::Spoiled, after.runs == Runs::Spoiled) {
        (false, true) => events.warn("segmentation-off", Some(name), "runs of datagrams are lost; they go one by one"),
        (true, false) => events.info("segmentation-on", Some(name), "runs of datagrams arrive again"),
        _ => {}
    }
}
