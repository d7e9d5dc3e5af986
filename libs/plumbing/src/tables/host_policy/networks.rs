//! The policy on calls from the networks that this host announces to its own overlay addresses. They do not cross the TUN.

use overlay_dataplane::{HostPolicy, HostRule};
use overlay_wire::Prefix;

use super::translated::family;
use super::{AFTER_DNAT, ICMP_ERRORS, NamedSets, refusals, rule_chains, rule_lines, uncached_verdict};
use crate::PlumbingConfig;
use crate::nft::line;

const CHAIN: &str = "network_to_host";

/// Writes the chains, if this host announces a network.
pub(super) fn chains(text: &mut String, sets: &mut NamedSets, config: &PlumbingConfig, policy: &HostPolicy) {
    let networks = policy.networks();
    if networks.prefixes.is_empty() {
        return;
    }

    let rules: Vec<&HostRule> = networks.rules.iter().collect();
    let first = rule_chains(text, CHAIN, &rules, |text, rule| {
        rule_lines(text, sets, rule, &uncached_verdict(rule.action), AFTER_DNAT);
    });
    line(text, 1, format_args!("chain {CHAIN} {{"));
    for errors in ICMP_ERRORS {
        line(text, 2, format_args!("ct state related {errors} accept"));
    }
    line(text, 2, format_args!("ct state {{ invalid, untracked }} counter drop comment \"no connection\""));
    line(text, 2, format_args!("ct direction reply accept"));
    // DNS queries from another engine's bridge, whose network may be announced.
    line(text, 2, format_args!("ct status & dnat == dnat accept"));
    text.push_str(&first);
    refusals::note(text, networks.to_others);
    for (protocols, action) in [("meta l4proto { 1, 58 } ", networks.to_echo), ("", networks.to_others)] {
        line(text, 2, format_args!("{protocols}counter {} comment \"default\"", uncached_verdict(action)));
    }
    line(text, 1, format_args!("}}"));

    line(text, 1, format_args!("chain from_networks {{"));
    line(text, 2, format_args!("type filter hook input priority filter; policy accept;"));
    line(text, 2, format_args!("iifname {{ \"{}\", \"lo\" }} accept", config.interface));
    line(text, 2, format_args!("iifgroup {} accept", config.group));
    for own in &config.host_addresses {
        let ip = family(*own);
        let is_of_family = |network: &&Prefix| network.is_ipv4() == own.is_ipv4();
        for network in networks.prefixes.iter().filter(is_of_family) {
            line(text, 2, format_args!("{ip} daddr {own} {ip} saddr {network} goto {CHAIN}"));
        }
    }
    line(text, 1, format_args!("}}"));
}
