//! The addresses at which others can reach this host, read from the kernel, and notifications when they change.
//!
//! An interface qualifies if it has an address that the kernel uses towards a member, has a route through a gateway, or
//! is a network card. So container bridges and veths, tunnels and loopback qualify only if packets to members leave
//! through them. A VLAN, a bond or a network card's bridge also qualifies if it has an address in the trusted underlay,
//! because members are meant to meet there even before the first one does. Addresses that are useless to others are
//! excluded: loopback, link-local, the overlay's own, those in duplicate address detection, deprecated ones, and
//! temporary IPv6 addresses (RFC 8981).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::gossip::is_reachable_from_elsewhere;
use overlay_wire::Prefix;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::InfoKind;
use tokio::sync::Notify;

use crate::interfaces::HostInterface;
use crate::netlink::{HostLink, KernelAddress, RouteNetlink};
use crate::watch::{NewLinks, WatchControl, concerns_uplinks, follow_kernel};
use crate::{PlumbingConfig, PlumbingError};

/// The overlay's own links, routes and prefixes, which are never part of the underlay.
#[derive(Debug, Clone)]
pub struct OverlayResources {
    /// The TUN device.
    pub interface: String,
    /// The interface group of the host ends of container veths.
    pub group: u32,
    /// The protocol of the daemon's routes and rules.
    pub route_protocol: u8,
    /// Prefixes of the overlay, and those behind this host.
    pub prefixes: Vec<Prefix>,
}

/// Asks the kernel for this host's addresses.
#[derive(Debug, Clone)]
pub struct UplinkScanner {
    kernel: RouteNetlink,
}

impl UplinkScanner {
    /// Opens a connection in this thread's network namespace; must run inside a tokio runtime.
    ///
    /// # Errors
    /// When netlink cannot be opened.
    pub fn open() -> Result<Self, PlumbingError> {
        Ok(Self { kernel: RouteNetlink::open()? })
    }

    /// The qualifying addresses, including `sources`, IPv4 first. `sources` are the addresses that the kernel uses or
    /// used towards members; `trusted` is the trusted underlay.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn addresses(
        &self,
        sources: &BTreeSet<IpAddr>,
        trusted: &[Prefix],
        ours: &OverlayResources,
    ) -> Result<BTreeSet<IpAddr>, PlumbingError> {
        let links = self.kernel.links().await?;
        let addresses = self.kernel.all_addresses().await?;
        let gateways = self.kernel.gateway_links(ours.route_protocol).await?;
        Ok(counting(&links, &addresses, &gateways, sources, trusted, ours))
    }

    /// The on-link networks of these addresses of this host.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    pub async fn networks(
        &self,
        own: &BTreeSet<IpAddr>,
        ours: &OverlayResources,
    ) -> Result<Vec<Prefix>, PlumbingError> {
        let reached = self.kernel.reached(Some(ours.route_protocol)).await?.into_iter();
        let networks = reached.filter(|it| it.is_on_link).map(|it| it.network);
        Ok(networks.filter(|network| own.iter().any(|address| network.contains(*address))).collect())
    }
}

/// Notifies `changed` whenever links, addresses or routes of the host change; must run inside a tokio runtime.
///
/// # Errors
/// When netlink cannot be opened.
pub fn watch(config: &PlumbingConfig, changed: Arc<Notify>) -> Result<(), PlumbingError> {
    let groups = [
        MulticastGroup::Link,
        MulticastGroup::Ipv4Ifaddr,
        MulticastGroup::Ipv6Ifaddr,
        MulticastGroup::Ipv4Route,
        MulticastGroup::Ipv6Route,
    ];
    let (tables, mut new_links) = (config.tables, NewLinks::new(config.group));
    let notify = move |message: Option<&RouteNetlinkMessage>| {
        if !new_links.is_link_creation(message) && message.is_none_or(|message| concerns_uplinks(message, tables)) {
            changed.notify_one();
        }
        WatchControl::Continue
    };
    follow_kernel(&groups, notify).map_err(PlumbingError::NetlinkSocket)
}

fn counting(
    links: &[HostLink],
    addresses: &[KernelAddress],
    gateways: &BTreeSet<u32>,
    sources: &BTreeSet<IpAddr>,
    trusted: &[Prefix],
    ours: &OverlayResources,
) -> BTreeSet<IpAddr> {
    let bridges = outward_bridges(links, gateways);
    let carries_source = |link: &HostLink| {
        // The bridge of an engine may have an address in a wide prefix, and the same one on every host.
        let leads_out = matches!(link.kind, Some(InfoKind::Vlan | InfoKind::Bond)) || bridges.contains(&link.index);
        let is_trusted = |ip: IpAddr| leads_out && trusted.iter().any(|prefix| prefix.contains(ip));
        let mut own = addresses.iter().filter(|address| address.link == link.index).map(|address| address.ip);
        own.any(|ip| sources.contains(&ip) || is_trusted(ip))
    };
    let uplinks: BTreeSet<u32> = links
        .iter()
        .filter(|link| link.up && link.name != ours.interface && link.group != ours.group)
        .filter(|link| carries_source(link) || gateways.contains(&link.index) || is_nic(link))
        .map(|link| link.index)
        .collect();
    let is_ours = |ip: IpAddr| ours.prefixes.iter().any(|prefix| prefix.contains(ip));
    addresses
        .iter()
        .filter(|address| uplinks.contains(&address.link) && address.is_stable && !is_ours(address.ip))
        .map(|address| address.ip)
        .filter(|ip| is_reachable_from_elsewhere(*ip))
        .collect()
}

/// The cards of a host that is itself a container are veths. No engine gives such a name to a veth's outer end.
fn is_nic(link: &HostLink) -> bool {
    let is_numbered = link.name.strip_prefix("eth").is_some_and(|number| number.parse::<u8>().is_ok());
    HostInterface::from(link).hardware.is_some() || link.kind == Some(InfoKind::Veth) && is_numbered
}

/// Bridges that can carry outside traffic: those with a default route, or with a port that is not a container's link.
pub(super) fn outward_bridges(links: &[HostLink], default: &BTreeSet<u32>) -> BTreeSet<u32> {
    let leads_out = |bridge: u32| {
        let mut ports = links.iter().filter(|port| port.controller == Some(bridge));
        default.contains(&bridge) || ports.any(|port| port.kind != Some(InfoKind::Veth))
    };
    let bridges = links.iter().filter(|link| link.kind == Some(InfoKind::Bridge)).map(|bridge| bridge.index);
    bridges.filter(|bridge| leads_out(*bridge)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: u32 = 0x6f76;

    fn link(index: u32, name: &str, kind: Option<InfoKind>) -> HostLink {
        let hardware = if name == "lo" { vec![0; 6] } else { vec![2, 0, 0, 0, 0, index as u8] };
        HostLink {
            index,
            name: name.into(),
            mtu: 1500,
            up: true,
            carrier: true,
            group: 0,
            txqueuelen: 0,
            kind,
            hardware,
            controller: None,
        }
    }

    fn address(link: u32, ip: &str) -> KernelAddress {
        KernelAddress { link, ip: ip.parse().expect("an address"), is_stable: true }
    }

    fn found(links: &[HostLink], addresses: &[KernelAddress], gateways: &[u32], sources: &[&str]) -> Vec<String> {
        let sources = sources.iter().map(|ip| ip.parse().expect("an address")).collect();
        let prefixes = vec!["10.42.0.0/16".parse().expect("a prefix")];
        let ours = OverlayResources { interface: "overlay0".into(), group: GROUP, route_protocol: 99, prefixes };
        let trusted: [Prefix; 1] = ["203.0.113.0/24".parse().expect("a prefix")];
        let found = counting(links, addresses, &gateways.iter().copied().collect(), &sources, &trusted, &ours);
        found.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn addresses_of_network_cards_count_and_those_of_containers_do_not() {
        let mut container = link(5, "veth5", Some(InfoKind::Veth));
        container.group = GROUP;
        let links = [
            link(1, "lo", None),
            link(2, "eth0", None),
            link(3, "docker0", Some(InfoKind::Bridge)),
            link(4, "overlay0", Some(InfoKind::Tun)),
            container,
        ];
        let addresses = [
            address(1, "127.0.0.1"),
            address(1, "198.51.100.1"),
            address(2, "192.0.2.1"),
            address(2, "2001:db8::1"),
            address(2, "fe80::1"),
            address(2, "169.254.0.5"),
            address(2, "10.42.1.9"),
            address(3, "172.17.0.1"),
            address(4, "10.42.1.1"),
            address(5, "203.0.113.1"),
        ];
        assert_eq!(found(&links, &addresses, &[], &[]), ["192.0.2.1", "2001:db8::1"]);
        // Where packets to members leave from the loopback's address, it counts.
        let all = ["192.0.2.1", "198.51.100.1", "2001:db8::1"];
        assert_eq!(found(&links, &addresses, &[], &["198.51.100.1"]), all);
    }

    #[test]
    fn bridge_or_cable_counts_with_a_gateway_or_a_source_only() {
        let links = [link(2, "br0", Some(InfoKind::Bridge)), link(3, "v0", Some(InfoKind::Veth))];
        let addresses = [address(2, "192.0.2.1"), address(2, "192.0.2.9"), address(3, "198.51.100.1")];
        assert_eq!(found(&links, &addresses, &[], &[]), [] as [&str; 0]);
        assert_eq!(found(&links, &addresses, &[3], &[]), ["198.51.100.1"]);
        assert_eq!(found(&links, &addresses, &[], &["192.0.2.9"]), ["192.0.2.1", "192.0.2.9"]);
        assert_eq!(found(&[link(3, "eth1", Some(InfoKind::Veth))], &addresses, &[], &[]), ["198.51.100.1"]);
    }

    #[test]
    fn what_leads_out_counts_with_an_address_in_the_trusted_underlay() {
        let links = [
            link(2, "eth0.2", Some(InfoKind::Vlan)),
            link(3, "bond0", Some(InfoKind::Bond)),
            link(4, "br0", Some(InfoKind::Bridge)),
            HostLink { controller: Some(4), ..link(5, "eth1", None) },
            link(6, "docker0", Some(InfoKind::Bridge)),
            link(7, "tun0", Some(InfoKind::Tun)),
        ];
        let in_network = |network: &str| {
            let all: Vec<_> = [2, 3, 4, 6, 7].map(|index| address(index, &format!("{network}.{index}"))).to_vec();
            found(&links, &all, &[], &[])
        };
        assert_eq!(in_network("203.0.113"), ["203.0.113.2", "203.0.113.3", "203.0.113.4"]);
        assert_eq!(in_network("198.51.100"), [] as [&str; 0]);
    }

    #[test]
    fn bridge_with_cables_of_containers_alone_leads_nowhere() {
        let port = |index, name, kind, bridge| HostLink { controller: Some(bridge), ..link(index, name, kind) };
        let links = [
            link(2, "docker0", Some(InfoKind::Bridge)),
            port(3, "veth3", Some(InfoKind::Veth), 2),
            link(4, "br-1", Some(InfoKind::Bridge)),
            link(5, "br0", Some(InfoKind::Bridge)),
            port(6, "eth0", None, 5),
            port(7, "veth7", Some(InfoKind::Veth), 5),
            link(8, "virbr0", Some(InfoKind::Bridge)),
            port(9, "vnet0", Some(InfoKind::Tun), 8),
            link(10, "eth1", None),
        ];
        assert_eq!(outward_bridges(&links, &BTreeSet::from([10])), BTreeSet::from([5, 8]));
        assert_eq!(outward_bridges(&links, &BTreeSet::from([2])), BTreeSet::from([2, 5, 8]));
    }

    #[test]
    fn passing_addresses_and_links_that_are_down_do_not_count() {
        let mut down = link(3, "eth1", None);
        down.up = false;
        let passing = KernelAddress { is_stable: false, ..address(2, "2001:db8::77") };
        let addresses = [address(2, "2001:db8::1"), passing, address(3, "192.0.2.1")];
        assert_eq!(found(&[link(2, "eth0", None), down], &addresses, &[], &[]), ["2001:db8::1"]);
    }
}
