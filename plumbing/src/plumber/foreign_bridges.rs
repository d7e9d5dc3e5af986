//! Names of this host's containers, and the way of questions about names to the server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::gossip::names::{ContainerNames, is_label};
use rtnetlink::packet_route::link::InfoKind;

use super::super::error::problem;
use super::super::lease::{Lease, LeaseState};
use super::super::netlink::Link;
use super::super::nft::is_quotable;
use super::super::ports::table::OwnServer;
use super::super::uplinks::outward_bridges;
use super::{Plumber, PlumbingError, Problem, Reconciled, Scope, firewall};

impl Plumber {
    /// Gives an endpoint names; whether that changes anything.
    ///
    /// # Errors
    /// When there is no such endpoint, a name is not acceptable, or the file cannot be written.
    pub fn set_names(&mut self, endpoint: &str, names: &[String]) -> Result<bool, PlumbingError> {
        let unknown = || PlumbingError::EndpointUnknown(endpoint.to_owned());
        let lease = self.journal.live(endpoint).ok_or_else(unknown)?.id;
        self.names.set(lease, names)
    }

    /// The names of this host's containers: those that callers gave, and the endpoint's own where a person chose it.
    #[must_use]
    pub fn names(&self) -> ContainerNames {
        let mut found = ContainerNames::new();
        for lease in self.journal.iter().filter(|lease| lease.state == LeaseState::Committed) {
            for name in self.names.of(lease.id).iter().cloned().chain(own_name(lease)) {
                let addresses = found.entry(name).or_default();
                addresses.extend(self.working_addresses(lease));
                addresses.sort_unstable();
                addresses.dedup();
            }
        }
        found.retain(|_, addresses| !addresses.is_empty());
        found
    }

    /// The addresses of containers that an engine wants without a way to the outside.
    #[must_use]
    pub fn enclosed(&self) -> BTreeSet<IpAddr> {
        self.journal.lives().filter(|lease| lease.internal).flat_map(|lease| lease.addresses.iter().copied()).collect()
    }

    /// Leads what containers ask this host to the servers that listen for it.
    pub async fn set_servers(&mut self, servers: Vec<OwnServer>) {
        self.own_servers = servers;
        self.reconcile(Scope::Routing).await;
    }

    /// Reports a bridge that must not ask for names and that no rule can tell from the others.
    pub(super) fn unnameable_bridge(&self) -> Option<Problem> {
        let name = self.unheard.iter().find(|name| !is_quotable(name))?;
        Some(problem(
            "DNS",
            "containers on the bridges of other engines get no DNS answers",
            format!("the bridge {name:?} must not get any, and nft cannot match its name"),
            "rename that bridge, using only letters, digits and hyphens",
        ))
    }

    /// Finds the bridges from which questions about names are not answered: those by which others than containers come, and those of
    /// other engines' internal networks, for which a name that is passed on would be a way out.
    pub(super) async fn find_unheard(&mut self, scope: Scope, links: &[Link], outcome: &mut Reconciled) {
        let is_bridged = |link: &&Link| link.kind == Some(InfoKind::Bridge) || link.controller.is_some();
        let foreign = links.iter().filter(|link| link.group != self.config.group);
        let bridged: BTreeMap<String, Option<u32>> =
            foreign.filter(is_bridged).map(|link| (link.name.clone(), link.controller)).collect();
        // Routes and rules may be many, and most hosts have no such bridge.
        if bridged == self.bridged && (scope == Scope::Routing || bridged.is_empty()) {
            return;
        }
        match self.kernel.default_links().await {
            Ok(default) => {
                let internal = firewall::internal::bridges();
                // podman's netavark keeps an internal network in by this setting, without any rule.
                let is = |key: &str, value| self.sysctl.get(&format!("net/ipv4/{key}")).as_deref() == Some(value);
                let is_internal = |link: &Link| {
                    let stays = || is(&format!("conf/{}/forwarding", link.name), "0") && is("ip_forward", "1");
                    internal.contains(&link.name) || link.kind == Some(InfoKind::Bridge) && stays()
                };
                let outward = outward_bridges(links, &default);
                let unheard = links.iter().filter(|link| outward.contains(&link.index) || is_internal(link));
                self.unheard = unheard.map(|link| link.name.clone()).collect();
                self.bridged = bridged;
            }
            Err(error) => {
                outcome.problems.push(Problem::from(&error));
                self.unheard.extend(bridged.into_keys());
            }
        }
    }
}

/// Engines make up names of endpoints, people choose them.
fn own_name(lease: &Lease) -> Option<String> {
    let name = lease.name.to_ascii_lowercase();
    (lease.owner.is_none() && is_label(&name)).then_some(name)
}
