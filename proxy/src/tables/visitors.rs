//! The clients that sites name: the addresses behind the entries of `visitors`, and what the policy lets devices and containers call.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::ListedClients;
use overlay_routes::Reason;
use overlay_wire::service::visitor::VisitorEntry;

use super::site::RulePlan;

#[derive(Debug, Default)]
pub(crate) struct VisitorTable {
    clients: ListedClients,
    /// The addresses of all entries.
    listed_addresses: BTreeSet<IpAddr>,
    /// The instances that the daemon has checked against the policy. A pool gets a new one a moment before these tables are replaced.
    checked_instances: BTreeSet<SocketAddr>,
}

impl VisitorTable {
    pub(super) fn new(clients: ListedClients, instances: impl Iterator<Item = SocketAddr>) -> Self {
        Self {
            listed_addresses: clients.members.values().flatten().copied().collect(),
            checked_instances: instances.collect(),
            clients,
        }
    }

    pub(super) fn is_member(&self, entry: &VisitorEntry, peer: IpAddr) -> bool {
        self.clients.members.get(entry).is_some_and(|all| all.contains(&peer))
    }

    /// Refuses a listed client that a rule of the policy keeps from any instance of a rule.
    pub(super) fn check_listed(&self, peer: IpAddr, plan: &RulePlan) -> Result<(), Reason> {
        let denied = self.clients.denied.get(&peer);
        if denied.is_none() && !self.listed_addresses.contains(&peer) {
            return Ok(());
        }
        plan.check_instances(|instance| {
            self.checked_instances.contains(instance) && denied.is_none_or(|all| !all.contains(instance))
        })
    }

    /// Refuses a container unless it may call every instance of a private site's rule.
    pub(super) fn check_container(&self, peer: IpAddr, plan: &RulePlan) -> Result<(), Reason> {
        match self.clients.containers.callable_by(peer) {
            Some(callable) => plan.check_instances(|instance| callable.contains(instance)),
            None => Ok(()),
        }
    }
}
