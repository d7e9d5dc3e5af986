//! The nft table `inet NAME-services`, as text. It leads NodePorts, external addresses and public addresses to the virtual address of
//! their service, and the daemon chooses the endpoint. Ports are elements of maps, so the number of rules is fixed.
//!
//! Destinations are translated after kube-proxy's chains. The kernel translates a connection once, so whatever kube-proxy has rules for
//! stays its own, and the rest is ours. Neither program needs to know whether the other runs.
//!
//! Sources are translated before kube-proxy's chains, for its connections too, so that every answer passes the filter and then comes
//! back to where the kernel tracks its connection:
//!
//! | from | to | source |
//! | --- | --- | --- |
//! | another engine's bridge | the TUN | the gateway address |
//! | outside | a ClusterIP | kept; the daemon masks it unless `externalTrafficPolicy` is `Local` |
//! | outside | a pod of this node, if kube-proxy asks for no masquerade | kept |
//! | anywhere | a pod of this node, without passing the TUN | the host address |
//! | anywhere else | the TUN | the gateway address (`.3`) |

mod detour;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use overlay_wire::Prefix;
use overlay_wire::kubernetes::ServiceProtocol;

use crate::PlumbingConfig;
use crate::desired::{IpFamily, gateway_address, source_for};
use crate::nft::{FROM_OTHER_ENGINES, dns_bridge_sets, line, list_of, prefix_set};

/// The bit by which kube-proxy marks the packets that it is going to masquerade.
const KUBE_PROXY_MARK: u32 = 0x4000;

/// An address or port to which clients outside the cluster connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExternalPort {
    /// A port at the node's addresses of a family.
    NodePort(IpFamily, u16),
    /// An external address or that of a load balancer.
    Address(SocketAddr),
}

/// The target of an external port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalPortTarget {
    /// A ClusterIP, or a program on this node.
    pub address: SocketAddr,
    /// The clients that may use an [`ExternalPort::Address`]; `None` if all may.
    pub sources: Option<Vec<Prefix>>,
}

/// The external ports of services, for clients outside the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExternalPorts {
    /// Whether this host is not a Kubernetes node, and so has no pods with `hostNetwork`.
    pub is_plain_host: bool,
    /// The ranges that ClusterIPs come from.
    pub service_ranges: Vec<Prefix>,
    /// NodePorts are served at the node's addresses in these ranges.
    pub node_port_ranges: Vec<Prefix>,
    /// Every external port.
    pub entrances: BTreeMap<(ServiceProtocol, ExternalPort), ExternalPortTarget>,
}

impl ExternalPorts {
    /// The protocols, ports and addresses at which a node's Services win over its host ports, as they do with kube-proxy.
    pub(crate) fn taken_ports(&self) -> Vec<(ServiceProtocol, u16, Prefix)> {
        let mut taken = Vec::new();
        for &(protocol, external_port) in self.entrances.keys().filter(|_| !self.is_plain_host) {
            match external_port {
                ExternalPort::Address(at) => taken.push((protocol, at.port(), Prefix::host(at.ip()))),
                ExternalPort::NodePort(family, port) => {
                    taken.extend(
                        widest(&self.node_port_ranges, family).into_iter().map(|range| (protocol, port, range)),
                    );
                }
            }
        }
        taken
    }

    /// The target of a packet for this address. `host_addresses` are those of this node.
    #[must_use]
    pub fn target(&self, protocol: ServiceProtocol, to: SocketAddr, host_addresses: &[IpAddr]) -> Option<SocketAddr> {
        self.destination(protocol, to, host_addresses).map(|destination| destination.address)
    }

    pub(crate) fn destination(
        &self,
        protocol: ServiceProtocol,
        to: SocketAddr,
        host_addresses: &[IpAddr],
    ) -> Option<&ExternalPortTarget> {
        let is_node = host_addresses.contains(&to.ip()) && self.node_port_ranges.iter().any(|it| it.contains(to.ip()));
        let node_port = (is_node || to.ip() == Ipv4Addr::LOCALHOST)
            .then(|| ExternalPort::NodePort(IpFamily::of(to.ip()), to.port()));
        let mut external_ports = [Some(ExternalPort::Address(to)), node_port].into_iter().flatten();
        external_ports.find_map(|external_port| self.entrances.get(&(protocol, external_port)))
    }
}

/// The name of the table. A hyphen is in no configured name, so it is nobody else's.
#[must_use]
pub fn table(config: &PlumbingConfig) -> String {
    format!("{}-services", config.nft_table)
}

/// The whole script that installs the table. All bridges but those in `outward` belong to other engines.
#[must_use]
pub fn script(config: &PlumbingConfig, ports: &ExternalPorts, outward: &BTreeSet<String>) -> String {
    let name = table(config);
    let mut text = String::with_capacity(4096);
    // Adding first makes the deletion succeed on a host that has no such table.
    line(&mut text, 0, format_args!("table inet {name}"));
    line(&mut text, 0, format_args!("delete table inet {name}"));
    line(&mut text, 0, format_args!("table inet {name} {{"));
    prefix_set(&mut text, "pool", config.pool.iter().chain(&config.own_prefixes).copied());
    prefix_set(&mut text, "own", config.own_prefixes.iter().copied());
    prefix_set(&mut text, "cluster_ips", ports.service_ranges.iter().copied());
    prefix_set(&mut text, "node", ports.node_port_ranges.iter().copied());
    dns_bridge_sets(&mut text, outward);
    for family in IpFamily::ALL {
        node_port_map(&mut text, family, ports);
        for protocol in ServiceProtocol::ALL {
            address_map(&mut text, family, protocol, ports);
            source_sets(&mut text, family, protocol, ports);
        }
    }
    let detour = if ports.is_plain_host { Vec::new() } else { detour::lines(config, ports) };
    for content in [detour, destinations(config), sources(config, ports)].concat() {
        line(&mut text, 1, format_args!("{content}"));
    }
    line(&mut text, 0, format_args!("}}"));
    text
}

/// The `nft` names of a family and its address type, and the suffix of our sets for it.
fn family_names(family: IpFamily) -> (&'static str, &'static str, u8) {
    match family {
        IpFamily::V4 => ("ip", "ipv4_addr", 4),
        IpFamily::V6 => ("ip6", "ipv6_addr", 6),
    }
}

fn node_port_map(text: &mut String, family: IpFamily, ports: &ExternalPorts) {
    let mut elements = Vec::new();
    for ((protocol, external_port), ExternalPortTarget { address: to, .. }) in &ports.entrances {
        if let ExternalPort::NodePort(of, port) = *external_port
            && of == family
        {
            elements.push(format!("{} . {port} : {} . {}", protocol.number(), to.ip(), to.port()));
        }
    }

    let (_, address, n) = family_names(family);
    let kind = format!("inet_proto . inet_service : {address} . inet_service");
    line(text, 1, format_args!("map node_ports{n} {{ type {kind};{} }}", list_of(&elements)));
}

/// The targets of external addresses. Each protocol has its own map, because `nft` 0.9.8 refuses a key with more parts than the value.
fn address_map(text: &mut String, family: IpFamily, protocol: ServiceProtocol, ports: &ExternalPorts) {
    let mut elements = Vec::new();
    for ((of, external_port), ExternalPortTarget { address: to, .. }) in &ports.entrances {
        if let ExternalPort::Address(at) = external_port
            && *of == protocol
            && IpFamily::of(at.ip()) == family
        {
            elements.push(format!("{} . {} : {} . {}", at.ip(), at.port(), to.ip(), to.port()));
        }
    }

    let (_, address, n) = family_names(family);
    let name = protocol.name();
    let kind = format!("{address} . inet_service");
    line(text, 1, format_args!("map addresses_{name}{n} {{ type {kind} : {kind};{} }}", list_of(&elements)));
}

/// The addresses that only some clients may use, and those clients. Each protocol has its own sets, because the kernel refuses what
/// `nft` 1.0.6 makes of a protocol in a set with ranges.
fn source_sets(text: &mut String, family: IpFamily, protocol: ServiceProtocol, ports: &ExternalPorts) {
    let (mut restricted, mut allowed) = (Vec::new(), Vec::new());
    for (key, destination) in &ports.entrances {
        let ((of, ExternalPort::Address(at)), Some(sources)) = (key, &destination.sources) else { continue };
        if *of == protocol && IpFamily::of(at.ip()) == family {
            let key = format!("{} . {}", at.ip(), at.port());
            allowed.extend(widest(sources, family).into_iter().map(|range| format!("{key} . {range}")));
            restricted.push(key);
        }
    }
    let (_, address, n) = family_names(family);
    let (name, kind) = (protocol.name(), format!("{address} . inet_service"));
    line(text, 1, format_args!("set restricted_{name}{n} {{ type {kind};{} }}", list_of(&restricted)));
    line(
        text,
        1,
        format_args!("set allowed_{name}{n} {{ type {kind} . {address}; flags interval;{} }}", list_of(&allowed)),
    );
}

/// The ranges of a family that lie in no other one. The kernel refuses elements that overlap.
fn widest(ranges: &[Prefix], family: IpFamily) -> Vec<Prefix> {
    let mut widest: Vec<Prefix> = ranges.iter().filter(|it| IpFamily::of(it.addr()) == family).copied().collect();
    widest.sort_unstable_by_key(|range| (range.addr(), range.len()));
    widest.dedup_by(|range, earlier| earlier.covers(range));
    widest
}

fn destinations(config: &PlumbingConfig) -> Vec<String> {
    let mut lines = vec![
        "chain entrances {".to_owned(),
        "  ip daddr 127.0.0.0/8 return".to_owned(),
        "  ip6 daddr ::1 return".to_owned(),
    ];
    for family in IpFamily::ALL {
        let (ip, _, n) = family_names(family);
        for name in ServiceProtocol::ALL.map(ServiceProtocol::name) {
            let key = format!("{ip} daddr . {name} dport");
            let drop = "counter drop comment \"outside loadBalancerSourceRanges\"";
            lines.push(format!("  {key} @restricted_{name}{n} {key} . {ip} saddr != @allowed_{name}{n} {drop}"));
            lines.push(format!("  dnat {ip} addr . port to {key} map @addresses_{name}{n}"));
        }

        let at_node = format!("meta l4proto {{ 6, 17, 132 }} {ip} daddr @node{n} fib daddr type local");
        lines.push(format!("  {at_node} dnat {ip} addr . port to meta l4proto . th dport map @node_ports{n}"));
    }
    lines.extend([
        "}".to_owned(),
        "chain prerouting {".to_owned(),
        "  type nat hook prerouting priority dstnat + 5; policy accept;".to_owned(),
        // The daemon has translated what pods may use.
        format!("  iifname != \"{}\" jump entrances", config.interface),
        "}".to_owned(),
        "chain output {".to_owned(),
        "  type nat hook output priority -95; policy accept;".to_owned(),
        // Container engines pull from registries in the cluster this way, because they trust loopback without TLS.
        "  meta l4proto { 6, 17, 132 } ip daddr 127.0.0.1 dnat ip addr . port to meta l4proto . th dport map @node_ports4"
            .to_owned(),
        "  jump entrances".to_owned(),
        "}".to_owned(),
    ]);
    lines
}

fn sources(config: &PlumbingConfig, ports: &ExternalPorts) -> Vec<String> {
    let (tun, group) = (&config.interface, config.group);
    let mut lines = vec![
        "chain postrouting {".to_owned(),
        // After published ports, and before the gateway's chain and kube-proxy's.
        "  type nat hook postrouting priority srcnat - 2; policy accept;".to_owned(),
    ];
    for family in IpFamily::ALL {
        let (Some(host), Some(gateway)) = (source_for(config, family), gateway_address(config, family)) else {
            continue;
        };
        let (ip, _, n) = family_names(family);
        let translated = format!("ct status & dnat == dnat {ip} saddr != {host}");
        // A packet of this host has no incoming interface, and so no group to compare.
        let outside =
            format!("{translated} oifname \"{tun}\" iifgroup != {group} iifname != \"{tun}\" {ip} saddr != @pool{n}");
        let keep = format!("snat {ip} to {ip} saddr");
        lines.extend([
            // Docker 28 drops packets for its containers from any interface but their bridge.
            format!("  {outside} {FROM_OTHER_ENGINES} snat {ip} to {gateway} fully-random"),
            format!("  {outside} {ip} daddr @cluster_ips{n} {keep}"),
            format!("  {outside} {ip} daddr @own{n} meta mark & 0x{KUBE_PROXY_MARK:x} == 0 {keep}"),
            format!("  {translated} oifgroup {group} snat {ip} to {host}"),
            format!("  {translated} oifname \"{tun}\" snat {ip} to {gateway} fully-random"),
        ]);
        if !ports.is_plain_host {
            // A pod with hostNetwork may bind its socket to the node's address, which no other host would take from us.
            lines.push(format!("  oifname \"{tun}\" {ip} saddr != @own{n} fib saddr type local snat {ip} to {host}"));
        }
    }
    lines.push("}".to_owned());
    lines
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn script(config: &PlumbingConfig, ports: &ExternalPorts) -> String {
        super::script(config, ports, &BTreeSet::new())
    }
    use crate::nft;
    use crate::nft::elements;
    use crate::tests::config;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn prefixes(all: &[&str]) -> Vec<Prefix> {
        all.iter().map(|it| it.parse().unwrap()).collect()
    }

    /// `node_ports` NodePorts from 30000 on, and a load balancer's address of each family.
    fn ports(node_ports: u16) -> ExternalPorts {
        let open = |address| ExternalPortTarget { address: at(address), sources: None };
        let node_port =
            |port| ((ServiceProtocol::Udp, ExternalPort::NodePort(IpFamily::V4, 30_000 + port)), open("10.96.0.7:80"));
        let mut entrances: BTreeMap<_, _> = (0..node_ports).map(node_port).collect();
        let sources = Some(prefixes(&["198.51.100.7/32", "198.51.100.0/24", "198.51.100.0/24", "2001:db8:7::/48"]));
        for (from, to) in [("203.0.113.1:443", "10.96.0.8:443"), ("[2001:db8:1::1]:443", "[fd00:96::8]:443")] {
            let destination = ExternalPortTarget { sources: sources.clone(), ..open(to) };
            entrances.insert((ServiceProtocol::Tcp, ExternalPort::Address(at(from))), destination);
        }
        let (service_ranges, node_port_ranges) = (prefixes(&["10.96.0.0/12"]), prefixes(&["192.0.2.0/24"]));
        ExternalPorts { is_plain_host: false, service_ranges, node_port_ranges, entrances }
    }

    fn text(node_ports: u16) -> String {
        script(&config(Path::new("/nowhere")), &ports(node_ports))
    }

    #[test]
    fn another_port_is_one_element_and_no_rule() {
        assert_eq!(text(2000).lines().count(), text(0).lines().count());
        assert_eq!(
            elements::difference(&text(2000), &text(2001)).as_deref(),
            Some("add element inet overlay-services node_ports4 { 17 . 32000 : 10.96.0.7 . 80 }\n")
        );
    }

    #[test]
    fn maps_have_as_many_parts_in_the_key_as_in_the_value_for_old_nft() {
        let text = text(1);
        let maps: Vec<&str> = text.lines().filter(|line| line.trim_start().starts_with("map ")).collect();
        assert!(maps.iter().any(|map| map.contains("203.0.113.1 . 443 : 10.96.0.8 . 443")), "{text}");

        for map in maps {
            let (declaration, _) = map.split_once(';').unwrap();
            let (key, value) = declaration.split_once(" : ").unwrap();
            assert_eq!(key.matches(" . ").count(), value.matches(" . ").count(), "{map}");
        }
    }

    #[test]
    fn source_ranges_that_overlap_become_one() {
        assert!(text(0).contains("elements = { 203.0.113.1 . 443 . 198.51.100.0/24 }"), "{}", text(0));
    }

    #[test]
    fn node_port_is_served_at_the_nodes_own_addresses_in_the_ranges() {
        let own = ["192.0.2.1", "172.17.0.1"].map(|it| it.parse().unwrap());
        let target = |to| ports(1).target(ServiceProtocol::Udp, at(to), &own);
        assert_eq!(target("192.0.2.1:30000"), Some(at("10.96.0.7:80")));
        assert_eq!(["192.0.2.2:30000", "172.17.0.1:30000", "192.0.2.1:30001"].map(target), [None; 3]);
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn kernel_takes_the_table() {
        for text in [text(0), text(3), script(&config(Path::new("/nowhere")), &ExternalPorts::default())] {
            let output = nft::run(&["-c", "-f", "-"], &text).unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() || said.contains("Operation not permitted"), "{said}\n{text}");
        }
    }
}
