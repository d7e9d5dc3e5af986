//! Checks clients against a site's allow-list, the key `visitors`. The daemon says which addresses the names on it stand for.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::ListedClients;
use overlay_routes::Reason;
use overlay_wire::service::visitor::VisitorEntry;

use super::site::RulePlan;

/// The network through which a client has reached a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientNetwork {
    /// A port of the host, which anybody may reach.
    Host,
    /// The proxy's own overlay address.
    Overlay,
}

/// A client, as far as that decides which sites exist for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SiteClient {
    pub(crate) network: ClientNetwork,
    pub(crate) peer: IpAddr,
    pub(crate) origin: ClientOrigin,
}

/// The sender of a connection's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientOrigin {
    /// The connection's peer itself.
    Peer,
    /// The client that a trusted proxy in front has named.
    Forwarded(IpAddr),
    /// A client that such a proxy will name once the handshake is over.
    Unknown,
}

impl SiteClient {
    /// Whether it is outside the overlay, or counts as such.
    pub(crate) fn is_external(&self) -> bool {
        self.network == ClientNetwork::Host || self.origin != ClientOrigin::Peer
    }

    pub(crate) fn address(&self) -> IpAddr {
        match self.origin {
            ClientOrigin::Forwarded(address) => address,
            ClientOrigin::Peer | ClientOrigin::Unknown => self.peer,
        }
    }
}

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

    /// Whether a client is on a list. No range matches a device, and no forwarded address makes a client a device or a container.
    pub(super) fn is_listed(&self, list: &[VisitorEntry], client: &SiteClient, is_device: bool) -> bool {
        list.iter().any(|visitor| match (visitor, client.origin) {
            (VisitorEntry::Range(_), ClientOrigin::Unknown) => true,
            (VisitorEntry::Range(range), _) => !is_device && range.contains(client.address()),
            (listed_addresses, ClientOrigin::Peer) => {
                self.clients.members.get(listed_addresses).is_some_and(|all| all.contains(&client.peer))
            }
            (_, ClientOrigin::Forwarded(_) | ClientOrigin::Unknown) => false,
        })
    }

    /// Refuses a client that the policy keeps from any instance of a rule.
    pub(super) fn check(&self, peer: IpAddr, plan: &RulePlan) -> Result<(), Reason> {
        let denied = self.clients.denied.get(&peer);
        if denied.is_none() && !self.listed_addresses.contains(&peer) {
            return Ok(());
        }
        plan.check_instances(|instance| {
            self.checked_instances.contains(instance) && denied.is_none_or(|all| !all.contains(instance))
        })
    }
}
