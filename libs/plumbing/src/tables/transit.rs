//! The rules in the [guard](super::guard), our anti-spoofing nft table, that keep the overlay from opening the host's other networks.
//!
//! - Containers on other engines' bridges are reached from the overlay only at their published ports. The engines isolate their
//!   networks from each other by the names of their own bridges, so their rules do not cover the TUN.
//! - While forwarding is on for the overlay alone, the host forwards nothing else that it did not forward before.

use std::collections::BTreeSet;

use crate::PlumbingConfig;
use crate::desired::IpFamily;
use crate::nft::{is_quotable, line, list_of, prefix_set};

/// The host's other networks, as far as these rules depend on them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TransitNetworks {
    /// The bridges of LANs and virtual machines, which containers reach like any network outside.
    pub(crate) lans: BTreeSet<String>,
    /// The families that the host forwards for nobody else.
    pub(crate) overlay_only_families: Vec<IpFamily>,
    /// The interfaces whose IPv4 packets the host forwards all the same.
    pub(crate) routing: BTreeSet<String>,
    /// The names of the other programs' bridges.
    pub(crate) bridges: BTreeSet<String>,
    /// The hardware addresses of those bridges and their ports.
    pub(crate) hardware_addresses: BTreeSet<[u8; 6]>,
}

impl TransitNetworks {
    /// The last rules of the chain `forward`.
    pub(super) fn rules(&self, config: &PlumbingConfig) -> Vec<String> {
        let tun = &config.interface;
        let mut rules =
            vec![format!("iifname \"{tun}\" meta oifkind \"bridge\" oifgroup != {} jump to_bridge", config.group)];
        for family in &self.overlay_only_families {
            let name = if *family == IpFamily::V4 { "ipv4 iifname != @routing" } else { "ipv6" };
            rules.push(format!("iifname != \"{tun}\" oifname != \"{tun}\" meta nfproto {name} jump transit"));
        }
        rules
    }

    /// Writes the sets and the chains that those rules use.
    pub(super) fn write(&self, text: &mut String, config: &PlumbingConfig) {
        name_set(text, "lans", &self.lans);
        prefix_set(text, "opened", config.border.trusted_sources.iter().copied());
        let mut to_bridge = vec![
            "oifname @lans accept".to_owned(),
            "ct direction reply accept".to_owned(),
            "ct status & dnat == dnat accept".to_owned(),
        ];
        to_bridge.extend(config.border.trusted_interfaces.iter().map(|name| format!("oifname \"{name}\" accept")));
        for set in ["behind", "opened", "overlay"] {
            to_bridge.extend([format!("ip daddr @{set}4 accept"), format!("ip6 daddr @{set}6 accept")]);
        }
        to_bridge.push("counter drop comment \"unpublished port of another engine\"".to_owned());
        chain(text, "to_bridge", &to_bridge);
        if self.overlay_only_families.is_empty() {
            return;
        }

        name_set(text, "routing", &self.routing);
        name_set(text, "bridges", &self.bridges);
        let hardware_addresses =
            self.hardware_addresses.iter().map(|bytes| bytes.map(|byte| format!("{byte:02x}")).join(":"));
        line(
            text,
            1,
            format_args!("set hardware {{ type ether_addr;{} }}", list_of(&hardware_addresses.collect::<Vec<_>>())),
        );
        // With br_netfilter, frames that only cross a bridge come here too. They are addressed to another machine.
        // A bridge that is new to these sets may be an engine's, which has turned forwarding on while no daemon was running.
        let transit = [
            "meta iifkind \"bridge\" ether daddr != @hardware accept",
            "meta oifkind \"bridge\" oifname != @bridges ct state established,related accept",
            "meta oifkind \"bridge\" oifname != @bridges ct status & dnat == dnat accept",
            // A published port may lead into a network that this host announces.
            "ct status & dnat == dnat ct reply ip saddr @behind4 accept",
            "ct status & dnat == dnat ct reply ip6 saddr @behind6 accept",
            "counter drop comment \"forwarding is on for the overlay alone\"",
        ];
        chain(text, "transit", &transit.map(str::to_owned));
    }
}

fn name_set(text: &mut String, set: &str, names: &BTreeSet<String>) {
    let names: Vec<String> = names.iter().filter(|name| is_quotable(name)).map(|name| format!("\"{name}\"")).collect();
    line(text, 1, format_args!("set {set} {{ type ifname;{} }}", list_of(&names)));
}

fn chain(text: &mut String, name: &str, rules: &[String]) {
    line(text, 1, format_args!("chain {name} {{"));
    for rule in rules {
        line(text, 2, format_args!("{rule}"));
    }
    line(text, 1, format_args!("}}"));
}
