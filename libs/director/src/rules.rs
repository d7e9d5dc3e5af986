//! Resolves the names in rules, and derives the policy that the kernel enforces between this host and its containers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_config::Config;
use overlay_dataplane::policy::HostResolver;
use overlay_dataplane::{HostPolicy, ServedPorts};
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::protected::ProtectedNetworks;
use overlay_routing::address_labels::{AddressLabels, HostLabels};
use overlay_routing::networks::{ClusterNetworks, NetworkAnnouncement};
use overlay_routing::rib::{LocalClaims, Rib, RibInput};
use overlay_services::Catalogue;
use overlay_wire::Prefix;
use overlay_wire::gossip::NetworkEntry;
use overlay_wire::policy::{FilterAction, FilterRule, PolicySet, Selector};

use crate::known_devices::KnownDevices;
use crate::{HostKind, NameMemory, ProxyRequirements};

/// The current state of the overlay's addresses.
#[derive(Debug, Clone, Copy)]
pub struct OverlayState<'a> {
    /// Their owners.
    pub rib: &'a Rib,
    /// Which networks they are in.
    pub networks: &'a ClusterNetworks,
    /// Which labels they carry.
    pub identities: &'a AddressLabels,
    /// Which services they belong to.
    pub services: &'a Catalogue,
    /// Whether this host is a Kubernetes node.
    pub kind: HostKind,
}

/// The members, networks and services that rules may name.
#[derive(Debug)]
pub struct PolicyNames<'a> {
    members: HashMap<String, Vec<Prefix>>,
    networks: &'a ClusterNetworks,
    identities: &'a AddressLabels,
    services: &'a Catalogue,
    kind: HostKind,
    /// The further addresses of this host's instances, by service.
    other_addresses: HashMap<String, Vec<Prefix>>,
    memory: Arc<NameMemory>,
    withheld: BTreeSet<String>,
    devices: Arc<KnownDevices>,
}

impl<'a> PolicyNames<'a> {
    /// Collects the prefixes of each member.
    #[must_use]
    pub fn new(config: &Config, overlay: OverlayState<'a>) -> Self {
        let OverlayState { rib, networks, identities, services, kind } = overlay;
        let mut members: HashMap<String, Vec<Prefix>> = HashMap::new();
        members.insert(config.node.name.clone(), config.node.prefixes.clone());
        for claim in rib.best() {
            members.entry(claim.name.clone()).or_default().push(claim.prefix);
        }
        for member in &config.members {
            members.entry(member.name.clone()).or_default();
        }
        Self {
            members,
            networks,
            identities,
            services,
            kind,
            other_addresses: HashMap::new(),
            memory: Arc::default(),
            withheld: BTreeSet::new(),
            devices: Arc::default(),
        }
    }

    /// Lets services stand for all addresses of their containers here, where those would be ways around a rule.
    pub(crate) fn with_containers(mut self, policy: &PolicySet, containers: &[Vec<IpAddr>]) -> Self {
        for name in whole_container_services(policy) {
            let members = self.services.services.get(name).map_or(&[][..], |service| &service.members);
            let instances = members.iter().map(|member| Prefix::host(member.instance.address)).collect();
            self.other_addresses.insert(name.to_owned(), other_addresses_of(&instances, containers));
        }
        self
    }

    /// Adds the devices. The kernel's part of a policy needs none, because their packets always pass the daemon.
    #[must_use]
    pub fn with_devices(self, devices: Arc<KnownDevices>) -> Self {
        Self { devices, ..self }
    }

    /// Adds the last known prefixes on other hosts.
    pub(crate) fn with_name_memory(self, memory: Arc<NameMemory>) -> Self {
        Self { memory, ..self }
    }

    /// Names the hosts that get no rights from rules that name them, as when the name was not granted to them.
    pub(crate) fn with_withheld_names(self, withheld: BTreeSet<String>) -> Self {
        Self { withheld, ..self }
    }

    /// The prefixes that a selector has now, and those that are remembered.
    fn with_remembered(&self, selector: &Selector, mut prefixes: Option<Vec<Prefix>>) -> Option<Vec<Prefix>> {
        for prefix in self.memory.prefixes(selector) {
            prefixes.get_or_insert_default().push(prefix);
        }
        prefixes.map(|prefixes| Vec::from_iter(BTreeSet::from_iter(prefixes)))
    }

    /// Takes this host's own networks out of the prefixes of peers: a rule about a peer says nothing about machines here.
    pub(crate) fn without_protected(mut self, protected: &ProtectedNetworks, config: &Config) -> Self {
        let rest = |prefix: &Prefix| {
            let is_in_pool = config.overlay.pool.iter().any(|pool| pool.covers(prefix));
            if is_in_pool { vec![*prefix] } else { protected.rest_of(*prefix) }
        };
        for (_, prefixes) in self.members.iter_mut().filter(|(name, _)| **name != config.node.name) {
            *prefixes = prefixes.iter().flat_map(rest).collect();
        }
        self
    }
}

impl HostResolver for PolicyNames<'_> {
    fn prefixes(&self, name: &str) -> Option<Vec<Prefix>> {
        self.members.get(name).cloned()
    }

    fn is_withheld(&self, name: &str) -> bool {
        self.withheld.contains(name)
    }

    fn network(&self, name: &str) -> Option<Vec<Prefix>> {
        self.with_remembered(&Selector::Network(name.to_owned()), self.networks.prefixes(name))
    }

    fn service(&self, name: &str) -> Option<Vec<Prefix>> {
        let overlay = self.services.services.get(name).map(|service| {
            let instances = service.members.iter().map(|member| Prefix::host(member.instance.address));
            instances.chain(self.other_addresses.get(name).into_iter().flatten().copied()).collect()
        });
        self.with_remembered(&Selector::Service(name.to_owned()), overlay)
    }

    fn device(&self, name: &str) -> Option<Vec<Prefix>> {
        self.devices.prefixes(name)
    }

    fn identities(&self) -> Option<&AddressLabels> {
        Some(self.identities)
    }
}

/// The services that stand for all addresses of their instances' containers: those that a rule restricts, and then also all sources,
/// so that their exceptions reach as far as the restrictions.
pub(crate) fn whole_container_services(policy: &PolicySet) -> BTreeSet<&str> {
    fn service(end: &Selector) -> Option<&str> {
        if let Selector::Service(name) = end { Some(name) } else { None }
    }

    let restricts = |rule: &&FilterRule| rule.action != FilterAction::Allow || rule.options.http.is_some();
    let ends = policy.rules.iter().filter(restricts).flat_map(|rule| [&rule.from, &rule.to]);
    let mut names: BTreeSet<&str> = ends.filter_map(service).collect();
    if !names.is_empty() {
        names.extend(policy.rules.iter().filter_map(|rule| service(&rule.from)));
    }
    names
}

/// The other addresses of the containers that have these instances.
pub(crate) fn other_addresses_of(instances: &BTreeSet<Prefix>, containers: &[Vec<IpAddr>]) -> Vec<Prefix> {
    let is_instance = |address: &IpAddr| instances.contains(&Prefix::host(*address));
    let addresses = containers.iter().filter(|addresses| addresses.iter().any(is_instance)).flatten();
    addresses.filter(|address| !is_instance(address)).copied().map(Prefix::host).collect()
}

/// The kernel's part of a policy.
pub(crate) fn host_policy(
    config: &Config,
    policy: &PolicySet,
    names: &PolicyNames<'_>,
    served: &ServedPorts,
    proxies: &ProxyRequirements,
) -> HostPolicy {
    let own = if names.kind == HostKind::Node {
        HostPolicy::of_node(policy, names, &config.node.prefixes, names.networks)
    } else {
        HostPolicy::new(policy, names, &config.node.prefixes)
    };
    let proxies = proxies.ports(config, &names.memory);
    own.with_served(served, names.networks)
        .with_proxy(&proxies, names.networks)
        .with_networks(policy, names, &config.node.prefixes, &config.node.announce)
        .with_network_openings(&config.plumbing.trusted_sources, served, &proxies)
}

/// The state that this host saved in its last run.
#[derive(Debug)]
pub struct LastRunState {
    /// Its networks.
    pub networks: BTreeMap<String, NetworkEntry>,
    /// The labels of its addresses.
    pub labels: OwnLabels,
    /// Its instances.
    pub services: Catalogue,
    /// The ports at which its own programs serve them.
    pub served: BTreeSet<SocketAddr>,
    /// Whether it is a Kubernetes node.
    pub kind: HostKind,
}

/// The rest of that state, on which some rules depend.
#[derive(Debug, Default)]
pub struct LastRunContext {
    /// The addresses of each container.
    pub containers: Vec<Vec<IpAddr>>,
    /// The requirements of proxies.
    pub proxies: Arc<ProxyRequirements>,
    /// Its own name, if it gets no rights by it.
    pub withheld: Option<String>,
}

/// The kernel's part of a policy before anything is learned of other members.
#[must_use]
pub fn first_host_policy(config: &Config, policy: &PolicySet, own: LastRunState) -> HostPolicy {
    first_host_policy_in(config, policy, own, LastRunContext::default())
}

/// The same with all that this host has saved, which makes it the policy that the last run left in the kernel.
#[must_use]
pub fn first_host_policy_in(
    config: &Config,
    policy: &PolicySet,
    own: LastRunState,
    more: LastRunContext,
) -> HostPolicy {
    let LastRunState { networks, labels, services, served, kind } = own;
    let announcement = NetworkAnnouncement { host: None, name: config.node.name.clone(), decides: true, networks };
    let local =
        LocalClaims { name: config.node.name.clone(), prefixes: config.node.prefixes.clone(), announced: Vec::new() };
    let rib = Rib::build(&RibInput { local, ..RibInput::default() });
    let networks = ClusterNetworks::new(&[announcement], &rib, Vec::new());
    let addresses = labels.known.into_iter().collect();
    let hosts = BTreeMap::from([(None, Arc::new(HostLabels { addresses }))]);
    let identities = AddressLabels::new(hosts, labels.awaited.into_iter().map(Prefix::host).collect());

    let overlay = OverlayState { rib: &rib, networks: &networks, identities: &identities, services: &services, kind };
    let names = PolicyNames::new(config, overlay)
        .with_containers(policy, &more.containers)
        .with_withheld_names(more.withheld.into_iter().collect());
    host_policy(config, policy, &names, &ServedPorts::new(served, policy, &names), &more.proxies)
}
