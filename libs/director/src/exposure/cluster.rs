//! A model of the whole cluster, as it is or as it would be after a change, against which the survey judges sample flows.
//!
//! It has one packet filter that takes the place of those of all hosts, and it tells what is at an address: a container, a host,
//! a device, a network behind a host, a foreign peer (a tunnel's other end that is not a member), or the outside.

mod ports;
mod sites;
mod sources;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_dataplane::policy::{CompiledShadow, ProxyPorts};
use overlay_dataplane::{CompiledPolicy, EndClass, PacketTables, PublishedPortTable, ServedPorts};
use overlay_plumbing::ports::published;
use overlay_routing::definitions::Definitions;
use overlay_routing::fib::Fib;
use overlay_routing::ownership::PrefixOwner;
use overlay_routing::rib::ClaimSource;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::pod_of;
use overlay_wire::policy::PolicySet;

pub(crate) use self::ports::HostedPort;
pub(crate) use self::sites::ServedSite;
pub(crate) use self::sources::ExternalSource;
use super::ExposureContext;
use super::report::{ExposureReports, HostExposure};
use crate::devices::{KnownDevices, access_by_address};
use crate::host_addresses;
use crate::proxy_requirements::ExtendedPolicy;
use crate::rules::{OverlayState, PolicyNames};
use crate::sites::SitesPlan;

/// One end of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FlowParty {
    pub(crate) address: IpAddr,
    /// The host that it is on or behind; `None` for the outside.
    pub(crate) host: Option<PrefixOwner>,
    pub(crate) role: FlowPartyKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlowPartyKind {
    Container,
    Host,
    Device,
    /// In a network that a host announces.
    AnnouncedNetwork,
    /// At a foreign peer whose network a host announces (a spoke).
    AnnouncedPeer,
    /// At a foreign peer that no host announces.
    ForeignPeer,
    Outside,
}

impl FlowParty {
    /// Its class in the filter of a host.
    pub(crate) fn end_class_at(self, host: Option<PrefixOwner>) -> EndClass {
        let is_on_host = self.host == host;
        match self.role {
            FlowPartyKind::Host if is_on_host => EndClass::Host,
            FlowPartyKind::Container | FlowPartyKind::Device | FlowPartyKind::Host => EndClass::Member,
            FlowPartyKind::AnnouncedPeer if is_on_host => EndClass::Foreign,
            FlowPartyKind::AnnouncedNetwork | FlowPartyKind::AnnouncedPeer => EndClass::Behind,
            FlowPartyKind::ForeignPeer => EndClass::Foreign,
            FlowPartyKind::Outside => EndClass::Outside,
        }
    }

    /// Whether a path leads to another party, whatever the policy says.
    pub(crate) fn has_path_to(self, to: Self) -> bool {
        let is_same_host = self.host == to.host;
        match (self.role, to.role) {
            _ if self.address == to.address || self.address.is_ipv4() != to.address.is_ipv4() => false,
            (FlowPartyKind::Container, FlowPartyKind::Outside) => true,
            (FlowPartyKind::Outside, FlowPartyKind::Container)
            | (
                FlowPartyKind::Container | FlowPartyKind::Host | FlowPartyKind::AnnouncedNetwork,
                FlowPartyKind::ForeignPeer,
            ) => is_same_host,
            (
                FlowPartyKind::ForeignPeer,
                FlowPartyKind::Container | FlowPartyKind::Host | FlowPartyKind::AnnouncedNetwork,
            ) => is_same_host,
            (FlowPartyKind::Outside | FlowPartyKind::ForeignPeer, _)
            | (_, FlowPartyKind::Outside | FlowPartyKind::ForeignPeer) => false,
            (FlowPartyKind::AnnouncedNetwork, FlowPartyKind::AnnouncedNetwork) => !is_same_host,
            _ => true,
        }
    }
}

/// A host of the cluster.
#[derive(Debug)]
pub(crate) struct ClusterHost<'a> {
    pub(crate) name: &'a str,
    pub(crate) prefixes: &'a [Prefix],
    pub(crate) report: Option<&'a HostExposure>,
}

impl ClusterHost<'_> {
    /// The address with this number in the host's prefix. 1 is the host's own. 2 and 3 replace a client's source address (SNAT),
    /// at published ports and at public addresses respectively.
    pub(crate) fn reserved_address(&self, number: u128, same_family_as: IpAddr) -> Option<IpAddr> {
        self.prefixes.iter().find(|prefix| prefix.is_ipv4() == same_family_as.is_ipv4())?.nth(number)
    }
}

/// The parts of the cluster that a change can replace.
pub(crate) struct ClusterVariant<'a> {
    pub(crate) definitions: &'a Definitions,
    pub(crate) policy: &'a Arc<PolicySet>,
    pub(crate) devices: &'a Arc<KnownDevices>,
    pub(crate) plan: &'a SitesPlan,
}

pub(crate) struct ClusterModel<'a> {
    pub(crate) context: &'a ExposureContext,
    pub(crate) variant: ClusterVariant<'a>,
    pub(crate) hosts: BTreeMap<PrefixOwner, ClusterHost<'a>>,
    /// This host's tables, with a filter that has the ports and devices of all hosts.
    pub(crate) tables: PacketTables,
    pub(crate) ports: Vec<HostedPort>,
    pub(crate) external_sources: Vec<ExternalSource>,
    sites: OnceCell<BTreeMap<&'a str, ServedSite>>,
    containers: OnceCell<ClusterContainers>,
}

/// The containers of all hosts.
#[derive(Debug, Default)]
pub(crate) struct ClusterContainers {
    /// Each address, with the container's name.
    pub(crate) all: Vec<(FlowParty, String)>,
    /// The positions of each network's containers, without proxies.
    pub(crate) by_network: BTreeMap<String, Vec<usize>>,
    by_address: HashMap<IpAddr, usize>,
}

impl<'a> ClusterModel<'a> {
    pub(crate) fn active(context: &'a ExposureContext, reports: &'a ExposureReports) -> Self {
        let ExposureContext { definitions, policy, plan, host, .. } = context;
        Self::new(context, reports, ClusterVariant { definitions, policy, devices: &host.view.devices, plan })
    }

    pub(crate) fn new(context: &'a ExposureContext, reports: &'a ExposureReports, variant: ClusterVariant<'a>) -> Self {
        let node = &context.host.config.node;
        let host = |name: &'a str, prefixes| ClusterHost { name, prefixes, report: reports.answered.get(name) };
        let mut hosts = BTreeMap::from([(PrefixOwner::Local, host(&node.name, &node.prefixes[..]))]);
        for member in &context.host.view.members {
            let prefixes = member.host_record.as_ref().map_or(&[][..], |record| &record.prefixes);
            hosts.insert(PrefixOwner::Member(member.host), host(&member.name, prefixes));
        }

        let tables = context.host.snapshot.tables.clone();
        let mut cluster = Self {
            context,
            variant,
            hosts,
            tables,
            ports: Vec::new(),
            external_sources: Vec::new(),
            sites: OnceCell::new(),
            containers: OnceCell::new(),
        };
        cluster.ports = ports::collect(&cluster);
        cluster.external_sources = ExternalSource::collect(&cluster);
        let own_filter = std::mem::take(&mut cluster.tables.policy);
        cluster.tables.policy = cluster.cluster_wide_filter(own_filter);
        cluster
    }

    /// Turns this host's filter into one that can judge for any host. It gets the variant's rules and the devices of all hosts, and
    /// their ports: those at which a host's own programs serve instances (`with_served`), the published ones (`with_published`),
    /// and those of instances that see the real clients of a public address (`with_exposed`).
    ///
    /// The rules are swapped in by compiling them as a shadow policy, and then taking that policy's filter.
    fn cluster_wide_filter(&self, mut filter: CompiledPolicy) -> CompiledPolicy {
        let (host, ClusterVariant { policy, devices, plan, .. }) = (&self.context.host, &self.variant);
        let view = &host.view;
        let known = OverlayState {
            rib: &view.rib,
            networks: &view.networks,
            identities: &view.identities,
            services: &host.catalogue,
            kind: view.kind,
        };
        let names = PolicyNames::new(&host.config, known)
            .with_containers(policy, &self.container_address_groups())
            .with_name_memory(Arc::clone(&view.memory))
            .with_withheld_names(view.withheld.clone())
            .with_devices(Arc::clone(devices));

        let rules = ExtendedPolicy::default().with_proxy_rules(Arc::clone(policy), &plan.facts.rules);
        let candidate = CompiledShadow { revision: 0, policy: filter.recompile(&rules, &names) };
        filter = filter.with_shadow(Some(candidate)).shadow_filter(&Fib::default()).unwrap_or_default();

        // The filter keeps a device from a proxy that has not reported it yet. That lasts seconds, so an empty map turns the check off.
        let mut device_table = filter.device_table().clone();
        device_table.confirmed.clear();
        device_table.proxies.clone_from(&plan.facts.addresses);
        device_table.by_address = access_by_address(devices, &names, |known| {
            let host = self.hosts.get(&self.owner_of(known.device.host));
            host.map(|host| host_addresses(host.prefixes)).unwrap_or_default()
        });

        let reported = self.hosts.values().filter_map(|host| host.report);
        let registered = reported.flat_map(|report| report.registered.iter().copied()).collect();
        // With no prefixes of its own, the filter judges calls to every proxy as calls from another host.
        let proxies = ProxyPorts { own_prefixes: Vec::new(), ..plan.facts.ports(&host.config, &view.memory) };
        filter
            .with_learned(None, &Fib::default())
            .with_served(ServedPorts::new(registered, &rules, &names))
            .with_published(self.hosts.values().filter_map(published_port_table).collect())
            .with_exposed(&ports::targets_without_snat(&self.ports))
            .with_devices(device_table)
            .with_proxies(proxies)
    }

    /// The addresses of each container, as far as they are known to belong together, if a rule depends on that.
    fn container_address_groups(&self) -> Vec<Vec<IpAddr>> {
        if crate::rules::whole_container_services(self.variant.policy).is_empty() {
            return Vec::new();
        }
        let mut by_name: BTreeMap<(Option<PrefixOwner>, &str), Vec<IpAddr>> = BTreeMap::new();
        for (party, name) in &self.containers().all {
            by_name.entry((party.host, name)).or_default().push(party.address);
        }
        by_name.into_values().collect()
    }

    pub(crate) fn owner_of(&self, host: overlay_wire::HostId) -> PrefixOwner {
        if host == self.context.host.id { PrefixOwner::Local } else { PrefixOwner::Member(host) }
    }

    pub(crate) fn host_named(&self, name: &str) -> Option<(PrefixOwner, &ClusterHost<'a>)> {
        self.hosts.iter().find(|(_, host)| host.name == name).map(|(owner, host)| (*owner, host))
    }

    /// Classifies an address, and finds the host that it is on or behind.
    pub(crate) fn party(&self, address: IpAddr) -> FlowParty {
        let rib = &self.context.host.view.rib;
        if rib.is_in_subnet(address)
            && let Some((owner, host)) = rib.owner(address).and_then(|owner| self.hosts.get_key_value(&owner))
        {
            let role = if host.reserved_address(1, address) == Some(address) {
                FlowPartyKind::Host
            } else if self.tables.policy.device_name(address).is_some() {
                FlowPartyKind::Device
            } else {
                FlowPartyKind::Container
            };
            return FlowParty { address, host: Some(*owner), role };
        }

        let in_overlay = self.tables.policy.underlay().host(address).and_then(|host| host.overlay);
        if let Some(party) = in_overlay.map(|overlay| self.party(overlay)) {
            return FlowParty { address, ..party };
        }
        let has_address =
            |host: &ClusterHost<'_>| host.report.is_some_and(|report| report.addresses.contains(&address));
        if let Some((owner, _)) = self.hosts.iter().find(|(_, host)| has_address(host)) {
            return FlowParty { address, host: Some(*owner), role: FlowPartyKind::Host };
        }
        // A default route says nothing about any particular address.
        let contains_address =
            |tunnel: &&ExternalSource| tunnel.prefix.contains(address) && !tunnel.prefix.is_default_route();
        let tunnel = self
            .external_sources
            .iter()
            .filter(contains_address)
            .max_by_key(|tunnel| (tunnel.prefix.len(), tunnel.role == FlowPartyKind::AnnouncedPeer));
        tunnel.map_or(FlowParty { address, host: None, role: FlowPartyKind::Outside }, |tunnel| tunnel.party(address))
    }

    /// The underlay addresses at which a source meets the filter of their host, in its family.
    pub(crate) fn guarded_addresses(&self, from: FlowParty) -> impl Iterator<Item = IpAddr> + use<'_, 'a> {
        let is_container = from.role == FlowPartyKind::Container && !self.tables.proxies.contains(&from.address);
        let rib = &self.context.host.view.rib;
        let all = self.tables.policy.underlay().addresses().filter(move |(address, host)| {
            let Some(owner) = host.overlay.and_then(|overlay| rib.owner(overlay)) else { return false };
            let is_through_tunnel = rib.owner(*address) == Some(owner) && from.host.is_some_and(|own| own != owner);
            let is_between_nodes = self.tables.is_node && from.host != Some(owner) && owner == PrefixOwner::Local;
            address.is_ipv4() == from.address.is_ipv4()
                && (is_container && host.is_carried && !is_between_nodes || is_through_tunnel)
        });
        all.map(|(address, _)| address)
    }

    /// The pool and the ranges of virtual addresses. No client outside the overlay has an address in them.
    pub(crate) fn overlay_ranges(&self) -> Vec<Prefix> {
        [&self.context.host.config.overlay.pool[..], &self.context.host.config.services.cidr].concat()
    }

    /// The announced networks, each with its host.
    pub(crate) fn announced_networks(&self) -> impl Iterator<Item = (Prefix, PrefixOwner)> {
        let claims = self.context.host.view.rib.best();
        let announced_networks = claims
            .filter(|claim| matches!(claim.source, ClaimSource::OwnAnnouncement | ClaimSource::RoutesRecord { .. }));
        announced_networks.map(|claim| (claim.prefix, claim.owner))
    }

    pub(crate) fn external_sources(&self) -> impl Iterator<Item = &ExternalSource> {
        self.external_sources.iter()
    }

    pub(crate) fn sites(&self) -> &BTreeMap<&'a str, ServedSite> {
        self.sites.get_or_init(|| ServedSite::collect(self.variant.plan))
    }

    pub(crate) fn containers(&self) -> &ClusterContainers {
        self.containers.get_or_init(|| self.collect_containers())
    }

    /// The name of the container or host with an address, or else the address.
    pub(crate) fn name_at(&self, address: IpAddr) -> String {
        let containers = self.containers();
        if let Some(at) = containers.by_address.get(&address) {
            return containers.all[*at].1.clone();
        }
        match self.party(address) {
            FlowParty { role: FlowPartyKind::Host, host: Some(owner), .. } => {
                format!("host:{}", self.hosts[&owner].name)
            }
            _ => {
                self.tables.policy.device_name(address).map_or_else(|| address.to_string(), |it| format!("device:{it}"))
            }
        }
    }

    fn collect_containers(&self) -> ClusterContainers {
        let (host, zone) = (&self.context.host, &self.context.zone);
        let mut names: BTreeMap<IpAddr, Option<String>> = BTreeMap::new();
        names.extend(host.view.identities.known().map(|(address, labels)| (address, pod_of(labels))));
        for (address, name) in zone.containers() {
            names.entry(address).or_default().get_or_insert_with(|| name.to_owned());
        }
        for (name, link) in host.residents.iter() {
            for address in &link.addresses {
                names.entry(*address).or_default().get_or_insert_with(|| name.clone());
            }
        }

        let devices = self.variant.devices.by_name.values();
        let of_devices: BTreeSet<&IpAddr> = devices.flat_map(|known| &known.device.addresses).collect();
        let mut containers = ClusterContainers::default();
        for (address, name) in names {
            let party = self.party(address);
            let is_placeholder =
                |host: &ClusterHost<'_>| [2, 3].iter().any(|it| host.reserved_address(*it, address) == Some(address));
            let is_placeholder = party.host.is_some_and(|owner| is_placeholder(&self.hosts[&owner]));
            if party.role != FlowPartyKind::Container || is_placeholder || of_devices.contains(&address) {
                continue;
            }

            let at = containers.all.len();
            containers.all.push((party, name.unwrap_or_else(|| address.to_string())));
            containers.by_address.insert(address, at);
            if !self.variant.plan.facts.addresses.contains(&address) {
                containers.by_network.entry(zone.network_of(address).to_owned()).or_default().push(at);
            }
        }
        containers
    }
}

/// The filter's view of a host's published ports. They count only for containers that are the host's own.
fn published_port_table(host: &ClusterHost<'_>) -> Option<PublishedPortTable> {
    let is_own = |address| host.prefixes.iter().any(|prefix| prefix.contains(address));
    let ports = host.report?.published.iter().filter(|port| is_own(port.target.ip()));
    let addresses = host_addresses(host.prefixes);
    let placeholders = addresses.iter().filter_map(|address| host.reserved_address(2, *address)).collect();
    Some(published(ports, &addresses, placeholders))
}
