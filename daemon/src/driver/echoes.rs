//! The echo requests by which the director finds out whether packets reach each member.

use std::collections::BTreeSet;
use std::time::Instant;

use overlay_forwarder::peers::PeerKind;
use overlay_forwarder::probe::{self, DataState};
use overlay_wire::HostId;

use super::path_probes::echo_ends;
use super::{Director, services};

impl Director {
    /// Sends one probe to every member whose address is known.
    pub(super) fn probe(&mut self) {
        self.probe_some(|_| true);
    }

    /// Members whose last echo is late, or that were lost, are probed more often: others are to take over soon, and they are to
    /// be used as soon as they are back.
    pub(super) fn probe_lost(&mut self) {
        let (now, lost) = (Instant::now(), self.services.lost.clone());
        let peers = self.parts.peer_table.all_peers().into_iter().filter(|peer| peer.probes.lock().is_late(now));
        let late = peers.filter_map(|peer| if let PeerKind::Member(host) = peer.kind { Some(host) } else { None });
        let wanted: BTreeSet<HostId> =
            late.take(services::MAX_LOST).chain(lost.iter().copied().take(services::MAX_LOST)).collect();
        if wanted.is_empty() {
            return;
        }
        self.probe_some(|host| wanted.contains(&host));
        let back: Vec<HostId> = lost.difference(&self.services.lost).copied().collect();
        if !back.is_empty() {
            back.iter().for_each(|host| self.gossip.check(*host, now));
            self.gossip.handle_timeout(now);
            self.drain(false);
        }
    }

    fn probe_some(&mut self, wanted: impl Fn(HostId) -> bool) {
        let now = Instant::now();
        let view = self.parts.gossip_view.view.load_full();
        for member in view.members.iter().filter(|member| wanted(member.host)) {
            let Some(peer) = self.parts.peer_table.find_peer(&PeerKind::Member(member.host)) else { continue };
            let Some((from, to)) = echo_ends(&self.parts.host_facts, member) else { continue };
            let (sequence, before) = {
                let mut probes = peer.probes.lock();
                let before = probes.state();
                (probes.send(now), before)
            };
            let after = peer.probes.lock().state();
            self.services.note_data_path(member, after, now);
            self.note_data_path(member, after, now);
            if before != after && after == DataState::Down {
                self.parts.events.warn("data-down", Some(&member.name), "three data-path probes in a row were lost");
            }
            if let Some(packet) =
                probe::echo_request(from, to, self.parts.packet_path.shared.probe_id, sequence, probe::PAYLOAD)
            {
                self.parts.packet_path.workers.inject(packet);
            }
        }
        self.transmit();
    }
}
