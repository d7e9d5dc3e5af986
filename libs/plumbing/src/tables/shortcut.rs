//! The nft table `netdev NAME-shortcut`, which lets packets between containers and the TUN bypass the host's IP stack.
//!
//! Between a veth and the TUN, a packet would pass all of the host's hooks, routing rules and routes. For a small
//! packet that costs more than our own work, and the outcome is known: permitted overlay traffic from a container goes
//! into the TUN, and traffic from the TUN for a container goes to its link. So the device's first hook forwards it
//! there directly (`fwd`, nft(8)). Everything else continues into the stack, where the other tables decide: other
//! sources, other destinations, fragments, options, and packets that must be answered with an error.
//!
//! The kernel loads and compares up to four bytes inline, and calls a function for everything else. `nft` also adds a check of the
//! protocol to each rule that names a field. So the rules read fields by their offsets, and try the usual value before any lookup.
//!
//! A saved ruleset must load while our devices are absent. `nft` lists an interface index as a name and refuses a name
//! that it cannot find, so the table has indexes only as plain numbers. `nft` 1.1.3 takes no such number from a map, so
//! each link has a chain of its own. Each also has a chain at its hook, so that one more link leaves the others alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::packet::protocol::{ICMP, TCP, UDP};

use crate::desired::{IpFamily, VethAttachment};
use crate::fail_closed::marks::PASSED;
use crate::nft::{bindings, line, list_of, prefix_set, sources};
use crate::{LearnedRoutes, PlumbingConfig};

// Fields of the IPv4 header (RFC 791, section 3.1), by offset and length in bits.
const FLAGS_AND_OFFSET: &str = "@nh,48,16";
const TTL: &str = "@nh,64,8";
const PROTOCOL: &str = "@nh,72,8";
const SOURCE: &str = "@nh,96,32";
const DESTINATION: &str = "@nh,128,32";
/// The flags and offset of nearly every packet.
const DONT_FRAGMENT: u16 = 0x4000;

/// A field of the IPv6 header (RFC 8200, section 3).
const NEXT_HEADER: &str = "@nh,48,8";
const IPV6_HEADER_BYTES: u32 = 40;

/// The match for anything but version 4 with a header of five words.
const NOT_PLAIN_IPV4: &str = "@nh,0,8 != 0x45";
/// The match for traffic between neighbours, which a promiscuous bridge also passes up.
const FOR_NEIGHBOUR: &str = "meta pkttype != host";
/// The matches for a frame's EtherType. They exclude a VLAN tag, which the TUN would write over the packet's source address.
/// `meta protocol` would not do, because it looks behind the tag.
const UNTAGGED_IPV4: &str = "@ll,96,16 0x0800";
const UNTAGGED_IPV6: &str = "@ll,96,16 0x86dd";

/// A lookup in a set costs about as much as this many comparisons.
const MAX_COMPARISONS: usize = 4;
/// The size of the maps of containers, far above what a host runs. A map with a size gets the kernel's quickest hash table.
const MAX_CONTAINER_ADDRESSES: u32 = 16_384;

/// The information about the host that the script needs.
#[derive(Debug)]
pub struct ShortcutInputs {
    /// Its own addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// The least MTU of any container's link, in bytes.
    pub mtu: u32,
    /// The index of the TUN device.
    pub tun_index: u32,
}

/// The name of the table. A hyphen is in no configured name, so it is nobody else's.
#[must_use]
pub fn table(config: &PlumbingConfig) -> String {
    format!("{}-shortcut", config.nft_table)
}

/// An expression for the device with this index. A hash modulo 1 is 0, and `nft` lists its offset as a number.
fn device(index: u32) -> String {
    format!("device jhash meta length mod 1 seed 0x0 offset {index}")
}

/// The script that installs the table.
#[must_use]
pub fn script(
    config: &PlumbingConfig,
    learned: &LearnedRoutes,
    attachments: &[VethAttachment],
    host: &ShortcutInputs,
) -> String {
    let name = table(config);
    let overlay = || config.pool.iter().chain(&config.own_prefixes).chain(&learned.virtuals);
    // Addresses outside the overlay never match here, and some of them change often.
    let here: Vec<IpAddr> =
        host.addresses.iter().copied().filter(|ip| overlay().any(|prefix| prefix.contains(*ip))).collect();
    // The ports of a bridge share its index, so one of them stands for all.
    let links: BTreeMap<u32, &VethAttachment> =
        attachments.iter().filter_map(|link| Some((link.index?, link))).collect();

    let mut text = String::with_capacity(4096);
    line(&mut text, 0, format_args!("table netdev {name}"));
    line(&mut text, 0, format_args!("delete table netdev {name}"));
    line(&mut text, 0, format_args!("table netdev {name} {{"));
    prefix_set(&mut text, "overlay", overlay().copied());
    for family in IpFamily::ALL {
        sets(&mut text, family, attachments, &here);
    }

    chain(&mut text, "outbound4", &outbound_ipv4(config, host, &here));
    chain(&mut text, "outbound6", &outbound_ipv6(config, host));
    for (index, link) in links {
        chain(&mut text, &format!("to_link{index}"), &to_link(index));
        chain(&mut text, &format!("from_link{index}"), &from_link(link));
    }
    chain(&mut text, "inbound6", &inbound_ipv6(config, host));
    chain(&mut text, "to_containers", &inbound(config, host));
    line(&mut text, 0, format_args!("}}"));
    text
}

/// Writes the host's addresses, the sources that are bound to bridges, and the link of each container.
fn sets(text: &mut String, family: IpFamily, attachments: &[VethAttachment], here: &[IpAddr]) {
    let (version, header) = match family {
        IpFamily::V4 => (4, "ip"),
        IpFamily::V6 => (6, "ip6"),
    };
    let is_of_family = |ip: &IpAddr| IpFamily::of(*ip) == family;

    let own: Vec<String> = here.iter().copied().filter(is_of_family).map(|ip| ip.to_string()).collect();
    line(text, 1, format_args!("set here{version} {{ type ipv{version}_addr;{} }}", list_of(&own)));

    let bridged: Vec<VethAttachment> =
        attachments.iter().filter(|link| link.bridge.is_some() && link.index.is_some()).cloned().collect();
    let bound = list_of(&bindings(&bridged, is_of_family));
    line(text, 1, format_args!("set bound{version} {{ typeof iifname . {header} saddr;{bound} }}"));

    let mut link_entries = Vec::new();
    for link in attachments {
        let Some(index) = link.index else { continue };
        let addresses = link.addresses.iter().copied().filter(is_of_family);
        link_entries.extend(addresses.map(|ip| format!("{ip} : goto to_link{index}")));
    }
    let declaration = format!("type ipv{version}_addr : verdict; size {MAX_CONTAINER_ADDRESSES};");
    line(text, 1, format_args!("map way{version} {{ {declaration}{} }}", list_of(&link_entries)));
}

fn chain(text: &mut String, name: &str, rules: &[String]) {
    line(text, 1, format_args!("chain {name} {{"));
    for rule in rules {
        line(text, 2, format_args!("{rule}"));
    }
    line(text, 1, format_args!("}}"));
}

fn ingress_hook(interface: &str) -> String {
    format!("type filter hook ingress device \"{interface}\" priority 0; policy accept;")
}

/// A rule that leaves the matching packets to the host's IP stack.
fn to_stack(condition: &str, reason: &str) -> String {
    format!("{condition} accept comment \"{reason}\"")
}

/// The rules that pass on the packets whose source is bound to a link.
fn from_link(link: &VethAttachment) -> Vec<String> {
    let mut rules = vec![ingress_hook(link.interface())];
    if link.bridge.is_some() {
        rules.push(format!("{UNTAGGED_IPV4} iifname . ip saddr @bound4 goto outbound4"));
        rules.push(format!("{UNTAGGED_IPV6} iifname . ip6 saddr @bound6 goto outbound6"));
        return rules;
    }

    rules.extend(sources(link).map(|source| match source {
        IpAddr::V4(ip) => format!("{SOURCE} {:#x} {UNTAGGED_IPV4} goto outbound4 comment \"from {ip}\"", ip.to_bits()),
        IpAddr::V6(ip) => format!("{UNTAGGED_IPV6} ip6 saddr {ip} goto outbound6"),
    }));
    rules
}

fn to_link(index: u32) -> [String; 2] {
    ["ip", "ip6"].map(|header| format!("meta mark set {PASSED:#x} fwd {header} to {header} daddr {}", device(index)))
}

/// The rules for IPv4 packets that the stack has to reassemble or answer, in both directions.
fn fragments_and_expired() -> [String; 2] {
    [
        to_stack(&format!("{FLAGS_AND_OFFSET} != {DONT_FRAGMENT:#x} ip frag-off & 0x3fff != 0"), "fragment"),
        to_stack(&format!("{TTL} <= 1"), "no hops left"),
    ]
}

fn outbound_ipv4(config: &PlumbingConfig, host: &ShortcutInputs, here: &[IpAddr]) -> Vec<String> {
    let mut rules = vec![
        to_stack(FOR_NEIGHBOUR, "not for this host"),
        to_stack(NOT_PLAIN_IPV4, "options"),
        to_stack(&format!("{PROTOCOL} != {TCP} {PROTOCOL} != {UDP} {PROTOCOL} != {ICMP}"), "other protocol"),
        to_stack(&outside_overlay(config), "outside the overlay"),
    ];
    rules.extend(fragments_and_expired());
    rules.extend(to_this_host(here));

    // A packet that is too short for the rules above has no port either.
    rules.push(format!("th dport != {} fwd ip to 0.0.0.0 {}", config.listen_port, device(host.tun_index)));
    rules
}

/// The match for IPv4 destinations outside the overlay. Those in the pool need no lookup.
fn outside_overlay(config: &PlumbingConfig) -> String {
    let mut conditions = Vec::new();
    for prefix in &config.pool {
        let IpAddr::V4(network) = prefix.addr() else { continue };
        let mask = !u32::MAX.unbounded_shr(prefix.len().into());
        conditions.push(format!("{DESTINATION} & {mask:#x} != {:#x}", network.to_bits()));
    }

    conditions.push("ip daddr != @overlay4".to_owned());
    conditions.join(" ")
}

/// The rules for packets to the host's own IPv4 addresses.
fn to_this_host(here: &[IpAddr]) -> Vec<String> {
    let mut rules = Vec::new();
    for address in here {
        let IpAddr::V4(ip) = address else { continue };
        if rules.len() == MAX_COMPARISONS {
            return vec![to_stack("ip daddr @here4", "to this host")];
        }
        rules.push(to_stack(&format!("{DESTINATION} {:#x}", ip.to_bits()), &format!("to {ip}")));
    }
    rules
}

fn outbound_ipv6(config: &PlumbingConfig, host: &ShortcutInputs) -> Vec<String> {
    let forward = format!(
        "ip6 hoplimit > 1 th dport != {} ip6 daddr @overlay6 ip6 daddr != @here6 fwd ip6 to :: {}",
        config.listen_port,
        device(host.tun_index)
    );
    vec![to_stack(FOR_NEIGHBOUR, "not for this host"), other_next_header(), forward]
}

fn other_next_header() -> String {
    to_stack(&format!("{NEXT_HEADER} != {TCP} {NEXT_HEADER} != {UDP}"), "other protocol or extension header")
}

/// The rules for packets from the TUN.
///
/// The stack answers packets that are too long for a link. TCP that exceeds the overlay's MTU was joined from segments, whose size
/// the container itself asked for.
fn inbound(config: &PlumbingConfig, host: &ShortcutInputs) -> Vec<String> {
    let mut rules = vec![ingress_hook(&config.interface), format!("{NOT_PLAIN_IPV4} goto inbound6")];
    rules.extend(fragments_and_expired());

    rules.push(to_stack(&format!("{PROTOCOL} != {TCP} ip length > {}", host.mtu), "too long"));
    if host.mtu < config.mtu {
        rules.push(to_stack(&format!("ip length > {} ip length <= {}", host.mtu, config.mtu), "too long"));
    }

    rules.push("ip daddr vmap @way4".to_owned());
    rules
}

/// The same for IPv6, whose length field leaves out the header.
fn inbound_ipv6(config: &PlumbingConfig, host: &ShortcutInputs) -> Vec<String> {
    let link_payload = host.mtu.saturating_sub(IPV6_HEADER_BYTES);
    let overlay_payload = config.mtu.saturating_sub(IPV6_HEADER_BYTES);
    let mut rules = vec![other_next_header()];

    rules.push(to_stack(&format!("{NEXT_HEADER} != {TCP} ip6 length > {link_payload}"), "too long"));
    if host.mtu < config.mtu {
        rules.push(to_stack(&format!("ip6 length > {link_payload} ip6 length <= {overlay_payload}"), "too long"));
    }

    rules.push("ip6 hoplimit > 1 ip6 daddr vmap @way6".to_owned());
    rules
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config;

    fn attachment(number: u16) -> VethAttachment {
        VethAttachment {
            host_ifname: format!("ov{number}"),
            bridge: None,
            index: (number < 500).then_some(u32::from(number) + 10),
            addresses: vec![IpAddr::from([10, 42, (number >> 8) as u8, number as u8])],
            siblings: Vec::new(),
            internal: false,
        }
    }

    fn text(attachments: &[VethAttachment]) -> String {
        let config = config(std::path::Path::new("/nowhere"));
        script(
            &config,
            &LearnedRoutes::default(),
            attachments,
            &ShortcutInputs { addresses: BTreeSet::new(), mtu: 1420, tun_index: 7 },
        )
    }

    #[test]
    fn frames_of_containers_with_a_vlan_tag_go_the_long_way() {
        let bridged = VethAttachment { bridge: Some("ob1".to_owned()), ..attachment(2) };
        let whole = text(&[attachment(1), bridged]);

        let outbound: Vec<&str> = whole.lines().filter(|rule| rule.contains("goto outbound")).collect();
        assert_eq!(outbound.len(), 3, "{whole}");
        assert!(outbound.iter().all(|rule| rule.contains(UNTAGGED_IPV4) || rule.contains(UNTAGGED_IPV6)), "{whole}");
    }

    #[test]
    fn one_more_link_changes_as_much_beside_many_as_beside_few() {
        let attachments: Vec<VethAttachment> = (0..600).map(attachment).collect();
        let changes = |beside: usize| {
            let [before, after] = [beside, beside + 1].map(|count| text(&attachments[..count]));
            crate::nft::parts::difference(&before, &after).unwrap().lines().count()
        };
        assert_eq!(changes(400), changes(1));
        let whole = text(&attachments);
        assert!(!whole.contains("\"ov500\""), "a link that is gone");
        assert_eq!(text(&attachments[500..]), text(&[]));
    }
}
