//! The instances that may serve a site.
//!
//! Any member can register an instance of any service, and would then receive decrypted requests. So only instances on the hosts that
//! a site names count.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ptr::from_ref;
use std::sync::Arc;

use overlay_control::api::{PoolInstance, PoolShares};
use overlay_routes::values::RuleTarget;
use overlay_services::Catalogue;
use overlay_services::catalogue::{CatalogueService, ServiceMember};
use overlay_services::lifecycle::{InstancePhase, phases};
use overlay_services::locality::shares_among;
use overlay_wire::ShellWord;
use overlay_wire::service::{Health, LocalityMode, PortProtocol, ServicePort, UDP_META};

use super::backend_access::BackendAddress;
use super::claims::{is_listed, names_of};

/// The longest cause that is taken from another host.
const MAX_CAUSE_CHARS: usize = 200;
/// The next step for an instance that its host reports as unhealthy.
pub(super) const INSTANCE_ADVICE: &str = "have its server listen on 0.0.0.0 at that port, or correct the label \
    overlay.service.port or the health check; `overlayctl check list` on its host shows the checks";

/// The instances that a site trusts.
#[derive(Debug, Clone, Copy)]
pub(super) struct TrustScope<'a> {
    /// Their hosts; `definers` if empty.
    pub(super) hosts: &'a [String],
    pub(super) definers: &'a BTreeSet<&'a str>,
    /// The hosts that do not count as named.
    pub(super) withheld: &'a BTreeSet<String>,
    /// The name that they must claim.
    pub(super) claim: Option<&'a str>,
}

impl TrustScope<'_> {
    pub(super) fn describe(&self) -> String {
        format!("{}/{}", self.hosts.join(","), self.claim.unwrap_or_default())
    }

    pub(super) fn trusts(&self, host: &str) -> bool {
        if self.hosts.is_empty() { self.definers.contains(host) } else { is_listed(self.hosts, host, self.withheld) }
    }
}

#[derive(Debug, Default)]
pub(crate) struct SitePool {
    /// The instances that have not ended, those with a share first.
    pub(crate) instances: Vec<PoolInstance>,
    /// Their shares, if those differ from their weights.
    pub(crate) shares: Option<PoolShares>,
    /// Whether distant instances serve despite a strict locality, because no near one does.
    pub(super) exceeds_locality: bool,
    /// All trusted instances that have the port, whatever their health.
    pub(super) destinations: Vec<BackendAddress>,
    pub(super) has_trusted: bool,
    /// The hosts whose instances are not trusted.
    pub(super) ignored: BTreeSet<Arc<str>>,
    /// The list of hosts that would trust those too; empty if it has all their names already.
    pub(super) wider_hosts: BTreeSet<String>,
    /// The reason why no instance serves.
    pub(crate) fault: Option<String>,
    /// The faults that leave it with instances.
    pub(super) notes: Vec<String>,
    /// The cause for one unhealthy instance on each host that has published one.
    pub(super) causes: BTreeMap<Arc<str>, String>,
}

/// A trusted instance that has the requested port.
struct PoolCandidate<'a> {
    member: &'a ServiceMember,
    phase: InstancePhase,
    address: SocketAddr,
}

impl SitePool {
    /// The pool of the proxy on the host `own`.
    pub(super) fn new(catalogue: &Catalogue, target: &RuleTarget, scope: TrustScope<'_>, own: &str) -> Self {
        Self::from_subset(catalogue, target, scope, own, |_| true)
    }

    /// The same, of only some instances.
    pub(super) fn from_subset(
        catalogue: &Catalogue,
        target: &RuleTarget,
        scope: TrustScope<'_>,
        own: &str,
        is_selected: impl Fn(&ServiceMember) -> bool,
    ) -> Self {
        let Some(service) = catalogue.services.get(target.service.as_str()) else {
            let mut fault = format!("there is no service {}", target.service);
            if target.service == "localhost" {
                fault = format!("{fault}; a site reaches a host's loopback at http://{target}");
            }
            return Self { fault: Some(fault), ..Self::default() };
        };
        let claims =
            |member: &ServiceMember| scope.claim.is_none_or(|claim| names_of(member).any(|name| name == claim));

        let mut pool = Self::default();
        let mut candidates = Vec::new();
        for (member, phase) in phases(service, catalogue).filter(|(member, _)| claims(member) && is_selected(member)) {
            if !scope.trusts(&member.node) {
                pool.ignored.insert(Arc::clone(&member.node));
                continue;
            }
            pool.has_trusted = true;

            let Some(port) = port_of(service, target.port.as_deref(), member) else { continue };
            let address = SocketAddr::new(member.instance.address, port);
            pool.destinations.push(BackendAddress {
                service: target.service.clone(),
                host: member.node.to_string(),
                id: member.instance.id.clone(),
                address,
                is_local: false,
            });
            candidates.push(PoolCandidate { member, phase, address });
            if let Some(cause) = member.cause() {
                let cause = cause.chars().filter(|letter| !letter.is_control()).take(MAX_CAUSE_CHARS).collect();
                pool.causes.entry(Arc::clone(&member.node)).or_insert(cause);
            }
        }

        let is_served = candidates.iter().any(|candidate| candidate.phase == InstancePhase::Serving);
        if is_served {
            pool.add_instances(&candidates, InstancePhase::Serving);
            pool.add_shares(&candidates, service, catalogue, own);
        } else {
            // Requests wait for a host that may be restarting.
            pool.add_instances(&candidates, InstancePhase::Away);
        }

        if pool.ignored.iter().any(|host| !scope.hosts.iter().any(|listed| **listed == **host)) {
            let implied = scope.definers.iter().filter(|_| scope.hosts.is_empty()).map(ToString::to_string);
            pool.wider_hosts = implied
                .chain(scope.hosts.iter().cloned())
                .chain(pool.ignored.iter().map(ToString::to_string))
                .collect();
        }
        let cause = pool.cause(own);
        if is_served {
            pool.notes
                .extend(cause.iter().map(|cause| format!("an instance of {} is unhealthy {cause}", target.service)));
        }
        pool.fault = (!is_served).then(|| match (!pool.has_trusted, !pool.destinations.is_empty()) {
            (true, _) if pool.ignored.is_empty() => format!("{} has no instance", target.service),
            (true, _) => format!("{} has no instance on a host that the site names", target.service),
            (false, false) => format!(
                "no instance of {} has {}",
                target.service,
                target.port.as_ref().map_or("a TCP port".to_owned(), |it| format!("the port {it}"))
            ),
            (false, true) => match cause {
                Some(cause) => format!("{} has no healthy instance; {cause}", target.service),
                None => format!("{} has no healthy instance", target.service),
            },
        });
        pool
    }

    /// One cause with its host. That of the host `own` is preferred.
    fn cause(&self, own: &str) -> Option<String> {
        let (host, cause) = self.causes.get_key_value(own).or_else(|| self.causes.first_key_value())?;
        Some(format!("on {host}: {cause}"))
    }

    /// Adds the candidates that have not ended. Only those in the `chosen` phase get new requests.
    fn add_instances(&mut self, candidates: &[PoolCandidate<'_>], chosen: InstancePhase) {
        for PoolCandidate { member, phase, address } in
            candidates.iter().filter(|candidate| candidate.phase != InstancePhase::Ended)
        {
            self.instances.push(PoolInstance {
                address: *address,
                host: member.node.to_string(),
                id: member.instance.id.clone(),
                weight: if *phase == chosen { member.instance.weight } else { 0 },
                relay: None,
            });
        }
    }

    /// Divides requests as the packet path divides connections.
    fn add_shares(
        &mut self,
        candidates: &[PoolCandidate<'_>],
        service: &CatalogueService,
        catalogue: &Catalogue,
        own: &str,
    ) {
        let has_warning = candidates.iter().any(|candidate| candidate.member.health() == Health::Warning);
        if service.definition.locality.mode == LocalityMode::Off && !has_warning {
            return;
        }

        let addresses: BTreeMap<*const ServiceMember, SocketAddr> =
            candidates.iter().map(|candidate| (from_ref(candidate.member), candidate.address)).collect();
        let chosen = shares_among(service, catalogue, own, |member| addresses.contains_key(&from_ref(member)));
        if chosen.is_empty() {
            self.exceeds_locality = true;
            return;
        }

        let shares: PoolShares =
            chosen.into_iter().map(|(member, share)| (addresses[&from_ref(member)], share)).collect();
        self.instances.sort_by_key(|instance| !shares.contains_key(&instance.address));
        self.shares = Some(shares);
    }
}

/// Returns the next step for a site whose target has no instance.
pub(super) fn advice(site: &str, target: &RuleTarget, pool: &SitePool) -> String {
    if !pool.causes.is_empty() {
        return INSTANCE_ADVICE.to_owned();
    }
    if target.is_url() {
        return format!(
            "fix that on this host, or change the URL, which `overlayctl site show {}` shows",
            ShellWord(&site)
        );
    }
    format!(
        "see `overlayctl site show {}` and `overlayctl service show {}`",
        ShellWord(&site),
        ShellWord(&target.service)
    )
}

/// The pool of a service's instances on all hosts, for the proxy on the host `own`.
pub(crate) fn pool_of(catalogue: &Catalogue, target: &RuleTarget, own: &str) -> SitePool {
    let scope = TrustScope {
        hosts: &[overlay_routes::site::ALL_HOSTS.to_owned()],
        definers: &BTreeSet::new(),
        withheld: &BTreeSet::new(),
        claim: None,
    };
    SitePool::new(catalogue, target, scope, own)
}

/// The port of an instance. Unless one is requested, it is the service's port `http`, or else 80, or else its first.
fn port_of(service: &CatalogueService, requested: Option<&str>, member: &ServiceMember) -> Option<u16> {
    // Such a service lists only the lowest ports of all members' instances, which an untrusted one could fill.
    if service.definition.ports.is_empty() {
        let (instance, is_selected) =
            (&member.instance, |port: &u16| requested.is_none_or(|it| it.parse() == Ok(*port)));
        let is_udp = instance.meta.get(UDP_META.0).is_some_and(|it| it == UDP_META.1);
        return Some(instance.port).filter(|port| *port != 0 && !is_udp && is_selected(port));
    }
    let ports = service.ports.iter().filter(|port| port.protocol != PortProtocol::Udp);
    let target = |port: &ServicePort| service.target(port, &member.instance);
    match requested {
        Some(requested) => {
            match ports.clone().find(|port| port.name == requested || requested.parse() == Ok(port.port)) {
                Some(port) => target(port),
                None => requested.parse().ok().filter(|port| ports.clone().any(|known| target(known) == Some(*port))),
            }
        }
        None => target(ports.min_by_key(|port| (port.name != "http", port.port != 80))?),
    }
}
