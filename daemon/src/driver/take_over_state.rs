//! The driver's part in a take-over: it saves its state for a successor, or starts from a predecessor's.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::probing::{PathFindings, PathProber, RunDelivery};
use overlay_director::elections::{ElectionOrders, ElectionOutcome};
use overlay_director::{DirectorHost as _, DirectorInput, DirectorStep};
use overlay_forwarder::peers::{TunnelPeer, TunnelPeerKind};
use overlay_forwarder::probe::DataPathState;
use overlay_forwarder::shared::ReceivedDatagram;
use overlay_routing::gossip::SentRecords;
use overlay_services::edge::AnnouncerStatus;
use overlay_wire::neighbour::MacAddress;

use super::{Driver, DriverParts};
use crate::changes::saved_driver::{SaveReason, SavedDriver, SavedElection, SavedPeerKind, SavedPeerState};
use crate::edge::{AnnouncedAddresses, ElectionThreads};

/// Elections that begin later than this start afresh, because a standby may have taken over.
const ANNOUNCED_VALID_FOR: Duration = Duration::from_secs(5);

/// The driver's state in a take-over.
#[derive(Debug, Default)]
pub(super) struct TakeOverState {
    /// Whether a predecessor still speaks for this host. Nothing is sent until then, and the elections' orders wait.
    pub(super) is_muted: bool,
    pub(super) pending_orders: Option<ElectionOrders>,
    /// The addresses that the elections begin with, and when they were last known to be announced.
    terms: Option<(AnnouncedAddresses, Instant)>,
    /// The records that the successor has.
    sent: SentRecords,
    /// Whether the successor has the last state.
    pub(super) is_retired: bool,
}

impl TakeOverState {
    pub(super) fn take_announced(&mut self) -> AnnouncedAddresses {
        self.terms
            .take()
            .filter(|(_, at)| at.elapsed() < ANNOUNCED_VALID_FOR)
            .map(|(terms, _)| terms)
            .unwrap_or_default()
    }
}

impl Driver {
    pub(super) fn save(&mut self, occasion: SaveReason) -> SavedDriver {
        self.gossip.hold_box_key(Instant::now());
        match occasion {
            SaveReason::First => self.io.take_over_state.sent = SentRecords::default(),
            SaveReason::Update => {}
            SaveReason::Last => {
                while let Ok(ReceivedDatagram { from, local, bytes, .. }) = self.channels.datagrams.try_recv() {
                    self.gossip.handle_datagram_to(local, from, &bytes, Instant::now());
                }
                self.transmit();
                self.io.take_over_state.is_retired = true;
            }
        }
        let (now, snapshot) = (Instant::now(), self.parts.packet_path.shared.snapshot.load());
        let present = snapshot.by_receiver.values().filter_map(|index| snapshot.peer(*index));
        let since =
            |address| self.io.election_threads.as_ref().and_then(|it| it.announced_since(address)).unwrap_or(now);
        let election = |(address, outcome): (&IpAddr, &ElectionOutcome)| {
            (*address, save_election(outcome.clone(), since(*address), now))
        };
        SavedDriver {
            director: (occasion == SaveReason::First).then(|| self.director.save(&self.parts, now)),
            peers: present.map(|path| save_peer(&path.peer)).collect(),
            endpoints: self.parts.gossip_view.own_endpoints.load().to_vec(),
            addresses: self.io.underlay.found().clone(),
            elections: self.feeds.outcome_sender.borrow().iter().map(election).collect(),
            gossip: self.gossip.save(&mut self.io.take_over_state.sent, now),
        }
    }

    /// Applies a predecessor's state for the packet path. Nothing is sent before [`Self::run`].
    pub(crate) fn load(&mut self, saved: SavedDriver) {
        let SavedDriver { gossip, director: _, peers, endpoints: _, addresses, elections } = saved;
        let (now, is_first) = (Instant::now(), !std::mem::replace(&mut self.io.take_over_state.is_muted, true));
        self.parts.peer_table.reserve_receivers(peers.iter().map(|peer| peer.receiver));
        peers.iter().filter(|_| is_first).for_each(|peer| load_probe_findings(&self.parts, peer));
        self.gossip.load(gossip, now);
        self.io.underlay.assume_found(addresses);
        self.resume_announced(terms(&elections, now));
        self.feeds
            .outcome_sender
            .send_replace(elections.into_iter().map(|(address, it)| (address, load_election(it))).collect());
        self.feed_config();
        self.feed(DirectorInput::Host);
        self.director.request(&[DirectorStep::Catalogue]);
        self.run_iteration();
        // Building a tunnel has set its path, but the predecessor has learned better from packets.
        for saved in &peers {
            if let (Some(peer), Some((to, source))) = (self.parts.peer_table.find_peer(&saved.kind()), saved.path) {
                let mut state = peer.state.lock();
                if state.tunnel.as_ref().is_some_and(|tunnel| !tunnel.has_session()) {
                    TunnelPeer::learn_path(&mut state, to, source);
                }
            }
        }
    }

    /// Has the elections begin with these addresses, which this host has announced until a moment ago.
    pub(crate) fn resume_announced(&mut self, terms: AnnouncedAddresses) {
        self.io.take_over_state.terms = Some((terms, Instant::now()));
    }

    /// Begins to speak for this host.
    pub(super) fn unmute(&mut self) {
        self.io.take_over_state.is_muted = false;
        if let Some(pending_orders) = self.io.take_over_state.pending_orders.take() {
            self.update_elections(pending_orders);
        }
        self.transmit();
    }

    /// The boot epoch of this run, which a take-over keeps.
    pub(crate) fn boot_epoch(&self) -> u64 {
        self.gossip.boot_epoch()
    }

    /// Ends without telling anybody, because another daemon goes on. Edge addresses are announced until the result is dropped.
    pub(crate) fn stop_silently(mut self) -> Option<ElectionThreads> {
        self.io.election_threads.take().inspect(ElectionThreads::leave_to_successor)
    }
}

impl SavedPeerState {
    pub(crate) fn kind(&self) -> TunnelPeerKind {
        match self.kind {
            SavedPeerKind::Member(host) => TunnelPeerKind::Member(host),
            SavedPeerKind::Wireguard(key) if self.is_device => TunnelPeerKind::Device(key),
            SavedPeerKind::Wireguard(key) => TunnelPeerKind::ForeignWireguard(key),
            SavedPeerKind::Plain(address, encapsulation) => TunnelPeerKind::ForeignPlain(address, encapsulation),
        }
    }
}

/// The addresses that were being announced.
pub(crate) fn terms(elections: &BTreeMap<IpAddr, SavedElection>, now: Instant) -> AnnouncedAddresses {
    let term = |(address, election): (&IpAddr, &SavedElection)| match election {
        SavedElection::Announcing { age, rivals, .. } => {
            Some((*address, (now.checked_sub(*age).unwrap_or(now), *rivals)))
        }
        _ => None,
    };
    elections.iter().filter_map(term).collect()
}

fn save_peer(peer: &Arc<TunnelPeer>) -> SavedPeerState {
    let (path, has_session) = {
        let state = peer.state.lock();
        (state.path.map(|path| (path.to, path.source)), state.tunnel.as_ref().is_some_and(|it| it.has_session()))
    };
    let probes = peer.probes.lock();
    let PathFindings { path_mtu, runs } = probes.path.findings();
    SavedPeerState {
        kind: match peer.kind {
            TunnelPeerKind::Member(host) => SavedPeerKind::Member(host),
            TunnelPeerKind::ForeignWireguard(key) | TunnelPeerKind::Device(key) => SavedPeerKind::Wireguard(key),
            TunnelPeerKind::ForeignPlain(address, encapsulation) => SavedPeerKind::Plain(address, encapsulation),
        },
        is_device: matches!(peer.kind, TunnelPeerKind::Device(_)),
        name: peer.name.clone(),
        receiver: peer.receiver,
        path,
        has_session,
        is_reached: probes.state() == DataPathState::Up,
        path_mtu,
        carries_runs: (runs != RunDelivery::Untested).then_some(runs == RunDelivery::Intact),
    }
}

fn load_probe_findings(parts: &DriverParts, saved: &SavedPeerState) {
    let runs = saved
        .carries_runs
        .map_or(RunDelivery::Untested, |carries| if carries { RunDelivery::Intact } else { RunDelivery::Spoiled });
    let findings = PathFindings { path_mtu: saved.path_mtu, runs };
    if findings != PathFindings::default() {
        let peer = parts.peer_table.peer(&saved.kind(), &saved.name, || parts.random());
        peer.probes.lock().path = PathProber::with_findings(findings);
    }
}

fn save_election(outcome: ElectionOutcome, since: Instant, now: Instant) -> SavedElection {
    match outcome {
        ElectionOutcome::OnLink(interface, AnnouncerStatus::Announcing { rivals }) => {
            SavedElection::Announcing { interface, age: now.saturating_duration_since(since), rivals }
        }
        ElectionOutcome::OnLink(interface, AnnouncerStatus::Standby) => SavedElection::Standby { interface },
        ElectionOutcome::OnLink(interface, AnnouncerStatus::Blocked(MacAddress(by))) => {
            SavedElection::Blocked { interface, by }
        }
        ElectionOutcome::Own => SavedElection::Own,
        ElectionOutcome::Unfit(why) => SavedElection::Unfit(why),
    }
}

fn load_election(saved: SavedElection) -> ElectionOutcome {
    match saved {
        SavedElection::Announcing { interface, rivals, .. } => {
            ElectionOutcome::OnLink(interface, AnnouncerStatus::Announcing { rivals })
        }
        SavedElection::Standby { interface } => ElectionOutcome::OnLink(interface, AnnouncerStatus::Standby),
        SavedElection::Blocked { interface, by } => {
            ElectionOutcome::OnLink(interface, AnnouncerStatus::Blocked(MacAddress(by)))
        }
        SavedElection::Own => ElectionOutcome::Own,
        SavedElection::Unfit(why) => ElectionOutcome::Unfit(why),
    }
}
