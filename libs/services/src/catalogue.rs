//! Every service of the cluster with its instances, merged from what each host publishes.
//!
//! The catalogue depends only on what the hosts publish and on which hosts are present, not on the order in which they
//! were heard. A failed host's report is kept and does not count until it is back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::Prefix;
use overlay_wire::gossip::HostZone;
use overlay_wire::gossip::services::TimedDefinition;
use overlay_wire::service::{Health, Instance, PortProtocol, ServiceDefinition, ServiceMode, ServicePort, UDP_META};

mod distance;
mod versions;
mod vip;
mod visible;

pub use distance::HostDistance;
pub use versions::StoredService;
pub(crate) use vip::VipCooldown;
pub use vip::virtual_addresses;
pub use visible::is_own_meta;

/// Whether a host is reachable, as this host sees it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum HostPresence {
    /// It answers.
    Here,
    /// It does not answer, but so many others vanished with it that this host may be the one that is cut off.
    Doubted,
    /// It does not answer.
    Gone,
}

/// The data that one host publishes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostPublication {
    /// The host's name.
    pub name: Arc<str>,
    /// Its identity, as text.
    pub id: Arc<str>,
    /// Its own addresses in the overlay.
    pub addresses: Vec<IpAddr>,
    /// Whether it is reachable.
    pub presence: HostPresence,
    /// Its location.
    pub place: HostZone,
    /// Its instances, limited to addresses that it has permission to publish.
    pub instances: Vec<Instance>,
    /// The services of its configuration, if it is this host and may define services.
    pub definitions: BTreeMap<String, TimedDefinition>,
}

/// A host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CatalogueNode {
    /// Its name.
    pub name: Arc<str>,
    /// Its identity, as text.
    pub id: Arc<str>,
    /// Its own addresses in the overlay.
    pub addresses: Vec<IpAddr>,
    /// Whether it is reachable.
    pub presence: HostPresence,
    /// Its location.
    pub place: HostZone,
}

/// The start of the id of a synthetic check, whose name says why an instance is unhealthy.
pub const CAUSE_CHECK: &str = "_service_cause:";

/// An instance and its host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServiceMember {
    /// The host's name.
    pub node: Arc<str>,
    /// The instance as its host publishes it.
    pub instance: Instance,
    /// Whether its host is reachable.
    pub presence: HostPresence,
}

impl ServiceMember {
    /// Its health, as this host sees it.
    #[must_use]
    pub fn health(&self) -> Health {
        if self.presence == HostPresence::Gone { Health::Critical } else { self.instance.health }
    }

    /// Whether it may get new connections.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.health() != Health::Critical && self.is_in_service()
    }

    /// The reason why it is unhealthy, if its host has published one.
    #[must_use]
    pub fn cause(&self) -> Option<&str> {
        let check = self.instance.checks.iter().find(|check| check.id.starts_with(CAUSE_CHECK))?;
        (self.presence != HostPresence::Gone).then_some(check.name.as_str())
    }

    /// Whether it has not been taken out of service, regardless of its health.
    pub(crate) fn is_in_service(&self) -> bool {
        !self.instance.draining && self.instance.weight > 0
    }
}

/// The author of a service's definition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServiceAuthor {
    /// The host's name.
    pub node: Arc<str>,
    /// When, Unix time in milliseconds.
    pub at_ms: u64,
}

/// A service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CatalogueService {
    /// Its name.
    pub name: Arc<str>,
    /// The newest definition, or one derived from its instances.
    pub definition: ServiceDefinition,
    /// The author of its definition; `None` if it has only instances.
    pub author: Option<ServiceAuthor>,
    /// Hosts with a conflicting definition that lost, newest first.
    pub rivals: Vec<ServiceAuthor>,
    /// Its own addresses, at most one of each family.
    pub vips: Vec<IpAddr>,
    /// Its ports.
    pub ports: Vec<ServicePort>,
    /// Its instances, by host and id.
    pub members: Vec<ServiceMember>,
}

impl CatalogueService {
    /// The port of an instance that one of the service's ports maps to.
    #[must_use]
    pub fn target(&self, port: &ServicePort, instance: &Instance) -> Option<u16> {
        match (instance.port, self.definition.ports.len()) {
            (0, _) => Some(port.target()),
            // The instance names its own port, and the service has only one.
            (own, 1) => Some(own),
            // If the service has several ports or defines none, the instance serves the one with the same number.
            (own, _) => (own == port.target()).then_some(own),
        }
    }

    /// Instances that may get new connections. If too few are healthy, this is every instance that a host still answers
    /// for, except those taken out of service.
    pub fn usable(&self) -> impl Iterator<Item = &ServiceMember> {
        let in_service = self.members.iter().filter(|member| member.is_in_service());
        let healthy = in_service.clone().filter(|member| member.is_usable()).count();
        let threshold = usize::from(self.definition.panic_threshold);
        let panics = healthy * 100 < in_service.clone().count() * threshold;
        in_service.filter(move |member| member.is_usable() || panics && member.presence != HostPresence::Gone)
    }
}

/// All hosts and services of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalogue {
    /// Hosts by name.
    pub nodes: BTreeMap<Arc<str>, Arc<CatalogueNode>>,
    /// Services by name.
    pub services: BTreeMap<Arc<str>, Arc<CatalogueService>>,
    /// When each service was removed, Unix time in milliseconds; only for removals that are active.
    pub removed: BTreeMap<Arc<str>, u64>,
    /// How far each host is by measurement, while a service prefers near instances.
    pub distances: BTreeMap<Arc<str>, HostDistance>,
    /// The instances whose [timers](crate::lifecycle::InstanceTimers) have run out, by host and id.
    pub expired: BTreeSet<(Arc<str>, String)>,
    /// On a Kubernetes node, the prefixes of the members that are down or have no data path.
    pub down_prefixes: Vec<Prefix>,
}

impl Catalogue {
    /// Merges what the hosts publish. Virtual addresses come from `ranges`; anything unchanged since `before` is
    /// shared.
    #[must_use]
    pub fn new(reports: &[HostPublication], ranges: &[Prefix], before: &Self) -> Self {
        Self::merge(reports, BTreeMap::new(), ranges, before, |_| BTreeSet::new())
    }

    /// The same with the stored definitions. `before` was active until `now`, so the addresses of removed services enter their
    /// cooldown.
    #[must_use]
    pub(crate) fn from_previous(
        reports: &[HostPublication],
        stored: BTreeMap<String, StoredService>,
        ranges: &[Prefix],
        before: &Self,
        cooldown: &mut VipCooldown,
        now: Instant,
    ) -> Self {
        Self::merge(reports, stored, ranges, before, |services| {
            cooldown.handle_services(&before.services, services, now)
        })
    }

    fn merge(
        reports: &[HostPublication],
        stored: BTreeMap<String, StoredService>,
        ranges: &[Prefix],
        before: &Self,
        cooldown: impl FnOnce(&BTreeMap<Arc<str>, CatalogueService>) -> BTreeSet<IpAddr>,
    ) -> Self {
        let mut nodes = BTreeMap::new();
        let mut members: BTreeMap<&str, Vec<ServiceMember>> = BTreeMap::new();
        for report in reports {
            let HostPublication { name, id, addresses, presence, place, .. } = report.clone();
            let node = CatalogueNode { name, id, addresses, presence, place };
            nodes.insert(Arc::clone(&report.name), reuse_if_equal(before.nodes.get(&report.name), node));
            for published in &report.instances {
                let (node, instance) = (Arc::clone(&report.name), published.clone());
                members.entry(&published.service).or_default().push(ServiceMember {
                    node,
                    instance,
                    presence: report.presence,
                });
            }
        }
        let mut services: BTreeMap<Arc<str>, CatalogueService> = BTreeMap::new();
        let mut removed = BTreeMap::new();
        for (name, StoredService { definition, author, rivals }) in versions::with_reported(stored, reports) {
            let Some(definition) = definition else {
                removed.insert(name.into(), author.at_ms);
                continue;
            };
            let service = CatalogueService::new(&name, definition, Some(author), rivals, members.remove(name.as_str()));
            services.insert(Arc::clone(&service.name), service);
        }
        for (name, members) in members {
            let service = CatalogueService::new(name, ServiceDefinition::default(), None, Vec::new(), Some(members));
            services.insert(Arc::clone(&service.name), service);
        }
        let cooldown = cooldown(&services);
        vip::assign(&mut services, ranges, &cooldown);
        let services = services.into_iter().map(|(name, service)| {
            let service = reuse_if_equal(before.services.get(&name), service);
            (name, service)
        });
        Self { nodes, services: services.collect(), removed, ..Self::default() }
    }

    /// When a service was last defined or removed, Unix time in milliseconds; 0 if it never was.
    #[must_use]
    pub fn said_at(&self, name: &str) -> u64 {
        let author = self.services.get(name).and_then(|service| service.author.as_ref());
        author.map(|author| author.at_ms).or_else(|| self.removed.get(name).copied()).unwrap_or(0)
    }

    /// The instances that listen at an address.
    #[must_use]
    pub fn members_at(&self, address: IpAddr) -> Vec<(&Arc<CatalogueService>, &ServiceMember)> {
        let all =
            self.services.values().flat_map(|service| service.members.iter().map(move |member| (service, member)));
        all.filter(|(_, member)| member.instance.address == address).collect()
    }
}

/// Reuses the old value if the new one is equal, so that callers can compare pointers.
fn reuse_if_equal<T: PartialEq>(before: Option<&Arc<T>>, now: T) -> Arc<T> {
    before.filter(|before| ***before == now).map_or_else(|| Arc::new(now), Arc::clone)
}

/// The ports of these instances, each with whether it is UDP.
fn instance_ports(members: &[ServiceMember]) -> BTreeSet<(u16, bool)> {
    let is_udp = |instance: &Instance| instance.meta.get(UDP_META.0).is_some_and(|value| value == UDP_META.1);
    let all = members.iter().map(|member| (member.instance.port, is_udp(&member.instance)));
    all.filter(|(port, _)| *port != 0).collect()
}

impl CatalogueService {
    fn new(
        name: &str,
        definition: ServiceDefinition,
        author: Option<ServiceAuthor>,
        rivals: Vec<ServiceAuthor>,
        members: Option<Vec<ServiceMember>>,
    ) -> Self {
        let mut members = members.unwrap_or_default();
        members.sort_by(|a, b| (&a.node, &a.instance.id).cmp(&(&b.node, &b.instance.id)));
        let ports = definition.ports.clone();
        let mut service = Self { name: name.into(), definition, author, rivals, vips: Vec::new(), ports, members };
        if service.ports.is_empty() {
            service.ports = service.ports_of_instances();
        }
        service
    }

    /// Returns the ports that it has if its definition names none.
    #[must_use]
    pub fn ports_of_instances(&self) -> Vec<ServicePort> {
        let port = |(port, is_udp)| {
            let protocol = if is_udp { PortProtocol::Udp } else { PortProtocol::Tcp };
            ServicePort { name: String::new(), port, target: 0, protocol }
        };
        instance_ports(&self.members).into_iter().take(overlay_wire::service::MAX_PORTS).map(port).collect()
    }

    /// The tags of its instances, each once.
    #[must_use]
    pub fn tags(&self) -> BTreeSet<&str> {
        self.members.iter().flat_map(|member| member.instance.tags.iter().map(String::as_str)).collect()
    }

    /// Whether it defines no ports, and its instances use more ports than a service may have.
    #[must_use]
    pub fn lacks_ports(&self) -> bool {
        self.definition.ports.is_empty() && instance_ports(&self.members).len() > self.ports.len()
    }

    /// Whether it has addresses of its own.
    #[must_use]
    pub(crate) fn has_vip(&self) -> bool {
        self.definition.mode == ServiceMode::Vip
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn instance(service: &str, address: &str, port: u16, health: Health) -> Instance {
        let registration = overlay_wire::service::Registration::new(service, address.parse().unwrap(), port);
        Instance { health, id: format!("{service}-{address}"), ..registration.complete().unwrap().instance(|_| health) }
    }

    pub(crate) fn report(name: &str, instances: Vec<Instance>) -> HostPublication {
        HostPublication {
            name: name.into(),
            id: format!("id-{name}").into(),
            addresses: Vec::new(),
            presence: HostPresence::Here,
            place: HostZone::default(),
            instances,
            definitions: BTreeMap::new(),
        }
    }

    fn with_definition(mut report: HostPublication, at_ms: u64, service: &str, ports: &[&str]) -> HostPublication {
        let ports = ports.iter().map(|port| port.parse().unwrap()).collect();
        let definition = Some(ServiceDefinition { ports, ..ServiceDefinition::default() });
        report.definitions.insert(service.to_owned(), TimedDefinition { at_ms, definition });
        report
    }

    fn ranges() -> Vec<Prefix> {
        vec!["10.96.0.0/16".parse().unwrap(), "fd96::/112".parse().unwrap()]
    }

    #[test]
    fn newest_word_counts_whoever_is_heard_first_and_losers_are_named() {
        let a = with_definition(
            report("a", vec![instance("web", "10.42.1.4", 8080, Health::Passing)]),
            5,
            "web",
            &["80:8080"],
        );
        let b = with_definition(
            report("b", vec![instance("web", "10.42.2.4", 8080, Health::Passing)]),
            7,
            "web",
            &["81:8080"],
        );
        let c = with_definition(report("c", Vec::new()), 3, "web", &["81:8080"]);
        let one = Catalogue::new(&[a.clone(), b.clone(), c.clone()], &ranges(), &Catalogue::default());
        let other = Catalogue::new(&[c, b.clone(), a.clone()], &ranges(), &Catalogue::default());
        assert_eq!(one, other);
        let web = &one.services["web"];
        assert_eq!((web.ports[0].port, &*web.author.as_ref().unwrap().node), (81, "b"));
        assert_eq!(web.rivals.iter().map(|rival| &*rival.node).collect::<Vec<_>>(), ["a"]);
        assert_eq!((web.members.len(), web.vips.len()), (2, 2));
        // The definition is removed later: only the instances are left.
        let mut gone = b;
        gone.definitions.insert("web".into(), TimedDefinition { at_ms: 8, definition: None });
        let left = Catalogue::new(&[a, gone], &ranges(), &one);
        assert_eq!((left.services["web"].ports[0].port, left.services["web"].author.is_none()), (8080, true));
        // A new definition must be dated later than that.
        assert_eq!(["web", "db"].map(|name| (one.said_at(name), left.said_at(name))), [(7, 8), (0, 0)]);
    }

    #[test]
    fn service_without_ports_gets_the_lowest_eight_of_its_instances() {
        let instances = (1..=9).map(|n| instance("web", &format!("10.42.1.{n}"), 90 - n, Health::Passing)).collect();
        let catalogue = Catalogue::new(&[report("a", instances)], &ranges(), &Catalogue::default());
        let ports: Vec<u16> = catalogue.services["web"].ports.iter().map(|port| port.port).collect();
        assert_eq!(ports, Vec::from_iter(81..=88));
    }

    #[test]
    fn failed_host_hides_its_instances_and_keeps_them() {
        let up = report("a", vec![instance("web", "10.42.1.4", 80, Health::Passing)]);
        let mut down = report("b", vec![instance("web", "10.42.2.4", 80, Health::Passing)]);
        let usable = |reports: &[HostPublication]| {
            let catalogue = Catalogue::new(reports, &ranges(), &Catalogue::default());
            let web = &catalogue.services["web"];
            (web.members.len(), web.usable().count())
        };
        assert_eq!(usable(&[up.clone(), down.clone()]), (2, 2));
        down.presence = HostPresence::Doubted;
        assert_eq!(usable(&[up.clone(), down.clone()]), (2, 2));
        down.presence = HostPresence::Gone;
        assert_eq!(usable(&[up, down]), (2, 1));
    }

    #[test]
    fn panic_threshold_uses_the_sick_but_not_those_of_failed_hosts() {
        let mut a = report("a", vec![instance("web", "10.42.1.4", 80, Health::Critical)]);
        a.instances.push(instance("web", "10.42.1.5", 80, Health::Passing));
        a.instances.push(instance("web", "10.42.1.6", 80, Health::Critical));
        let mut b = report("b", vec![instance("web", "10.42.2.4", 80, Health::Passing)]);
        b.presence = HostPresence::Gone;
        for (panic_threshold, usable) in [(0, 1), (25, 1), (26, 3)] {
            let definition = Some(ServiceDefinition { panic_threshold, ..ServiceDefinition::default() });
            a.definitions.insert("web".into(), TimedDefinition { at_ms: 1, definition });
            let catalogue = Catalogue::new(&[a.clone(), b.clone()], &ranges(), &Catalogue::default());
            assert_eq!(catalogue.services["web"].usable().count(), usable, "{panic_threshold}");
        }
    }

    #[test]
    fn instances_that_were_taken_out_are_neither_used_nor_counted_in_a_panic() {
        let web = |address: &str, health| instance("web", address, 80, health);
        let mut a = report("a", vec![web("10.42.1.4", Health::Passing), web("10.42.1.5", Health::Critical)]);
        a.instances.push(Instance { draining: true, ..web("10.42.1.6", Health::Passing) });
        a.instances.push(Instance { weight: 0, ..web("10.42.1.7", Health::Passing) });
        // One of two is healthy.
        for (panic_threshold, usable) in [(50, 1), (51, 2)] {
            let definition = Some(ServiceDefinition { panic_threshold, ..ServiceDefinition::default() });
            a.definitions.insert("web".into(), TimedDefinition { at_ms: 1, definition });
            let catalogue = Catalogue::new(std::slice::from_ref(&a), &ranges(), &Catalogue::default());
            assert_eq!(catalogue.services["web"].usable().count(), usable, "{panic_threshold}");
        }
    }

    #[test]
    fn what_did_not_change_is_shared() {
        let a = report("a", vec![instance("web", "10.42.1.4", 80, Health::Passing)]);
        let mut b = report("b", vec![instance("db", "10.42.2.4", 80, Health::Passing)]);
        let before = Catalogue::new(&[a.clone(), b.clone()], &ranges(), &Catalogue::default());
        b.instances[0].health = Health::Critical;
        let after = Catalogue::new(&[a, b], &ranges(), &before);
        assert!(Arc::ptr_eq(&before.services["web"], &after.services["web"]));
        assert!(!Arc::ptr_eq(&before.services["db"], &after.services["db"]));
    }

    #[test]
    fn ports_lead_to_the_instances_that_have_them() {
        let mut a = report("a", vec![instance("web", "10.42.1.4", 8080, Health::Passing)]);
        a.instances.push(instance("web", "10.42.1.5", 0, Health::Passing));
        a.instances.push(instance("web", "10.42.1.6", 9090, Health::Passing));
        let targets = |report: &HostPublication, port: usize| {
            let catalogue = Catalogue::new(std::slice::from_ref(report), &ranges(), &Catalogue::default());
            let web = &catalogue.services["web"];
            web.members.iter().map(|member| web.target(&web.ports[port], &member.instance)).collect::<Vec<_>>()
        };
        let one = with_definition(a.clone(), 1, "web", &["80:8080"]);
        assert_eq!(targets(&one, 0), [Some(8080), Some(8080), Some(9090)]);
        let two = with_definition(a.clone(), 1, "web", &["80:8080", "90:9090"]);
        assert_eq!(targets(&two, 1), [None, Some(9090), Some(9090)]);
        assert_eq!(targets(&a, 0), [Some(8080), Some(8080), None]);
    }
}
