//! Builds the snapshot's peers and owners from configuration and gossip: tunnels, encapsulations, sizes, and the table of prefixes.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_config::{Config, ForeignKind, ForeignPeer};
use overlay_dataplane::probing::{ProbedPath, RunDelivery};
use overlay_dataplane::{LocalAddresses, OwnerLocation, PacketTables, PeerInfo, Spoke, SpokeKind};
use overlay_forwarder::aes::{AesParties, AesParty, LocalParty};
use overlay_forwarder::peers::{PeerState, SendPath, TunnelPeer, TunnelPeerKind, TunnelSettings};
use overlay_forwarder::probe::ProbeState;
use overlay_forwarder::sizes;
use overlay_forwarder::snapshot::{GreOptions, PathPeer, RelaySnapshot, SendMode, Snapshot};
use overlay_forwarder::underlay::OuterDestination;
use overlay_forwarder::underlay::route::UnderlayRoute;
use overlay_forwarder::wireguard::is_low_order;
use overlay_plumbing::LearnedRoutes;
use overlay_plumbing::protected::ProtectedNetworks;
use overlay_routing::fib::Fib;
use overlay_routing::gossip::{Gossip, MemberView};
use overlay_routing::ownership::PrefixOwner;
use overlay_routing::peering::{KeyOwners, PlainNegotiation, PlainRules, UnderlayInfo};
use overlay_routing::rib::Rib;
use overlay_wire::ShellWord;
use overlay_wire::device::{DEVICE_MTU, DeviceSpec};
use overlay_wire::gossip::PlainStatus;
use overlay_wire::gossip::body::{FEATURE_AES, FEATURE_UNFINISHED_UDP};
use overlay_wire::relay::{HEADER_BYTES, StreamId};
use overlay_wire::{Encapsulation, HostId, Mtu, PeerIndex, Prefix};

use super::flannel;
use crate::devices::KnownDevices;
use crate::inputs::LocalHostInfo;
use crate::kubernetes::KubernetesManager;
use crate::step_context::StepContext;
use crate::view::announced_in_use;
use crate::{DirectorHost, DirectorOutputs, PeerTable};

/// MTU assumed while a peer's address is not known.
const ASSUMED_MTU: u16 = 1500;

/// A member together with its configuration and keys.
pub(super) struct MemberInput<'a> {
    pub(super) view: &'a MemberView,
    /// The own address that gossip sends to it from, where that is not the kernel's choice.
    pub(super) source: Option<IpAddr>,
    /// The encapsulation that the configuration asks for with it, where it names one.
    pub(super) encapsulation: Option<Encapsulation>,
    /// The GRE key shared with it, and the previous one.
    pub(super) gre: Option<(u32, Option<u32>)>,
    /// Whether it may refuse plain packets at any moment, because this host replaces its box key.
    pub(super) is_plain_paused: bool,
    /// Its relay or stream.
    pub(super) indirect_path: Option<SendPath>,
}

pub(super) struct BuiltRoutes {
    /// The snapshot without its filter.
    pub(super) snapshot: Snapshot,
    /// The plain packets that this host accepts from each member.
    pub(super) plain: BTreeMap<HostId, PlainStatus>,
    pub(super) learned: LearnedRoutes,
    /// The overlay addresses of all hosts.
    pub(super) hosts: Vec<IpAddr>,
}

/// Builds all peers again. Tunnels are kept unless the peer's key changed.
pub(super) fn build(
    context: &mut StepContext<'_>,
    members: &[MemberInput<'_>],
    devices: &KnownDevices,
    kubernetes: &KubernetesManager,
) -> BuiltRoutes {
    let (host_info, host, rib) = (context.host_info, context.host, context.gossip.rib());
    let (config, has_kernel_tunnels) = (&*host_info.config, host_info.has_kernel_tunnels);
    let underlay = UnderlayInfo { trusted: &config.overlay.trusted_underlay, has_kernel_tunnels };
    let validated_sources = members.iter().filter_map(|member| member.view.validated_source);
    let mut builder = RouteBuilder {
        host_info,
        ticket_ranges: context.inputs.mesh.ranges().collect(),
        host,
        out: context.out,
        config,
        key_owners: collect_key_owners(host.peers(), context.gossip, config, members),
        plain_rules: PlainRules::new(underlay, validated_sources.map(|source| source.ip())),
        paths: HashMap::new(),
        infos: HashMap::new(),
        by_source: HashMap::new(),
        plain: BTreeMap::new(),
        owners: HashMap::new(),
        hosts: Vec::new(),
        spokes: Vec::new(),
        // The kernel encrypts what leaves a raw socket, and not what a program redirects.
        may_redirect: config.overlay.offload && config.may_send_plain() && !host.has_ipsec_policies(),
        default_send_mode: default_send_mode(host.peers(), members),
        aes: host.aes(),
        now: context.now,
    };
    for member in members {
        builder.member(member);
    }
    for (index, foreign) in config.peers.iter().enumerate() {
        builder.foreign(index as u32, foreign);
    }
    for (name, device) in devices.served_here() {
        builder.device(name, device);
    }
    let sending = if config.overlay.udp_segmentation { builder.default_send_mode } else { SendMode::OneByOne };
    let mut built = builder.finish(&rib, kubernetes, members);
    let limit = u64::from(config.relay.rate) * 1_000_000 / 8;
    built.snapshot.relaying = RelaySnapshot { table: context.gossip.relay_table(), limit, sending };
    built.snapshot.poll = Duration::from_micros(config.overlay.poll_us.into());
    built
}

/// Decides who holds each WireGuard key, given the proofs and the tunnels that exist now.
fn collect_key_owners<'a>(
    peer_table: &PeerTable,
    gossip: &Gossip,
    config: &'a Config,
    members: &[MemberInput<'a>],
) -> KeyOwners<'a> {
    let foreign = config.peers.iter().filter_map(|peer| match &peer.kind {
        ForeignKind::Wireguard { public_key, .. } => Some((peer.name.as_str(), public_key.0)),
        ForeignKind::Gre { .. } | ForeignKind::Ipip { .. } => None,
    });
    let tunnel_key = |host| peer_table.member(host).and_then(|peer| peer.state.lock().public_key);
    let members = members.iter().map(|member| (member.view, tunnel_key(member.view.host)));
    KeyOwners::with_proofs(foreign, members, |host| gossip.has_proven_key(host))
}

/// Batches (`UDP_SEGMENT`) are corrupted by this host's kernel or card,
/// so paths that were not probed follow the majority of those that were. One member
/// cannot outvote the others.
fn default_send_mode(peer_table: &PeerTable, members: &[MemberInput<'_>]) -> SendMode {
    let peers = members.iter().filter_map(|member| peer_table.member(member.view.host));
    let found: Vec<RunDelivery> = peers.map(|peer| peer.probes.lock().path.findings().runs).collect();
    let count = |runs: RunDelivery| found.iter().filter(|found| **found == runs).count();
    if count(RunDelivery::Spoiled) > count(RunDelivery::Intact) { SendMode::OneByOne } else { SendMode::InRuns }
}

struct RouteBuilder<'a> {
    host_info: &'a LocalHostInfo,
    /// The ranges of the mesh's tickets, which are this host's.
    ticket_ranges: Vec<Prefix>,
    host: &'a dyn DirectorHost,
    out: &'a mut DirectorOutputs,
    config: &'a Config,
    key_owners: KeyOwners<'a>,
    plain_rules: PlainRules<'a>,
    paths: HashMap<PeerIndex, PathPeer>,
    infos: HashMap<PeerIndex, PeerInfo>,
    by_source: HashMap<(IpAddr, Encapsulation), PeerIndex>,
    plain: BTreeMap<HostId, PlainStatus>,
    owners: HashMap<PrefixOwner, PeerIndex>,
    /// The addresses that members say their hosts have.
    hosts: Vec<(IpAddr, PeerIndex)>,
    spokes: Vec<(Prefix, Spoke)>,
    /// Whether plain packets may go past the kernel's output.
    may_redirect: bool,
    /// How datagrams leave on paths that were not probed.
    default_send_mode: SendMode,
    aes: Option<LocalParty>,
    now: Instant,
}

impl RouteBuilder<'_> {
    fn member(&mut self, input: &MemberInput<'_>) {
        let view = input.view;
        let peer = self.host.peers().peer(&TunnelPeerKind::Member(view.host), &view.name, || self.host.random());
        let endpoint = view.validated_source.or(view.endpoint);
        let first_hop = input.indirect_path.map(|indirect| indirect.destination.to).or(endpoint);
        let mut route = first_hop.and_then(|to| self.host.route_to(to));
        if let Some(route) = route.as_mut().filter(|_| first_hop.and_then(StreamId::at).is_some()) {
            route.mtu = ASSUMED_MTU;
        }
        if let Some(record) = &view.host_record {
            match self.key_owners.other_owner(&record.wireguard_key, view.host) {
                Some(owner) => self.refuse_key(&peer, &record.wireguard_key, owner),
                None => self.tunnel(&peer, &record.wireguard_key, endpoint, TunnelSettings::default()),
            }
            let own = self.aes.filter(|_| record.features & FEATURE_AES != 0);
            let parties =
                own.map(|own| AesParties { own, peer: AesParty { id: view.host, key: record.wireguard_key } });
            peer.state.lock().tunnel.iter_mut().for_each(|tunnel| tunnel.aes.set_parties(parties, self.now));
            self.hosts.extend(record.prefixes.iter().map(|prefix| (prefix.host_address(), peer.index)));
        }
        let relay_overhead = set_indirect_path(&peer, input, endpoint);
        let requested = input.encapsulation.unwrap_or(self.config.overlay.encapsulation);
        let negotiation = PlainNegotiation::with_member(view, requested, route.map(|route| route.source), input.source);
        let choice = self.plain_rules.choose(&negotiation);
        self.plain.insert(view.host, choice.status);
        if let Some(path) = choice.inbound {
            self.by_source.insert((path.remote, path.encapsulation), peer.index);
        }
        let (encapsulation, accepts_plain) = (choice.encapsulation(), choice.inbound.map(|path| path.encapsulation));
        let plain = choice.outbound.map(|path| plain_destination(path.local, path.remote));
        let gre = GreOptions {
            key: input.gre.map(|(key, _)| key),
            previous_key: input.gre.and_then(|(_, previous)| previous),
            ..GreOptions::default()
        };
        let theirs_mtu = view.host_record.as_ref().map(|record| record.mtu);
        self.owners.insert(PrefixOwner::Member(view.host), peer.index);
        let takes_unfinished_udp =
            view.host_record.as_ref().is_some_and(|record| record.features & FEATURE_UNFINISHED_UDP != 0);
        let awaits_plain = plain.is_none()
            && !input.is_plain_paused
            && view.bypass.is_none()
            && ![choice.status, view.plain].contains(&PlainStatus::Refused);
        let path = PathPeer {
            encapsulation,
            accepts_plain,
            plain,
            takes_unfinished_udp,
            awaits_plain,
            gre,
            relay_overhead,
            ..PathPeer::of(peer)
        };
        self.add(path, &view.name, first_hop.map(|to| (to.ip(), route)), theirs_mtu);
    }

    fn foreign(&mut self, index: u32, foreign: &ForeignPeer) {
        let encapsulation = foreign.kind.encapsulation();
        let endpoint = configured_address(&foreign.kind);
        let gre = match &foreign.kind {
            ForeignKind::Gre { key, checksum, sequence, .. } => {
                GreOptions { key: *key, previous_key: None, checksum: *checksum, sequence: *sequence }
            }
            ForeignKind::Wireguard { .. } | ForeignKind::Ipip { .. } => GreOptions::default(),
        };
        let peer =
            self.host.peers().peer(&TunnelPeerKind::foreign(&foreign.kind), &foreign.name, || self.host.random());
        if let ForeignKind::Wireguard { public_key, preshared_key_file, persistent_keepalive, .. } = &foreign.kind {
            let preshared = self.host.preshared_key(&peer, preshared_key_file.as_deref());
            if let Ok(preshared) = preshared {
                let settings = TunnelSettings { preshared, keepalive: *persistent_keepalive, endpoint };
                self.tunnel(&peer, &public_key.0, endpoint, settings);
            }
        }
        let asked = current_endpoint(&peer, endpoint);
        let route = asked.and_then(|endpoint| self.host.route_to(endpoint));
        let mut plain = None;
        if let ForeignKind::Gre { endpoint, .. } | ForeignKind::Ipip { endpoint } = &foreign.kind
            && let Some(route) = route.filter(|route| self.plain_rules.allows(route.source, *endpoint))
        {
            plain = Some(plain_destination(route.source, *endpoint));
            self.by_source.insert((*endpoint, encapsulation), peer.index);
        }
        let accepts_plain = plain.map(|_| encapsulation);
        self.owners.insert(PrefixOwner::Foreign(index), peer.index);
        let path = PathPeer { encapsulation, accepts_plain, plain, gre, ..PathPeer::of(peer) };
        self.add(path, &foreign.name, asked.map(|to| (to.ip(), route)), None);
    }

    fn device(&mut self, name: &str, device: &DeviceSpec) {
        // A member or a foreign peer may have the same name.
        let name = format!("device:{name}");
        let peer = self.host.peers().peer(&TunnelPeerKind::Device(device.public_key), &name, || self.host.random());
        self.tunnel(&peer, &device.public_key, None, TunnelSettings::default());

        let spoke = Spoke { peer: peer.index, kind: SpokeKind::Device };
        self.spokes.extend(device.addresses.iter().map(|address| (Prefix::host(*address), spoke)));
        self.add(PathPeer::of(peer), &name, None, Some(DEVICE_MTU));
    }

    /// Whether this host announces a foreign peer's prefix. A default route says nothing about any particular network.
    fn announces(&self, prefix: &Prefix) -> bool {
        self.config.node.announce.iter().any(|announced| !announced.is_default_route() && announced.covers(prefix))
    }

    /// Builds a peer's tunnel, or keeps the one it has when nothing it was built from changed.
    fn tunnel(
        &mut self,
        peer: &TunnelPeer,
        public_key: &[u8; 32],
        found: Option<SocketAddr>,
        settings: TunnelSettings,
    ) {
        let mut state = peer.state.lock();
        if !state.keep_tunnel(public_key, &settings) {
            if is_low_order(public_key) {
                self.out.low_order_keys.push(peer.name.clone());
                return;
            }
            let tunnel = self.host.tunnel(peer, public_key, &settings);
            state.tunnel = Some(tunnel.with_pace(peer.kind.pace()));
            state.public_key = Some(*public_key);
            state.settings = settings;
            state.path = None;
        }
        if let (None, Some(to)) = (state.path, found) {
            state.path = Some(OuterDestination { to, source: None, tos: 0 });
        }
    }

    /// Leaves a member without a tunnel that says it has the key of another peer.
    fn refuse_key(&mut self, peer: &TunnelPeer, public_key: &[u8; 32], owner: &str) {
        let mut state = peer.state.lock();
        (state.tunnel, state.public_key, state.path) = (None, None, None);
        if state.refused_key.replace(*public_key) != Some(*public_key) {
            let cause = format!(
                "it and {owner} claim the same WireGuard key; {owner} takes precedence, so there is no tunnel with this \
                 one. If {owner} is permanently gone: overlayctl node rm {}",
                ShellWord(&owner)
            );
            self.out.warn("key-refused", Some(&peer.name), cause);
        }
    }

    /// Adds a peer with the sizes that its route, its own MTU and the probes of its path allow. `underlay` is its address and the
    /// route there, as far as they are known.
    fn add(
        &mut self,
        mut path: PathPeer,
        name: &str,
        underlay: Option<(IpAddr, Option<UnderlayRoute>)>,
        theirs: Option<Mtu>,
    ) {
        let (to, route) = underlay.unwrap_or((IpAddr::from([0; 4]), None));
        let (encapsulation, member) = (path.encapsulation, matches!(path.peer.kind, TunnelPeerKind::Member(_)));
        let findings = path.peer.probes.lock().path.findings();
        let overhead = sizes::overhead(encapsulation, to, &path.gre) + path.relay_overhead;
        let route_mtu = route.map_or(ASSUMED_MTU, |route| route.mtu);
        let path_mtu = findings.path_mtu.map_or(route_mtu, |found| found.min(route_mtu));
        let [ceiling, inner_mtu] =
            [route_mtu, path_mtu].map(|mtu| sizes::inner_mtu(mtu, overhead, self.host_info.mtu, theirs));
        let is_wireguard = encapsulation == Encapsulation::Wireguard;
        let tcp_mtu =
            if is_wireguard { sizes::tcp_mtu(inner_mtu, path_mtu.saturating_sub(overhead), theirs) } else { inner_mtu };
        let has_runs = is_wireguard && self.config.overlay.udp_segmentation;
        path.sending = match findings.runs {
            // A raw socket sends one by one whatever this says.
            _ if !is_wireguard => SendMode::InRuns,
            _ if !has_runs => SendMode::OneByOne,
            RunDelivery::Untested => self.default_send_mode,
            RunDelivery::Intact => SendMode::InRuns,
            RunDelivery::Spoiled => SendMode::OneByOne,
        };
        let probed = |from| ProbedPath { from, to, encapsulation, ceiling: ceiling.get(), overhead, has_runs };
        path.probed = route.filter(|_| member).map(|route| probed(route.source));
        path.interface = path.plain.filter(|_| self.may_redirect).and_then(|plain| self.host.interface_to(&plain));
        // A peer that may also send in clear is not authenticated, whatever is sent to it.
        let authenticated = encapsulation.is_encrypted() && path.accepts_plain.is_none_or(Encapsulation::is_encrypted);
        self.infos
            .insert(path.peer.index, PeerInfo { name: name.to_owned(), inner_mtu, tcp_mtu, authenticated, member });
        self.paths.insert(path.peer.index, path);
    }

    /// The underlay addresses of peers that lie inside a prefix of a peer. A member's word alone counts only inside its own prefixes, or
    /// it could take any address away from another.
    fn claimed_underlay(&self, owners: &Fib<OwnerLocation>, members: &[MemberInput<'_>]) -> Vec<IpAddr> {
        let claimant = |address: IpAddr| match owners.lookup_entry(address) {
            Some((prefix, OwnerLocation::Peer(peer))) if !prefix.is_default_route() => Some(peer),
            _ => None,
        };
        let found = members.iter().filter_map(|MemberInput { view, .. }| {
            let is_its_own = |at: &SocketAddr| claimant(at.ip()) == self.owners.get(&PrefixOwner::Member(view.host));
            view.validated_source.or(view.endpoint.filter(is_its_own))
        });
        let configured = self.config.members.iter().filter_map(|member| member.endpoint);
        let foreign = self.config.peers.iter().filter_map(|peer| configured_address(&peer.kind));
        let all = found.chain(configured).chain(foreign).map(|at| at.ip());
        all.filter(|address| claimant(*address).is_some()).collect()
    }

    fn unmasqueraded(&self, members: &[MemberInput<'_>]) -> Vec<IpAddr> {
        let is_exempt =
            |address: &IpAddr| self.config.plumbing.masquerade_except.iter().any(|it| it.contains(*address));
        let addresses = members.iter().flat_map(|member| &member.view.candidates).map(SocketAddr::ip);
        addresses.filter(is_exempt).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }

    fn finish(mut self, rib: &Rib, kubernetes: &KubernetesManager, members: &[MemberInput<'_>]) -> BuiltRoutes {
        let gateways = &kubernetes.gateways;
        let mut routes: Vec<_> =
            self.spokes.iter().map(|(device, spoke)| (*device, OwnerLocation::Peer(spoke.peer))).collect();
        let mut remote = Vec::new();
        for claim in rib.best() {
            let route = match claim.owner {
                PrefixOwner::Local => OwnerLocation::Local,
                other => match self.owners.get(&other) {
                    Some(index) => {
                        if matches!(other, PrefixOwner::Foreign(_)) && self.announces(&claim.prefix) {
                            self.spokes.push((claim.prefix, Spoke { peer: *index, kind: SpokeKind::Network }));
                        }
                        remote.push(claim.prefix);
                        OwnerLocation::Peer(*index)
                    }
                    None => continue,
                },
            };
            routes.push((claim.prefix, route));
        }
        for (range, gateway) in gateways.routes(rib) {
            if let Some(index) = self.owners.get(&PrefixOwner::Member(gateway.host)) {
                remote.push(range);
                routes.push((range, OwnerLocation::Peer(*index)));
            }
        }
        routes.extend(gateways.translated.iter().map(|range| (*range, OwnerLocation::Local)));
        let views = members.iter().map(|member| member.view);
        let unmoved = kubernetes
            .flannel_cidrs
            .as_ref()
            .map(|listed| flannel::unmoved(listed, &self.config.overlay.pool, rib, views));
        if let Some(unmoved) = &unmoved {
            let of_flannel: ProtectedNetworks = unmoved.iter().copied().collect();
            routes.retain(|(prefix, _)| !of_flannel.covers(prefix));
            routes.extend(of_flannel.all().iter().map(|prefix| (*prefix, OwnerLocation::Local)));
        }
        for ticket_ranges in &self.ticket_ranges {
            routes.retain(|(prefix, _)| !ticket_ranges.covers(prefix));
            routes.push((*ticket_ranges, OwnerLocation::Local));
        }
        let owners = Fib::build(routes);
        // A member's host address counts only if the member owns it.
        self.hosts.retain(|(address, peer)| owners.lookup(*address) == Some(&OwnerLocation::Peer(*peer)));
        let hosts =
            self.hosts.iter().map(|(address, _)| *address).chain(self.host_info.addresses.iter().copied()).collect();
        let learned = LearnedRoutes {
            remote,
            announced: announced_in_use(rib),
            spokes: self.spokes.iter().map(|(prefix, _)| *prefix).collect(),
            underlay: self.claimed_underlay(&owners, members),
            unmasqueraded_members: self.unmasqueraded(members),
            translated: gateways.translated.clone(),
            unmoved: unmoved.clone(),
            ..LearnedRoutes::default()
        };
        let (pool, spare_pool) = self.config.split_pool();
        let mut snapshot = Snapshot {
            tables: PacketTables {
                owners,
                spokes: Fib::build(std::mem::take(&mut self.spokes)),
                spare_pool,
                link_local: self.config.plumbing.link_local.clone(),
                is_node: self.config.node.is_kubernetes_node,
                local: LocalAddresses {
                    host: self.host_info.addresses.clone(),
                    prefixes: self.config.node.prefixes.clone(),
                    pool,
                    announced: [&learned.announced[..], &gateways.translated].concat(),
                    unmoved: unmoved.unwrap_or_default(),
                },
                ..PacketTables::default()
            },
            by_source: std::mem::take(&mut self.by_source),
            ..Snapshot::default()
        };
        for peer in self.host.peers().all_peers() {
            let (path, info) = match (self.paths.remove(&peer.index), self.infos.remove(&peer.index)) {
                (Some(path), Some(info)) => {
                    snapshot.by_receiver.insert(peer.receiver, peer.index);
                    (path, info)
                }
                // Removed from the configuration: it keeps its index and nothing else.
                _ => removed_peer(peer, self.host_info.mtu),
            };
            snapshot.peers.push(path);
            snapshot.tables.peers.push(info);
        }
        snapshot.tables.rates = self.host.rates(&snapshot);
        BuiltRoutes { snapshot, plain: self.plain, learned, hosts }
    }
}

/// Applies a member's indirect path, or ends it. Returns the bytes that it needs beyond a direct path to its first hop.
fn set_indirect_path(peer: &TunnelPeer, input: &MemberInput<'_>, endpoint: Option<SocketAddr>) -> u16 {
    let state = &mut *peer.state.lock();
    let before = std::mem::replace(&mut state.bypass, input.indirect_path);
    if let (Some(_), None, Some(to)) = (before, input.indirect_path, endpoint) {
        TunnelPeer::learn_path(state, to, input.source);
    }
    let Some(indirect) = input.indirect_path.filter(|indirect| indirect.header.is_some()) else { return 0 };
    // The relay may reach the member over IPv6, whose header has 20 bytes more.
    let may_grow = indirect.destination.to.is_ipv4() && input.view.candidates.iter().any(SocketAddr::is_ipv6);
    HEADER_BYTES as u16 + if may_grow { 20 } else { 0 }
}

/// Where plain packets go. They have no port.
fn plain_destination(local: IpAddr, remote: IpAddr) -> OuterDestination {
    OuterDestination { to: SocketAddr::new(remote, 0), source: Some(local), tos: 0 }
}

/// Where a foreign peer is on the underlay, as far as that is known.
#[must_use]
pub fn foreign_address(peer_table: &PeerTable, foreign: &ForeignPeer) -> Option<SocketAddr> {
    current_endpoint(
        &*peer_table.find_peer(&TunnelPeerKind::foreign(&foreign.kind))?,
        configured_address(&foreign.kind),
    )
}

fn configured_address(kind: &ForeignKind) -> Option<SocketAddr> {
    match kind {
        ForeignKind::Wireguard { endpoint, .. } => *endpoint,
        ForeignKind::Gre { endpoint, .. } | ForeignKind::Ipip { endpoint } => Some(SocketAddr::new(*endpoint, 0)),
    }
}

/// The address to ask the route to a foreign peer for: a WireGuard peer may be elsewhere than configured.
fn current_endpoint(peer: &TunnelPeer, configured: Option<SocketAddr>) -> Option<SocketAddr> {
    let learned = peer.state.lock().path.map(|path| path.to);
    // Connecting a UDP socket to port zero is refused; any port asks the same route.
    let mut to = learned.or(configured)?;
    to.set_port(to.port().max(1));
    Some(to)
}

fn removed_peer(peer: Arc<TunnelPeer>, mtu: Mtu) -> (PathPeer, PeerInfo) {
    // When it comes back it is new, as a tunnel device that was deleted and made again. No packet waits for it, and no answer of
    // its is late.
    *peer.state.lock() = PeerState::default();
    *peer.probes.lock() = ProbeState::default();
    let info = PeerInfo { name: peer.name.clone(), inner_mtu: mtu, tcp_mtu: mtu, authenticated: false, member: false };
    (PathPeer::of(peer), info)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    fn peer(index: u32, name: &str) -> Arc<TunnelPeer> {
        Arc::new(TunnelPeer::new(
            PeerIndex(index),
            TunnelPeerKind::Member(HostId([index as u8; 16])),
            name.to_owned(),
            index,
        ))
    }

    #[test]
    fn name_means_the_peer_that_has_it_now() {
        let mut snapshot = Snapshot::default();
        // The first name of each, and the one now; without one it is gone.
        let peers = [("h1", None), ("h2", Some("h2")), ("h1", Some("h1")), ("h3", None), ("old", Some("new"))];
        for (index, (first, now)) in (0u32..).zip(peers) {
            let peer = peer(index, first);
            let (path, mut info) = removed_peer(Arc::clone(&peer), Mtu::ETHERNET);
            if let Some(now) = now {
                info.name = now.to_owned();
                snapshot.by_receiver.insert(peer.receiver, peer.index);
            }
            snapshot.peers.push(path);
            snapshot.tables.peers.push(info);
        }
        for (name, index) in [("h1", Some(2)), ("h2", Some(1)), ("h3", None), ("old", None), ("new", Some(4))] {
            assert_eq!(snapshot.named(name), index.map(PeerIndex), "{name}");
        }
    }

    #[test]
    fn path_to_a_peer_is_measured_where_it_is() {
        let peer = peer(0, "laptop");
        let configured = Some(SocketAddr::from(([192, 0, 2, 1], 0)));
        assert_eq!(current_endpoint(&peer, None), None);
        assert_eq!(current_endpoint(&peer, configured), Some(SocketAddr::from(([192, 0, 2, 1], 1))));
        let roamed: SocketAddr = "[2001:db8::7]:51820".parse().expect("an address");
        TunnelPeer::learn_path(&mut peer.state.lock(), roamed, None);
        assert_eq!(current_endpoint(&peer, configured), Some(roamed));
        assert_eq!(current_endpoint(&peer, None), Some(roamed));
    }

    #[test]
    fn peer_that_was_removed_is_not_late_and_no_packet_waits_for_it() {
        let (peer, now) = (peer(0, "h1"), Instant::now());
        let later = now + Duration::from_secs(10);
        let answered = peer.probes.lock().send(now);
        assert!(peer.probes.lock().answer(answered, now).is_some());
        peer.probes.lock().send(now);
        assert!(peer.probes.lock().is_late(later));
        peer.state.lock().queue_pending(&[0; 20], later);
        drop(removed_peer(Arc::clone(&peer), Mtu::ETHERNET));
        assert!(!peer.probes.lock().is_late(later));
        assert_eq!(peer.state.lock().pop_pending(), None);
    }
}
