//! The policy on the IPv6 clients of published ports that lead to an IPv4 address.
//!
//! The Docker plugin relays such calls, and its own flow to the container is not checked. So the client's flow to the relay is checked
//! instead, in both directions, by the rules about the port's target.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use overlay_control::api::PublishedPort;
use overlay_dataplane::{AddressSet, HostDirection, HostPolicy, HostRule};
use overlay_wire::policy::{FilterAction, PortRange, RuleProtocol};

use super::{BEFORE_DNAT, NamedSets, lines, rule_lines, uncached_verdict};
use crate::PlumbingConfig;
use crate::nft::line;

/// A port whose IPv6 clients are relayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RelayedPort {
    protocol: u8,
    at: SocketAddr,
    target: SocketAddr,
}

impl RelayedPort {
    pub(crate) fn of(port: &PublishedPort) -> Self {
        Self { protocol: port.protocol.number(), at: port.listen_address(), target: port.target }
    }

    fn is_target_of(&self, rule: &HostRule) -> bool {
        rule.protocol.matches(self.protocol)
            && (rule.ports.is_empty() || rule.ports.iter().any(|range| range.contains(self.target.port())))
            && rule.to.contains(self.target.ip())
    }
}

/// The ports that one chain judges, and the decisions on them.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RelayedPortGroup {
    protocol: u8,
    address: IpAddr,
    /// The verdict on the host's own calls.
    verdict_for_host: String,
    /// The positions of the rules that can match other clients.
    rules: Vec<usize>,
}

/// Writes the chains, unless nobody can be refused.
pub(super) fn chains(
    text: &mut String,
    sets: &mut NamedSets,
    config: &PlumbingConfig,
    policy: &HostPolicy,
    ports: &BTreeSet<RelayedPort>,
) {
    let clients = policy.relayed_client_rules();
    let mut groups: BTreeMap<RelayedPortGroup, Vec<u16>> = BTreeMap::new();
    for port in ports {
        let for_host = action_for_host(config, policy, port);
        if clients.is_empty() && for_host == FilterAction::Allow {
            continue;
        }
        let group = RelayedPortGroup {
            protocol: port.protocol,
            address: port.at.ip(),
            verdict_for_host: uncached_verdict(for_host),
            rules: (0..clients.rules.len()).filter(|at| port.is_target_of(&clients.rules[*at].rule)).collect(),
        };
        groups.entry(group).or_default().push(port.at.port());
    }
    if groups.is_empty() {
        return;
    }

    let (mut calls, mut replies) = (Vec::new(), Vec::new());
    for (number, (group, ports)) in groups.iter().enumerate() {
        line(text, 1, format_args!("chain relayed{number} {{"));
        line(text, 2, format_args!("ct state {{ untracked, invalid }} counter drop comment \"no connection\""));
        line(text, 2, format_args!("iifname \"lo\" {}", group.verdict_for_host));
        line(text, 2, format_args!("oifname \"lo\" {}", group.verdict_for_host));
        for rule in group.rules.iter().map(|at| &clients.rules[*at].rule) {
            let of_clients = HostRule { protocol: RuleProtocol::Any, to: AddressSet::Any, ..rule.clone() };
            rule_lines(text, sets, &of_clients, &uncached_verdict(rule.action), BEFORE_DNAT);
        }
        if clients.without_rule.is_some() {
            line(text, 2, format_args!("counter drop comment \"default\""));
        }
        line(text, 1, format_args!("}}"));

        sets.rule = 0;
        let runs = ports.chunk_by(|port, next| *next == port + 1);
        let ports = sets.ports(&Vec::from_iter(runs.filter_map(|run| PortRange::new(run[0], run[run.len() - 1]))));
        let rule = |address_field: &str, port_field: &str| {
            let address = if group.address.is_unspecified() {
                String::new()
            } else {
                format!("ip6 {address_field} {} ", group.address)
            };
            format!("  meta l4proto {} {address}th {port_field} @{ports} goto relayed{number}", group.protocol)
        };
        calls.push(rule("daddr", "dport"));
        replies.push(rule("saddr", "sport"));
    }

    // A refusal belongs to no flow of its own, and must reach the client.
    let hooks = [("input", "ct direction reply accept", calls), ("output", "ct state related accept", replies)];
    for (hook, exception, rules) in hooks {
        line(text, 1, format_args!("chain relayed_{hook} {{"));
        line(text, 2, format_args!("type filter hook {hook} priority filter; policy accept;"));
        line(text, 2, format_args!("meta nfproto ipv4 accept"));
        line(text, 2, format_args!("{exception}"));
        if hook == "output" {
            line(text, 2, format_args!("ct direction original accept"));
        }
        lines(text, &rules);
        line(text, 1, format_args!("}}"));
    }
}

/// The action for the host's own call, which counts as one from its overlay address.
fn action_for_host(config: &PlumbingConfig, policy: &HostPolicy, port: &RelayedPort) -> FilterAction {
    let is_from_host =
        |rule: &HostRule| config.host_addresses.iter().any(|own| own.is_ipv4() && rule.from.contains(*own));
    let rule =
        policy.rules(HostDirection::ToContainer).iter().find(|rule| port.is_target_of(rule) && is_from_host(rule));
    rule.map_or_else(|| policy.default_action(HostDirection::ToContainer, port.protocol), |rule| rule.action)
}
