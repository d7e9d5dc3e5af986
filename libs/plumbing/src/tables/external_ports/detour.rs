//! Leads a pod's packets for an external address into the TUN, although its own node has that address.
//!
//! The kernel would deliver them locally and mask the pod like an outside client, so no policy would see the pod and the endpoint
//! together. No routing rule comes before the local table. So such a packet carries an alias while it is routed, and gets its
//! destination back as it enters the TUN. The kernel tracks nothing, and the answers need no change.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{ExternalPort, ExternalPorts, family_names};
use crate::PlumbingConfig;
use crate::desired::IpFamily;
use crate::nft::list_of;

/// The sets and chains.
pub(super) fn lines(config: &PlumbingConfig, ports: &ExternalPorts) -> Vec<String> {
    let (mut lines, mut before, mut after) = (Vec::new(), Vec::new(), Vec::new());
    for family in IpFamily::ALL {
        lines.extend(sets(config, ports, family));

        let (ip, _, n) = family_names(family);
        let key = format!("{ip} daddr . meta l4proto . th dport");
        before.push(format!("  {key} @external{n} fib daddr type local {ip} daddr set {ip} daddr map @aliases{n}"));
        // A pod may send to an alias itself, and must not reach the node's other ports that way.
        after.push(format!("  {ip} daddr set {ip} daddr map @originals{n} {key} != @external{n} drop"));
    }

    // Before host ports, and before the guard, which marks the packet for the TUN.
    let hook = "type filter hook prerouting priority raw - 20; policy accept;";
    lines.extend(chain("detour", hook, &format!("iifgroup != {}", config.group), before));
    let hook = "type filter hook postrouting priority raw; policy accept;";
    lines.extend(chain("detour_end", hook, &format!("oifname != \"{}\"", config.interface), after));
    lines
}

fn chain(name: &str, hook: &str, exempt: &str, rules: Vec<String>) -> Vec<String> {
    let head = vec![format!("chain {name} {{"), format!("  {hook}"), format!("  {exempt} accept")];
    [head, rules, vec!["}".to_owned()]].concat()
}

fn sets(config: &PlumbingConfig, ports: &ExternalPorts, family: IpFamily) -> [String; 3] {
    let (mut keys, mut addresses) = (Vec::new(), BTreeSet::new());
    for ((protocol, external_port), target) in &ports.entrances {
        // The host's proxy gets its clients from the kernel.
        if let ExternalPort::Address(at) = external_port
            && IpFamily::of(at.ip()) == family
            && !config.host_addresses.contains(&target.address.ip())
        {
            keys.push(format!("{} . {} . {}", at.ip(), protocol.number(), at.port()));
            addresses.insert(at.ip());
        }
    }

    let (mut aliases, mut originals) = (Vec::new(), Vec::new());
    for (number, address) in (0..=u16::MAX).zip(addresses) {
        aliases.push(format!("{address} : {}", alias(family, number)));
        originals.push(format!("{} : {address}", alias(family, number)));
    }

    let (_, kind, n) = family_names(family);
    [
        format!("set external{n} {{ type {kind} . inet_proto . inet_service;{} }}", list_of(&keys)),
        format!("map aliases{n} {{ type {kind} : {kind};{} }}", list_of(&aliases)),
        format!("map originals{n} {{ type {kind} : {kind};{} }}", list_of(&originals)),
    ]
}

/// An address that no machine has: from the end of the reserved 240.0.0.0/4, or from the discard prefix (RFC 6666).
fn alias(family: IpFamily, number: u16) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    match family {
        IpFamily::V4 => Ipv4Addr::new(255, 254, high, low).into(),
        IpFamily::V6 => Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 1, number).into(),
    }
}
