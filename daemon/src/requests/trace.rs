//! `overlayctl trace`: what happens to a packet. The packet path itself answers for this host, and the other host is
//! asked.

mod answer;
mod domain;
mod edge;
mod forwarding;
mod kernel;
mod mesh;
mod obstacles;
mod own_ports;
mod own_server;
mod permit;
mod pod_policy;
mod policy_test;
mod receiver;
mod resolve;
mod sender;
mod service;
mod spokes;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{
    ControlState, DataState, PeerStatus, Response, Trace, TraceOutcome, TraceRequest, TraceStep, display_name,
};
use overlay_control::{ApiError, Code};
use overlay_dataplane::trace::{sample, smallest, steps};
use overlay_dataplane::{
    DropReason, FlowTuple, OwnerLocation, PacketOrigin, PacketQuery, PacketStage, PacketTables, StepOutcome, direct,
    explain, trace_packet,
};
use overlay_director::PeerTable;
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::lease::{Lease, LeaseState};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::ShellWord;
use overlay_wire::packet::Headers;
use overlay_wire::{HostId, PeerIndex, Prefix, gossip};

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::edge::EdgeState;
use crate::kubernetes::KubernetesState;
use crate::requests::ServiceRequests;
use crate::requests::endpoints::engines::EngineRequests;
use crate::requests::health::firewalls::FirewallReader;
use crate::requests::lookup::containers::ContainerLookup;
use crate::requests::lookup::label_lookup;
use crate::requests::lookup::pod_names::{NamedObject, PodDirectory};
use crate::requests::not_found;
use crate::requests::peers::PeerReport;
use crate::sites::SiteState;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// The timeout and number of attempts for asking the other host, since a datagram may be lost.
const ANSWER: Duration = Duration::from_millis(700);
const TRIES: u32 = 3;

/// The part of a packet's path to judge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathPart {
    /// From this host's TUN on.
    Source,
    /// From a peer on.
    Destination(PeerIndex),
}

/// The end of a packet that a word names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PacketEnd {
    Source,
    Destination,
}

#[derive(Debug)]
pub(crate) struct PacketTracer {
    pub(super) containers: Arc<ContainerLookup>,
    pub(super) edge: Arc<EdgeState>,
    pub(super) director: Arc<DirectorHandle>,
    pub(super) engine_requests: Arc<EngineRequests>,
    pub(super) firewalls: Arc<FirewallReader>,
    pub(super) gossip_view: Arc<GossipView>,
    pub(super) host_info: Arc<StaticHostInfo>,
    pub(super) kubernetes: Arc<KubernetesState>,
    pub(super) packet_path: Arc<PacketPath>,
    pub(super) peer_table: Arc<PeerTable>,
    pub(super) plumbing: PlumbingHandle,
    pub(super) settings: Arc<DaemonSettings>,
    pub(super) sites: Arc<SiteState>,
    pub(super) peer_report: Arc<PeerReport>,
    pub(super) service_requests: Arc<ServiceRequests>,
}

impl PacketTracer {
    pub(super) async fn trace(&self, request: &TraceRequest) -> Result<Response, ApiError> {
        let leases = self.plumbing.read(|plumber| plumber.endpoints()).await.unwrap_or_default();
        for labels in
            [&request.from, &request.to].map(|word| self.directory().labels_of_unknown_pod(word)).into_iter().flatten()
        {
            label_lookup::search(&self.director, &self.gossip_view, labels).await;
        }
        let (from, to) = match self.ends(request, &leases).await {
            Err(error) if error.code == Code::NotFound.name() && self.is_domain(&request.to) => {
                return self.trace_domain(request).await;
            }
            ends => ends?,
        };
        let echo = if from.is_ipv4() { 1 } else { 58 };
        let protocol = match request.protocol {
            // `icmp` means ICMP or ICMPv6, depending on the address family.
            None | Some(1 | 58) => echo,
            Some(number) => number,
        };
        let has_ports = overlay_wire::packet::protocol::has_ports(protocol);
        let port = |port| if has_ports { port } else { 0 };
        let (src_port, dst_port) = (port(request.source_port), port(request.port));
        let tuple = FlowTuple { src: from, dst: to, protocol, src_port, dst_port };
        let size = request.size.max(smallest(&tuple));
        let may_fragment = request.may_fragment;
        let packet = gossip::TracedPacket { protocol, src: from, dst: to, src_port, dst_port, size, may_fragment };
        let packet = self.with_source_in_network(self.with_node_source(packet));
        let from = packet.src;
        let tuple = FlowTuple { src: from, ..tuple };
        self.check_translated_here(&packet)?;
        let arrival = match self.arrival(&packet) {
            Some(arrival) => Some(arrival),
            None => self.kernel_steps(&packet, &leases).await,
        };
        // A service's address is translated on its client's host, and a foreign peer has one only as a spoke.
        let is_translated = !matches!(self.owner(from), Some(PrefixOwner::Foreign(_)));
        let backend_step = self.backend_step(&packet).filter(|_| is_translated);
        let backend = backend_step.as_ref().and_then(|(_, backend)| *backend);
        let translated = arrival.as_ref().and_then(|arrival| arrival.translated).map(|translated| translated.dst);
        let reached = if arrival.is_some() { translated } else { backend.map(|backend| backend.ip()) };
        let addresses: Vec<IpAddr> =
            [from, to].into_iter().chain(backend.map(|backend| backend.ip())).chain(translated).collect();
        tokio::join!(
            label_lookup::fetch(&self.director, &self.gossip_view, addresses.clone()),
            label_lookup::fetch_pods(&self.director, &self.packet_path, &addresses),
            self.firewalls.refresh(),
        );
        let filter = backend.and_then(|backend| self.service_filter(&packet, backend));
        let mut last = packet;
        let mesh_entry = self.mesh_step(&packet).filter(|_| arrival.is_none() && is_translated);
        let (mut steps, mut missing) = match (arrival, backend_step) {
            _ if mesh_entry.as_ref().is_some_and(|step| step.outcome != TraceOutcome::Pass) => (Vec::new(), None),
            // The rules of a service without instances may lead to others.
            (None, Some((_, None))) if mesh_entry.is_some() => {
                (Vec::new(), Some("the rest depends on the request; give `overlayctl trace` its URL".to_owned()))
            }
            (Some(edge::ArrivalSteps { steps, translated: None, missing }), _) => (steps, missing),
            (Some(edge::ArrivalSteps { steps, translated: Some(translated), .. }), _) => {
                let (rest, missing) = self.trace_both_halves(&translated, &leases).await?;
                last = translated;
                ([steps, rest].concat(), missing)
            }
            (None, None) => {
                let (mut steps, missing) = self.trace_both_halves(&packet, &leases).await?;
                self.stop_same_bridge_path(&packet, &mut steps);
                (steps, missing)
            }
            (None, Some((step, None))) => (vec![step], None),
            // Hairpin: the backend is the sender, and the packet path masks the source.
            (None, Some((step, Some(backend)))) if backend.ip() == from => (vec![step], None),
            (None, Some((step, Some(backend)))) => {
                let src = self.masked_source(&packet, backend).unwrap_or(from);
                let seen =
                    if src == from { String::new() } else { format!("; it sees {src}, as for a client from outside") };
                let step = TraceStep { text: step.text + &seen, ..step };
                let translated = self.with_source_in_network(gossip::TracedPacket {
                    src,
                    dst: backend.ip(),
                    dst_port: backend.port(),
                    ..packet
                });
                let (mut steps, missing) = self.trace_both_halves(&translated, &leases).await?;
                steps.insert(0, step);
                last = translated;
                (steps, missing)
            }
        };
        steps.splice(..0, mesh_entry);
        if let Some(step) = self.lookup_step(&request.to, &packet) {
            steps = vec![step];
        }
        missing = missing.or(self.check_forwarding(&packet, &last, &leases, &mut steps).await);
        let checks = self.checks(&last, &steps).await.unwrap_or_else(|why| {
            missing = Some(why);
            Vec::new()
        });
        let outcome = steps.last().map_or(TraceOutcome::Pass, |step| step.outcome);
        let receiver = self.receiver(&last).filter(|_| outcome == TraceOutcome::Pass);
        let missing =
            missing.or_else(|| self.continuation_note(&last, receiver.as_ref()?)).or_else(|| self.beyond_spoke(&last));
        let missing = missing.or_else(|| self.detachment_warning(&last).filter(|_| outcome == TraceOutcome::Pass));
        let sent = if request.send { self.send_traced(&packet) } else { None };
        let packet = format!("{tuple}, {size} bytes");
        let (source_port, port) = (src_port, dst_port);
        let mut names = self.directory().index().names(&tuple);
        names.destination_pod = reached.map_or(names.destination_pod, |address| self.directory().pod_at(address));
        let trace = Trace {
            packet,
            from,
            to,
            protocol,
            source_port,
            port,
            steps,
            outcome,
            missing,
            sent,
            filter,
            checks,
            receiver,
            source_namespace: self.shared_namespace(from),
            names,
        };
        Ok(Response::Trace(Box::new(trace)))
    }

    /// The namespace of a local address, if it has further links.
    fn shared_namespace(&self, address: IpAddr) -> Option<String> {
        let attachments = self.plumbing.local_attachments().borrow().clone();
        let own = attachments.values().find(|link| link.addresses.contains(&address) && !link.netns.is_empty())?;
        attachments.values().any(|link| link.netns == own.netns && link.lease != own.lease).then(|| own.netns.clone())
    }

    /// The two addresses: of one family, and in one network if the ends share one.
    async fn ends(&self, request: &TraceRequest, leases: &[Lease]) -> Result<(IpAddr, IpAddr), ApiError> {
        let sources = self.candidates(&request.from, PacketEnd::Source, leases).await?;
        let destinations = self.candidates(&request.to, PacketEnd::Destination, leases).await?;
        let pairs = sources.iter().flat_map(|from| destinations.iter().map(move |to| (*from, *to)));
        let pairs = pairs.filter(|(from, to)| {
            from.is_ipv4() == to.is_ipv4() && (from != to || request.port != 0 && self.is_own(*to))
        });
        let of_device = pairs.clone().find(|(from, to)| self.is_open_to_device(*from, *to, request.port));
        let pair = of_device.or_else(|| self.containers.best_pair(pairs));
        pair.ok_or_else(|| {
            ApiError::new(
                Code::Invalid,
                format!("no packet goes from {} to {}", request.from, request.to),
                "the two have no address family in common, or are the same address",
                "give two addresses of one family",
            )
        })
    }

    /// All addresses that a word stands for as a source, on any host.
    pub(super) async fn all_addresses(&self, word: &str) -> Result<Vec<IpAddr>, ApiError> {
        let leases = self.plumbing.read(|plumber| plumber.endpoints()).await?;
        let mut addresses = self.candidates(word, PacketEnd::Source, &leases).await?;
        addresses.extend(self.containers.cluster_addresses(word));
        Ok(addresses)
    }

    /// The addresses that a word may mean. It names a container only if it names nothing else; those of this host come first, and devices last.
    async fn candidates(&self, word: &str, end: PacketEnd, leases: &[Lease]) -> Result<Vec<IpAddr>, ApiError> {
        if let Some(addresses) = self.addresses(word, end, leases)? {
            return Ok(addresses);
        }
        let domain = format!(".{}", self.settings.config.load().dns.domain.trim_end_matches('.'));
        let (word, mut addresses) = match word.strip_suffix(&domain).and_then(|name| name.rsplit_once('.')) {
            Some((container, "ctr")) => (container, self.containers.local_addresses(container).await),
            Some((service, "ep")) => (word, self.instance_addresses(service)),
            _ => (word, self.containers.local_addresses(word).await),
        };
        if addresses.is_empty() || end == PacketEnd::Destination {
            addresses.extend(self.containers.cluster_addresses(word));
        }
        if addresses.is_empty() {
            addresses = self.device_addresses(word)?;
        }
        if addresses.is_empty() {
            return Err(not_found(
                "container of this host, host or service",
                word,
                "overlayctl endpoint list`, `overlayctl peer list` and `overlayctl service list",
            ));
        }
        Ok(addresses)
    }

    /// Resolves a word: an address, an endpoint of this host, a host, a service, or a pod or Service of Kubernetes.
    fn addresses(&self, word: &str, end: PacketEnd, leases: &[Lease]) -> Result<Option<Vec<IpAddr>>, ApiError> {
        if let Ok(address) = word.parse() {
            return Ok(Some(vec![address]));
        }
        let lease = leases.iter().find(|lease| lease.name == word && lease.state != LeaseState::Cooling);
        if let Some(lease) = lease {
            return Ok(Some(lease.addresses.clone()));
        }
        match (self.directory().find(word)?, end) {
            (Some(NamedObject::Pod(addresses)), _)
            | (Some(NamedObject::Service { addresses, .. }), PacketEnd::Destination) => {
                return Ok(Some(addresses));
            }
            (Some(NamedObject::Service { endpoints, .. }), PacketEnd::Source) => {
                return service_sources(word, endpoints, |address| self.owner(address) == Some(PrefixOwner::Local))
                    .map(Some);
            }
            (None, _) => {}
        }
        if word == self.settings.config.load().node.name {
            return Ok(Some(self.host_info.addresses.clone()));
        }
        let view = self.gossip_view.view.load();
        let named =
            view.members.iter().find(|member| member.name == word).and_then(|member| member.host_record.as_ref());
        let mut addresses: Vec<IpAddr> =
            named.iter().flat_map(|record| &record.prefixes).map(Prefix::host_address).collect();
        if addresses.is_empty() {
            addresses = match end {
                PacketEnd::Source => self.instance_addresses(word),
                PacketEnd::Destination => self.service_addresses(word),
            };
        }
        Ok((!addresses.is_empty()).then_some(addresses))
    }

    /// The pods and Services that are known now.
    pub(super) fn directory(&self) -> PodDirectory {
        PodDirectory::current(&self.gossip_view, &self.packet_path)
    }

    /// Says where to trace a packet from another host.
    pub(super) fn other_host_advice(&self, host: HostId, source: IpAddr) -> String {
        let host = self.gossip_view.name_of(host, &self.peer_table);
        let Some(pod) = self.directory().pod_at(source) else { return format!("run `overlayctl trace` on {host}") };
        format!(
            "run it on {host}, the node of {pod}: `kubectl -n overlay-system exec POD -c overlayd -- overlayctl trace ...`; \
             `kubectl -n overlay-system get pods -o wide` shows the overlayd pod there"
        )
    }

    /// Returns both halves of a path, the source's first, and the reason if one is missing.
    async fn trace_both_halves(
        &self,
        packet: &gossip::TracedPacket,
        leases: &[Lease],
    ) -> Result<(Vec<TraceStep>, Option<String>), ApiError> {
        if let Some(step) = self.own_server_step(packet, leases).await {
            return Ok((vec![step], None));
        }
        let (source, target) = (self.owner(packet.src), self.target_owner(packet));
        if let (Some(PrefixOwner::Member(host)), Some(PrefixOwner::Foreign(_))) = (source, target)
            && let Some(step) = self.unrouted_step(&self.gossip_view.name_of(host, &self.peer_table), packet)
        {
            return Ok((vec![step], None));
        }
        match (source, target) {
            (Some(PrefixOwner::Member(host)), Some(PrefixOwner::Local)) => {
                let (mut path, missing) = self.ask_part(host, packet).await;
                if path.last().is_none_or(|step| step.outcome == TraceOutcome::Pass) {
                    let peer = self
                        .peer_table
                        .find_peer(&TunnelPeerKind::Member(host))
                        .map_or(PeerIndex(u32::MAX), |peer| peer.index);
                    path.extend(self.part(packet, PathPart::Destination(peer), leases));
                    self.stop_peer_packet(packet, &mut path).await;
                }
                Ok((path, missing))
            }
            (Some(PrefixOwner::Foreign(_)), _) => {
                let snapshot = self.packet_path.shared.snapshot.load();
                let Some(OwnerLocation::Peer(peer)) = snapshot.tables.owner(packet.src) else {
                    return Ok((self.part(packet, PathPart::Source, leases), None));
                };
                let name = snapshot.tables.peer_name(OwnerLocation::Peer(peer));
                let missing =
                    format!("{name} is a foreign peer and cannot be asked: the part before this host is not known");
                let mut path = self.part(packet, PathPart::Destination(peer), leases);
                self.stop_peer_packet(packet, &mut path).await;
                Ok((path, Some(missing)))
            }
            (Some(PrefixOwner::Member(host)), _) => Err(ApiError::new(
                Code::Invalid,
                format!("{} and {} are both on other hosts", packet.src, packet.dst),
                "a host answers only the hosts that the packet is from or to",
                self.other_host_advice(host, packet.src),
            )),
            (_, target) => {
                let mut path = self.part(packet, PathPart::Source, leases);
                if self.sender(packet.src) == sender::SenderKind::Spoke {
                    self.stop_peer_packet(packet, &mut path).await;
                }
                let mut missing = None;
                if path.last().is_some_and(|step| step.outcome == TraceOutcome::Pass) {
                    let gateway = self.egress_gateway(packet).filter(|_| target == self.owner(packet.dst));
                    match gateway.map(PrefixOwner::Member).or(target) {
                        Some(PrefixOwner::Member(host)) => {
                            let (more, why) = self.ask_part(host, packet).await;
                            path.extend(more);
                            missing = why;
                        }
                        Some(PrefixOwner::Foreign(_)) => {
                            missing =
                                Some("the destination is behind a foreign peer, which cannot be asked".to_owned());
                        }
                        Some(PrefixOwner::Local) | None => {}
                    }
                }
                Ok((path, missing))
            }
        }
    }

    /// The owner of an address. This host speaks for its spokes.
    pub(super) fn owner(&self, address: IpAddr) -> Option<PrefixOwner> {
        if self.packet_path.shared.snapshot.load().tables.spoke(address).is_some() {
            return Some(PrefixOwner::Local);
        }
        let claimed = self.gossip_view.view.load().rib.why_ip(address).best.map(|claim| claim.owner);
        claimed.filter(|owner| {
            *owner == PrefixOwner::Local || !self.packet_path.shared.snapshot.load().tables.is_protected(address)
        })
    }

    /// This host's part of a packet's path.
    fn part(&self, packet: &gossip::TracedPacket, part: PathPart, leases: &[Lease]) -> Vec<TraceStep> {
        let snapshot = self.packet_path.shared.snapshot.load();
        let tables = &snapshot.tables;
        let gossip::TracedPacket { src, dst, protocol, src_port, dst_port, .. } = *packet;
        let tuple = FlowTuple { src, dst, protocol, src_port, dst_port };
        let host = self.settings.config.load().node.name.clone();
        let step = |name: &str, outcome, text: String| TraceStep {
            host: host.clone(),
            step: name.to_owned(),
            outcome,
            text,
            permit: None,
        };
        let is_own = |address| self.is_own(address) || address == dst && self.is_for_own_proxy(packet);
        let is_direct = direct(tables, &tuple, is_own).is_some();
        let mut path = Vec::new();
        let found = if is_direct {
            explain(tables, &tuple, is_own)
        } else {
            let Some(mut bytes) = sample(&tuple, packet.size, packet.may_fragment) else { return path };
            let Ok(headers) = Headers::parse(&bytes) else { return path };
            let (origin, segment_len) = match part {
                PathPart::Source => (PacketOrigin::Tun, bytes.len()),
                PathPart::Destination(peer) => (PacketOrigin::Peer(peer), 0),
            };
            let query = PacketQuery { origin, headers: &headers, segment_len, segments: 1 };
            let (verdict, notes) =
                trace_packet(&self.packet_path.conntrack, tables, &query, &mut bytes, Instant::now());
            steps(tables, &tuple, origin, &notes, verdict)
        };
        let mut goes_to = None;
        for found in found {
            let outcome = outcome_of(found.outcome);
            let mut name_or_this_host = step(&found.stage.to_string(), outcome, found.detail);
            name_or_this_host.permit = self.permit(tables, packet, found.stage, found.outcome, found.decided_by, part);
            let is_path = found.stage == PacketStage::Path;
            let passes = outcome == TraceOutcome::Pass;
            path.push(name_or_this_host);
            if is_path && passes && part == PathPart::Source && !(is_direct && tables.is_outside(dst)) {
                goes_to = self.route_steps(&tuple, tables, &mut path, &step);
            }
        }
        if path.last().is_some_and(|step| step.outcome == TraceOutcome::Pass) {
            let firewall = self.firewall_step(&tuple, tables).filter(|_| !is_direct);
            path.extend(firewall.or_else(|| self.requests_step(&tuple, tables)));
        }
        if path.last().is_some_and(|step| step.outcome == TraceOutcome::Pass) {
            path.push(match (goes_to, tables.spoke(dst)) {
                (Some(peer), _) => self.path_step(&peer, &step),
                (None, Some(spoke)) => self.tunnel_step(tables, spoke, packet),
                (None, None) if is_own(dst) => {
                    step("delivery", TraceOutcome::Pass, "to this host itself; what listens there answers".to_owned())
                }
                (None, None) => self.delivery_step(tuple.src, dst, tables, leases, &step),
            });
        }
        path
    }

    /// Adds the steps for the claims on the destination and for rewriting. Returns the peer that the packet goes to.
    fn route_steps(
        &self,
        tuple: &FlowTuple,
        tables: &PacketTables,
        path: &mut Vec<TraceStep>,
        step: &impl Fn(&str, TraceOutcome, String) -> TraceStep,
    ) -> Option<String> {
        let FlowTuple { src, dst, .. } = *tuple;
        if let Some(host) = tables.carried_to(tuple).map(|host| tables.peer_name(host)) {
            let text =
                format!("{host} has proven this address, so the call goes through the overlay and keeps its source");
            path.push(step("route", TraceOutcome::Pass, text));
            return Some(host);
        }
        if let Some((text, peer)) = edge::describe_egress(tables, src, dst) {
            path.push(step("egress", TraceOutcome::Pass, text));
            return peer;
        }
        let why = self.gossip_view.view.load().rib.why_ip(dst);
        let lost = why
            .covering
            .iter()
            .map(|claim| format!("{} of {} is shorter", claim.prefix, name_or_this_host(&claim.name)));
        let refused = why.refused.iter().map(|claim| {
            format!(
                "{} of {}: {}",
                claim.prefix,
                name_or_this_host(&claim.name),
                claim.refusal_reason().unwrap_or_default()
            )
        });
        let losers: Vec<String> = lost.chain(refused).take(4).collect();
        let losers = if losers.is_empty() { "no other claims it".to_owned() } else { losers.join("; ") };
        let text = match &why.best {
            _ if tables.is_on_flannel(dst) => "its node is still on flannel, whose routes decide".to_owned(),
            Some(claim) if claim.owner != PrefixOwner::Local && tables.is_protected(dst) => {
                format!("{} of {} gives way to this host's own route", claim.prefix, name_or_this_host(&claim.name))
            }
            Some(claim) => format!("{} of {}; {losers}", claim.prefix, name_or_this_host(&claim.name)),
            None => "no claim in the overlay: the routes of the host decide".to_owned(),
        };
        path.push(step("route", TraceOutcome::Pass, text));
        let target = tables.owner(dst);
        let is_inside = match target {
            _ if tables.spoke(dst).is_some() => true,
            Some(OwnerLocation::Local) => !tables.local.announced.iter().any(|prefix| prefix.contains(dst)),
            Some(OwnerLocation::Peer(_)) => true,
            None => false,
        };
        let text = match (is_inside, self.settings.config.load().plumbing.masquerade) {
            (true, _) => "none inside the overlay",
            (false, true) => "the source becomes the host's own address on its way out (masquerade)",
            (false, false) => {
                "none (plumbing.masquerade = false): the network there must have a route back to the source"
            }
        };
        path.push(step("nat", TraceOutcome::Pass, text.to_owned()));
        match target {
            Some(route @ OwnerLocation::Peer(_)) => Some(tables.peer_name(route)),
            Some(OwnerLocation::Local) | None => None,
        }
    }

    /// The step that carries the packet to a peer.
    fn path_step(&self, name: &str, step: &impl Fn(&str, TraceOutcome, String) -> TraceStep) -> TraceStep {
        let Some(peer) = self.peer_report.peers().into_iter().find(|peer| peer.name == name) else {
            return step("encapsulation", TraceOutcome::PathDown, format!("{name} is no longer known"));
        };
        let encapsulation = peer.carrier();
        let PeerStatus { endpoint, control, data, relay, no_direct_path, .. } = peer;
        let at = match (no_direct_path, relay) {
            (Some(fallback), Some(relay)) => format!("through the relay {relay} ({})", fallback.why),
            (Some(fallback), None) => format!("over TCP ({})", fallback.why),
            (None, _) => endpoint.map_or_else(|| "at no known address".to_owned(), |at| format!("at {at}")),
        };
        let carried = format!("carried by {encapsulation} to {name} {at}");
        let down = data == DataState::Down || control == ControlState::Down;
        if !down {
            return step("encapsulation", TraceOutcome::Pass, carried);
        }
        let mut down = step("encapsulation", TraceOutcome::PathDown, format!("{carried}, which does not answer"));
        down.permit =
            Some(format!("`overlayctl doctor --peer {}` finds out why and says what to do", ShellWord(&name)));
        down
    }

    /// The step that delivers the packet on this host.
    fn delivery_step(
        &self,
        src: IpAddr,
        dst: IpAddr,
        tables: &PacketTables,
        leases: &[Lease],
        step: &impl Fn(&str, TraceOutcome, String) -> TraceStep,
    ) -> TraceStep {
        let name = "delivery";
        let lease = leases.iter().find(|lease| lease.addresses.contains(&dst) && lease.state == LeaseState::Committed);
        if let Some(lease) = lease {
            let text = match overlay_wire::kubernetes::pod_of(&lease.labels) {
                Some(pod) => format!("to the pod {pod} through {}", lease.host_ifname),
                None => {
                    let attachments = self.plumbing.local_attachments().borrow().clone();
                    let attachment = attachments.get(&lease.name).filter(|_| lease.owner.is_some());
                    let given = attachment.and_then(|attachment| display_name(attachment.given_names()));
                    format!("to the container {} through {}", given.unwrap_or(&lease.name), lease.host_ifname)
                }
            };
            return step(name, TraceOutcome::Pass, text);
        }
        if tables.local.prefixes.iter().any(|prefix| prefix.contains(dst)) {
            let text = format!("no container of this host has {dst}: the sender is told that it is unreachable");
            let mut refused = step(name, TraceOutcome::NoRoute, text);
            refused.permit =
                Some("attach the container (`overlayctl endpoint add`), or use the address it has".to_owned());
            return refused;
        }
        if let Some(egress) = tables.egress.egress_route(src, dst).filter(|_| tables.is_outside(dst)) {
            return step(name, TraceOutcome::Pass, format!("out of the overlay, with the source {}", egress.address));
        }
        if tables.is_on_flannel(dst) {
            return step(name, TraceOutcome::Pass, "to flannel, which carries it unencrypted".to_owned());
        }
        if tables.local.announced.iter().any(|prefix| prefix.contains(dst)) {
            // The text must fit in 112 characters, in case another host asked.
            let plumbing = &self.settings.config.load().plumbing;
            let text = if plumbing.masquerade
                && (plumbing.masquerade_remote || tables.owner(src) == Some(OwnerLocation::Local))
            {
                "into the network behind this host, whose machines see this host's address there"
            } else {
                "into the network behind this host, which must have a route back to the source"
            };
            return step(name, TraceOutcome::Pass, text.to_owned());
        }
        step(name, TraceOutcome::Pass, "out of the overlay, by the host's routes".to_owned())
    }

    /// Asks the other host for its half.
    async fn ask_part(&self, host: HostId, packet: &gossip::TracedPacket) -> (Vec<TraceStep>, Option<String>) {
        let name = self.gossip_view.name_of(host, &self.peer_table);
        for _ in 0..TRIES {
            let (reply_to, answer) = tokio::sync::oneshot::channel();
            if self.director.changes.send(DirectorRequest::AskTrace(host, Box::new(*packet), reply_to)).await.is_err() {
                break;
            }
            match tokio::time::timeout(ANSWER, answer).await {
                Ok(Ok(Some(answer))) if answer.steps.is_empty() => {
                    if let Some(step) = self.unrouted_step(&name, packet) {
                        return (vec![step], None);
                    }
                    return (
                        Vec::new(),
                        Some(format!("{name} declined: according to its records the packet is not this host's")),
                    );
                }
                Ok(Ok(Some(answer))) => {
                    let mut path = answer::parse(&name, answer);
                    let snapshot = self.packet_path.shared.snapshot.load();
                    let is_by_rules =
                        |step: &&mut TraceStep| step.step == "policy" && step.outcome == TraceOutcome::Denied;
                    if let Some(last) = path.last_mut().filter(is_by_rules).filter(|_| !snapshot.tables.is_node) {
                        let rule =
                            self.gossip_view.view.load().allowing_rule(&snapshot.tables, &mesh::tuple_of(packet));
                        last.permit = Some(format!("the rule `{rule}` on {name}, in front of any that refuses it"));
                    }
                    if let Some((last, pod_policy)) = path.last_mut().zip(snapshot.tables.policy.pod_policy()) {
                        pod_policy::advise_on_remote(last, pod_policy, packet);
                    }
                    return (path, None);
                }
                Ok(Ok(None)) => {
                    let why = "it is not reachable, or its release cannot be asked";
                    return (Vec::new(), Some(format!("{name} was not asked: {why}; its part is not known")));
                }
                Ok(Err(_)) | Err(_) => {}
            }
        }
        (Vec::new(), Some(format!("{name} did not answer: its part is not known")))
    }

    /// Answers the query of a member: only about packets between it and this host.
    pub(crate) async fn answer_trace(&self, requester: HostId, packet: &gossip::TracedPacket) -> gossip::TraceAnswer {
        let (source, target) = (self.owner(packet.src), self.target_owner(packet));
        let report = self.edge.report.load_full();
        let own = self.settings.config.load().node.name.clone();
        let is_gateway = target.is_none() && report.egress.iter().any(|rule| rule.exit.gateways.contains(&own));
        let part = match (source, target) {
            (Some(PrefixOwner::Member(host)), _)
                if host == requester && (target == Some(PrefixOwner::Local) || is_gateway) =>
            {
                let peer = self.peer_table.find_peer(&TunnelPeerKind::Member(host));
                peer.map(|peer| PathPart::Destination(peer.index))
            }
            (Some(PrefixOwner::Local), Some(PrefixOwner::Member(host))) if host == requester => Some(PathPart::Source),
            _ => None,
        };
        let Some(part) = part else { return gossip::TraceAnswer::default() };
        if mesh::PAGE_NUMBERS.contains(&packet.size) {
            return mesh::page(&self.own_checks(packet), packet.size);
        }
        let leases = self.plumbing.read(|plumber| plumber.endpoints()).await.unwrap_or_default();
        let ends = [packet.src, packet.dst];
        // An answer that says "unknown" is better than none.
        let pods = label_lookup::fetch_pods(&self.director, &self.packet_path, &ends);
        let _ = tokio::join!(tokio::time::timeout(ANSWER / 2, pods), self.firewalls.refresh());
        let mut path = self.part(packet, part, &leases);
        self.stop_peer_packet(packet, &mut path).await;
        answer::emit(&path)
    }

    /// Injects an echo request on behalf of its local source, and returns a note if it was sent.
    fn send_traced(&self, packet: &gossip::TracedPacket) -> Option<String> {
        let gossip::TracedPacket { src, dst, protocol, .. } = *packet;
        let is_echo = matches!(protocol, 1 | 58);
        if !is_echo || self.owner(src) != Some(PrefixOwner::Local) {
            return None;
        }
        let tuple = FlowTuple { src, dst, protocol, src_port: 0, dst_port: 0 };
        let bytes = sample(&tuple, packet.size, packet.may_fragment)?;
        let sent = self.packet_path.workers.inject(bytes);
        sent.then(|| "one echo request was sent as this packet".to_owned())
    }
}

/// The addresses that a Service stands for as a source: those of its endpoints, this host's first.
fn service_sources(
    service: &str,
    mut endpoints: Vec<IpAddr>,
    is_local: impl Fn(IpAddr) -> bool,
) -> Result<Vec<IpAddr>, ApiError> {
    if endpoints.is_empty() {
        return Err(ApiError::new(
            Code::NotFound,
            format!("the Service `{service}` has no endpoint to send from"),
            "as a source, a Service stands for one of its pods",
            "give a pod as the source",
        ));
    }
    endpoints.sort_by_cached_key(|address| !is_local(*address));
    Ok(endpoints)
}

fn name_or_this_host(name: &str) -> &str {
    if name.is_empty() { "this host" } else { name }
}

fn outcome_of(outcome: StepOutcome) -> TraceOutcome {
    use DropReason as R;
    match outcome.reason() {
        None => TraceOutcome::Pass,
        Some(
            R::PolicyDeny
            | R::PolicyReject
            | R::PolicyDefault
            | R::PolicyRevoked
            | R::NetworkPolicy
            | R::IdentityUnknown,
        ) => TraceOutcome::Denied,
        Some(R::NoOwner | R::Transit | R::NoGateway) => TraceOutcome::NoRoute,
        Some(R::UnknownPeer) => TraceOutcome::PathDown,
        Some(R::TooBig) => TraceOutcome::TooBig,
        Some(R::SpoofedSource | R::ForeignSource) => TraceOutcome::AntiSpoof,
        Some(_) => TraceOutcome::Dropped,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_as_a_source_stands_for_a_local_endpoint_first() {
        let [a, b, c] = [1, 2, 3].map(|node| IpAddr::from([10, 42, node, 5]));
        assert_eq!(service_sources("shop/web", vec![a, b, c], |address| address == c), Ok(vec![c, a, b]));
        assert_eq!(service_sources("shop/web", Vec::new(), |_| true).unwrap_err().code, "NOT_FOUND");
    }
}
