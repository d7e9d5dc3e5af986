//! Collects the ports that hosts forward: published ports, public addresses, NodePorts and the addresses of load balancers.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use overlay_control::api::{EntryPointKind, PublishedPort};
use overlay_dataplane::OpenPort;
use overlay_definitions::stored::StoredText;
use overlay_routing::ownership::PrefixOwner;
use overlay_services::catalogue::CatalogueService;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EdgeDefinition, PublicAddresses, TrafficPolicy};
use overlay_wire::service::{ServiceDefinition, ServicePort};

use super::{ClusterHost, ClusterModel};
use crate::exposure::ranges::all_addresses;
use crate::exposure::report::ForwardedPort;

/// A forwarded port with its host.
#[derive(Debug, Clone)]
pub(crate) struct HostedPort {
    pub(crate) port: ForwardedPort,
    /// For a public address, the host that announces it or might.
    pub(crate) host: PrefixOwner,
    /// The hosts to show.
    pub(crate) shown_hosts: Vec<String>,
    /// Why it does not answer at the moment.
    pub(crate) outage: Option<String>,
}

/// The forwarded ports of all hosts.
pub(super) fn collect(cluster: &ClusterModel<'_>) -> Vec<HostedPort> {
    let mut ports = Vec::new();
    for (owner, host) in &cluster.hosts {
        let Some(report) = host.report else { continue };
        let hosted = |port, shown_hosts| HostedPort { port, host: *owner, shown_hosts, outage: None };
        ports
            .extend(report.published.iter().map(|port| hosted(from_published(port, host), vec![host.name.to_owned()])));
        ports.extend(report.service_ports.iter().map(|port| hosted(port.clone(), Vec::new())));
    }

    let (store, now_ms) = (cluster.variant.definitions, cluster.context.now_ms);
    for key in store.of_kind(DefinitionKind::PUBLIC_ADDRESS).map(|entry| entry.key()) {
        if let Some(EdgeDefinition::Public(public)) = EdgeDefinition::in_force(store, key, now_ms) {
            ports.extend(public_ports(cluster, &key.name, &public));
        }
    }
    ports.sort_by_key(HostedPort::sort_key);
    ports
}

/// The instances that see the addresses of a public address's clients.
pub(super) fn unmasked_targets(ports: &[HostedPort]) -> Vec<OpenPort> {
    let unmasked =
        ports.iter().map(|it| &it.port).filter(|port| port.kind == EntryPointKind::Public && port.mask.is_none());
    unmasked.flat_map(|port| port.targets.iter().map(|to| (port.protocol, to.ip(), to.port()))).collect()
}

fn from_published(port: &PublishedPort, host: &ClusterHost<'_>) -> ForwardedPort {
    let target = port.target.ip();
    let is_own_container = host.prefixes.iter().any(|prefix| prefix.contains(target));
    ForwardedPort {
        kind: EntryPointKind::Port,
        at: SocketAddr::new(port.host_ip.unwrap_or(all_addresses(target).addr()), port.host_port),
        protocol: port.protocol.number(),
        label: String::new(),
        targets: vec![port.target],
        sources: None,
        mask: host.reserved_address(1, target).filter(|_| !is_own_container),
        key: format!("published by {}", port.owner.split('/').next().unwrap_or_default()),
    }
}

fn public_ports(cluster: &ClusterModel<'_>, name: &str, public: &PublicAddresses) -> Vec<HostedPort> {
    let service = service_in_variant(cluster, name);
    let mut ports = Vec::new();

    for address in &public.addresses {
        let found = cluster.context.edge.addresses.iter().find(|it| it.address == *address && it.name == name);
        let announcer = found.and_then(|it| it.announcer.as_ref());
        let candidate = announcer.or(public.hosts.first()).and_then(|name| cluster.host_named(name));
        let host = candidate.map_or(PrefixOwner::Local, |(owner, _)| owner);
        let mask =
            cluster.hosts[&host].reserved_address(3, *address).filter(|_| public.traffic != TrafficPolicy::Local);

        let mut add = |number, protocol, targets| {
            let at = SocketAddr::new(*address, number);
            let (label, key) = (name.to_owned(), "`public`".to_owned());
            let port =
                ForwardedPort { kind: EntryPointKind::Public, at, protocol, label, targets, sources: None, mask, key };
            let outage = announcer.is_none().then(|| "no host announces it".to_owned());
            ports.push(HostedPort { port, host, shown_hosts: announcer.into_iter().cloned().collect(), outage });
        };
        for port in &service.ports {
            let instances = service.members.iter().map(|member| &member.instance);
            let targets = instances.filter(|instance| instance.address.is_ipv4() == address.is_ipv4());
            let targets = targets.filter_map(|it| Some(SocketAddr::new(it.address, service.target(port, it)?)));
            add(port.port, port.protocol.number(), targets.collect());
        }
        if service.ports.is_empty() {
            add(0, 0, Vec::new());
        }
    }
    ports
}

/// A service with the definition that it has in this variant of the cluster.
fn service_in_variant(cluster: &ClusterModel<'_>, name: &str) -> CatalogueService {
    let known = cluster.context.host.catalogue.services.get(name).map(|service| CatalogueService::clone(service));
    let mut service = known.unwrap_or_else(|| CatalogueService {
        name: name.into(),
        definition: ServiceDefinition::default(),
        author: None,
        rivals: Vec::new(),
        vips: Vec::new(),
        ports: Vec::new(),
        members: Vec::new(),
    });

    let key = DefinitionId::new(DefinitionKind::SERVICE, name);
    let stored = ServiceDefinition::in_force(cluster.variant.definitions, &key, cluster.context.now_ms);
    let has_defined_ports = ServiceDefinition::in_force(&cluster.context.definitions, &key, cluster.context.now_ms)
        .is_some_and(|definition| !definition.ports.is_empty());
    match stored.filter(|definition| !definition.ports.is_empty()) {
        Some(definition) => (service.ports, service.definition) = (definition.ports.clone(), definition),
        // Without defined ports, a service has every port that one of its instances names.
        None if has_defined_ports => {
            let like = service.ports.first().cloned();
            let numbers = BTreeSet::from_iter(service.members.iter().map(|it| it.instance.port).filter(|it| *it != 0));
            let port = |port| Some(ServicePort { port, target: 0, ..like.clone()? });
            service.ports = numbers.into_iter().filter_map(port).collect();
            service.definition.ports.clear();
        }
        None => {}
    }
    service
}

impl HostedPort {
    /// The fields that identify the port, in any variant of the cluster.
    pub(crate) fn sort_key(&self) -> (EntryPointKind, SocketAddr, u8, Option<PrefixOwner>) {
        (
            self.port.kind,
            self.port.at,
            self.port.protocol,
            Some(self.host).filter(|_| self.port.kind != EntryPointKind::Public),
        )
    }
}
