//! Resolves the names in rules, and derives the policy that the kernel enforces between this host and its containers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_config::Config;
use overlay_dataplane::policy::HostResolver;
use overlay_dataplane::{HostPolicy, Served};
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::protected::ProtectedNetworks;
use overlay_routing::identities::{HostLabels, Identities};
use overlay_routing::networks::{Announcement, Networks};
use overlay_routing::rib::{LocalClaims, Rib, RibInput};
use overlay_services::Catalogue;
use overlay_wire::Prefix;
use overlay_wire::gossip::NetworkEntry;
use overlay_wire::policy::{Action, PolicySet, Protocol, Selector};

use crate::HostKind;

/// The facts about the overlay's addresses.
#[derive(Debug, Clone, Copy)]
pub struct Known<'a> {
    /// Their owners.
    pub rib: &'a Rib,
    /// Which networks they are in.
    pub networks: &'a Networks,
    /// Which labels they carry.
    pub identities: &'a Identities,
    /// Which services they belong to.
    pub services: &'a Catalogue,
    /// Whether this host is a Kubernetes node.
    pub kind: HostKind,
}

/// The members, networks and services that rules may name.
#[derive(Debug)]
pub struct Names<'a> {
    members: HashMap<String, Vec<Prefix>>,
    networks: &'a Networks,
    identities: &'a Identities,
    services: &'a Catalogue,
    kind: HostKind,
    /// The further addresses of this host's instances, for the services that rules about requests name.
    further: HashMap<String, Vec<Prefix>>,
}

impl<'a> Names<'a> {
    /// Collects the prefixes of each member.
    #[must_use]
    pub fn new(config: &Config, known: Known<'a>) -> Self {
        let Known { rib, networks, identities, services, kind } = known;
        let mut members: HashMap<String, Vec<Prefix>> = HashMap::new();
        members.insert(config.node.name.clone(), config.node.prefixes.clone());
        for claim in rib.best() {
            members.entry(claim.name.clone()).or_default().push(claim.prefix);
        }
        for member in &config.members {
            members.entry(member.name.clone()).or_default();
        }
        Self { members, networks, identities, services, kind, further: HashMap::new() }
    }

    /// Lets a service that a rule about requests names stand for all addresses of its containers here. An instance has one, and the
    /// container's others would be ways around the rule.
    pub(crate) fn with_containers(mut self, policy: &PolicySet, containers: &[Vec<IpAddr>]) -> Self {
        for rule in policy.rules.iter().filter(|rule| rule.options.http.is_some()) {
            let Selector::Service(name) = &rule.to else { continue };
            let members = self.services.services.get(name.as_str()).map_or(&[][..], |it| &it.members);
            let instances: BTreeSet<IpAddr> = members.iter().map(|it| it.instance.address).collect();
            let own = containers.iter().filter(|addresses| addresses.iter().any(|it| instances.contains(it)));
            let further: BTreeSet<&IpAddr> = own.flatten().filter(|it| !instances.contains(it)).collect();
            self.further.insert(name.clone(), further.into_iter().copied().map(Prefix::host).collect());
        }
        self
    }

    /// Takes this host's own networks out of the prefixes of peers: a rule about a peer says nothing about machines here.
    pub(crate) fn without(mut self, protected: &ProtectedNetworks, config: &Config) -> Self {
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

impl HostResolver for Names<'_> {
    fn prefixes(&self, name: &str) -> Option<Vec<Prefix>> {
        self.members.get(name).cloned()
    }

    fn network(&self, name: &str) -> Option<Vec<Prefix>> {
        self.networks.prefixes(name)
    }

    fn service(&self, name: &str) -> Option<Vec<Prefix>> {
        let service = self.services.services.get(name)?;
        let instances = service.members.iter().map(|member| Prefix::host(member.instance.address));
        Some(instances.chain(self.further.get(name).into_iter().flatten().copied()).collect())
    }

    fn identities(&self) -> Option<&Identities> {
        Some(self.identities)
    }
}

/// The kernel's part of a policy.
pub(crate) fn host_policy(
    config: &Config,
    policy: &PolicySet,
    known: Known<'_>,
    served: BTreeSet<SocketAddr>,
) -> HostPolicy {
    let names = Names::new(config, known);
    let served = Served::new(served, policy, &names);
    host_policy_of(config, policy, &names, &served)
}

pub(crate) fn host_policy_of(config: &Config, policy: &PolicySet, names: &Names<'_>, served: &Served) -> HostPolicy {
    let policy = if names.kind == HostKind::Node {
        HostPolicy::of_node(policy, names, &config.node.prefixes, names.networks)
    } else {
        HostPolicy::new(policy, names, &config.node.prefixes)
    };
    policy.with_served(served, names.networks)
}

/// The state that this host saved in its last run.
#[derive(Debug)]
pub struct Remembered {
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

/// The kernel's part of a policy before anything is learned of other members.
#[must_use]
pub fn first_host_policy(config: &Config, policy: &PolicySet, own: Remembered) -> HostPolicy {
    let Remembered { networks, labels, services, mut served, kind } = own;
    // Not all instances in containers are known yet, so a port that is closed to those of a service waits for them.
    for rule in policy.rules.iter().filter(|rule| rule.action != Action::Allow) {
        if matches!(rule.from, Selector::Service(_)) && [Protocol::Any, Protocol::TCP].contains(&rule.protocol) {
            served.retain(|at| !rule.ports.is_empty() && !rule.ports.iter().any(|range| range.contains(at.port())));
        }
    }
    let announcement = Announcement { host: None, name: config.node.name.clone(), decides: true, networks };
    let local =
        LocalClaims { name: config.node.name.clone(), prefixes: config.node.prefixes.clone(), announced: Vec::new() };
    let rib = Rib::build(&RibInput { local, ..RibInput::default() });
    let networks = Networks::new(&[announcement], &rib, Vec::new());
    let addresses = labels.known.into_iter().collect();
    let hosts = BTreeMap::from([(None, Arc::new(HostLabels { addresses }))]);
    let identities = Identities::new(hosts, labels.awaited.into_iter().map(Prefix::host).collect());
    host_policy(
        config,
        policy,
        Known { rib: &rib, networks: &networks, identities: &identities, services: &services, kind },
        served,
    )
}
