//! The guard's rules that let containers reach ports which another engine publishes on this host, such as those of Docker's own bridge.
//!
//! The engine translates such a packet to its container, so it is forwarded although it was sent to this host. It gets the service
//! address as its source. That tells its replies from all others, and a mark routes them straight to the container's link. The host
//! policy decides, as for any port of this host.

use crate::PlumbingConfig;
use crate::desired::{PacketMark, service_addresses};
use crate::nft::{FROM_OTHER_ENGINES, TO_OTHER_ENGINES};
use overlay_dataplane::policy::pod_policy::TRANSLATOR_PORTS;

/// Lines for the guard.
#[derive(Debug, Default)]
pub(super) struct OtherBridgeRules {
    /// For the chain `raw`, before it drops outside packets for overlay addresses.
    pub(super) raw: Vec<String>,
    /// For the chain `forward`, before it drops packets that bypass the filter.
    pub(super) forward: Vec<String>,
    /// Whole chains.
    pub(super) chains: Vec<String>,
}

impl OtherBridgeRules {
    pub(super) fn new(config: &PlumbingConfig) -> Self {
        let (group, PacketMark { value, mask }) = (config.group, PacketMark::of_bridge_replies(config));
        let mut rules = Self::default();
        let (mut replies, mut sources) = (Vec::new(), Vec::new());
        for address in service_addresses(config) {
            let (ip, n) = if address.is_ipv4() { ("ip", 4) } else { ("ip6", 6) };
            let reply = format!("  {ip} daddr {address} {FROM_OTHER_ENGINES} iifgroup != {group}");
            let request = format!(
                "  iifgroup {group} {TO_OTHER_ENGINES} oifgroup != {group} ct status & dnat == dnat {ip} daddr != @overlay{n}"
            );
            rules.raw.push(format!("{reply} accept"));
            replies.push(format!(
                "{reply} ct direction reply meta mark set meta mark & 0x{:x} | 0x{value:x} accept",
                !mask
            ));
            replies.push(format!("{reply} counter drop comment \"overlay address from outside\""));
            rules.forward.push(format!("{request} accept"));
            let first = std::net::SocketAddr::new(address, TRANSLATOR_PORTS.end);
            sources.push(format!("{request} meta l4proto {{ 6, 17, 132 }} snat {ip} to {first}-{}", u16::MAX));
        }
        rules.forward.push(format!("  oifgroup {group} {} accept", is_reply(config)));
        for (name, hook, lines) in [
            ("bridge_replies", "filter hook prerouting priority dstnat - 10", replies),
            ("bridge_requests", "nat hook postrouting priority srcnat - 6", sources),
        ] {
            rules.chains.extend([format!("chain {name} {{"), format!("  type {hook}; policy accept;")]);
            rules.chains.extend(lines);
            rules.chains.push("}".to_owned());
        }
        rules
    }
}

/// The match for a reply that has been marked.
pub(super) fn is_reply(config: &PlumbingConfig) -> String {
    let PacketMark { value, mask } = PacketMark::of_bridge_replies(config);
    format!("meta mark & 0x{mask:x} == 0x{value:x} ct direction reply")
}
