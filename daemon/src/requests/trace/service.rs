//! The step that a service's address adds to the path of a packet: which instance it leads to.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use overlay_control::api::{BalancerCandidate, TraceOutcome, TraceStep};
use overlay_control::{ApiError, Code};
use overlay_dataplane::service::{Backend, Frontend, FrontendClients, NatContext};
use overlay_plumbing::tables::external_ports::ExternalPortTarget;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::ShellWord;
use overlay_wire::gossip::TracedPacket;
use overlay_wire::kubernetes::TrafficPolicy;

use super::PacketTracer;
use super::edge::ArrivalSteps;
use super::sender::SenderKind;
use crate::requests::lookup::pod_names::{is_kubernetes, takes_connections};

/// The most flow ends that fit in a capture filter.
const MAX_ENDS: usize = 24;

/// A step that chooses a backend, and the backend if there is one.
pub(super) type BackendStep = (TraceStep, Option<SocketAddr>);

impl PacketTracer {
    /// The addresses of a service.
    pub(super) fn service_addresses(&self, name: &str) -> Vec<IpAddr> {
        let table = self.packet_path.shared.services.load();
        let mut found: Vec<IpAddr> =
            table.frontends().filter(|it| *it.service == *name).map(|it| it.vip.ip()).collect();
        found.retain(|address| table.is_virtual(*address));
        found.sort_unstable();
        found.dedup();
        found
    }

    /// The addresses of a service's instances, this host's first. No packet has the service's own address as its source.
    pub(super) fn instance_addresses(&self, name: &str) -> Vec<IpAddr> {
        let table = self.packet_path.shared.services.load();
        let backends = table.frontends().filter(|it| *it.service == *name).flat_map(|it| it.backends());
        let mut found = Vec::from_iter(BTreeSet::from_iter(backends.map(|backend| backend.address.ip())));
        found.sort_by_cached_key(|address| !self.is_local(*address));
        found
    }

    /// Refuses a packet from another node's pod to a Kubernetes Service, unless it may come to an endpoint on this node.
    pub(super) fn check_translated_here(&self, packet: &TracedPacket) -> Result<(), ApiError> {
        let table = self.packet_path.shared.services.load();
        let frontend = table.find(SocketAddr::new(packet.dst, packet.dst_port), packet.protocol);
        let (Some(frontend), Some(PrefixOwner::Member(host))) = (frontend, self.owner(packet.src)) else {
            return Ok(());
        };
        let service = &frontend.service;
        let Some(policy) = self.kubernetes.receiver.lock().tables().service(service).map(|it| it.internal_traffic)
        else {
            return Ok(());
        };
        let is_here = |backend: &Backend| takes_connections(backend) && self.is_local(backend.address.ip());
        let why = match policy {
            TrafficPolicy::Cluster if frontend.backends().iter().any(is_here) => return Ok(()),
            TrafficPolicy::Cluster => "neither the source nor a ready endpoint is on this node",
            TrafficPolicy::Local => "the Service's internalTrafficPolicy is Local, and the source is on another node",
        };
        let what = format!("packets from {} to {service} do not pass this node", packet.src);
        Err(ApiError::new(Code::Invalid, what, why, self.other_host_advice(host, packet.src)))
    }

    fn is_local(&self, address: IpAddr) -> bool {
        self.owner(address) == Some(PrefixOwner::Local)
    }

    /// The target of a packet to a service's address: a description, and an address if it has one. `None` for other
    /// destinations.
    pub(super) fn backend_step(&self, packet: &TracedPacket) -> Option<BackendStep> {
        let table = self.packet_path.shared.services.load();
        let vip = SocketAddr::new(packet.dst, packet.dst_port);
        if !table.is_virtual(vip.ip()) && table.find(vip, packet.protocol).is_none() {
            return None;
        }
        let host = self.settings.config.load().node.name.clone();
        let step = |outcome, text, permit| TraceStep { host, step: "service".to_owned(), outcome, text, permit };
        if matches!(packet.protocol, 1 | 58) && table.has_address(vip.ip()) {
            let text = "this host answers an echo request for a service that has an instance".to_owned();
            return Some((step(TraceOutcome::Pass, text, None), None));
        }
        let Some(frontend) = table.find(vip, packet.protocol) else {
            let mut ports: Vec<String> = table
                .frontends()
                .filter(|it| it.vip.ip() == vip.ip())
                .map(|it| {
                    let name = overlay_wire::packet::protocol::name(it.protocol).unwrap_or_default();
                    format!("{name}/{} of {}", it.vip.port(), it.service)
                })
                .collect();
            ports.sort_unstable();
            let (text, permit) = match ports.is_empty() {
                true if table.frontends().any(|it| is_kubernetes(&it.service)) => {
                    (format!("no Service has {}", vip.ip()), "`kubectl get services -A` shows the addresses".to_owned())
                }
                true => {
                    (format!("no service has {}", vip.ip()), "`overlayctl service list` shows the addresses".to_owned())
                }
                false => (
                    format!("nothing is served there: {} answers", ports.join(", ")),
                    "use such a port: -p, --port".to_owned(),
                ),
            };
            return Some((step(TraceOutcome::NoRoute, text, Some(permit)), None));
        };
        if !frontend.admits(packet.src) {
            return Some((self.outside_source_ranges(packet.src), None));
        }
        if frontend.clients == FrontendClients::InsideAtProxy {
            return self.proxy_step(packet, frontend);
        }
        let service = &frontend.service;
        if is_kubernetes(service) {
            let translator = &self.packet_path.shared.translator;
            let client = if matches!(self.owner(packet.src), Some(PrefixOwner::Member(_))) {
                ClientLocation::Remote
            } else {
                ClientLocation::Local {
                    kept: translator.foresee(frontend, packet.src, translator.now_ms(Instant::now())),
                }
            };
            return Some(match endpoint_for(frontend, packet.src, &client, |address| self.is_local(address)) {
                Some((address, text)) => (step(TraceOutcome::Pass, text, None), Some(address)),
                None => {
                    let text = format!("{service} has no ready endpoint for this node");
                    (step(TraceOutcome::NoRoute, text, Some(endpoint_advice(service))), None)
                }
            });
        }
        let choices = self.service_requests.explain(service, packet.src).unwrap_or_default();
        // A public address leads where the service's own address of that family does.
        let is_alike = |other: SocketAddr| (other.port(), other.is_ipv4()) == (vip.port(), vip.is_ipv4());
        let choice = choices.into_iter().find(|choice| is_alike(choice.vip));
        let usable = |candidate: &&BalancerCandidate| candidate.share > 0 && candidate.note.is_empty();
        let found = choice.as_ref().and_then(|choice| {
            let client = SocketAddr::new(packet.src, packet.src_port);
            let may_reach = |candidate: &&BalancerCandidate| {
                self.with_context(|context| context.may_reach(frontend, client, candidate.address))
            };
            let reaches_any = choice.candidates.iter().any(|candidate| may_reach(&candidate));
            let all = || choice.candidates.iter().filter(|candidate| !reaches_any || may_reach(candidate));
            let chosen = choice.chosen.as_ref().and_then(|id| all().find(|candidate| candidate.id == *id));
            chosen
                .or_else(|| all().filter(usable).find(|it| it.address.ip() != packet.src))
                .or_else(|| all().find(usable))
        });
        let (Some(choice), Some(found)) = (&choice, found) else {
            let text = format!("{service} has no instance that takes connections");
            let permit = format!("`overlayctl service show {}` says what its instances lack", ShellWord(&service));
            return Some((step(TraceOutcome::NoRoute, text, Some(permit)), None));
        };
        let (id, address, algorithm) = (&found.id, found.address, &choice.algorithm);
        let text = match choice.candidates.iter().filter(usable).count() {
            _ if choice.chosen.is_some() => format!("{service} leads this client to {id} at {address} ({algorithm})"),
            0 | 1 => format!("{service} leads to {id} at {address}, the only one that takes connections"),
            count => format!("{service} leads to one of {count} instances ({algorithm}); as for {id} at {address}"),
        };
        Some((step(TraceOutcome::Pass, text, None), Some(address)))
    }

    /// The step of a packet that the kernel of a node redirects to a Service.
    pub(super) fn through_service(
        &self,
        packet: &TracedPacket,
        sender: SenderKind,
        to: &ExternalPortTarget,
    ) -> Option<ArrivalSteps> {
        let refused = |outcome, text: String, permit: String| {
            Some(ArrivalSteps::of(TraceStep { permit: Some(permit), ..self.own_step("service", outcome, text) }, None))
        };
        if to.sources.as_ref().is_some_and(|ranges| !ranges.iter().any(|range| range.contains(packet.src))) {
            return Some(ArrivalSteps::of(self.outside_source_ranges(packet.src), None));
        }

        let table = self.packet_path.shared.services.load();
        if !table.is_virtual(to.address.ip()) {
            let text = format!("a Service leads to {} in this node's network, which sees {}", to.address, packet.src);
            return Some(ArrivalSteps::of(self.own_step("service", TraceOutcome::Pass, text), None));
        }

        let gateway = table.gateway_address(packet.src)?;
        let client = if sender == SenderKind::Outside { packet.src } else { gateway };
        let frontend = table.find_for(client, to.address, packet.protocol)?;
        let translator = &self.packet_path.shared.translator;
        let kept = translator.foresee(frontend, client, translator.now_ms(Instant::now()));
        let chosen = endpoint_for(frontend, client, &ClientLocation::Local { kept }, |address| self.is_local(address));
        let Some((backend, text)) = chosen else {
            let text = format!("{} has no ready endpoint for this client on this node", frontend.service);
            return refused(TraceOutcome::NoRoute, text, endpoint_advice(&frontend.service));
        };

        let src = if frontend.clients == FrontendClients::OutsideMasked { gateway } else { client };
        let translated = TracedPacket { src, dst: backend.ip(), dst_port: backend.port(), ..*packet };
        Some(ArrivalSteps::of(
            self.own_step("service", TraceOutcome::Pass, format!("{text}; it sees {src}")),
            Some(translated),
        ))
    }

    fn outside_source_ranges(&self, source: IpAddr) -> TraceStep {
        let text = format!("{source} is outside the Service's loadBalancerSourceRanges");
        let permit = Some("a range there that has this address".to_owned());
        TraceStep { permit, ..self.own_step("service", TraceOutcome::Denied, text) }
    }

    /// The address that a backend sees instead of the source, where a public address treats it as a client from outside.
    pub(super) fn masked_source(&self, packet: &TracedPacket, backend: SocketAddr) -> Option<IpAddr> {
        self.with_context(|context| {
            let frontend = context.services.find(SocketAddr::new(packet.dst, packet.dst_port), packet.protocol)?;
            let client = SocketAddr::new(packet.src, packet.src_port);
            context
                .masquerade_address(frontend, client, backend)
                .filter(|_| context.sibling_towards(packet.protocol, client, backend).is_none())
        })
    }

    /// The packet as the filter sees it: from the address that its container has in the destination's network, if that is needed.
    pub(super) fn with_source_in_network(&self, packet: TracedPacket) -> TracedPacket {
        let client = SocketAddr::new(packet.src, packet.src_port);
        let server = SocketAddr::new(packet.dst, packet.dst_port);
        let is_translatable =
            overlay_wire::packet::protocol::has_ports(packet.protocol) || matches!(packet.protocol, 1 | 58);
        let sibling = self
            .with_context(|context| context.sibling_towards(packet.protocol, client, server))
            .filter(|_| is_translatable);
        TracedPacket { src: sibling.unwrap_or(packet.src), ..packet }
    }

    fn with_context<T>(&self, ask: impl FnOnce(NatContext<'_>) -> T) -> T {
        let shared = &self.packet_path.shared;
        let services = shared.services.load();
        ask(NatContext {
            tables: &shared.snapshot.load().tables,
            services: &services,
            conntrack: &self.packet_path.conntrack,
        })
    }

    /// The capture filter for traffic between a client and a service. Packets are captured after translation, with any instance's
    /// address and the client's SNAT address if it has one. Packets refused earlier are captured untranslated.
    pub(super) fn service_filter(&self, packet: &TracedPacket, backend: SocketAddr) -> Option<String> {
        let shared = &self.packet_path.shared;
        let (services, snapshot) = (shared.services.load(), shared.snapshot.load());
        let context =
            NatContext { tables: &snapshot.tables, services: &services, conntrack: &self.packet_path.conntrack };
        let vip = SocketAddr::new(packet.dst, packet.dst_port);
        let client = SocketAddr::new(packet.src, packet.src_port);
        let backends = services.find(vip, packet.protocol)?.backends();
        let servers = [vip, backend].into_iter().chain(backends.iter().map(|other| other.address)).collect();
        // Other clients share that address, and their packets do not belong to this flow.
        let is_hidden = backends.iter().any(|other| context.hides(packet.protocol, client, other));
        let mask = services.mask(packet.src).filter(|_| is_hidden);
        let clients: Vec<IpAddr> = std::iter::once(packet.src).chain(mask).collect();
        Some(filter(packet.protocol, &clients, &servers))
    }
}

/// Where the client of a Kubernetes Service is.
enum ClientLocation {
    /// On this node, with the id of the endpoint that it keeps by session affinity.
    Local { kept: Option<String> },
    /// On another host, whose choice is not known here.
    Remote,
}

/// The endpoint of a Kubernetes Service that a trace follows, with a description.
fn endpoint_for(
    frontend: &Frontend,
    source: IpAddr,
    client: &ClientLocation,
    is_local: impl Fn(IpAddr) -> bool,
) -> Option<(SocketAddr, String)> {
    let service = &frontend.service;
    let ready = || frontend.backends().iter().filter(|backend| takes_connections(backend));
    let named = |backend: &Backend| match is_kubernetes(&backend.id) {
        true => format!("{} at {}", backend.id, backend.address),
        false => backend.address.to_string(),
    };
    let ClientLocation::Local { kept } = client else {
        let found = ready().find(|backend| is_local(backend.address.ip()))?;
        return Some((
            found.address,
            format!("the source's node chooses for {service}; as for {}, on this node", named(found)),
        ));
    };
    if let Some(found) = ready().find(|backend| Some(&*backend.id) == kept.as_deref()) {
        return Some((found.address, format!("{service} keeps this client with {} (session affinity)", named(found))));
    }
    // A path to another pod is more informative than a hairpin.
    let found = ready().min_by_key(|backend| backend.address.ip() == source)?;
    let text = match ready().count() {
        1 => format!("{service} leads to {}, its only ready endpoint", named(found)),
        count => format!("{service} leads to one of {count} ready endpoints; as for {}", named(found)),
    };
    Some((found.address, text))
}

fn endpoint_advice(service: &str) -> String {
    let (namespace, name) = service.split_once('/').unwrap_or_default();
    format!(
        "a ready pod that the Service selects, on this node if its traffic policy is Local: `kubectl -n {} \
         describe service {}`",
        ShellWord(&namespace),
        ShellWord(&name)
    )
}

fn filter(protocol: u8, clients: &[IpAddr], servers: &BTreeSet<SocketAddr>) -> String {
    let clients: Vec<String> = clients.iter().map(|client| format!("host {client}")).collect();
    let ends: Vec<String> = servers.iter().map(|it| format!("host {} and port {}", it.ip(), it.port())).collect();
    let ports: BTreeSet<u16> = servers.iter().map(SocketAddr::port).collect();
    let ports = ports.iter().map(|port| format!("port {port}")).collect();
    // If they do not all fit, widen the filter: showing extra packets is better than missing some.
    let known = [ends, ports].into_iter().find(|known| known.len() <= MAX_ENDS);
    let known = known.map_or_else(String::new, |known| format!(" and ({})", known.join(" or ")));
    format!("proto {protocol} and ({}){known}", clients.join(" or "))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use overlay_dataplane::FlowTuple;
    use overlay_dataplane::capture::CaptureFilter;
    use overlay_dataplane::trace::sample;
    use overlay_wire::packet::Headers;

    use super::*;
    use crate::requests::lookup::pod_names::tests::frontend;

    #[test]
    fn trace_follows_the_kept_endpoint_or_another_pod_or_one_on_this_node() {
        let backends = [("shop/a!", "10.42.0.4:80"), ("shop/b", "10.42.1.5:80"), ("shop/c", "10.42.0.6:80")];
        let web = frontend("shop/web", "10.96.0.8:80", &backends);
        let is_local = |address: IpAddr| address.to_string().starts_with("10.42.0.");
        let text = |source: &str, client| endpoint_for(&web, source.parse().unwrap(), &client, is_local).unwrap().1;
        let local = |kept: Option<&str>| ClientLocation::Local { kept: kept.map(str::to_owned) };
        assert_eq!(
            text("10.42.0.9", local(None)),
            "shop/web leads to one of 2 ready endpoints; as for shop/b at 10.42.1.5:80"
        );
        assert!(text("10.42.1.5", local(None)).contains("shop/c"));
        assert!(text("10.42.0.9", local(Some("shop/c"))).contains("keeps this client with shop/c"));
        assert!(text("10.42.2.9", ClientLocation::Remote).contains("shop/c"));
        let draining = frontend("shop/web", "10.96.0.8:80", &backends[..1]);
        assert_eq!(endpoint_for(&draining, [10, 42, 0, 9].into(), &local(None), is_local), None);
    }

    #[test]
    fn filter_takes_packets_to_every_instance_however_many_there_are() {
        let client: IpAddr = "fd42:1111:2222:3333:4444:5555:6666:7777".parse().unwrap();
        let server = |at: u16, port| {
            let ip = Ipv6Addr::new(0xfd42, 0x1111, 0x2222, 0x3333, 0x4444, 0x5555, 0x6666, 0x1000 + at);
            SocketAddr::new(ip.into(), port)
        };
        for (count, ports) in [(MAX_ENDS as u16, MAX_ENDS as u16), (200, 2), (200, 200)] {
            let servers: BTreeSet<SocketAddr> = (0..count).map(|at| server(at, 65_000 + at % ports)).collect();
            let text = filter(17, &[client; 2], &servers);
            let filter: CaptureFilter = text.parse().unwrap_or_else(|error| panic!("{text}: {error}"));
            let takes = |protocol, to: &SocketAddr| {
                let tuple = FlowTuple { src: client, dst: to.ip(), protocol, src_port: 1000, dst_port: to.port() };
                filter.matches(&Headers::parse(&sample(&tuple, 0, false).unwrap()).unwrap())
            };
            assert!(servers.iter().all(|to| takes(17, to) && !takes(6, to)), "{text}");
            assert_eq!(takes(17, &server(0, 53)), ports == 200, "{text}");
        }
    }
}
