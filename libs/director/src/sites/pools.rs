//! The instances that may serve a site.
//!
//! Any member can register an instance of any service, and would then receive decrypted requests. So only instances on the hosts that
//! a site names count.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_control::api::PoolInstance;
use overlay_routes::values::Target;
use overlay_services::Catalogue;
use overlay_services::catalogue::{Member, Presence, Service};
use overlay_wire::service::{OnFail, PortProtocol, ServicePort, UDP_META};

use super::claims::{is_listed, names_of};
use super::ways::Destination;

/// The instances that a site trusts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scope<'a> {
    /// Their hosts; `definers` if empty.
    pub(super) hosts: &'a [String],
    pub(super) definers: &'a BTreeSet<&'a str>,
    /// The hosts that do not count as named.
    pub(super) withheld: &'a BTreeSet<String>,
    /// The name that they must claim.
    pub(super) claim: Option<&'a str>,
}

impl Scope<'_> {
    pub(super) fn words(&self) -> String {
        format!("{}/{}", self.hosts.join(","), self.claim.unwrap_or_default())
    }

    pub(super) fn trusts(&self, host: &str) -> bool {
        if self.hosts.is_empty() { self.definers.contains(host) } else { is_listed(self.hosts, host, self.withheld) }
    }
}

#[derive(Debug, Default)]
pub(super) struct Pool {
    pub(super) instances: Vec<PoolInstance>,
    /// All trusted instances that have the port, whatever their health.
    pub(super) destinations: Vec<Destination>,
    pub(super) has_trusted: bool,
    /// The hosts whose instances are not trusted.
    pub(super) ignored: BTreeSet<Arc<str>>,
    /// The list of hosts that would trust those too; empty if it has all their names already.
    pub(super) wider_hosts: BTreeSet<String>,
    /// The reason why no instance gets requests.
    pub(super) fault: Option<String>,
}

impl Pool {
    pub(super) fn new(catalogue: &Catalogue, target: &Target, scope: Scope<'_>) -> Self {
        let Some(service) = catalogue.services.get(target.service.as_str()) else {
            return Self { fault: Some(format!("there is no service {}", target.service)), ..Self::default() };
        };
        let usable: BTreeSet<*const Member> = service.usable().map(std::ptr::from_ref).collect();
        let claims = |member: &&Member| scope.claim.is_none_or(|claim| names_of(member).any(|name| name == claim));
        let mut pool = Self::default();
        for member in service.members.iter().filter(claims) {
            if !scope.trusts(&member.node) {
                pool.ignored.insert(Arc::clone(&member.node));
                continue;
            }
            let (instance, is_usable) = (&member.instance, usable.contains(&std::ptr::from_ref(member)));
            pool.has_trusted = true;
            let Some(port) = port_of(service, target.port.as_deref(), member) else { continue };
            let (host, id, address) = (Arc::clone(&member.node), instance.id.clone(), (instance.address, port).into());
            pool.destinations.push(Destination { service: target.service.clone(), host, id, address });
            let may_finish = instance.draining || instance.weight == 0 || service.definition.on_fail == OnFail::Keep;
            if is_usable || may_finish && member.presence != Presence::Gone {
                let (host, id, weight) =
                    (member.node.to_string(), instance.id.clone(), if is_usable { instance.weight } else { 0 });
                pool.instances.push(PoolInstance { address, host, id, weight });
            }
        }
        if pool.ignored.iter().any(|host| !scope.hosts.iter().any(|listed| **listed == **host)) {
            let implied = scope.definers.iter().filter(|_| scope.hosts.is_empty()).map(ToString::to_string);
            pool.wider_hosts = implied
                .chain(scope.hosts.iter().cloned())
                .chain(pool.ignored.iter().map(ToString::to_string))
                .collect();
        }
        pool.fault = pool.instances.iter().all(|it| it.weight == 0).then(|| {
            match (!pool.has_trusted, !pool.destinations.is_empty()) {
                (true, _) if pool.ignored.is_empty() => format!("{} has no instance", target.service),
                (true, _) => format!("{} has no instance on a host that the site names", target.service),
                (false, false) => format!(
                    "no instance of {} has {}",
                    target.service,
                    target.port.as_ref().map_or("a TCP port".to_owned(), |it| format!("the port {it}"))
                ),
                (false, true) => format!("{} has no healthy instance", target.service),
            }
        });
        pool
    }
}

/// The instances of a service on all hosts, and the reason if none gets requests.
pub(crate) fn instances_of(catalogue: &Catalogue, target: &Target) -> (Vec<PoolInstance>, Option<String>) {
    let scope = Scope {
        hosts: &[overlay_routes::site::ALL_HOSTS.to_owned()],
        definers: &BTreeSet::new(),
        withheld: &BTreeSet::new(),
        claim: None,
    };
    let Pool { instances, fault, .. } = Pool::new(catalogue, target, scope);
    (instances, fault)
}

/// The port of an instance. Without a wish it is the service's port `http`, or else 80, or else its first.
fn port_of(service: &Service, wanted: Option<&str>, member: &Member) -> Option<u16> {
    // Such a service lists only the lowest ports of all members' instances, which an untrusted one could fill.
    if service.definition.ports.is_empty() {
        let (instance, is_wanted) = (&member.instance, |port: &u16| wanted.is_none_or(|it| it.parse() == Ok(*port)));
        let is_udp = instance.meta.get(UDP_META.0).is_some_and(|it| it == UDP_META.1);
        return Some(instance.port).filter(|port| *port != 0 && !is_udp && is_wanted(port));
    }
    let ports = service.ports.iter().filter(|port| port.protocol != PortProtocol::Udp);
    let target = |port: &ServicePort| service.target(port, &member.instance);
    match wanted {
        Some(wanted) => match ports.clone().find(|port| port.name == wanted || wanted.parse() == Ok(port.port)) {
            Some(port) => target(port),
            None => wanted.parse().ok().filter(|port| ports.clone().any(|known| target(known) == Some(*port))),
        },
        None => target(ports.min_by_key(|port| (port.name != "http", port.port != 80))?),
    }
}
