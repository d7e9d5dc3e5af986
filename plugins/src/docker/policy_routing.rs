//! The routes of a container whose default route belongs to another network, such as one of Docker's bridges.
//!
//! dockerd refuses to connect a network whose address is covered by a route of the main table. So the host's own prefix, with the
//! daemon, the proxy and devices, can have no route there. Instead, two rules come between the main table's specific routes and its
//! default route: packets from an overlay address leave by that address's link, and those for the overlay by the best link.

use std::io;
use std::net::IpAddr;

use overlay_wire::Prefix;

use crate::netlink::{IpRuleSelector, MAIN_TABLE, NamespaceChange, NamespaceRoute, RtnetlinkClient, everything};

/// The priority of the first rule. It is just ahead of the main table's, so that the rules of a VPN client in the container win.
const RULE_PRIORITY: u32 = 32_700;
/// The table of the best link. The others follow.
const FIRST_TABLE: u32 = 4242;

/// One overlay link of the container, in one family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LinkAddress {
    pub(super) address: IpAddr,
    pub(super) gateway: IpAddr,
}

/// The rules and routes that a container was given.
#[derive(Debug, Default)]
pub(super) struct InstalledRoutes(Vec<NamespaceChange>);

impl InstalledRoutes {
    /// Brings a container up to date. `link_addresses` has the best first, and `overlay` the pool and the ranges of services.
    /// Returns whether dockerd has set all the links up.
    pub(super) fn update(
        &mut self,
        kernel: &RtnetlinkClient,
        link_addresses: &[LinkAddress],
        overlay: &[Prefix],
    ) -> io::Result<bool> {
        let routes = kernel.routes(MAIN_TABLE)?;
        let desired = plan(&routes, link_addresses, overlay);
        if desired != self.0 {
            let removals = self.0.iter().chain(&desired).filter_map(|change| match change {
                NamespaceChange::AddRule { selector, table, .. } if *table != MAIN_TABLE => {
                    Some(NamespaceChange::RemoveRules { family_of: selector.family_of(), table: *table })
                }
                _ => None,
            });
            let removals: Vec<NamespaceChange> = removals.collect();
            self.0.clear();
            for change in removals.iter().chain(&desired) {
                match kernel.apply(change) {
                    Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                    _ => {}
                }
            }
            self.0 = desired;
        }
        Ok(link_addresses.iter().all(|link_address| interface_of(&routes, link_address).is_some()))
    }
}

/// The interface of a link, which is known from dockerd's route to its gateway.
fn interface_of<'a>(routes: &'a [NamespaceRoute], link_address: &LinkAddress) -> Option<&'a String> {
    routes.iter().find(|route| route.to == Prefix::host(link_address.gateway)).map(|route| &route.interface)
}

fn plan(routes: &[NamespaceRoute], link_addresses: &[LinkAddress], overlay: &[Prefix]) -> Vec<NamespaceChange> {
    let mut changes = Vec::new();
    for is_ipv4 in [true, false] {
        let link_addresses = link_addresses.iter().filter(|link_address| link_address.address.is_ipv4() == is_ipv4);
        let links: Vec<(&LinkAddress, &String)> = link_addresses
            .filter_map(|link_address| Some((link_address, interface_of(routes, link_address)?)))
            .collect();
        let is_ours = |route: &NamespaceRoute| links.iter().any(|(_, interface)| **interface == route.interface);
        if links.is_empty() || routes.iter().filter(|route| route.to == everything(is_ipv4)).all(is_ours) {
            continue;
        }

        let rule =
            |selector, table, place: u32| NamespaceChange::AddRule { selector, table, priority: RULE_PRIORITY + place };
        changes.push(rule(IpRuleSelector::Specific(everything(is_ipv4).addr()), MAIN_TABLE, 0));
        for ((link_address, interface), table) in links.iter().zip(FIRST_TABLE..) {
            let direct = NamespaceRoute::direct(everything(is_ipv4), (*interface).clone());
            changes.push(NamespaceChange::ReplaceRoute(NamespaceRoute {
                gateway: Some(link_address.gateway),
                table,
                ..direct
            }));
            changes.push(rule(IpRuleSelector::From(link_address.address), table, 1));
        }
        let ranges = overlay.iter().filter(|range| range.is_ipv4() == is_ipv4);
        changes.extend(ranges.map(|range| rule(IpRuleSelector::To(*range), FIRST_TABLE, 2)));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(default_by: &str) -> Vec<String> {
        let route = |to: &str, interface: &str| NamespaceRoute::direct(to.parse().unwrap(), interface.to_owned());
        let routes = [route("0.0.0.0/0", default_by), route("172.18.0.0/16", "eth0"), route("10.42.1.4/32", "eth1")];
        let link_address =
            LinkAddress { address: "10.42.1.224".parse().unwrap(), gateway: "10.42.1.4".parse().unwrap() };
        let overlay = ["10.42.0.0/16", "fd42::/48"].map(|range| range.parse().unwrap());
        plan(&routes, &[link_address], &overlay).iter().map(NamespaceChange::to_string).collect()
    }

    #[test]
    fn only_a_container_with_another_default_route_gets_rules() {
        let desired = [
            "-4 rule add suppress_prefixlength 0 table 254 priority 32700",
            "route replace 0.0.0.0/0 via 10.42.1.4 dev eth1 onlink table 4242",
            "-4 rule add from 10.42.1.224 table 4242 priority 32701",
            "-4 rule add to 10.42.0.0/16 table 4242 priority 32702",
        ];
        assert_eq!(planned("eth0"), desired);
        assert!(planned("eth1").is_empty());
    }
}
