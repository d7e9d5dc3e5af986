//! Answers to Consul's clients: the catalogue in Consul's format.
//!
//! Lists are never `null`, and instances have the same order everywhere: by host, then by id. With `near`, the nearest hosts come first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::service::{CheckStatus, Health, Instance, LocalityLevel};
use serde::Serialize;

use super::ports::{self, ConsulPort};
use crate::catalogue::{self, Catalogue, HostPresence, ServiceMember};
use crate::locality::distance;

/// The check that stands for the host itself.
const SERF: &str = "serfHealth";
/// The check that stands for maintenance of a whole host.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
/// The id prefix of a host-wide check, which is published with each of the host's instances.
pub const HOST_CHECK: &str = "_node:";

/// A query's filter on instances and hosts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConsulFilter {
    /// Required tags, compared case-insensitively.
    pub tags: Vec<String>,
    /// Required pairs of host metadata.
    pub node_meta: Vec<(String, String)>,
    /// Only those whose every check passes.
    pub passing: bool,
    /// The host whose neighbours come first.
    pub near: Option<String>,
}

/// A host.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConsulNode<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: String,
    datacenter: &'a str,
    tagged_addresses: BTreeMap<&'static str, IpAddr>,
    meta: BTreeMap<&'static str, &'a str>,
    create_index: u64,
    modify_index: u64,
}

/// The shares of new connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ConsulWeights {
    /// The weight while the instance is passing.
    pub passing: u16,
    /// The weight while it has a warning.
    pub warning: u16,
}

/// An instance.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConsulService<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: &'a [String],
    address: IpAddr,
    tagged_addresses: BTreeMap<&'static str, TaggedAddress>,
    meta: &'a BTreeMap<String, String>,
    port: u16,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ports: Vec<ConsulPort>,
    weights: ConsulWeights,
    enable_tag_override: bool,
    datacenter: &'a str,
    create_index: u64,
    modify_index: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaggedAddress {
    address: IpAddr,
    port: u16,
}

/// A check.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConsulCheck<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    id: String,
    name: &'a str,
    status: &'static str,
    notes: String,
    output: String,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    r#type: &'static str,
    definition: BTreeMap<String, String>,
    create_index: u64,
    modify_index: u64,
}

/// An instance with its host and its checks.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceEntry<'a> {
    node: ConsulNode<'a>,
    service: ConsulService<'a>,
    checks: Vec<ConsulCheck<'a>>,
}

/// An instance and its host as one flat object.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConsulCatalogService<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: String,
    datacenter: &'a str,
    tagged_addresses: BTreeMap<&'static str, IpAddr>,
    node_meta: BTreeMap<&'static str, &'a str>,
    service_kind: &'static str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    service_address: IpAddr,
    service_tagged_addresses: BTreeMap<&'static str, TaggedAddress>,
    service_weights: ConsulWeights,
    service_meta: &'a BTreeMap<String, String>,
    service_port: u16,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    service_ports: Vec<ConsulPort>,
    service_enable_tag_override: bool,
    create_index: u64,
    modify_index: u64,
}

/// An instance in Consul's format.
#[must_use]
pub fn service_of<'a>(instance: &'a Instance, port: u16, datacenter: &'a str, index: u64) -> ConsulService<'a> {
    let tag = if instance.address.is_ipv4() { "lan_ipv4" } else { "lan_ipv6" };
    ConsulService {
        id: &instance.id,
        service: &instance.service,
        tags: &instance.tags,
        address: instance.address,
        tagged_addresses: [(tag, TaggedAddress { address: instance.address, port })].into(),
        meta: &instance.meta,
        port,
        ports: ports::read(&instance.meta, port),
        weights: ConsulWeights { passing: instance.weight, warning: instance.weight.div_ceil(2) },
        enable_tag_override: false,
        datacenter,
        create_index: index,
        modify_index: index,
    }
}

/// An instance's check in Consul's format.
#[must_use]
pub fn check_of<'a>(node: &'a str, instance: &'a Instance, check: &'a CheckStatus, index: u64) -> ConsulCheck<'a> {
    let of_host = check.id.strip_prefix(HOST_CHECK).or((check.id == NODE_MAINTENANCE).then_some(NODE_MAINTENANCE));
    let shown = host_check(node, of_host.unwrap_or(&check.id).to_owned(), &check.name, check.health, index);
    if of_host.is_some() { shown } else { shown.of(instance) }
}

/// A host's check in Consul's format.
#[must_use]
pub fn host_check<'a>(node: &'a str, id: String, name: &'a str, health: Health, index: u64) -> ConsulCheck<'a> {
    ConsulCheck {
        node,
        id,
        name,
        status: health.name(),
        notes: String::new(),
        output: String::new(),
        service_id: "",
        service_name: "",
        service_tags: &[],
        r#type: "",
        definition: BTreeMap::new(),
        create_index: index,
        modify_index: index,
    }
}

impl ConsulService<'_> {
    /// Its id.
    #[must_use]
    pub fn id(&self) -> &str {
        self.id
    }
}

impl<'a> ConsulCheck<'a> {
    /// Its id.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Adds the details that only its own host knows.
    #[must_use]
    pub fn with(mut self, kind: &'static str, output: String, notes: String) -> Self {
        (self.r#type, self.output, self.notes) = (kind, output, notes);
        self
    }

    fn of(self, instance: &'a Instance) -> Self {
        Self { service_id: &instance.id, service_name: &instance.service, service_tags: &instance.tags, ..self }
    }

    fn is_passing(&self) -> bool {
        self.status == Health::Passing.name()
    }
}

/// Answers from one state of the catalogue.
#[derive(Clone, Copy, Debug)]
pub struct ConsulView<'a> {
    /// The catalogue.
    pub catalogue: &'a Catalogue,
    /// The name of the one datacenter.
    pub datacenter: &'a str,
    /// The index that is returned with the answer.
    pub index: u64,
    /// The query's filter.
    pub filter: &'a ConsulFilter,
}

impl<'a> ConsulView<'a> {
    /// Every host.
    #[must_use]
    pub fn nodes(&self) -> Vec<ConsulNode<'a>> {
        self.hosts().map(|node| self.node_of(node)).collect()
    }

    /// The names of all services with the tags of their instances.
    #[must_use]
    pub fn services(&self) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
        let has_members = |service: &catalogue::CatalogueService| self.members(service).next().is_some();
        let all = self.catalogue.services.iter();
        let asked = all.filter(|(_, service)| self.filter.node_meta.is_empty() || has_members(service));
        asked.map(|(name, service)| (&**name, service.tags())).collect()
    }

    /// The instances of a service with their hosts.
    #[must_use]
    pub fn catalog(&self, name: &str) -> Vec<ConsulCatalogService<'a>> {
        let Some(service) = self.catalogue.services.get(name) else { return Vec::new() };
        let entry = |(member, node): (&'a ServiceMember, &'a catalogue::CatalogueNode)| {
            let (node, own) = (self.node_of(node), self.service(service, member));
            ConsulCatalogService {
                id: node.id,
                node: node.node,
                address: node.address,
                datacenter: node.datacenter,
                tagged_addresses: node.tagged_addresses,
                node_meta: node.meta,
                service_kind: "",
                service_id: own.id,
                service_name: own.service,
                service_tags: own.tags,
                service_address: own.address,
                service_tagged_addresses: own.tagged_addresses,
                service_weights: own.weights,
                service_meta: own.meta,
                service_port: own.port,
                service_ports: own.ports,
                service_enable_tag_override: false,
                create_index: self.index,
                modify_index: self.index,
            }
        };
        self.members(service).map(entry).collect()
    }

    /// The instances of a service with their hosts and checks.
    #[must_use]
    pub fn health(&self, name: &str) -> Vec<ServiceEntry<'a>> {
        let Some(service) = self.catalogue.services.get(name) else { return Vec::new() };
        let entry = |(member, node): (&'a ServiceMember, &'a catalogue::CatalogueNode)| ServiceEntry {
            node: self.node_of(node),
            service: self.service(service, member),
            checks: std::iter::once(self.serf(node)).chain(self.checks_of(member)).collect(),
        };
        let all = self.members(service).map(entry);
        all.filter(|entry| !self.filter.passing || entry.checks.iter().all(ConsulCheck::is_passing)).collect()
    }

    /// The checks of a service's instances.
    #[must_use]
    pub fn checks(&self, name: &str) -> Vec<ConsulCheck<'a>> {
        let Some(service) = self.catalogue.services.get(name) else { return Vec::new() };
        let all = self.members(service).flat_map(|(member, _)| self.checks_of(member));
        all.filter(|check| !check.service_id.is_empty()).collect()
    }

    /// Every check in this state; `None` selects all.
    #[must_use]
    pub fn state(&self, health: Option<Health>) -> Vec<ConsulCheck<'a>> {
        let all = self.hosts().flat_map(|node| self.node_checks(node));
        all.filter(|check| health.is_none_or(|health| check.status == health.name())).collect()
    }

    /// The checks of a host and of its instances; `None`: there is no such host.
    #[must_use]
    pub fn node_health(&self, name: &str) -> Option<Vec<ConsulCheck<'a>>> {
        self.catalogue.nodes.get(name).map(|node| self.node_checks(node))
    }

    /// A host with its instances; `None`: there is no such host.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<(ConsulNode<'a>, Vec<ConsulService<'a>>)> {
        let node = self.catalogue.nodes.get(name)?;
        let on_it = self.on(node).map(|(service, member)| self.service(service, member)).collect();
        Some((self.node_of(node), on_it))
    }

    fn node_checks(&self, node: &'a catalogue::CatalogueNode) -> Vec<ConsulCheck<'a>> {
        let mut checks = vec![self.serf(node)];
        for check in self.on(node).flat_map(|(_, member)| self.checks_of(member)) {
            let is_known = check.service_id.is_empty() && checks.iter().any(|known| known.id == check.id);
            if !is_known {
                checks.push(check);
            }
        }
        checks
    }

    /// The instances on a host.
    fn on(
        &self,
        node: &'a catalogue::CatalogueNode,
    ) -> impl Iterator<Item = (&'a catalogue::CatalogueService, &'a ServiceMember)> {
        let services = self.catalogue.services.values();
        services.flat_map(|service| {
            service.members.iter().filter(|member| member.node == node.name).map(move |member| (&**service, member))
        })
    }

    /// The instances asked for, with their hosts.
    fn members(
        &self,
        service: &'a catalogue::CatalogueService,
    ) -> impl Iterator<Item = (&'a ServiceMember, &'a catalogue::CatalogueNode)> + use<'a, '_> {
        let fits_tags = |member: &&ServiceMember| {
            let tags = &member.instance.tags;
            self.filter.tags.iter().all(|asked| tags.iter().any(|tag| tag.eq_ignore_ascii_case(asked)))
        };
        let with_node = |member: &'a ServiceMember| Some((member, &**self.catalogue.nodes.get(&member.node)?));
        let all = service.members.iter().filter(fits_tags).filter_map(with_node);
        let mut all: Vec<_> = all.filter(|(_, node)| self.fits_node(node)).collect();
        all.sort_by_key(|(_, node)| self.distance_rank(node));
        all.into_iter()
    }

    /// The hosts asked for.
    fn hosts(&self) -> impl Iterator<Item = &'a catalogue::CatalogueNode> {
        let mut all: Vec<_> =
            self.catalogue.nodes.values().map(|node| &**node).filter(|node| self.fits_node(node)).collect();
        all.sort_by_key(|node| self.distance_rank(node));
        all.into_iter()
    }

    /// The sort key of hosts: the one that `near` names, its zone, its region, the rest. An unknown name changes nothing.
    fn distance_rank(&self, node: &catalogue::CatalogueNode) -> (bool, Option<LocalityLevel>) {
        let from = self.filter.near.as_deref().and_then(|name| self.catalogue.nodes.get(name));
        let nearness = from.and_then(|from| distance(&from.name, &from.place, &node.name, &node.place));
        (nearness.is_none(), nearness)
    }

    fn fits_node(&self, node: &catalogue::CatalogueNode) -> bool {
        let meta = meta(node);
        self.filter.node_meta.iter().all(|(key, value)| meta.get(key.as_str()) == Some(&value.as_str()))
    }

    fn node_of(&self, node: &'a catalogue::CatalogueNode) -> ConsulNode<'a> {
        let mut tagged = BTreeMap::new();
        for address in &node.addresses {
            for tag in ["lan", "wan", if address.is_ipv4() { "lan_ipv4" } else { "lan_ipv6" }] {
                tagged.entry(tag).or_insert(*address);
            }
        }
        ConsulNode {
            id: &node.id,
            node: &node.name,
            address: node.addresses.first().map(IpAddr::to_string).unwrap_or_default(),
            datacenter: self.datacenter,
            tagged_addresses: tagged,
            meta: meta(node),
            create_index: self.index,
            modify_index: self.index,
        }
    }

    fn service(&self, service: &'a catalogue::CatalogueService, member: &'a ServiceMember) -> ConsulService<'a> {
        let own = Some(member.instance.port).filter(|port| *port != 0);
        let port = own.or_else(|| Some(service.ports.first()?.target())).unwrap_or(0);
        service_of(&member.instance, port, self.datacenter, self.index)
    }

    /// The host's presence, as a check.
    fn serf(&self, node: &'a catalogue::CatalogueNode) -> ConsulCheck<'a> {
        let (health, output) = match node.presence {
            HostPresence::Gone => (Health::Critical, "the host does not answer"),
            HostPresence::Here | HostPresence::Doubted => (Health::Passing, "the host answers"),
        };
        let check = host_check(&node.name, SERF.to_owned(), "Serf Health Status", health, self.index);
        ConsulCheck { output: output.to_owned(), ..check }
    }

    fn checks_of(&self, member: &'a ServiceMember) -> Vec<ConsulCheck<'a>> {
        let ServiceMember { node, instance, .. } = member;
        let mut checks: Vec<_> =
            instance.checks.iter().map(|check| check_of(node, instance, check, self.index)).collect();
        let synthetic_check = |kind: &str, name, health, output: &str| {
            let check = host_check(node, format!("_service_{kind}:{}", instance.id), name, health, self.index);
            ConsulCheck { output: output.to_owned(), ..check.of(instance) }
        };
        // A record may have had no space for the check that fails.
        if instance.health > instance.checks.iter().map(|check| check.health).max().unwrap_or(Health::Passing) {
            checks.push(synthetic_check("health", "Other Checks", instance.health, "its host knows the reason"));
        }
        // Consul has no draining state, but a client that asks for healthy instances must not get this one.
        if instance.draining && checks.iter().all(ConsulCheck::is_passing) {
            checks.push(synthetic_check(
                "draining",
                "Draining",
                Health::Critical,
                "it is draining and accepts no new connections",
            ));
        }
        checks
    }
}

/// A host's metadata.
#[must_use]
pub fn meta(node: &catalogue::CatalogueNode) -> BTreeMap<&'static str, &str> {
    let all = [("region", node.place.region.as_str()), ("zone", node.place.zone.as_str())];
    all.into_iter().filter(|(_, value)| !value.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::HostPublication;
    use crate::catalogue::tests::{instance, report};

    fn catalogue() -> Catalogue {
        let mut a = report("a", vec![instance("web", "10.42.1.4", 8080, Health::Passing)]);
        a.place.zone = "z1".to_owned();
        a.addresses.push("10.42.1.1".parse().unwrap());
        a.instances.push(Instance { draining: true, ..instance("web", "10.42.1.5", 8080, Health::Passing) });
        let mut b = report("b", vec![instance("web", "10.42.2.4", 8080, Health::Passing)]);
        b.instances[0].tags.push("V2".to_owned());
        let mut c = report("c", vec![instance("web", "10.42.3.4", 8080, Health::Passing)]);
        c.presence = HostPresence::Gone;
        let reports: [HostPublication; 3] = [a, b, c];
        Catalogue::new(&reports, &[], &Catalogue::default())
    }

    fn count(filter: &ConsulFilter) -> [usize; 2] {
        let catalogue = catalogue();
        let reader = ConsulView { catalogue: &catalogue, datacenter: "overlay", index: 7, filter };
        let (plain, health) = (reader.catalog("web"), reader.health("web"));
        if !filter.passing {
            let ids = |entry: &ConsulCatalogService<'_>| (entry.node.to_owned(), entry.service_id.to_owned());
            let same: Vec<_> =
                health.iter().map(|entry| (entry.node.node.to_owned(), entry.service.id.to_owned())).collect();
            assert_eq!(plain.iter().map(ids).collect::<Vec<_>>(), same, "both lists have one order");
        }
        [plain.len(), health.len()]
    }

    #[test]
    fn only_instances_that_take_connections_pass() {
        assert_eq!(count(&ConsulFilter::default()), [4, 4]);
        assert_eq!(count(&ConsulFilter { passing: true, ..ConsulFilter::default() })[1], 2);
        assert_eq!(count(&ConsulFilter { tags: vec!["v2".into()], ..ConsulFilter::default() }), [1, 1]);
        assert_eq!(
            count(&ConsulFilter { node_meta: vec![("zone".into(), "z1".into())], ..ConsulFilter::default() }),
            [2, 2]
        );
        assert_eq!(
            count(&ConsulFilter { node_meta: vec![("zone".into(), "z2".into())], ..ConsulFilter::default() }),
            [0, 0]
        );
    }

    #[test]
    fn answers_have_the_fields_that_clients_read() {
        let (catalogue, filter) = (catalogue(), ConsulFilter::default());
        let reader = ConsulView { catalogue: &catalogue, datacenter: "overlay", index: 7, filter: &filter };
        let health = serde_json::to_value(reader.health("web")).unwrap();
        let first = &health[0];
        assert_eq!(first["Node"]["Address"], "10.42.1.1");
        assert_eq!(first["Node"]["Meta"]["zone"], "z1");
        assert_eq!(first["Service"]["Port"], 8080);
        assert_eq!(first["Service"]["Tags"], serde_json::json!([]));
        assert_eq!(first["Checks"][0]["CheckID"], "serfHealth");
        let plain = serde_json::to_value(reader.catalog("web")).unwrap();
        assert_eq!((&plain[0]["ServiceName"], &plain[0]["ServiceID"]), (&"web".into(), &"web-10.42.1.4".into()));
        assert_eq!(serde_json::to_value(reader.services()).unwrap(), serde_json::json!({ "web": ["V2"] }));
        assert_eq!(serde_json::to_string(&reader.health("none")).unwrap(), "[]");
        let critical = reader.state(Some(Health::Critical));
        assert_eq!(
            critical.iter().map(|check| check.id.as_str()).collect::<Vec<_>>(),
            ["_service_draining:web-10.42.1.5", "serfHealth"]
        );
        assert_eq!(reader.node("a").unwrap().1.len(), 2);
        assert!(reader.node("none").is_none() && reader.node_health("none").is_none());
    }

    #[test]
    fn near_puts_the_host_first_then_its_zone_then_its_region() {
        let host = |(name, zone, region): (&str, &str, &str)| {
            let mut report = report(name, vec![instance("web", "10.42.1.4", 80, Health::Passing)]);
            (report.place.zone, report.place.region) = (zone.to_owned(), region.to_owned());
            report
        };
        let reports = [("a", "", "far"), ("b", "y", "r"), ("c", "x", "r"), ("d", "x", "r")].map(host);
        let catalogue = Catalogue::new(&reports, &[], &Catalogue::default());
        for (near, expected) in [("d", "dcba"), ("b", "bcda"), ("nobody", "abcd")] {
            let filter = ConsulFilter { near: Some(near.to_owned()), ..ConsulFilter::default() };
            let reader = ConsulView { catalogue: &catalogue, datacenter: "overlay", index: 7, filter: &filter };
            assert_eq!(reader.health("web").iter().map(|entry| entry.node.node).collect::<String>(), expected);
            assert_eq!(reader.nodes().iter().map(|node| node.node).collect::<String>(), expected);
        }
    }
}
