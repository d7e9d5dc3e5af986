//! The nft table `bridge NAME`, which binds containers on a bridge to their addresses.
//!
//! Neighbours on a bridge reach each other unfiltered, which is the purpose of the mode. They still must not spoof each
//! other: a port accepts packets, ARP and neighbour advertisements only for its container's addresses, and only the
//! host may be a router.

use std::fmt::Write as _;
use std::net::IpAddr;

use overlay_dataplane::policy::GuardedPorts;

use crate::PlumbingConfig;
use crate::desired::VethAttachment;
use crate::fail_closed::marks;
use crate::nft::{line, sources};

/// The script that installs the table.
#[must_use]
pub fn script(config: &PlumbingConfig, attachments: &[VethAttachment], guarded: &[GuardedPorts]) -> String {
    let (name, group) = (&config.nft_table, config.group);
    let ports: Vec<&VethAttachment> = attachments.iter().filter(|attachment| attachment.bridge.is_some()).collect();
    let mut text = String::with_capacity(2048);
    line(&mut text, 0, format_args!("table bridge {name}"));
    line(&mut text, 0, format_args!("delete table bridge {name}"));
    line(&mut text, 0, format_args!("table bridge {name} {{"));
    let bound = |is_selected: fn(&IpAddr) -> bool| {
        let pairs = ports.iter().flat_map(|port| sources(port).map(move |address| (&port.host_ifname, address)));
        let list: Vec<String> = pairs
            .filter(|(_, address)| is_selected(address))
            .map(|(ifname, address)| format!("\"{ifname}\" . {address}"))
            .collect();
        if list.is_empty() { String::new() } else { format!(" elements = {{ {} }}", list.join(", ")) }
    };
    let (v4, v6) = (bound(IpAddr::is_ipv4), bound(IpAddr::is_ipv6));
    line(&mut text, 1, format_args!("set bound4 {{ typeof iifname . ip saddr;{v4} }}"));
    line(&mut text, 1, format_args!("set bound6 {{ typeof iifname . ip6 saddr;{v6} }}"));
    line(&mut text, 1, format_args!("set boundarp {{ typeof iifname . arp saddr ip;{v4} }}"));
    let router = "nd-router-solicit, nd-router-advert, nd-redirect";
    let mut lines = vec![
        "chain prerouting {".to_owned(),
        "  type filter hook prerouting priority filter; policy accept;".to_owned(),
        format!("  iifgroup != {group} accept"),
        "  ether type arp iifname . arp saddr ip @boundarp accept".to_owned(),
        format!("  ether type ip6 icmpv6 type {{ {router} }} counter drop comment \"router messages of a container\""),
        "  ether type ip6 ip6 saddr fe80::1 counter drop comment \"the gateway's address\"".to_owned(),
        "  ether type ip6 icmpv6 type nd-neighbor-advert jump advert".to_owned(),
        "  ether type ip6 ip6 saddr { ::, fe80::/10 } icmpv6 type nd-neighbor-solicit accept".to_owned(),
        "  ether type ip iifname . ip saddr @bound4 accept".to_owned(),
        "  ether type ip6 iifname . ip6 saddr @bound6 accept".to_owned(),
        "  counter drop comment \"not bound to this port\"".to_owned(),
        "}".to_owned(),
        // The target address is at byte 8 of the message.
        "chain advert {".to_owned(),
        "  @th,64,128 0xfe800000000000000000000000000001 counter drop comment \"the gateway's address\"".to_owned(),
        "  @th,64,10 0x3fa accept".to_owned(),
    ];
    for port in &ports {
        for address in sources(port) {
            let IpAddr::V6(address) = address else { continue };
            let target = u128::from(address);
            lines.push(format!("  iifname \"{}\" @th,64,128 0x{target:032x} accept", port.host_ifname));
        }
    }
    lines.push("  counter drop comment \"advertisement of another's address\"".to_owned());
    lines.push("}".to_owned());
    lines.extend(marks::link_chain(config, "forward"));
    for content in lines {
        line(&mut text, 1, format_args!("{content}"));
    }
    super::guarded::bridge_chain(&mut text, config, guarded);
    writeln!(text, "}}").expect("writing to a String cannot fail");
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config;

    #[test]
    fn container_on_a_bridge_may_speak_from_its_addresses_of_other_networks() {
        let attachment = VethAttachment {
            host_ifname: "ov1".into(),
            bridge: Some("ob1".into()),
            index: Some(7),
            addresses: vec!["10.42.1.200".parse().unwrap(), "fd42::200".parse().unwrap()],
            siblings: vec!["10.42.1.4".parse().unwrap(), "fd42::4".parse().unwrap()],
            internal: false,
        };
        let text = script(&config(std::path::Path::new("/nowhere")), &[attachment], &[]);
        let (v4, v6) = ("\"ov1\" . 10.42.1.200, \"ov1\" . 10.42.1.4", "\"ov1\" . fd42::200, \"ov1\" . fd42::4");
        assert_eq!((text.matches(v4).count(), text.matches(v6).count()), (2, 1), "packets and ARP: {text}");
        assert!(text.contains("iifname \"ov1\" @th,64,128 0xfd420000000000000000000000000004 accept"), "{text}");
    }
}
