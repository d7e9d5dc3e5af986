//! The nft rules that mark packets as filtered.
//!
//! A packet between a container and its host needs both the guard and the host policy, and a flush can fall between their
//! installations. So the guard only marks a packet as *seen*, which lets it be forwarded. The host policy makes that *passed*.
//!
//! A packet that has another mark keeps it, and counts as passed. Other programs' forward chains never see ours.

use crate::PlumbingConfig;
use crate::desired::{IpFamily, PacketMark};

/// The mark that lets a packet reach the host or a container. It is set after routing, so no routing rule sees it.
pub(crate) const PASSED: u32 = 0x4c00_0000;

/// The single bit that marks a packet as seen. It lies outside the digit that rule 120 compares.
pub(crate) fn seen(config: &PlumbingConfig) -> u32 {
    [0x4000_0000, 0x0400_0000][usize::from(PacketMark::of_bit(config.mark_socket).mask & 0x4000_0000 != 0)]
}

/// The guard's chains. They must mark whatever the [policies](super::policies) cover, by its addresses before and after NAT.
pub(crate) fn guard_chains(config: &PlumbingConfig, overlay_only_families: &[IpFamily]) -> Vec<String> {
    let seen = seen(config);
    let mut packets = vec![
        format!("iifgroup {}", config.group),
        format!("iifname \"{}\"", config.interface),
        "ct status & dnat == dnat".to_owned(),
    ];
    for end in ["saddr", "daddr"] {
        packets.extend([format!("ip {end} @overlay4"), format!("ip6 {end} @overlay6")]);
    }
    for family in overlay_only_families {
        let name = if *family == IpFamily::V4 { "ipv4" } else { "ipv6" };
        packets.push(format!("meta nfproto {name} fib daddr type != local"));
    }

    let mut lines = vec![
        "chain seen {".to_owned(),
        "  type filter hook prerouting priority 1000; policy accept;".to_owned(),
        "  meta mark != 0 accept".to_owned(),
        // Most packets that get here are ours from other hosts. Those from an overlay address still need the mark.
        format!(
            "  udp dport {} ct state untracked ip saddr != @overlay4 ip daddr != @overlay4 accept",
            config.listen_port
        ),
    ];
    lines.extend(packets.iter().map(|packet| format!("  {packet} meta mark set {seen:#x} accept")));
    lines.extend([
        "}".to_owned(),
        "chain forwarded {".to_owned(),
        "  type filter hook forward priority -1000; policy accept;".to_owned(),
        format!("  meta mark {seen:#x} meta mark set 0"),
        "}".to_owned(),
    ]);
    lines
}

/// The first rule of the host policy's input chain.
pub(crate) fn input_rule(config: &PlumbingConfig) -> String {
    format!("  meta mark {:#x} meta mark set {PASSED:#x}", seen(config))
}

/// The chain that marks what leaves by a container's link, at a hook of the host policy or of the bridge guard.
pub(crate) fn link_chain(config: &PlumbingConfig, hook: &str) -> [String; 4] {
    [
        "chain passed {".to_owned(),
        format!("  type filter hook {hook} priority 1000; policy accept;"),
        format!("  oifgroup {} meta mark set {PASSED:#x}", config.group),
        "}".to_owned(),
    ]
}
