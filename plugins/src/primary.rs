//! Chooses the primary link of a container that is in several networks, by one rule for all engines.
//!
//! The primary link has the default route, and gets the ports and services that several links ask for. The rule looks only at
//! the links themselves, never at the order in which an engine attached them. It follows the order in which dockerd chooses a
//! container's gateway, because that choice cannot be overruled by a driver.

use std::cmp::Reverse;

use overlay_control::api::{EndpointInfo, NetworkInfo};
use overlay_wire::gossip::networks::DEFAULT_NETWORK;

/// The properties by which links are ranked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LinkRank {
    /// The priority that the user gave it; 0 unless the engine has such a setting.
    pub(crate) priority: i64,
    /// Whether its network has no way to the outside.
    pub(crate) internal: bool,
    /// Whether it is in the network `default`, which has no blocks that routes could name.
    pub(crate) default: bool,
    /// How many address families it has.
    pub(crate) families: usize,
    /// The name of its network.
    pub(crate) network: String,
}

impl LinkRank {
    /// The rank of one of the daemon's endpoints.
    pub(crate) fn of(endpoint: &EndpointInfo, networks: &[NetworkInfo]) -> Self {
        let network = endpoint.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        Self {
            priority: 0,
            internal: networks.iter().any(|known| known.name == network && known.internal),
            default: network == DEFAULT_NETWORK,
            families: endpoint.addresses.len(),
            network: network.to_owned(),
        }
    }

    /// Sorts links so that the primary one comes first.
    pub(crate) fn sort_key(self) -> impl Ord {
        (Reverse(self.priority), self.internal, !self.default, Reverse(self.families), self.network)
    }
}

/// Sorts the links of one container so that the primary one comes first. Links into the same network go by interface name.
pub(crate) fn sort(links: &mut [EndpointInfo], networks: &[NetworkInfo]) {
    links.sort_by_cached_key(|link| (LinkRank::of(link, networks).sort_key(), link.interface.clone()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_of_the_rule_outweighs_all_later_ones() {
        let link = |priority, internal, default, families, network: &str| LinkRank {
            priority,
            internal,
            default,
            families,
            network: network.to_owned(),
        };
        let expected = [
            link(1, true, false, 1, "z"),
            link(0, false, true, 1, "default"),
            link(0, false, false, 2, "y"),
            link(0, false, false, 1, "b"),
            link(0, false, false, 1, "c"),
            link(0, true, false, 2, "a"),
            link(-1, false, true, 2, "default"),
        ];
        let mut found = expected.clone();
        found.reverse();
        found.sort_by_key(|link| link.clone().sort_key());
        assert_eq!(found, expected);
    }
}
