//! One state of the cluster, in effect or proposed: a single filter that stands in for those of all hosts, and the parties that flows
//! run between.

mod ports;
mod sites;
mod tunnels;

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
pub(crate) use self::tunnels::TunnelSource;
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
    Behind,
    /// The same, if the network is a foreign peer's.
    Spoke,
    /// At a foreign peer that no host announces.
    Foreign,
    Outside,
}

impl FlowParty {
    /// Its class in the filter of a host.
    pub(crate) fn end_at(self, host: Option<PrefixOwner>) -> EndClass {
        let is_there = self.host == host;
        match self.role {
            FlowPartyKind::Host if is_there => EndClass::Host,
            FlowPartyKind::Container | FlowPartyKind::Device | FlowPartyKind::Host => EndClass::Member,
            FlowPartyKind::Spoke if is_there => EndClass::Foreign,
            FlowPartyKind::Behind | FlowPartyKind::Spoke => EndClass::Behind,
            FlowPartyKind::Foreign => EndClass::Foreign,
            FlowPartyKind::Outside => EndClass::Outside,
        }
    }

    /// Whether a path leads to another party, whatever the policy says.
    pub(crate) fn has_path_to(self, to: Self) -> bool {
        let is_near = self.host == to.host;
        match (self.role, to.role) {
            _ if self.address == to.address || self.address.is_ipv4() != to.address.is_ipv4() => false,
            (FlowPartyKind::Container, FlowPartyKind::Outside) => true,
            (FlowPartyKind::Outside, FlowPartyKind::Container)
            | (FlowPartyKind::Container | FlowPartyKind::Host | FlowPartyKind::Behind, FlowPartyKind::Foreign) => {
                is_near
            }
            (FlowPartyKind::Foreign, FlowPartyKind::Container | FlowPartyKind::Host | FlowPartyKind::Behind) => is_near,
            (FlowPartyKind::Outside | FlowPartyKind::Foreign, _)
            | (_, FlowPartyKind::Outside | FlowPartyKind::Foreign) => false,
            (FlowPartyKind::Behind, FlowPartyKind::Behind) => !is_near,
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
    pub(crate) fn numbered(&self, number: u128, like: IpAddr) -> Option<IpAddr> {
        self.prefixes.iter().find(|prefix| prefix.is_ipv4() == like.is_ipv4())?.nth(number)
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
    pub(crate) state: ClusterVariant<'a>,
    pub(crate) hosts: BTreeMap<PrefixOwner, ClusterHost<'a>>,
    /// This host's tables, with a filter that has the ports and devices of all hosts.
    pub(crate) tables: PacketTables,
    pub(crate) ports: Vec<HostedPort>,
    pub(crate) tunnels: Vec<TunnelSource>,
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

    pub(crate) fn new(context: &'a ExposureContext, reports: &'a ExposureReports, state: ClusterVariant<'a>) -> Self {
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
            state,
            hosts,
            tables,
            ports: Vec::new(),
            tunnels: Vec::new(),
            sites: OnceCell::new(),
            containers: OnceCell::new(),
        };
        cluster.ports = ports::collect(&cluster);
        cluster.tunnels = TunnelSource::collect(&cluster);
        let own_filter = std::mem::take(&mut cluster.tables.policy);
        cluster.tables.policy = cluster.joint_filter(own_filter);
        cluster
    }

    /// Gives this host's filter the state's rules, and all that the other hosts' filters know.
    fn joint_filter(&self, mut filter: CompiledPolicy) -> CompiledPolicy {
        let (host, ClusterVariant { policy, devices, plan, .. }) = (&self.context.host, &self.state);
        let view = &host.view;
        let known = OverlayState {
            rib: &view.rib,
            networks: &view.networks,
            identities: &view.identities,
            services: &host.catalogue,
            kind: view.kind,
        };
        let names = PolicyNames::new(&host.config, known)
            .with_containers(policy, &self.linked_containers())
            .remembering(Arc::clone(&view.memory))
            .withholding(view.withheld.clone())
            .with_devices(Arc::clone(devices));

        let rules = ExtendedPolicy::default().of(Arc::clone(policy), &plan.facts.rules);
        let candidate = CompiledShadow { revision: 0, policy: filter.recompile(&rules, &names) };
        filter = filter.with_shadow(Some(candidate)).shadow_filter(&Fib::default()).unwrap_or_default();

        // A proxy confirms a device within seconds, so that does not count as a refusal.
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
            .with_published(self.hosts.values().filter_map(published_on).collect())
            .with_exposed(&ports::exposed(&self.ports))
            .with_devices(device_table)
            .with_proxies(proxies)
    }

    /// The addresses of each container, as far as they are known to belong together, if a rule depends on that.
    fn linked_containers(&self) -> Vec<Vec<IpAddr>> {
        if crate::rules::whole_container_services(self.state.policy).is_empty() {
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

    /// Finds out what has an address.
    pub(crate) fn party(&self, address: IpAddr) -> FlowParty {
        let rib = &self.context.host.view.rib;
        if rib.is_in_subnet(address)
            && let Some((owner, host)) = rib.owner(address).and_then(|owner| self.hosts.get_key_value(&owner))
        {
            let role = if host.numbered(1, address) == Some(address) {
                FlowPartyKind::Host
            } else if self.tables.policy.device_name(address).is_some() {
                FlowPartyKind::Device
            } else {
                FlowPartyKind::Container
            };
            return FlowParty { address, host: Some(*owner), role };
        }

        let has_address =
            |host: &ClusterHost<'_>| host.report.is_some_and(|report| report.addresses.contains(&address));
        if let Some((owner, _)) = self.hosts.iter().find(|(_, host)| has_address(host)) {
            return FlowParty { address, host: Some(*owner), role: FlowPartyKind::Host };
        }
        // A default route says nothing about any particular address.
        let is_around = |tunnel: &&TunnelSource| tunnel.prefix.contains(address) && !tunnel.prefix.is_default_route();
        let tunnel = self
            .tunnels
            .iter()
            .filter(is_around)
            .max_by_key(|tunnel| (tunnel.prefix.len(), tunnel.role == FlowPartyKind::Spoke));
        tunnel.map_or(FlowParty { address, host: None, role: FlowPartyKind::Outside }, |tunnel| tunnel.party(address))
    }

    /// The ranges in which no client outside the overlay has its address.
    pub(crate) fn inner_ranges(&self) -> Vec<Prefix> {
        [&self.context.host.config.overlay.pool[..], &self.context.host.config.services.cidr].concat()
    }

    /// The announced networks, each with its host.
    pub(crate) fn announced(&self) -> impl Iterator<Item = (Prefix, PrefixOwner)> {
        let claims = self.context.host.view.rib.best();
        let announced = claims
            .filter(|claim| matches!(claim.source, ClaimSource::OwnAnnouncement | ClaimSource::RoutesRecord { .. }));
        announced.map(|claim| (claim.prefix, claim.owner))
    }

    pub(crate) fn tunnels(&self) -> impl Iterator<Item = &TunnelSource> {
        self.tunnels.iter()
    }

    pub(crate) fn sites(&self) -> &BTreeMap<&'a str, ServedSite> {
        self.sites.get_or_init(|| ServedSite::collect(self.state.plan))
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

        let devices = self.state.devices.by_name.values();
        let of_devices: BTreeSet<&IpAddr> = devices.flat_map(|known| &known.device.addresses).collect();
        let mut containers = ClusterContainers::default();
        for (address, name) in names {
            let party = self.party(address);
            let is_placeholder =
                |host: &ClusterHost<'_>| [2, 3].iter().any(|it| host.numbered(*it, address) == Some(address));
            let is_placeholder = party.host.is_some_and(|owner| is_placeholder(&self.hosts[&owner]));
            if party.role != FlowPartyKind::Container || is_placeholder || of_devices.contains(&address) {
                continue;
            }

            let at = containers.all.len();
            containers.all.push((party, name.unwrap_or_else(|| address.to_string())));
            containers.by_address.insert(address, at);
            if !self.state.plan.facts.addresses.contains(&address) {
                containers.by_network.entry(zone.network_of(address).to_owned()).or_default().push(at);
            }
        }
        containers
    }
}

/// The filter's view of a host's published ports. They count only for containers that are the host's own.
fn published_on(host: &ClusterHost<'_>) -> Option<PublishedPortTable> {
    let is_own = |address| host.prefixes.iter().any(|prefix| prefix.contains(address));
    let ports = host.report?.published.iter().filter(|port| is_own(port.target.ip()));
    let addresses = host_addresses(host.prefixes);
    let placeholders = addresses.iter().filter_map(|address| host.numbered(2, *address)).collect();
    Some(published(ports, &addresses, placeholders))
}
