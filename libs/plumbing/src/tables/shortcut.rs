//! The nft table `netdev NAME-shortcut`, which lets packets between containers and the TUN bypass the host's IP stack.
//!
//! Between a veth and the TUN, a packet would pass all of the host's hooks, routing rules and routes. For a small
//! packet that costs more than our own work, and the outcome is known: permitted overlay traffic from a container goes
//! into the TUN, and traffic from the TUN for a container goes to its link. So the device's first hook forwards it
//! there directly (`fwd`, nft(8)). Everything else continues into the stack, where the other tables decide: other
//! sources, other destinations, fragments, options, and packets that must be answered with an error.
//!
//! The rules are ordered for the lowest cost.
//!
//! A saved ruleset must load while our devices are absent. `nft` lists an interface index as a name and refuses a name
//! that it cannot find, so the table has indexes only as plain numbers. `nft` 1.1.3 takes no such number from a map, so
//! each link has a chain of its own. Each also has a chain at its hook, so that one more link leaves the others alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::desired::Attachment;
use crate::nft::{bindings, line, list_of, prefix_set};
use crate::{LearnedRoutes, PlumbingConfig};

/// The match for plain packets, in both directions: no options, extension headers or fragments, and hops left.
const PLAIN: [(&str, &str); 2] = [
    ("ip", "ip hdrlength 5 ip frag-off & 0x3fff == 0 ip ttl > 1"),
    // The next header is what a packet without extension headers carries.
    ("ip6", "ip6 hoplimit > 1"),
];

/// The facts about the host that the script needs.
#[derive(Debug)]
pub struct Host {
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
pub fn script(config: &PlumbingConfig, learned: &LearnedRoutes, attachments: &[Attachment], host: &Host) -> String {
    let Host { addresses: ref here, mtu, tun_index } = *host;
    let (name, tun, port) = (table(config), &config.interface, config.listen_port);
    let attachments: Vec<Attachment> = attachments.iter().filter(|link| link.index.is_some()).cloned().collect();
    let links: BTreeMap<u32, &str> =
        attachments.iter().filter_map(|link| Some((link.index?, link.interface()))).collect();
    let mut text = String::with_capacity(4096);
    line(&mut text, 0, format_args!("table netdev {name}"));
    line(&mut text, 0, format_args!("delete table netdev {name}"));
    line(&mut text, 0, format_args!("table netdev {name} {{"));
    let overlay = || config.pool.iter().chain(&config.own_prefixes).chain(&learned.virtuals);
    prefix_set(&mut text, "overlay", overlay().copied());
    // Addresses outside the overlay never match here, and some of them change often.
    let here: Vec<&IpAddr> = here.iter().filter(|ip| overlay().any(|prefix| prefix.contains(**ip))).collect();
    let families = [("4", "ip", "ipv4_addr", true), ("6", "ip6", "ipv6_addr", false)];
    for (suffix, family, kind, v4) in families {
        let wanted = |ip: &IpAddr| ip.is_ipv4() == v4;
        let own: Vec<String> = here.iter().filter(|ip| wanted(ip)).map(ToString::to_string).collect();
        line(&mut text, 1, format_args!("set here{suffix} {{ type {kind};{} }}", list_of(&own)));
        let bound = list_of(&bindings(&attachments, wanted));
        line(&mut text, 1, format_args!("set bound{suffix} {{ typeof iifname . {family} saddr;{bound} }}"));
        let ways =
            attachments.iter().flat_map(|link| link.addresses.iter().filter_map(move |ip| Some((ip, link.index?))));
        let ways: Vec<String> =
            ways.filter(|(ip, _)| wanted(ip)).map(|(ip, link)| format!("{ip} : goto to_link{link}")).collect();
        line(&mut text, 1, format_args!("map way{suffix} {{ type {kind} : verdict;{} }}", list_of(&ways)));
    }
    let into_tun = device(tun_index);
    let [(_, plain4), (_, plain6)] = PLAIN;
    let known = |suffix: &str, family: &str| {
        format!("th dport != {port} {family} daddr @overlay{suffix} {family} daddr != @here{suffix}")
    };
    let lines = [
        "chain from_containers {".to_owned(),
        // A promiscuous bridge also passes up the traffic between neighbours.
        "  meta pkttype != host accept".to_owned(),
        // Exclude frames with a VLAN tag, which the TUN would write over the packet's source address. `meta protocol`
        // would not do, because it looks behind the tag.
        format!(
            "  ether type ip {plain4} ip protocol {{ 1, 6, 17 }} {} iifname . ip saddr @bound4 fwd ip to 0.0.0.0 {into_tun}",
            known("4", "ip")
        ),
        format!(
            "  ether type ip6 {plain6} ip6 nexthdr {{ 6, 17 }} {} iifname . ip6 saddr @bound6 fwd ip6 to :: {into_tun}",
            known("6", "ip6")
        ),
        "}".to_owned(),
    ];
    for content in lines {
        line(&mut text, 1, format_args!("{content}"));
    }
    for (index, link) in links {
        link_chains(&mut text, index, link);
    }
    // The stack answers packets that are too long for a link. TCP that exceeds the overlay's MTU was joined from
    // segments, whose size the container itself asked for.
    let [payload, longest] = [mtu, config.mtu].map(|mtu| mtu.saturating_sub(40));
    let lines = [
        "chain to_containers {".to_owned(),
        format!("  type filter hook ingress device \"{tun}\" priority 0; policy accept;"),
        format!("  {plain4} ip length <= {mtu} ip daddr vmap @way4"),
        format!("  {plain4} ip protocol 6 ip length > {} ip daddr vmap @way4", config.mtu),
        format!("  {plain6} ip6 nexthdr {{ 6, 17 }} ip6 length <= {payload} ip6 daddr vmap @way6"),
        format!("  {plain6} ip6 nexthdr 6 ip6 length > {longest} ip6 daddr vmap @way6"),
        "}".to_owned(),
    ];
    for content in lines {
        line(&mut text, 1, format_args!("{content}"));
    }
    line(&mut text, 0, format_args!("}}"));
    text
}

fn link_chains(text: &mut String, index: u32, name: &str) {
    line(text, 1, format_args!("chain to_link{index} {{"));
    for family in ["ip", "ip6"] {
        line(text, 2, format_args!("fwd {family} to {family} daddr {}", device(index)));
    }
    line(text, 1, format_args!("}}"));
    line(text, 1, format_args!("chain from_link{index} {{"));
    line(text, 2, format_args!("type filter hook ingress device \"{name}\" priority 0; policy accept;"));
    line(text, 2, format_args!("goto from_containers"));
    line(text, 1, format_args!("}}"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config;

    fn attachment(number: u16) -> Attachment {
        Attachment {
            host_ifname: format!("ov{number}"),
            bridge: None,
            index: (number < 500).then_some(u32::from(number) + 10),
            addresses: vec![IpAddr::from([10, 42, (number >> 8) as u8, number as u8])],
            siblings: Vec::new(),
            internal: false,
        }
    }

    fn text(attachments: &[Attachment]) -> String {
        let config = config(std::path::Path::new("/nowhere"));
        script(
            &config,
            &LearnedRoutes::default(),
            attachments,
            &Host { addresses: BTreeSet::new(), mtu: 1420, tun_index: 7 },
        )
    }

    #[test]
    fn frames_of_containers_with_a_vlan_tag_go_the_long_way() {
        let whole = text(&[attachment(1)]);
        let into_tun = |line: &&str| line.contains(" fwd ") && line.contains(" @bound");
        let forwards: Vec<&str> = whole.lines().map(str::trim).filter(into_tun).collect();
        assert_eq!(forwards.len(), 2, "{whole}");
        assert!(forwards[0].starts_with("ether type ip ") && forwards[1].starts_with("ether type ip6 "), "{whole}");
    }

    #[test]
    fn one_more_link_changes_as_much_beside_many_as_beside_few() {
        let attachments: Vec<Attachment> = (0..600).map(attachment).collect();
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
