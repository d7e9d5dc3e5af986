//! The nft table `inet NAME-host`: the policy between this host and its own containers, as text.
//!
//! Every packet of a flow is checked, in both directions. The rules match the flow's conntrack tuples (`ct original`,
//! `ct reply`) and not the packet, so one list serves both directions and a change applies to the next packet of every
//! live flow. Established flows get no exemption. The reply tuple's source is the translated destination, to which the
//! policy refers.
//!
//! Walking many rules is slow, so allowed flows are cached in sets, keyed by their initiator and every field that a
//! rule can match. The sets' names derive from the rules, so the transaction that changes the rules replaces them with
//! empty ones.
//!
//! One more container should change little of a long policy. So rules stand in short chains, by their numbers, and a set is
//! named after the first rule that uses it.
//!
//! Lists of prefixes or ports are named sets, one for all rules with the same list: thousands of anonymous sets take the
//! kernel many seconds.

mod networks;
mod pod_policy;
mod refusals;
mod relayed;
mod senders;
mod translated;

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;

use overlay_control::api::{RELAY_MARK, RELAY_SOURCE};
use overlay_dataplane::policy::pod_policy::KernelPath;
use overlay_dataplane::{AddressSet, HostDirection, HostPolicy, HostRule};
use overlay_wire::policy::{FilterAction, PortRange, RuleProtocol};
use overlay_wire::{Prefix, metadata};

pub use self::refusals::{RefusedCall, refused_calls};
pub(crate) use self::relayed::RelayedPort;
pub(crate) use self::senders::PublishedPortCallers;
use super::{guard, guarded};
use crate::desired::may_be_host;
use crate::fail_closed::marks;
use crate::nft::line;
use crate::ports::table::{NAMES_PORT, SERVICES_PORT};
use crate::{PlumbingConfig, other_bridges};

/// Allowed flows cached per family and direction, at about 100 bytes each. Others walk the rules.
const MAX_CACHED_FLOWS: u32 = 16_384;
/// The lifetime of a cached flow.
const CACHED_FLOW_TIMEOUT: &str = "30s";

/// How many rules of the policy share a chain.
const RULES_PER_CHAIN: u32 = 16;

/// The rate and burst at which one rule may write to the kernel's log.
const LOG_RATE: &str = "limit rate 10/second burst 20 packets";

/// ICMP messages that report an error, by family. The kernel finds the flow they are about.
const ICMP_ERRORS: [&str; 2] = [
    "icmp type { destination-unreachable, time-exceeded, parameter-problem }",
    "icmpv6 type { destination-unreachable, packet-too-big, time-exceeded, parameter-problem }",
];

/// Addresses that never belong on the overlay, as in the packet path: unspecified, loopback, link-local,
/// multicast and reserved; for IPv6 also embedded IPv4, discard-only and site-local.
const FORBIDDEN_RANGES: [(&str, &str); 2] = [
    ("ip", "{ 0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 224.0.0.0/3 }"),
    ("ip6", "{ ::/80, 100::/64, fe80::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff }"),
];

/// The same on a node, where add-ons listen at link-local addresses. This table sees only the node's own addresses.
const FORBIDDEN_RANGES_ON_NODE: [(&str, &str); 2] = [
    ("ip", "{ 0.0.0.0/8, 127.0.0.0/8, 224.0.0.0/3 }"),
    ("ip6", "{ ::/80, 100::/64, fe80::-ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff }"),
];

/// The address that opened a flow.
const SOURCE: CtAddress = CtAddress { tuple: "ct original ", field: "saddr" };
/// A flow with the destination that its first packet had.
const BEFORE_DNAT: FlowFields = FlowFields {
    source: SOURCE,
    address: CtAddress { tuple: "ct original ", field: "daddr" },
    port: "ct original proto-dst",
};
/// A flow with its destination after a translation.
const AFTER_DNAT: FlowFields = FlowFields {
    source: SOURCE,
    address: CtAddress { tuple: "ct reply ", field: "saddr" },
    port: "ct reply proto-src",
};
/// A packet that another program has exempted from tracking.
const UNTRACKED: FlowFields = FlowFields {
    source: CtAddress { tuple: "", field: "saddr" },
    address: CtAddress { tuple: "", field: "daddr" },
    port: "th dport",
};

/// An address in a conntrack entry or in the packet, as `nft` names it. The family goes between the two parts.
#[derive(Debug, Clone, Copy)]
struct CtAddress {
    tuple: &'static str,
    field: &'static str,
}

/// The fields with the source of a flow, and with the address and port of its destination.
#[derive(Debug, Clone, Copy)]
struct FlowFields {
    source: CtAddress,
    address: CtAddress,
    port: &'static str,
}

/// The name of the table. A hyphen is in no configured name, so it is nobody else's.
#[must_use]
pub fn table(config: &PlumbingConfig) -> String {
    table_after(&config.nft_table)
}

fn table_after(name: &str) -> String {
    format!("{name}-host")
}

/// Whether earlier rules about requests have led connections of the host through the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiversionHistory {
    Never,
    /// Some may still be open.
    Earlier,
}

/// The whole script that installs the table.
#[must_use]
pub fn script(config: &PlumbingConfig, policy: &HostPolicy) -> String {
    script_after(config, policy, DiversionHistory::Never, Some(&PublishedPortCallers::default()))
}

/// The same for a policy that replaces others. `callers` is `None` on a host that publishes no port.
pub(crate) fn script_after(
    config: &PlumbingConfig,
    policy: &HostPolicy,
    diverted: DiversionHistory,
    callers: Option<&PublishedPortCallers>,
) -> String {
    let name = table(config);
    let mut sets = NamedSets::default();
    let mut chains = String::new();
    pod_policy::write(&mut chains, &mut sets, config, policy);
    for host_direction in HostDirection::ALL {
        policy_chain(&mut chains, &mut sets, policy, host_direction);
    }
    if policy.is_node() {
        untracked_chain(&mut chains, &mut sets, policy);
    }
    bridge_chains(&mut chains, &mut sets, config, policy);
    networks::chains(&mut chains, &mut sets, config, policy);
    translated::public_chain(&mut chains, &mut sets, policy);
    translated::published_chains(&mut chains, &mut sets, config, policy);
    if let Some(callers) = callers {
        senders::published_chains(&mut chains, &mut sets, config, policy, callers);
        relayed::chains(&mut chains, &mut sets, config, policy, &callers.relayed);
    }
    let to_api = senders::api_chain(&mut chains, &mut sets, config, policy);
    let mut text = String::with_capacity(4096 + chains.len());
    // Adding first makes the deletion succeed on a host that has no such table.
    line(&mut text, 0, format_args!("table inet {name}"));
    line(&mut text, 0, format_args!("delete table inet {name}"));
    line(&mut text, 0, format_args!("table inet {name} {{"));
    text.push_str(&sets.text);
    line(&mut text, 1, format_args!("{}", query_port_set()));
    // A chain must be defined before any that jumps to it.
    refusal(&mut text, &forbidden_addresses(config, policy));
    refusals::write(&mut text);
    let mut stamp = DefaultHasher::new();
    // Flows that pass a pod's ingress policy are not cached.
    let deciding = sets.text.lines().chain(chains.lines()).filter(|line| !line.starts_with("  map from_"));
    deciding.for_each(|line| line.hash(&mut stamp));
    for host_direction in HostDirection::ALL {
        verdict_cache(&mut text, host_direction, stamp.finish());
    }
    text.push_str(&chains);
    base_chains(&mut text, config, policy, to_api);
    let guarded = guarded::ports_guarded_for_host(config, policy);
    if !guarded.is_empty() || diverted == DiversionHistory::Earlier {
        guarded::host_chains(&mut text, config, &guarded);
    }
    line(&mut text, 0, format_args!("}}"));
    text
}

fn chain_of(host_direction: HostDirection) -> &'static str {
    match host_direction {
        HostDirection::ToHost => "container_to_host",
        HostDirection::ToContainer => "host_to_container",
    }
}

fn lines(text: &mut String, contents: &[String]) {
    for content in contents {
        line(text, 1, format_args!("{content}"));
    }
}

/// The addresses that no flow may have, each with its family.
fn forbidden_addresses(config: &PlumbingConfig, policy: &HostPolicy) -> Vec<(&'static str, String)> {
    let ranges = if policy.is_node() { FORBIDDEN_RANGES_ON_NODE } else { FORBIDDEN_RANGES };
    let mut forbidden = Vec::from(ranges.map(|(family, ranges)| (family, ranges.to_owned())));

    let is_in_pool = |address| config.pool.iter().chain(&config.own_prefixes).any(|range| range.contains(address));
    let services = metadata::ADDRESSES.into_iter().filter(|address| !policy.is_node() && !is_in_pool(*address));
    forbidden.extend(services.map(|address| (translated::family(address), address.to_string())));
    forbidden
}

fn refusal(text: &mut String, never: &[(&str, String)]) {
    let never = never.iter().flat_map(|(family, addresses)| {
        ["saddr", "daddr"]
            .map(|end| format!("  {family} {end} {addresses} counter drop comment \"never on the overlay\""))
    });
    let mut contents = vec![
        "chain refuse {".to_owned(),
        "  meta l4proto tcp reject with tcp reset".to_owned(),
        // `nft` 0.9.8 needs the word `type`.
        "  reject with icmpx type admin-prohibited".to_owned(),
        "}".to_owned(),
        "chain opening {".to_owned(),
        "  meta l4proto { 4, 41, 47 } counter drop comment \"encapsulation\"".to_owned(),
        "  meta nfproto ipv4 meta l4proto 58 counter drop comment \"ICMP of the other family\"".to_owned(),
        "  meta nfproto ipv6 meta l4proto 1 counter drop comment \"ICMP of the other family\"".to_owned(),
        "  icmp type != echo-request counter drop comment \"only echo opens a flow\"".to_owned(),
        "  icmpv6 type != echo-request counter drop comment \"only echo opens a flow\"".to_owned(),
        "  tcp flags & (fin | syn | rst | ack) != syn counter drop comment \"no connection\"".to_owned(),
    ];
    contents.extend(never);
    contents.push("}".to_owned());
    lines(text, &contents);
}

/// The set of ports at which containers ask about names and services.
///
/// A saved ruleset must load again. `nft` up to 1.0.6 lists such a port as `0x35 [invalid type]`, which it cannot read, unless a rule asks for
/// one protocol and the ports are in a set with a name.
fn query_port_set() -> String {
    format!("set asked {{ type inet_service; elements = {{ {NAMES_PORT}, {SERVICES_PORT} }} }}")
}

/// Rules for containers' queries to this host's DNS and service API, and for the replies.
fn query_rules(config: &PlumbingConfig, verdict: &str) -> Vec<String> {
    let query_rule = |own: &IpAddr| {
        let (family, own) = (if own.is_ipv4() { "ip" } else { "ip6" }, *own);
        [6, 17].map(|protocol| {
            format!(
                "  ct status & dnat == dnat meta l4proto {protocol} ct original {family} daddr {own} ct original proto-dst \
                 @asked {verdict}"
            )
        })
    };
    config.host_addresses.iter().flat_map(query_rule).collect()
}

/// The base chains. The side that opened a flow decides which rules apply.
fn base_chains(text: &mut String, config: &PlumbingConfig, policy: &HostPolicy, to_api: Vec<String>) {
    let query_verdict = pod_policy::query_verdict(policy);
    // A DNS cache on a node switches tracking off for its own traffic.
    let untracked =
        |verdict: &str| policy.is_node().then(|| format!("  ct state untracked meta l4proto {{ 6, 17 }} {verdict}"));
    let neighbours = "  icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept";
    let state_rules = [
        "  ct state { invalid, untracked } counter drop comment \"no connection\"".to_owned(),
        "  ct state { new, related } jump opening".to_owned(),
    ];
    let directions = |original: HostDirection, reply: HostDirection| {
        [
            format!("  ct direction original goto {}", chain_of(original)),
            format!("  goto {}", chain_of(reply)),
            "}".to_owned(),
        ]
    };
    let mut contents = vec!["chain from_container {".to_owned(), neighbours.to_owned()];
    contents.extend(ICMP_ERRORS.iter().map(|errors| format!("  ct state related {errors} accept")));
    // A flow to a published port. If this host opened it, it was checked on its way out.
    contents.push("  ct status & dnat == dnat ct direction reply accept".to_owned());
    // A relay's flow has been judged by its real client.
    contents.push(format!("  ct direction reply ct reply ip daddr {RELAY_SOURCE} accept"));
    contents.extend(to_api);
    contents.extend(query_rules(config, query_verdict));
    contents.extend(untracked("goto untracked_to_host").into_iter().chain(state_rules.clone()));
    contents.extend(translated::to_public(policy, "original"));
    contents.extend(directions(HostDirection::ToHost, HostDirection::ToContainer));
    contents.extend(["chain to_container {".to_owned(), neighbours.to_owned()]);
    // Errors are made by this host's kernel, also about packets that are not tracked; so are resets for refused segments.
    contents.extend(ICMP_ERRORS.iter().map(|errors| format!("  {errors} accept")));
    contents.push("  ct state related tcp flags & rst == rst accept".to_owned());
    contents.push(format!("  meta mark {RELAY_MARK:#x} accept"));
    // The hook still names the container's link, but these are on their way to the daemon, which judges them.
    contents.push(format!("  {} accept", guard::diverted_reply(config)));
    contents.extend(query_rules(config, query_verdict));
    contents.extend(untracked("accept").into_iter().chain(state_rules));
    contents.extend(translated::to_public(policy, "reply"));
    contents.extend(directions(HostDirection::ToContainer, HostDirection::ToHost));
    for (hook, side, target) in [("input", "iifgroup", "from_container"), ("output", "oifgroup", "to_container")] {
        contents.push(format!("chain {hook} {{"));
        contents.push(format!("  type filter hook {hook} priority filter; policy accept;"));
        contents.extend((hook == "input").then(|| marks::input_rule(config)));
        contents.push(format!("  {side} {} jump {target}", config.group));
        contents.push("}".to_owned());
    }
    contents.extend(marks::link_chain(config, "postrouting"));
    lines(text, &contents);
}

/// The cache of allowed flows for one direction: its sets, the chain that looks flows up, and the one that adds them.
///
/// Only TCP and UDP are cached; their ports have the same offset. At both hooks the headers hold the addresses to which
/// the rules refer, because DNAT is done and SNAT is still to come.
fn verdict_cache(text: &mut String, host_direction: HostDirection, stamp: u64) {
    let chain = chain_of(host_direction);
    let (mut known, mut allowed) = (Vec::new(), Vec::new());
    for (ip, kind, version) in [("ip", "ipv4_addr", 4), ("ip6", "ipv6_addr", 6)] {
        let set = format!("allowed{version}_{chain}_{stamp:x}");
        line(
            text,
            1,
            format_args!(
                "set {set} {{ type {kind} . {kind} . inet_proto . inet_service . inet_service; size {MAX_CACHED_FLOWS}; \
                 flags dynamic,timeout; timeout {CACHED_FLOW_TIMEOUT}; }}"
            ),
        );
        for (direction, [from, to], [from_port, to_port]) in
            [("original", ["saddr", "daddr"], ["sport", "dport"]), ("reply", ["daddr", "saddr"], ["dport", "sport"])]
        {
            let flow = format!("{ip} {from} . {ip} {to} . meta l4proto . th {from_port} . th {to_port}");
            known.push(format!("  ct direction {direction} {flow} @{set} accept"));
            allowed.push(format!("  ct direction {direction} add @{set} {{ {flow} }}"));
        }
    }
    let mut contents = vec![format!("chain known_{chain} {{")];
    contents.extend(known);
    contents.extend(["}".to_owned(), format!("chain allow_{chain} {{")]);
    contents.push("  meta l4proto != { 6, 17 } accept".to_owned());
    contents.extend(allowed);
    // Accept even if the set is full.
    contents.extend(["  accept".to_owned(), "}".to_owned()]);
    lines(text, &contents);
}

/// The rules and the default verdict for flows of one direction.
fn policy_chain(text: &mut String, sets: &mut NamedSets, policy: &HostPolicy, host_direction: HostDirection) {
    let chain = chain_of(host_direction);
    let rules = policy.rules(host_direction);
    let (written, openings) = rules.split_at(policy.written_rules(host_direction).len().min(rules.len()));
    let written: Vec<&HostRule> = written.iter().collect();
    let first = rule_chains(text, chain, &written, |text, rule| {
        rule_lines(text, sets, rule, &verdict(rule.action, chain), AFTER_DNAT);
    });
    line(text, 1, format_args!("chain {chain} {{"));
    line(text, 2, format_args!("meta l4proto {{ 6, 17 }} jump known_{chain}"));
    text.push_str(&first);
    if host_direction == HostDirection::ToHost {
        lines(text, &pod_policy::lookups(policy, KernelPath::ToNode));
    }
    for rule in openings {
        rule_lines(text, sets, rule, &verdict(rule.action, chain), AFTER_DNAT);
    }
    for (family, number) in [("ipv4", 1), ("ipv6", 58)] {
        let verdict = verdict(policy.default_action(host_direction, number), chain);
        let comment = "comment \"default\"";
        line(text, 2, format_args!("meta nfproto {family} meta l4proto {number} counter {verdict} {comment}"));
    }
    // The default treats all other protocols alike, so TCP stands for them.
    let by_default = policy.default_action(host_direction, 6);
    refusals::note(text, by_default);
    let verdict = verdict(by_default, chain);
    line(text, 2, format_args!("counter {verdict} comment \"default\""));
    line(text, 1, format_args!("}}"));
}

/// The rules for a pod's packets to its node that have no flow. Each is judged as if it opened one.
fn untracked_chain(text: &mut String, sets: &mut NamedSets, policy: &HostPolicy) {
    let (chain, host_direction) = ("untracked_to_host", HostDirection::ToHost);
    let rules = policy.rules(host_direction);
    let (written, openings) = rules.split_at(policy.written_rules(host_direction).len().min(rules.len()));
    let mut write =
        |text: &mut String, rule: &HostRule| rule_lines(text, sets, rule, &uncached_verdict(rule.action), UNTRACKED);
    let first = rule_chains(text, chain, &written.iter().collect::<Vec<_>>(), &mut write);
    line(text, 1, format_args!("chain {chain} {{"));
    text.push_str(&first);
    lines(text, &pod_policy::untracked_lookups(policy));
    openings.iter().for_each(|rule| write(text, rule));
    line(
        text,
        2,
        format_args!("counter {} comment \"default\"", uncached_verdict(policy.default_action(host_direction, 6))),
    );
    line(text, 1, format_args!("}}"));
}

/// Writes the chains with the later rules of `chain`. Returns its own lines: the first rules, and the jumps to the others.
fn rule_chains(
    text: &mut String,
    chain: &str,
    rules: &[&HostRule],
    mut write: impl FnMut(&mut String, &HostRule),
) -> String {
    let mut own = String::new();
    let place = |rule: &HostRule| rule.number / RULES_PER_CHAIN;
    for rules in rules.chunk_by(|one, other| place(one) == place(other)) {
        let Some(place @ 1..) = rules.first().map(|rule| place(rule)) else {
            rules.iter().for_each(|rule| write(&mut own, rule));
            continue;
        };
        line(&mut own, 2, format_args!("jump {chain}{place}"));
        line(text, 1, format_args!("chain {chain}{place} {{"));
        rules.iter().for_each(|rule| write(text, rule));
        line(text, 1, format_args!("}}"));
    }
    own
}

/// The rules for ports of this host that lead to another engine's container ([`other_bridges`]). They look at the address and port that
/// were asked for.
fn bridge_chains(text: &mut String, sets: &mut NamedSets, config: &PlumbingConfig, policy: &HostPolicy) {
    let overlay: Vec<Prefix> = config.pool.iter().chain(&config.own_prefixes).copied().collect();
    let names_host = |rule: &&HostRule| may_be_host(config, &rule.to);
    let rules: Vec<&HostRule> = policy.written_rules(HostDirection::ToHost).iter().filter(names_host).collect();
    let first = rule_chains(text, "container_to_bridge", &rules, |text, rule| {
        rule_lines(text, sets, rule, &uncached_verdict(rule.action), BEFORE_DNAT);
    });
    line(text, 1, format_args!("chain container_to_bridge {{"));
    lines(text, &ICMP_ERRORS.map(|errors| format!("  ct state related {errors} accept")));
    text.push_str(&first);
    let group = config.group;
    let mut contents = vec![
        format!("  counter {} comment \"default\"", uncached_verdict(policy.default_action(HostDirection::ToHost, 6))),
        "}".to_owned(),
        "chain other_bridges {".to_owned(),
        "  type filter hook forward priority filter; policy accept;".to_owned(),
        format!("  oifgroup {group} {} goto container_to_bridge", other_bridges::is_reply(config)),
        "  ct status & dnat != dnat accept".to_owned(),
    ];
    contents
        .extend(overlay.iter().map(|it| format!("  {} daddr {it} accept", if it.is_ipv4() { "ip" } else { "ip6" })));
    contents.push(format!("  iifgroup {group} meta oifkind \"bridge\" oifgroup != {group} goto container_to_bridge"));
    contents.push("}".to_owned());
    lines(text, &contents);
}

/// The verdict for a packet whose flow is not cached.
fn uncached_verdict(action: FilterAction) -> String {
    if action == FilterAction::Allow { "accept".to_owned() } else { verdict(action, "") }
}

fn verdict(action: FilterAction, chain: &str) -> String {
    match action {
        FilterAction::Allow => format!("goto allow_{chain}"),
        FilterAction::Deny => "drop".to_owned(),
        FilterAction::Reject => "goto refuse".to_owned(),
    }
}

/// One rule: a line for each family it matches, or one for both, each after a line that logs if the rule asks for it.
/// The most selective match comes first.
fn rule_lines(text: &mut String, sets: &mut NamedSets, rule: &HostRule, verdict: &str, destination: FlowFields) {
    let number = rule.number + 1;
    sets.rule = number;
    let protocol_match = protocol_match(sets, rule, destination);
    let label = match &rule.options.name {
        Some(name) => format!("rule {number} {name}"),
        None => format!("rule {number}"),
    };
    // Log an allowed flow once, and every refused packet.
    let once = if rule.action == FilterAction::Allow { "ct state new " } else { "" };
    let kind = match (rule.options.log, rule.options.audit) {
        (_, true) => Some("audit "),
        (true, false) => Some(""),
        (false, false) => None,
    };
    for ends in ends(sets, rule, destination) {
        if let Some(kind) = kind {
            let action = rule.action.name();
            let log = format!("log prefix \"overlayd {kind}{label} {action}: \" level info");
            line(text, 2, format_args!("{protocol_match}{ends}{once}{LOG_RATE} {log}"));
        }
        line(text, 2, format_args!("{protocol_match}{ends}counter {verdict} comment \"{label}\""));
    }
}

/// The match for a rule's protocol and ports; ends with a space unless empty.
fn protocol_match(sets: &mut NamedSets, rule: &HostRule, FlowFields { port, .. }: FlowFields) -> String {
    let RuleProtocol::Number(number) = rule.protocol else { return String::new() };
    match rule.ports.as_slice() {
        [] => format!("meta l4proto {number} "),
        [range] => format!("meta l4proto {number} {port} {range} "),
        ranges => format!("meta l4proto {number} {port} @{} ", sets.ports(ranges)),
    }
}

/// The matches for a rule's two addresses, one per family unless any address matches; each ends with a space unless empty.
fn ends(sets: &mut NamedSets, rule: &HostRule, destination: FlowFields) -> Vec<String> {
    if rule.from == AddressSet::Any && rule.to == AddressSet::Any {
        return vec![String::new()];
    }
    let mut found = Vec::with_capacity(2);
    for ipv4 in [true, false] {
        if rule.from.has_family(ipv4) && rule.to.has_family(ipv4) {
            let from = address_match(sets, &rule.from, destination.source, ipv4);
            let to = address_match(sets, &rule.to, destination.address, ipv4);
            found.push(format!("{from}{to}"));
        }
    }
    found
}

fn address_match(
    sets: &mut NamedSets,
    addresses: &AddressSet,
    CtAddress { tuple, field }: CtAddress,
    ipv4: bool,
) -> String {
    let AddressSet::Prefixes(prefixes) = addresses else { return String::new() };
    let of_family: Vec<Prefix> = prefixes.iter().copied().filter(|prefix| prefix.is_ipv4() == ipv4).collect();
    let family = if ipv4 { "ip" } else { "ip6" };
    match of_family.as_slice() {
        [] => String::new(),
        // nft emits no comparison for a prefix of length 0, so the family needs its own match.
        [all] if all.len() == 0 => format!("meta nfproto {} ", if ipv4 { "ipv4" } else { "ipv6" }),
        [one] => format!("{tuple}{family} {field} {one} "),
        list => format!("{tuple}{family} {field} @{} ", sets.prefixes(list, ipv4, field)),
    }
}

/// The named sets, one for each content.
#[derive(Debug, Default)]
struct NamedSets {
    /// Their definitions.
    text: String,
    /// The number of the rule that is being written; 0 for the pod policies.
    rule: u32,
    by_text: HashMap<(&'static str, String), String>,
    by_prefixes: HashMap<Vec<Prefix>, String>,
    /// How many names begin with a stem.
    stems: HashMap<String, u32>,
}

impl NamedSets {
    fn prefixes(&mut self, prefixes: &[Prefix], ipv4: bool, field: &str) -> String {
        if let Some(name) = self.by_prefixes.get(prefixes) {
            return name.clone();
        }
        let (kind, version) = if ipv4 { ("ipv4_addr", 4) } else { ("ipv6_addr", 6) };
        // Only a set without ranges can be changed element by element.
        let has_ranges = prefixes.iter().any(|prefix| *prefix != Prefix::host(prefix.addr()));
        let element = |prefix: &Prefix| if has_ranges { prefix.to_string() } else { prefix.addr().to_string() };
        let elements: Vec<String> = prefixes.iter().map(element).collect();
        let name = self.define(&format!("{field}{version}"), kind, has_ranges, &elements.join(", "));
        self.by_prefixes.insert(prefixes.to_vec(), name.clone());
        name
    }

    fn ports(&mut self, ranges: &[PortRange]) -> String {
        let elements: Vec<String> = ranges.iter().map(ToString::to_string).collect();
        self.name("inet_service", elements.join(", "))
    }

    fn name(&mut self, kind: &'static str, elements: String) -> String {
        let key = (kind, elements);
        if let Some(name) = self.by_text.get(&key) {
            return name.clone();
        }
        let name = self.define(kind.trim_start_matches("inet_"), kind, key.1.contains('-'), &key.1);
        self.by_text.insert(key, name.clone());
        name
    }

    fn define(&mut self, role: &str, kind: &str, has_ranges: bool, elements: &str) -> String {
        let stem = format!("list{}_{role}", self.rule);
        let count = self.stems.entry(stem.clone()).or_default();
        let name = format!("{stem}_{count}");
        *count += 1;
        let flags = if has_ranges { " flags interval;" } else { "" };
        line(&mut self.text, 1, format_args!("set {name} {{ type {kind};{flags} elements = {{ {elements} }} }}"));
        name
    }
}

#[cfg(test)]
mod tests;
