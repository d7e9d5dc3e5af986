//! The egress table: local containers that use a gateway, and containers that use this host as theirs.
//!
//! A chosen container leaves only with its egress address. While it has no gateway, and while it is not known
//! whether a container is chosen, its packets to the outside are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::PeerIndex;
use overlay_wire::edge::EgressSpec;

/// The announcer of an egress address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EgressGateway {
    /// This host.
    Here,
    /// A member.
    Peer(PeerIndex),
    /// No announcer is ready for the container.
    Missing,
}

/// An egress route of one container.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EgressRoute {
    /// The name of the rule.
    pub rule: Arc<str>,
    /// The rule's destinations.
    pub exit: Arc<EgressSpec>,
    /// The egress address of the container's family.
    pub address: IpAddr,
    /// Its announcer.
    pub gateway: EgressGateway,
}

/// A rule's egress address in a container's family, if any. An invalid rule covers both families and has no gateway.
#[must_use]
pub fn address_for(exit: &EgressSpec, container: IpAddr) -> Option<IpAddr> {
    let found = exit.addresses.iter().copied().find(|it| it.is_ipv4() == container.is_ipv4());
    found.or_else(|| exit.check().is_err().then_some(container))
}

/// The egress rules, compiled for the packet path.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EgressTable {
    /// The egress routes of each chosen container, in rule order. Remote containers have only those through this host.
    pub chosen: BTreeMap<IpAddr, Vec<EgressRoute>>,
    /// The addresses of this host that no rule chooses; `None` if there are no rules.
    pub unchosen: Option<BTreeSet<IpAddr>>,
    /// The rules' destinations.
    pub exits: Vec<Arc<EgressSpec>>,
    /// The destinations that are always reached directly: the addresses of the cluster's hosts.
    pub direct: BTreeSet<IpAddr>,
}

impl EgressTable {
    /// Whether there are no rules.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.unchosen.is_none()
    }

    /// A container's egress route to a destination outside the cluster; `None` if no rule matches.
    #[must_use]
    pub fn egress_route(&self, container: IpAddr, destination: IpAddr) -> Option<&EgressRoute> {
        let routes = self.chosen.get(&container).filter(|_| !self.direct.contains(&destination))?;
        routes.iter().find(|route| route.exit.covers(destination))
    }

    /// Whether a rule may yet turn out to send a local container's packets to this destination through a gateway.
    #[must_use]
    pub(crate) fn is_undecided(&self, container: IpAddr, destination: IpAddr) -> bool {
        self.unchosen.as_ref().is_some_and(|unchosen| !unchosen.contains(&container))
            && !self.chosen.contains_key(&container)
            && !self.direct.contains(&destination)
            && self.exits.iter().any(|exit| exit.covers(destination) && address_for(exit, container).is_some())
    }

    /// Whether any of a container's egress routes uses this gateway.
    pub(crate) fn leaves_through(&self, container: IpAddr, gateway: EgressGateway) -> bool {
        self.chosen.get(&container).is_some_and(|routes| routes.iter().any(|route| route.gateway == gateway))
    }
}
