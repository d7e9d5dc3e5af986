//! The state that sites and the mesh must reach once the faults have ended.
//!
//! S14: each claimed name has one owner on all hosts. S15: all hosts end a trial as the administrator decided. S17: exactly the
//! wanted proxies run, with the current backends, which their hosts let them reach. S18: exactly the outages are reported.
//! S16 holds at all times, and is checked in `host`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_director::sites::active_definitions;
use overlay_wire::gossip::sites::{EntryKey, SitesEntryKind};

use super::daemon::Daemon;
use super::host::{HttpHost, admits};
use super::proxy::{Backends, ModelProxy, target};
use crate::sim::cast;
use crate::sim::machine::{HostConfig, Machine};
use crate::sim::violation::Broken;

/// The outcome that a scenario expects, worked out without the code under test.
#[derive(Debug, Default)]
pub(crate) struct Expected {
    /// The hosts that should run the proxy for sites. All hosts should run the mesh proxy.
    pub(crate) proxy_hosts: BTreeSet<usize>,
    /// The service that each site, and each service in the mesh, should lead to.
    pub(crate) targets: BTreeMap<EntryKey, String>,
    /// The names that containers claim.
    pub(crate) claimed: BTreeSet<String>,
}

/// A running host, as the referee sees it.
pub(crate) struct Observed<'a> {
    pub(crate) index: usize,
    pub(crate) config: &'a HostConfig,
    pub(crate) machine: &'a Machine,
    pub(crate) http: &'a HttpHost,
    pub(crate) now_ms: u64,
}

impl Observed<'_> {
    /// The service that owns each claimed name here.
    pub(crate) fn owners(&self) -> BTreeMap<String, String> {
        let claimed = self.daemon().plan.list.sites.iter().filter(|site| site.claimed_under.is_some());
        claimed.map(|site| (site.name.clone(), site.to.concat())).collect()
    }

    fn owns(&self, address: IpAddr) -> bool {
        cast::subnet(self.index).contains(address)
    }

    fn daemon(&self) -> &Daemon {
        self.http.daemon.as_ref().expect("the host runs")
    }

    fn broken(&self, invariant: &'static str, what: &str) -> Broken {
        (invariant, format!("h{} {what}", self.index + 1))
    }
}

impl Expected {
    /// Checks that the hosts have reached this outcome.
    pub(crate) fn check(&self, hosts: &[Observed<'_>]) -> Result<(), Broken> {
        let owners = hosts[0].owners();
        for host in hosts {
            self.check_owners(host, &owners)?;
            self.check_definitions(host)?;
        }

        let mut sites = self.backends(SitesEntryKind::Site, hosts);
        sites.extend(owners.into_iter().map(|(name, service)| (name, instances(&service, hosts))));
        let mesh = self.backends(SitesEntryKind::Service, hosts);

        for host in hosts {
            let HttpHost { site_proxy, mesh_proxy, .. } = host.http;
            let wanted_sites = self.proxy_hosts.contains(&host.index).then_some(&sites);
            check_proxy(host, site_proxy, wanted_sites, &host.daemon().site_problems, ProblemCode::ProxyDown)?;
            check_proxy(host, mesh_proxy, Some(&mesh), &host.daemon().mesh_problems, ProblemCode::MeshDown)?;
            check_filters(site_proxy, hosts)?;
        }
        Ok(())
    }

    fn check_owners(&self, host: &Observed<'_>, first: &BTreeMap<String, String>) -> Result<(), Broken> {
        let owners = host.owners();
        if owners.keys().ne(&self.claimed) {
            return Err(host.broken("S14", &format!("has the owners {owners:?} for the names {:?}", self.claimed)));
        }
        if owners != *first {
            return Err(host.broken("S14", &format!("has the owners {owners:?}, and another host {first:?}")));
        }
        Ok(())
    }

    fn check_definitions(&self, host: &Observed<'_>) -> Result<(), Broken> {
        let daemon = host.daemon();
        for (key, expected) in &self.targets {
            let definition = active_definitions(&daemon.definitions, Some(key), host.now_ms).pop();
            let found = definition.and_then(|definition| definition.text).map(|text| target(&text));
            if found.as_ref() != Some(expected) {
                return Err(host.broken("S15", &format!("leads {key:?} to {found:?} instead of {expected}")));
            }
        }

        match daemon.plan.list.sites.iter().find(|site| site.trial_until.is_some()) {
            Some(site) => Err(host.broken("S15", &format!("still has {} on trial", site.name))),
            None => Ok(()),
        }
    }

    fn backends(&self, wanted: SitesEntryKind, hosts: &[Observed<'_>]) -> Backends {
        let targets = self.targets.iter().filter(|((subject, _), _)| *subject == wanted);
        targets.map(|((_, name), service)| (name.clone(), instances(service, hosts))).collect()
    }
}

/// Checks one proxy. `wanted` has its backends if the host should run it.
fn check_proxy(
    host: &Observed<'_>,
    proxy: &ModelProxy,
    wanted: Option<&Backends>,
    problems: &[Problem],
    outage: ProblemCode,
) -> Result<(), Broken> {
    let found = proxy.backends();
    if !proxy.is_broken && found.as_ref() != wanted {
        return Err(host.broken("S17", &format!("has a proxy with {found:?} instead of {wanted:?}")));
    }

    let is_down = wanted.is_some() && proxy.is_broken;
    let is_reported = problems.iter().any(|problem| problem.code == outage.name());
    if is_down != is_reported {
        let verb = if is_reported { "wrongly reports" } else { "does not report" };
        return Err(host.broken("S18", &format!("{verb} {}", outage.name())));
    }
    Ok(())
}

/// Checks that the hosts at both ends admit a proxy to its backends.
fn check_filters(proxy: &ModelProxy, hosts: &[Observed<'_>]) -> Result<(), Broken> {
    for backend in proxy.backends().into_iter().flat_map(Backends::into_values).flatten() {
        let mut ends = hosts.iter().filter(|host| host.owns(proxy.address) || host.owns(backend.ip()));
        if let Some(host) = ends.find(|host| !admits(host.machine, proxy.address, backend)) {
            return Err(host.broken("S17", &format!("does not admit the proxy at {} to {backend}", proxy.address)));
        }
    }
    Ok(())
}

fn instances(service: &str, hosts: &[Observed<'_>]) -> BTreeSet<SocketAddr> {
    let all = hosts.iter().flat_map(|host| host.config.instances.values());
    let of_service = all.filter(|instance| instance.service == service);
    of_service.map(|instance| SocketAddr::new(instance.address, instance.port)).collect()
}
