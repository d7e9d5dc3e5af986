//! The status of peers.

pub(super) mod ask;
pub(super) mod cipher;
pub(super) mod indirect_paths;
pub(super) mod no_path;
pub(super) mod pings;
pub(super) mod problems;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_config::PublicKey;
use overlay_control::ProblemCode;
use overlay_control::api::{ControlState, DataState, PeerKind as ShownKind, PeerStatus, Problem};
use overlay_director::{ClusterView, PeerTable};
use overlay_forwarder::peers::{TunnelPeer, TunnelPeerKind};
use overlay_forwarder::probe;
use overlay_forwarder::snapshot::PathPeer;
use overlay_routing::gossip::{IndirectPath, MemberState, MemberView};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::{Cipher, HostId, Prefix};

use crate::requests::peers::problems::LocalContext;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// The problem of a foreign peer whose preshared key cannot be read.
pub(super) const PRESHARED_KEY: &str = ProblemCode::PresharedKey.name();
/// Every peer sends an echo of its own each second.
const DATA_HEARD_WITHIN: Duration = Duration::from_secs(3);
/// Idle time after which a foreign peer is no longer known to be up: two of the longest common keepalive intervals
/// plus a rekey.
const FOREIGN_IDLE: Duration = Duration::from_secs(180);

/// Reports the status of peers.
#[derive(Debug)]
pub(crate) struct PeerReport {
    pub(super) gossip_view: Arc<GossipView>,
    pub(super) host_info: Arc<StaticHostInfo>,
    pub(super) packet_path: Arc<PacketPath>,
    pub(super) peer_table: Arc<PeerTable>,
    pub(super) settings: Arc<DaemonSettings>,
}

impl PeerReport {
    /// Whether packets that a peer sends on its own arrived lately.
    pub(super) fn data_heard(&self, member: Option<HostId>) -> bool {
        let peer = member.and_then(|host| self.peer_table.find_peer(&TunnelPeerKind::Member(host)));
        let last = peer.map_or(0, |peer| peer.counters.last_rx_ms.load(std::sync::atomic::Ordering::Relaxed));
        self.packet_path.age_of(last, Instant::now()).is_some_and(|age| age < DATA_HEARD_WITHIN)
    }

    /// Every peer of the configuration, members first, each group by name.
    pub(super) fn peers(&self) -> Vec<PeerStatus> {
        let (view, snapshot, config) =
            (self.gossip_view.view.load(), self.packet_path.shared.snapshot.load(), self.settings.config.load());
        let now = Instant::now();
        let subnets = |owner: PrefixOwner| -> Vec<Prefix> {
            view.rib.best().filter(|claim| claim.owner == owner).map(|claim| claim.prefix).collect()
        };
        let mut shown = Vec::new();
        for member in &view.members {
            let Some(peer) = self.peer_table.find_peer(&TunnelPeerKind::Member(member.host)) else { continue };
            let Some(path) = snapshot.peer(peer.index) else { continue };
            let mut status = self.peer_status(&peer, path, now);
            status.name.clone_from(&member.name);
            status.id = Some(member.host);
            status.public_key = Some(PublicKey(*member.identity.as_bytes()));
            status.subnets = subnets(PrefixOwner::Member(member.host));
            if let Some(record) = &member.host_record {
                let (version, commit) = crate::process::release::parse(&record.software);
                (status.version, status.commit) = (Some(version.to_owned()), commit.map(str::to_owned));
            }
            status.control = control_state(member.state);
            let last_heard = member.last_heard.filter(|_| !member.state.is_reachable());
            status.silent_ms = last_heard.map(|at| at.elapsed().as_millis() as u64);
            self.add_probes(&mut status, &peer, now);
            status.arriving = match (self.data_heard(Some(member.host)), status.data) {
                (true, _) => DataState::Up,
                (false, DataState::Idle) => DataState::Idle,
                (false, DataState::Up | DataState::Down) => DataState::Down,
            };
            let asked = config.encapsulation_with(&member.name);
            status.endpoints = member.candidates.iter().map(ToString::to_string).collect();
            let trusted = &config.overlay.trusted_underlay;
            self.add_indirect_path(&mut status, member, &view);
            let here = LocalContext {
                gossip_view: &self.gossip_view,
                config: &config,
                is_trusted: member.endpoint.is_some_and(|at| trusted.iter().any(|prefix| prefix.contains(at.ip()))),
            };
            status.problems = problems::of_member(member, &status, asked, here);
            let theirs = member.host_record.as_ref().map(|record| record.mtu);
            status.problems.extend(problems::of_sizes(&self.host_info, &self.settings, path, &status, theirs));
            shown.push(status);
        }
        shown.sort_by(|a, b| a.name.cmp(&b.name));
        let mut foreign: Vec<PeerStatus> = Vec::new();
        for (place, configured) in config.peers.iter().enumerate() {
            let kind = TunnelPeerKind::foreign(&configured.kind);
            let Some(peer) = self.peer_table.find_peer(&kind) else { continue };
            let Some(path) = snapshot.peer(peer.index) else { continue };
            let mut status = self.peer_status(&peer, path, now);
            status.name.clone_from(&configured.name);
            status.kind = ShownKind::Foreign;
            if let TunnelPeerKind::ForeignWireguard(key) = &kind {
                status.public_key = Some(PublicKey(*key));
            }
            status.subnets = subnets(PrefixOwner::Foreign(place as u32));
            status.data = foreign_state(&self.packet_path, &peer, now);
            status.arriving = status.data;
            status.problems =
                problems::of_sizes(&self.host_info, &self.settings, path, &status, None).into_iter().collect();
            status.problems.extend(preshared_problem(&peer, &configured.name));
            foreign.push(status);
        }
        foreign.sort_by(|a, b| a.name.cmp(&b.name));
        shown.extend(foreign);
        shown
    }

    fn peer_status(&self, peer: &TunnelPeer, path: &PathPeer, now: Instant) -> PeerStatus {
        let state = peer.state.lock();
        let endpoint = match path.plain {
            Some(plain) => Some(plain.to.ip().to_string()),
            None => state.path.map(|path| path.to.to_string()),
        };
        let handshake = state.tunnel.as_ref().and_then(|tunnel| tunnel.last_handshake());
        let is_encrypted = path.encapsulation.is_encrypted();
        let tunnel = state.tunnel.as_ref().filter(|_| is_encrypted);
        let aes_ports = tunnel.and_then(|tunnel| tunnel.aes.source_ports(now));
        let source_ports = aes_ports.or(tunnel.map(|tunnel| tunnel.source_ports(now)).filter(|ports| *ports > 1));
        let cipher = if aes_ports.is_some() { Cipher::Aes256Gcm } else { Cipher::ChaCha20Poly1305 };
        let snapshot = self.packet_path.shared.snapshot.load();
        PeerStatus {
            name: peer.name.clone(),
            kind: ShownKind::Member,
            id: None,
            public_key: None,
            subnets: Vec::new(),
            encapsulation: path.encapsulation,
            cipher: is_encrypted.then(|| cipher.to_string()),
            source_ports,
            lane_sessions: state.tunnel.as_ref().map(|tunnel| tunnel.lane_sessions(now)).filter(|count| *count > 0),
            authenticated: is_encrypted,
            endpoint,
            endpoints: Vec::new(),
            relay: None,
            over_tcp: false,
            no_direct_path: None,
            control: ControlState::None,
            data: DataState::Idle,
            arriving: DataState::Idle,
            rtt_us: None,
            loss_percent: None,
            silent_ms: None,
            handshake_age_ms: handshake.map(|at| now.saturating_duration_since(at).as_millis() as u64),
            tx_bytes: peer.counters.tx_bytes.load(Relaxed),
            rx_bytes: peer.counters.rx_bytes.load(Relaxed),
            tx_packets: peer.counters.tx_packets.load(Relaxed),
            rx_packets: peer.counters.rx_packets.load(Relaxed),
            mtu: snapshot.tables.peer(peer.index).map(|info| info.inner_mtu.get()),
            version: None,
            commit: None,
            problems: Vec::new(),
        }
    }

    fn add_indirect_path(&self, status: &mut PeerStatus, member: &MemberView, view: &ClusterView) {
        let Some(indirect_path) = member.bypass else { return };
        let no_path = indirect_paths::no_direct_path(&self.gossip_view, &self.settings.config.load(), member);
        let relay = indirect_paths::relay_of(view, member);
        status.relay = relay.map(|relay| relay.name.clone());
        status.over_tcp = matches!(relay.unwrap_or(member).bypass, Some(IndirectPath::Stream(_)));
        status.endpoint = match indirect_path {
            IndirectPath::Stream(stream) => self.gossip_view.streams.end_of(stream).map(|end| end.remote.to_string()),
            IndirectPath::Relay(_) => None,
        };
        status.no_direct_path = Some(indirect_paths::fallback(status.relay.as_deref(), vec![&member.name], no_path));
    }

    fn add_probes(&self, status: &mut PeerStatus, peer: &TunnelPeer, now: Instant) {
        let probes = peer.probes.lock();
        status.data = data_state(probes.state());
        status.rtt_us = probes.round_trip().map(|rtt| rtt.as_micros() as u64);
        if probes.state() != probe::DataPathState::Unknown {
            status.loss_percent = Some((probes.loss(now) * 1000.0).round() / 10.0);
        }
    }
}

/// The problem with the preshared key of a foreign peer.
fn preshared_problem(peer: &TunnelPeer, name: &str) -> Option<Problem> {
    let state = peer.state.lock();
    let why = state.preshared_problem.clone()?;
    let outcome = if state.tunnel.is_some() { "its tunnel ends with the next restart" } else { "it has no tunnel" };
    Some(Problem {
        code: PRESHARED_KEY.to_owned(),
        what: format!("the preshared key of {name} cannot be read, so {outcome}"),
        why,
        next: "put the key there, with mode 0600 and owned by the daemon's user, and run `overlayctl config reload`"
            .to_owned(),
    })
}

/// A member's data state, from its probes.
pub(super) fn data_state(state: probe::DataPathState) -> DataState {
    match state {
        probe::DataPathState::Up => DataState::Up,
        probe::DataPathState::Down => DataState::Down,
        probe::DataPathState::Unknown => DataState::Idle,
    }
}

/// A foreign peer's data state, from the age of its last packet.
pub(super) fn foreign_state(packet_path: &PacketPath, peer: &TunnelPeer, now: Instant) -> DataState {
    match packet_path.age_of(peer.counters.last_rx_ms.load(Relaxed), now) {
        Some(age) if age < FOREIGN_IDLE => DataState::Up,
        _ => DataState::Idle,
    }
}

pub(super) fn control_state(state: MemberState) -> ControlState {
    match state {
        MemberState::New => ControlState::Unknown,
        MemberState::Up => ControlState::Up,
        MemberState::Suspect | MemberState::Degraded => ControlState::Suspect,
        MemberState::Down => ControlState::Down,
    }
}
