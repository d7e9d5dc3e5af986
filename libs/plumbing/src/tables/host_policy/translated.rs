//! The policy on flows between this host and its containers whose destination the kernel translates.

use std::net::{IpAddr, Ipv4Addr};

use overlay_dataplane::{AddressSet, HostDirection, HostPolicy, HostRule};
use overlay_wire::Prefix;
use overlay_wire::policy::FilterAction;

use super::{AFTER_DNAT, BEFORE_DNAT, NamedSets, refusals, rule_chains, rule_lines, uncached_verdict};
use crate::PlumbingConfig;
use crate::nft::line;

const TO_PUBLIC: &str = "container_to_public";
const TO_PUBLISHED: &str = "host_to_published";

pub(super) fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// The lines that pick out one direction of containers' flows to the public address of this host's proxy.
pub(super) fn to_public(policy: &HostPolicy, direction: &str) -> Vec<String> {
    let mut addresses: Vec<IpAddr> = policy.public_ports().iter().map(|port| port.ip()).collect();
    addresses.dedup();
    let translated = format!("ct status & dnat == dnat ct direction {direction}");
    addresses
        .into_iter()
        .map(|public| format!("  {translated} ct original {} daddr {public} goto {TO_PUBLIC}", family(public)))
        .collect()
}

/// Writes the chain for those flows.
pub(super) fn public_chain(text: &mut String, sets: &mut NamedSets, policy: &HostPolicy) {
    if policy.public_ports().is_empty() {
        return;
    }
    let may_match = |rule: &&HostRule| policy.public_ports().iter().any(|port| rule.to.contains(port.ip()));
    let rules: Vec<&HostRule> = policy.written_rules(HostDirection::ToHost).iter().filter(may_match).collect();
    let first = rule_chains(text, TO_PUBLIC, &rules, |text, rule| {
        rule_lines(text, sets, rule, &uncached_verdict(rule.action), BEFORE_DNAT)
    });

    line(text, 1, format_args!("chain {TO_PUBLIC} {{"));
    text.push_str(&first);
    for block in policy.confined() {
        line(text, 2, format_args!("ct original {} saddr {block} counter goto refuse", family(block.addr())));
    }
    line(text, 2, format_args!("counter {} comment \"default\"", uncached_verdict(policy.public_action())));
    line(text, 1, format_args!("}}"));
}

/// Writes the chains for the host's flows to its own published ports, which need a rule under `default deny`. The output hook still
/// names the interface from before the translation, so the other chains do not see them.
pub(super) fn published_chains(text: &mut String, sets: &mut NamedSets, config: &PlumbingConfig, policy: &HostPolicy) {
    let rules = policy.rules(HostDirection::ToContainer);
    let by_default = policy.default_action(HostDirection::ToContainer, 6);
    let deciding = match rules.iter().rposition(|rule| rule.action != FilterAction::Allow) {
        _ if by_default != FilterAction::Allow => rules,
        Some(last_refusal) => &rules[..=last_refusal],
        None => return,
    };
    let rules: Vec<&HostRule> = deciding.iter().collect();
    let first = rule_chains(text, TO_PUBLISHED, &rules, |text, rule| {
        rule_lines(text, sets, &with_loopback(rule, config), &uncached_verdict(rule.action), AFTER_DNAT);
    });
    line(text, 1, format_args!("chain {TO_PUBLISHED} {{"));
    text.push_str(&first);
    refusals::note(text, by_default);
    line(text, 2, format_args!("counter {} comment \"default\"", uncached_verdict(by_default)));
    line(text, 1, format_args!("}}"));

    line(text, 1, format_args!("chain published {{"));
    line(text, 2, format_args!("type filter hook output priority filter; policy accept;"));
    // No other match on conntrack holds for these, and an error belongs to a flow that has been judged.
    line(text, 2, format_args!("ct state {{ untracked, invalid, related }} accept"));
    line(text, 2, format_args!("ct status & dnat != dnat accept"));
    line(text, 2, format_args!("ct direction reply accept"));
    for own in &config.host_addresses {
        line(text, 2, format_args!("{} daddr {own} accept", family(*own)));
    }
    for prefix in &config.own_prefixes {
        line(text, 2, format_args!("{} daddr {prefix} goto {TO_PUBLISHED}", family(prefix.addr())));
    }
    line(text, 1, format_args!("}}"));
}

/// A container sees a call to 127.0.0.1 come from the host's overlay address, so a rule about that covers both.
fn with_loopback(rule: &HostRule, config: &PlumbingConfig) -> HostRule {
    let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
    let names_host = config.host_addresses.iter().any(|own| own.is_ipv4() && rule.from.contains(*own));
    let mut rule = rule.clone();
    if names_host
        && !rule.from.contains(loopback)
        && let AddressSet::Prefixes(sources) = &mut rule.from
    {
        sources.push(Prefix::host(loopback));
    }
    rule
}
