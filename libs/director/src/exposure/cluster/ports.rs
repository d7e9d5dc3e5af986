//! Collects the ports that hosts forward: published ports, public addresses, NodePorts and the addresses of load balancers.
//!
//! The exposure report can describe the cluster as it is, or as it would be after a proposed change. `cluster.variant` has
//! the definitions of the version being described, while `cluster.context` always has the current state.
//!
//! A port's `mask` is not a netmask: it is the source address that replaces the client's (SNAT).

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
use crate::exposure::report::ForwardedPort;

/// The position of the host's own address in its prefix.
const HOST_ADDRESS_INDEX: u128 = 1;
/// The position, in a host's prefix, of the SNAT source for the clients of public addresses.
const PUBLIC_SNAT_ADDRESS_INDEX: u128 = 3;
/// The port number shown for a service that has no ports yet.
const NO_PORT: u16 = 0;
/// The protocol number that goes with [`NO_PORT`].
const NO_PROTOCOL: u8 = 0;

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
pub(super) fn targets_without_snat(ports: &[HostedPort]) -> Vec<OpenPort> {
    let without_snat =
        ports.iter().map(|it| &it.port).filter(|port| port.kind == EntryPointKind::Public && port.mask.is_none());
    without_snat.flat_map(|port| port.targets.iter().map(|to| (port.protocol, to.ip(), to.port()))).collect()
}

/// Converts a published port. A target that is not one of the host's containers sees the host's address as the source.
fn from_published(port: &PublishedPort, host: &ClusterHost<'_>) -> ForwardedPort {
    let target = port.target.ip();
    let is_own_container = host.prefixes.iter().any(|prefix| prefix.contains(target));
    ForwardedPort {
        kind: EntryPointKind::Port,
        at: port.listen_address(),
        protocol: port.protocol.number(),
        label: String::new(),
        targets: vec![port.target],
        sources: None,
        mask: host.reserved_address(HOST_ADDRESS_INDEX, target).filter(|_| !is_own_container),
        key: format!("published by {}", port.owner.split('/').next().unwrap_or_default()),
    }
}

/// One entry for each public address of the service `name` and each of its ports.
fn public_ports(cluster: &ClusterModel<'_>, name: &str, public: &PublicAddresses) -> Vec<HostedPort> {
    let service = service_in_variant(cluster, name);
    let mut ports = Vec::new();

    for address in &public.addresses {
        let found = cluster.context.edge.addresses.iter().find(|it| it.address == *address && it.name == name);
        let announcer = found.and_then(|it| it.announcer.as_ref());
        // If no host announces the address, the first listed host stands in, or else this one.
        let candidate = announcer.or(public.hosts.first()).and_then(|name| cluster.host_named(name));
        let host = candidate.map_or(PrefixOwner::Local, |(owner, _)| owner);
        let mask = cluster.hosts[&host]
            .reserved_address(PUBLIC_SNAT_ADDRESS_INDEX, *address)
            .filter(|_| public.traffic != TrafficPolicy::Local);

        let mut add = |number, protocol, targets| {
            let listen_address = SocketAddr::new(*address, number);
            // The report shows `key` as the setting that opened the port.
            let (label, key) = (name.to_owned(), "`public`".to_owned());
            let port = ForwardedPort {
                kind: EntryPointKind::Public,
                at: listen_address,
                protocol,
                label,
                targets,
                sources: None,
                mask,
                key,
            };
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
            // A placeholder keeps the address in the report.
            add(NO_PORT, NO_PROTOCOL, Vec::new());
        }
    }
    ports
}

/// A service with the definition that it has in this variant of the cluster.
///
/// It starts from the current catalogue, or from an empty service if the name is unknown, and then applies the variant's ports.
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
    let variant_definition = ServiceDefinition::in_force(cluster.variant.definitions, &key, cluster.context.now_ms);
    let has_defined_ports_now = ServiceDefinition::in_force(&cluster.context.definitions, &key, cluster.context.now_ms)
        .is_some_and(|definition| !definition.ports.is_empty());
    match variant_definition.filter(|definition| !definition.ports.is_empty()) {
        Some(definition) => (service.ports, service.definition) = (definition.ports.clone(), definition),
        // The variant removes the defined ports. The service then has every port that one of its instances names.
        None if has_defined_ports_now => {
            let template_port = service.ports.first().cloned();
            let numbers = BTreeSet::from_iter(service.members.iter().map(|it| it.instance.port).filter(|it| *it != 0));
            let port = |port| Some(ServicePort { port, target: 0, ..template_port.clone()? });
            service.ports = numbers.into_iter().filter_map(port).collect();
            service.definition.ports.clear();
        }
        // Neither version defines ports, so the catalogue's are already right.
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
            (self.port.kind != EntryPointKind::Public).then_some(self.host),
        )
    }
}
