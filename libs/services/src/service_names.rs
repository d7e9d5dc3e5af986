//! Looks up the DNS names of services and of their instances.
//!
//! | below `svc.DOMAIN` | what |
//! | --- | --- |
//! | `NAME` | its own address, or its instances where it has none; SRV: its instances |
//! | `_NAME._tcp`, `_PORT._tcp.NAME` | instances by service, or by the name of a port; `_udp` likewise |
//! | `TAG.NAME` | instances with a tag |
//!
//! Below `ep.DOMAIN`, `NAME` and `ID.NAME` are instances also where a service has an address. Below `consul`, names are those
//! of Consul: `[TAG.]NAME.service`, `_NAME._TAG[.service]`, `NAME.virtual`, `NODE.node` and `HEX.addr`, each of which may be
//! followed by `.DC` or `.DC.dc`. A tag may contain dots.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::service::{Instance, PortProtocol, ServicePort};

use crate::addresses::NameAddresses;
use crate::catalogue::{Catalogue, CatalogueService};
use crate::locality::shares;

/// One instance as an SRV record describes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SrvTarget {
    /// Lower for nearer instances.
    pub(crate) priority: u16,
    /// Its share of connections.
    pub(crate) weight: u16,
    /// Where it listens.
    pub(crate) port: u16,
    pub(crate) address: IpAddr,
}

/// The DNS data of a service's name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServiceDnsData {
    pub(crate) addresses: NameAddresses,
    pub(crate) targets: Vec<SrvTarget>,
    /// Whether the addresses are those of instances, which come and go.
    pub(crate) is_volatile: bool,
}

/// The result of looking up a name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ServiceLookup {
    Service(ServiceDnsData),
    /// A host, by its name.
    Node(Vec<u8>),
    /// An address, by its digits.
    Address(Vec<u8>),
    /// An empty non-terminal: only names below it exist.
    Empty,
    Nothing,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ServiceNames {
    pub(crate) catalogue: Arc<Catalogue>,
    /// This host, from which distance is measured.
    pub(crate) own: Arc<str>,
    /// The datacenter that Consul's clients may write after `service`; `None`: there are no names below `consul`.
    pub(crate) datacenter: Option<String>,
}

/// The instances and the port that a query selects.
#[derive(Clone, Copy, Default)]
struct InstanceFilter<'a> {
    tag: Option<&'a str>,
    id: Option<&'a str>,
    port: Option<&'a str>,
    protocol: Option<PortProtocol>,
    /// The port that SRV records give for an instance that has none; `None` leaves such instances out.
    fallback_port: Option<u16>,
}

/// Whether the labels before `consul` name this datacenter, in the short form or in pairs of value and kind.
fn names_this_datacenter(labels: &[&str], datacenter: &str) -> bool {
    let fits = |pair: &[&str]| pair == [datacenter, "dc"] || matches!(pair, ["default", "ns" | "ap"]);
    labels == [datacenter] || labels.chunks(2).all(fits)
}

/// `_tcp` and `_udp`.
fn protocol(label: &str) -> Option<PortProtocol> {
    match label {
        "_tcp" => Some(PortProtocol::Tcp),
        "_udp" => Some(PortProtocol::Udp),
        _ => None,
    }
}

/// The labels as lower-case text; `None` if one is not valid text.
fn lower_case_labels(labels: &[&[u8]]) -> Option<Vec<String>> {
    labels.iter().map(|label| std::str::from_utf8(label).ok().map(str::to_ascii_lowercase)).collect()
}

impl ServiceNames {
    /// A name below `svc`.
    pub(crate) fn under_svc(&self, labels: &[&[u8]]) -> ServiceLookup {
        let Some(labels) = lower_case_labels(labels) else { return ServiceLookup::Nothing };
        let all = InstanceFilter::default();
        match &labels.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [] => ServiceLookup::Empty,
            [name] if protocol(name).is_some() => ServiceLookup::Empty,
            [name] => self
                .service(name)
                .map_or(ServiceLookup::Nothing, |service| ServiceLookup::Service(self.service_data(service))),
            [first, second] => match (first.strip_prefix('_'), protocol(second), protocol(first)) {
                (Some(name), protocol @ Some(_), _) => self.instances(name, &InstanceFilter { protocol, ..all }),
                // Names of ports are below.
                (_, _, Some(_)) => self.service(second).map_or(ServiceLookup::Nothing, |_| ServiceLookup::Empty),
                _ => self.tagged(second, &[first], all),
            },
            [port, by, name] => match (port.strip_prefix('_'), protocol(by)) {
                (port @ Some(_), protocol @ Some(_)) => self.instances(name, &InstanceFilter { port, protocol, ..all }),
                _ => self.tagged(name, &[port, by], all),
            },
            [tag @ .., name] => self.tagged(name, tag, all),
        }
    }

    /// A name below `ep`.
    pub(crate) fn under_ep(&self, labels: &[&[u8]]) -> ServiceLookup {
        let Some(labels) = lower_case_labels(labels) else { return ServiceLookup::Nothing };
        match &labels.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [] => ServiceLookup::Empty,
            [name] => self.instances(name, &InstanceFilter::default()),
            [id, name] => self.instances(name, &InstanceFilter { id: Some(id), ..InstanceFilter::default() }),
            _ => ServiceLookup::Nothing,
        }
    }

    /// A name below `consul`; `None` if we do not answer for such names.
    pub(crate) fn under_consul(&self, labels: &[&[u8]]) -> Option<ServiceLookup> {
        let datacenter = self.datacenter.as_ref()?;
        let Some(labels) = lower_case_labels(labels) else { return Some(ServiceLookup::Nothing) };
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        // The last label that gives the kind of lookup; an RFC 2782 name gives it by its underscore.
        let is_kind = |label: &&str| ["service", "virtual", "node", "addr"].contains(label) || label.starts_with('_');
        let (asked, place) = labels.split_at(labels.iter().rposition(is_kind).map_or(0, |at| at + 1));
        if !names_this_datacenter(place, datacenter) {
            let is_above = asked.is_empty()
                && matches!(place, ["dc" | "ns" | "ap", rest @ ..] if names_this_datacenter(rest, datacenter));
            return Some(if is_above { ServiceLookup::Empty } else { ServiceLookup::Nothing });
        }
        let all = InstanceFilter { fallback_port: Some(0), ..InstanceFilter::default() };
        let found = match asked {
            [] | ["service" | "virtual" | "node" | "addr"] => ServiceLookup::Empty,
            [tag] | [tag, "service"] if tag.starts_with('_') => ServiceLookup::Empty,
            [name, "service"] => self.instances(name, &all),
            // `_NAME._TAG`, where a protocol is not a tag (RFC 2782 names, as Consul takes them).
            [name, tag] | [name, tag, "service"] if name.starts_with('_') && tag.starts_with('_') => {
                let tag = Some(&tag[1..]).filter(|tag| !["tcp", "udp"].contains(tag));
                self.instances(&name[1..], &InstanceFilter { tag, ..all })
            }
            [tag @ .., name, "service"] => self.tagged(name, tag, all),
            [name, "virtual"] => match self.service(name).filter(|service| !service.vips.is_empty()) {
                Some(service) => ServiceLookup::Service(ServiceDnsData {
                    addresses: virtual_addresses(service),
                    ..ServiceDnsData::default()
                }),
                None => ServiceLookup::Nothing,
            },
            [node, "node"] => ServiceLookup::Node(node.as_bytes().to_vec()),
            [digits, "addr"] => ServiceLookup::Address(digits.as_bytes().to_vec()),
            _ => ServiceLookup::Nothing,
        };
        // Consul answers that a name does not exist if it has no passing instances.
        let has_no_instances =
            matches!(&found, ServiceLookup::Service(record) if record.is_volatile && record.targets.is_empty());
        Some(if has_no_instances { ServiceLookup::Nothing } else { found })
    }

    fn service(&self, name: &str) -> Option<&Arc<CatalogueService>> {
        self.catalogue.services.get(name)
    }

    fn service_data(&self, service: &CatalogueService) -> ServiceDnsData {
        let mut record = self.record(service, &InstanceFilter::default());
        if !service.vips.is_empty() {
            (record.addresses, record.is_volatile) = (virtual_addresses(service), false);
        }
        record
    }

    fn instances(&self, name: &str, filter: &InstanceFilter<'_>) -> ServiceLookup {
        let Some(service) = self.service(name) else { return ServiceLookup::Nothing };
        let is_known = |tag: &str| service.members.iter().any(|it| has_tag(&it.instance, tag));
        let has_id = |id: &str| service.members.iter().any(|it| it.instance.id.eq_ignore_ascii_case(id));
        let has_port = |name: &str| service.ports.iter().any(|port| port.name == name);
        let exists =
            filter.tag.is_none_or(is_known) && filter.id.is_none_or(has_id) && filter.port.is_none_or(has_port);
        if exists { ServiceLookup::Service(self.record(service, filter)) } else { ServiceLookup::Nothing }
    }

    /// The instances with the tag that these labels spell. A suffix of a dotted tag is an empty non-terminal (RFC 8020).
    fn tagged(&self, name: &str, labels: &[&str], filter: InstanceFilter<'_>) -> ServiceLookup {
        let tag = labels.join(".");
        let found = self.instances(name, &InstanceFilter { tag: Some(&tag), ..filter });
        let end = format!(".{tag}");
        let is_above =
            |service: &Arc<CatalogueService>| service.tags().iter().any(|tag| tag.to_ascii_lowercase().ends_with(&end));
        if found == ServiceLookup::Nothing && self.service(name).is_some_and(is_above) {
            ServiceLookup::Empty
        } else {
            found
        }
    }

    fn record(&self, service: &CatalogueService, filter: &InstanceFilter<'_>) -> ServiceDnsData {
        let fits = |port: &&ServicePort| {
            filter.protocol.is_none_or(|protocol| port.protocol == protocol)
                && filter.port.is_none_or(|name| port.name == name)
        };
        // Without a port's name it is the first one.
        let port = service.ports.iter().find(fits);
        let mut found = shares(service, &self.catalogue, &self.own);
        found.retain(|(member, _)| {
            filter.tag.is_none_or(|tag| has_tag(&member.instance, tag))
                && filter.id.is_none_or(|id| member.instance.id.eq_ignore_ascii_case(id))
        });
        let mut addresses: Vec<IpAddr> = found.iter().map(|(member, _)| member.instance.address).collect();
        addresses.dedup();
        let target = |(member, _): &(&crate::catalogue::ServiceMember, u16)| {
            let instance = &member.instance;
            let port =
                port.and_then(|port| service.target(port, instance)).or(Some(instance.port).filter(|it| *it != 0));
            Some(SrvTarget {
                priority: 1,
                weight: instance.weight.saturating_mul(256).max(1),
                port: port.or(filter.fallback_port)?,
                address: instance.address,
            })
        };
        let has_port = port.is_some() || filter.port.is_none() && filter.protocol != Some(PortProtocol::Udp);
        let targets = if has_port { found.iter().filter_map(target).collect() } else { Vec::new() };
        ServiceDnsData { addresses: NameAddresses::of(&addresses), targets, is_volatile: true }
    }
}

/// The usable addresses of a service: those of a family in which it has instances, healthy or not. A service without
/// instances has all of its addresses.
fn virtual_addresses(service: &CatalogueService) -> NameAddresses {
    let has = |ipv4: bool| service.members.iter().any(|member| member.instance.address.is_ipv4() == ipv4);
    let usable = service.vips.iter().copied().filter(|vip| service.members.is_empty() || has(vip.is_ipv4()));
    NameAddresses::of(&usable.collect::<Vec<_>>())
}

fn has_tag(instance: &Instance, tag: &str) -> bool {
    instance.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::tests::{instance, report};
    use overlay_wire::gossip::services::TimedDefinition;
    use overlay_wire::service::{Health, ServiceDefinition, ServiceMode};

    pub(crate) fn names() -> ServiceNames {
        let mut a = report("h1", vec![instance("web", "10.42.1.4", 8080, Health::Passing)]);
        a.instances.push(Instance { tags: vec!["v1".into()], ..instance("web", "10.42.1.5", 8081, Health::Passing) });
        a.instances.push(instance("web", "10.42.1.6", 8080, Health::Critical));
        a.instances.push(instance("sick", "10.42.1.7", 80, Health::Critical));
        a.instances.push(Instance { tags: vec!["v1.2".into()], ..instance("bare", "10.42.1.8", 0, Health::Passing) });
        a.instances.push(instance("db", "fd42::5", 5432, Health::Passing));
        let define = |ports: &[&str], mode| {
            let ports = ports.iter().map(|port| port.parse().unwrap()).collect();
            TimedDefinition {
                at_ms: 1,
                definition: Some(ServiceDefinition { ports, mode, ..ServiceDefinition::default() }),
            }
        };
        a.definitions.insert("web".into(), define(&["http=80:8080"], ServiceMode::Vip));
        a.instances.push(instance("six", "fd42::6", 80, Health::Critical));
        a.definitions.insert("db".into(), define(&["sql=5432"], ServiceMode::Headless));
        a.definitions.insert("idle".into(), define(&["80"], ServiceMode::Vip));
        let ranges = ["10.96.0.0/16", "fd96::/112"].map(|range| range.parse().unwrap());
        let catalogue = Arc::new(Catalogue::new(&[a], &ranges, &Catalogue::default()));
        ServiceNames { catalogue, own: "h1".into(), datacenter: Some("overlay".into()) }
    }

    fn shown(lookup: &ServiceLookup) -> String {
        match lookup {
            ServiceLookup::Service(record) => {
                let kind = if record.is_volatile { "instances" } else { "address" };
                format!(
                    "{kind} {}+{} srv {}",
                    record.addresses.v4.len(),
                    record.addresses.v6.len(),
                    record.targets.len()
                )
            }
            ServiceLookup::Node(name) => format!("node {}", String::from_utf8_lossy(name)),
            ServiceLookup::Address(digits) => format!("address {}", String::from_utf8_lossy(digits)),
            ServiceLookup::Empty => "empty".into(),
            ServiceLookup::Nothing => "nothing".into(),
        }
    }

    #[test]
    fn each_form_of_a_name_is_understood() {
        let names = names();
        let labels = |name: &str| {
            name.split('.').filter(|it| !it.is_empty()).map(|it| it.as_bytes().to_vec()).collect::<Vec<_>>()
        };
        let borrowed = |list: &'static [Vec<u8>]| list.iter().map(Vec::as_slice).collect::<Vec<&[u8]>>();
        let leak = |name: &str| borrowed(Vec::leak(labels(name)));
        for (name, what) in [
            ("", "empty"),
            ("web", "address 1+0 srv 2"),
            ("WEB", "address 1+0 srv 2"),
            ("db", "instances 0+1 srv 1"),
            ("sick", "address 1+0 srv 0"),
            ("six", "address 0+1 srv 0"),
            ("idle", "address 1+1 srv 0"),
            ("none", "nothing"),
            ("v1.web", "instances 1+0 srv 1"),
            ("v2.web", "nothing"),
            ("_tcp", "empty"),
            ("_tcp.web", "empty"),
            ("_web._tcp", "instances 2+0 srv 2"),
            ("_web._udp", "instances 2+0 srv 0"),
            ("_http._tcp.web", "instances 2+0 srv 2"),
            ("_smtp._tcp.web", "nothing"),
            ("a.b.c.web", "nothing"),
            ("v1.2.bare", "instances 1+0 srv 0"),
            ("2.bare", "empty"),
        ] {
            assert_eq!(shown(&names.under_svc(&leak(name))), what, "{name}");
        }
        assert_eq!(shown(&names.under_ep(&leak("web"))), "instances 2+0 srv 2");
        assert_eq!(shown(&names.under_ep(&leak("web-10.web"))), "nothing");
        for (name, what) in [
            ("web.service", "instances 2+0 srv 2"),
            ("web.service.overlay", "instances 2+0 srv 2"),
            ("web.service.dc1", "nothing"),
            ("v1.web.service", "instances 1+0 srv 1"),
            ("_web._tcp.service", "instances 2+0 srv 2"),
            ("_web._v1.service", "instances 1+0 srv 1"),
            ("sick.service", "nothing"),
            ("web.virtual", "address 1+0 srv 0"),
            ("h1.node.overlay", "node h1"),
            ("0a2a0104.addr.overlay", "address 0a2a0104"),
            ("service", "empty"),
            ("web.service.overlay.dc", "instances 2+0 srv 2"),
            ("web.service.default.ns.overlay.dc", "instances 2+0 srv 2"),
            ("web.service.dc1.dc", "nothing"),
            ("web.service.dc", "nothing"),
            ("h1.node.overlay.dc", "node h1"),
            ("overlay.dc", "empty"),
            ("dc", "empty"),
            ("web", "nothing"),
            ("_web._tcp", "instances 2+0 srv 2"),
            ("_web._v1.overlay", "instances 1+0 srv 1"),
            ("_tcp", "empty"),
            ("_tcp.service", "empty"),
            ("bare.service", "instances 1+0 srv 1"),
            ("v1.2.bare.service", "instances 1+0 srv 1"),
            ("2.bare.service", "empty"),
            ("v1.3.bare.service", "nothing"),
        ] {
            assert_eq!(shown(&names.under_consul(&leak(name)).unwrap()), what, "{name}");
        }
        assert!(ServiceNames { datacenter: None, ..names }.under_consul(&leak("web.service")).is_none());
    }

    #[test]
    fn targets_have_the_port_of_their_instance() {
        let ServiceLookup::Service(record) = names().under_svc(&[b"_web", b"_tcp"]) else { panic!("no service") };
        assert_eq!(record.targets.iter().map(|target| target.port).collect::<Vec<_>>(), [8080, 8081]);
    }
}
