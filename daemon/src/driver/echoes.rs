//! The echo requests by which this host finds out whether packets reach each member.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use overlay_director::{Director, DirectorInput, move_path};
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_forwarder::probe::{self, DataPathState};
use overlay_routing::gossip::{DataPath, Gossip};
use overlay_wire::HostId;

use super::DriverParts;
use super::path_probes::echo_ends;

/// The most late members, and the most lost ones, that are probed more often.
const MAX_LATE: usize = 64;
/// Between two checks, the echoes of a small cluster that is idle take at most this many bytes.
const IDLE_BYTES: u64 = 2000;

/// Tells an idle host, whose paths need no checks between its probes.
#[derive(Debug, Default)]
pub(super) struct IdleDetector {
    sent_bytes: u64,
    /// The last check found nothing to watch, and the workers have reported no traffic since. A host with unencrypted tunnels is
    /// never idle, because the kernel may carry their traffic without the workers.
    pub(super) is_idle: bool,
}

impl IdleDetector {
    /// Whether the host is idle, and every echo has come back.
    pub(super) fn has_nothing_to_check(&self, parts: &DriverParts) -> bool {
        if !self.is_idle {
            return false;
        }

        let snapshot = parts.packet_path.shared.snapshot.load();
        !snapshot.peers.iter().any(|path| path.peer.probes.lock().is_awaited())
    }

    /// Whether there was traffic since the last call, an echo is under way, or the size of a path is being probed.
    pub(super) fn needs_watching(&mut self, parts: &DriverParts) -> bool {
        let snapshot = parts.packet_path.shared.snapshot.load();
        let peers = || snapshot.peers.iter().map(|path| &path.peer);
        let sent_bytes = peers().map(|peer| peer.counters.tx_bytes.load(Relaxed)).fold(0, u64::wrapping_add);
        let has_sent = sent_bytes.wrapping_sub(std::mem::replace(&mut self.sent_bytes, sent_bytes)) > IDLE_BYTES;
        has_sent || peers().map(|peer| peer.probes.lock()).any(|it| it.is_awaited() || it.path.is_checking())
    }
}

/// Probes the members that are late or lost, so that others take over soon, and they are used again as soon as they are back.
pub(super) fn probe_late(parts: &DriverParts, gossip: &mut Gossip, director: &mut Director) {
    let (now, lost) = (Instant::now(), director.lost_members().clone());
    let peers = parts.peer_table.all_peers().into_iter().filter(|peer| peer.probes.lock().is_late(now));
    let late = peers.filter_map(|peer| if let TunnelPeerKind::Member(host) = peer.kind { Some(host) } else { None });
    let selected: BTreeSet<HostId> = late.take(MAX_LATE).chain(lost.iter().copied().take(MAX_LATE)).collect();
    probe(parts, gossip, director, |host| selected.contains(&host));
    if !lost.is_subset(director.lost_members()) {
        lost.difference(director.lost_members()).for_each(|host| gossip.check(*host, now));
        gossip.handle_timeout(now);
    }
}

/// Sends one probe to each selected member whose address is known.
pub(super) fn probe(
    parts: &DriverParts,
    gossip: &mut Gossip,
    director: &mut Director,
    selected: impl Fn(HostId) -> bool,
) {
    let (now, view) = (Instant::now(), parts.gossip_view.view.load_full());
    for member in view.members.iter().filter(|member| selected(member.host)) {
        let Some(peer) = parts.peer_table.member(member.host) else { continue };
        let Some((from, to)) = echo_ends(&parts.host_info, member) else { continue };
        let (before, is_late, shortest, sequence, after) = {
            let mut probes = peer.probes.lock();
            (probes.state(), probes.is_late(now), probes.shortest_round_trip(), probes.send(now), probes.state())
        };
        shortest.into_iter().for_each(|took| director.handle_input(DirectorInput::RoundTrip(member.host, took), now));
        if after == DataPathState::Down {
            director.handle_input(DirectorInput::DataPathLost(member.host), now);
            gossip.note_data_path(member.host, DataPath::Fails, now);
            if let Some(endpoint) = member.endpoint.filter(|_| member.state.is_reachable()) {
                // The tunnel may have been redirected by a packet that took another path.
                move_path(&parts.peer_table, gossip, member.host, endpoint);
            }
            if before != after {
                parts.events.warn("data-down", Some(&member.name), "three data-path probes in a row were lost");
            }
        } else {
            director.handle_input(DirectorInput::DataPathFound(member.host), now);
            gossip.note_data_path(member.host, if is_late { DataPath::Late } else { DataPath::Works }, now);
        }
        if let Some(packet) = probe::echo_request(from, to, parts.packet_path.shared.probe_id, sequence, probe::PAYLOAD)
        {
            parts.packet_path.workers.inject(packet);
        }
    }
}
