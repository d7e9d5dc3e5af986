//! The host's own networks, which the overlay's ranges must not overlap.
//!
//! Traffic from the host to such a range goes into the overlay, and traffic from outside to an address in it is
//! dropped. A range that contains one of the host's networks would therefore cut the host off from that network, and
//! from any administrator in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use overlay_wire::Prefix;

use crate::netlink::{HostLink, KernelAddress, RouteNetlink, RoutedNetwork};
use crate::{PlumbingError, flannel};

/// A network, or one address, of the host.
#[derive(Debug, Clone, PartialEq, Eq)]
struct HostNetwork {
    interface: String,
    network: Prefix,
    /// Whether the addresses are on-link or the host's own. No range may then be cut out of it.
    is_whole: bool,
}

/// The host's networks, except those of the overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetworks {
    networks: Vec<HostNetwork>,
    addresses: Vec<IpAddr>,
}

impl HostNetworks {
    /// Asks the kernel; must run inside a tokio runtime. The device `tun` and links of the group `group` are the overlay's, also
    /// those that an earlier run has left.
    ///
    /// # Errors
    /// When it cannot be asked.
    pub async fn now(tun: &str, group: u32) -> Result<Self, PlumbingError> {
        Self::read(&RouteNetlink::open()?, tun, group, None).await
    }

    /// As [`Self::now`], over a connection that is open; `ours` is the protocol of the daemon's rules.
    pub(super) async fn read(
        kernel: &RouteNetlink,
        tun: &str,
        group: u32,
        ours: Option<u8>,
    ) -> Result<Self, PlumbingError> {
        let mut links = kernel.links().await?;
        links.retain(|link| link.name != tun && link.group != group);
        Ok(Self::of(&links, &kernel.all_addresses().await?, &kernel.reached(ours).await?))
    }

    fn of(links: &[HostLink], addresses: &[KernelAddress], reached: &[RoutedNetwork]) -> Self {
        let of_link = |link: &HostLink| {
            let (index, interface) = (link.index, link.name.clone());
            let own = addresses.iter().filter(move |address| address.link == index);
            let own = own.map(|address| (Prefix::host(address.ip), true));
            let others = reached.iter().filter(move |reached| reached.link == index);
            let gateways: BTreeSet<IpAddr> = others.clone().filter_map(|reached| reached.gateway).collect();
            own.chain(others.map(|reached| (reached.network, reached.is_on_link)))
                .chain(gateways.into_iter().map(|gateway| (Prefix::host(gateway), true)))
                .map(move |(network, is_whole)| HostNetwork { interface: interface.clone(), network, is_whole })
        };
        let is_on_a_link = |address: &&KernelAddress| links.iter().any(|link| link.index == address.link);
        let own = addresses.iter().filter(is_on_a_link).map(|address| address.ip);
        let is_link_local = |address: &IpAddr| matches!(address, IpAddr::V4(v4) if v4.is_link_local());
        let own: BTreeSet<IpAddr> = own.filter(|it| !Prefix::host(*it).is_reserved() || is_link_local(it)).collect();
        Self {
            networks: links.iter().filter(|link| link.up).flat_map(of_link).collect(),
            addresses: own.into_iter().collect(),
        }
    }

    /// Leaves out flannel's tunnels. They have addresses and routes in the pool for as long as a cluster is moving over from it.
    #[must_use]
    pub fn without_flannel(mut self) -> Self {
        self.networks.retain(|one| !one.interface.starts_with(flannel::LINK_STEM));
        self
    }

    /// Leaves out the host's single addresses in these ranges. A DNS cache on a node takes the address of the cluster's DNS Service.
    pub(super) fn forget_addresses_in(&mut self, ranges: &[Prefix]) {
        let is_own = |network: &Prefix| network.is_host() && self.addresses.contains(&network.addr());
        self.networks.retain(|one| !(is_own(&one.network) && ranges.iter().any(|range| range.covers(&one.network))));
    }

    /// The host's addresses, without loopback ones and IPv6's link-local ones.
    pub(super) fn addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    /// Those of them on the interfaces that are up, each with its interface.
    pub(super) fn live_addresses(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        let is_own =
            |one: &&HostNetwork| one.network.is_host() && self.addresses.binary_search(&one.network.addr()).is_ok();
        self.networks.iter().filter(is_own).map(|one| (one.network.addr(), one.interface.as_str()))
    }

    /// The networks that no peer's prefix may take over, each with its interface. A default route is not a network.
    pub(super) fn own(&self) -> impl Iterator<Item = (Prefix, &str)> {
        let own = self.networks.iter().filter(|one| !one.network.is_default_route() && !one.network.is_reserved());
        own.map(|one| (one.network, one.interface.as_str()))
    }

    /// Describes the networks that a range overlaps, as in `10.0.1.5 on eth0`. A route that is wider than the range does not count.
    pub fn overlap(&self, range: &Prefix) -> Option<String> {
        let is_hit = |one: &&HostNetwork| range.covers(&one.network) || one.is_whole && one.network.covers(range);
        let mut found: BTreeMap<&str, &HostNetwork> = BTreeMap::new();
        for one in self.networks.iter().filter(is_hit) {
            // Addresses come first, and one entry per interface is enough.
            found.entry(&one.interface).or_insert(one);
        }
        let described = found.values().map(ToString::to_string);
        (!found.is_empty()).then(|| described.collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Display for HostNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.network.is_host() {
            write!(f, "{} on {}", self.network.addr(), self.interface)
        } else {
            write!(f, "{} on {}", self.network, self.interface)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(index: u32, name: &str) -> HostLink {
        HostLink {
            index,
            name: name.into(),
            mtu: 1500,
            up: true,
            carrier: true,
            group: 0,
            txqueuelen: 0,
            kind: None,
            hardware: Vec::new(),
            controller: None,
        }
    }

    fn prefix(text: &str) -> Prefix {
        text.parse().expect("a prefix")
    }

    fn address(link: u32, ip: &str) -> KernelAddress {
        KernelAddress { link, ip: ip.parse().expect("an address"), is_stable: true }
    }

    #[test]
    fn move_from_flannel_excuses_its_tunnel_and_not_its_bridge() {
        let links = [link(1, "flannel.1"), link(2, "cni0")];
        let networks = HostNetworks::of(&links, &[address(1, "10.244.1.0"), address(2, "10.244.1.1")], &[]);
        let pool = prefix("10.244.0.0/16");
        assert_eq!(networks.overlap(&pool).as_deref(), Some("10.244.1.1 on cni0, 10.244.1.0 on flannel.1"));
        assert_eq!(networks.without_flannel().overlap(&pool).as_deref(), Some("10.244.1.1 on cni0"));
    }

    #[test]
    fn range_with_an_address_or_a_network_of_the_host_is_named_with_its_interface() {
        let links = [link(1, "lo"), link(2, "eth0"), link(3, "wg0"), HostLink { up: false, ..link(4, "old0") }];
        let addresses = [
            address(1, "127.0.0.1"),
            address(2, "10.0.1.5"),
            address(2, "fd00:1::5"),
            address(3, "192.168.9.2"),
            address(4, "172.16.0.1"),
        ];
        let reached =
            |link, network, is_on_link| RoutedNetwork { link, network: prefix(network), gateway: None, is_on_link };
        let reached = [
            reached(2, "0.0.0.0/0", false),
            reached(2, "10.0.0.0/15", true),
            reached(2, "fd00:1::/64", true),
            reached(3, "10.64.0.0/10", false),
            reached(3, "192.0.2.0/24", false),
        ];
        let networks = HostNetworks::of(&links, &addresses, &reached);
        let described = |range: &str| networks.overlap(&prefix(range));
        assert_eq!(described("10.0.0.0/8").as_deref(), Some("10.0.1.5 on eth0, 10.64.0.0/10 on wg0"));
        assert_eq!(
            described("10.1.0.0/16").as_deref(),
            Some("10.0.0.0/15 on eth0"),
            "neighbours may be anywhere in it"
        );
        assert_eq!(described("fd00:1::/48").as_deref(), Some("fd00:1::5 on eth0"));
        assert_eq!(described("192.0.0.0/16").as_deref(), Some("192.0.2.0/24 on wg0"));
        for free in ["10.42.0.0/16", "10.96.0.0/16", "172.16.0.0/12", "fd42::/48"] {
            assert_eq!(described(free), None, "{free}");
        }
    }
}
