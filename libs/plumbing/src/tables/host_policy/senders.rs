//! The policy on the real sender of calls that the kernel masks or redirects: those to published ports, and to the HTTP API.
//!
//! Only the packets from the caller are checked, and only while some rule can refuse them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use overlay_dataplane::policy::{CallDestination, SenderRule, SenderRules};
use overlay_dataplane::{DecidedBy, HostDirection, HostPolicy, HostRule};
use overlay_wire::policy::{FilterAction, RuleProtocol};

use super::relayed::RelayedPort;
use super::translated::family;
use super::{AFTER_DNAT, BEFORE_DNAT, NamedSets, pod_policy, refusals, rule_chains, rule_lines, uncached_verdict};
use crate::PlumbingConfig;
use crate::desired::may_be_host;
use crate::nft::{is_quotable, line};
use crate::ports::table::SERVICES_PORT;

const TO_API: &str = "container_to_api";

/// The information that tells calls to published ports from other translated flows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PublishedPortCallers {
    /// The bridges whose machines are not masked, so that the packet path judges them.
    pub(crate) unmasked_bridges: BTreeSet<String>,
    /// The protocols and ports of services' public addresses.
    pub(crate) public: BTreeSet<(u8, SocketAddr)>,
    /// The ports whose IPv6 clients are relayed.
    pub(crate) relayed: BTreeSet<RelayedPort>,
    /// The protocols and targets of the published ports that lead into a network which this host announces.
    pub(crate) to_announced_networks: BTreeSet<(u8, SocketAddr)>,
}

/// Writes the chains for published ports.
pub(super) fn published_chains(
    text: &mut String,
    sets: &mut NamedSets,
    config: &PlumbingConfig,
    policy: &HostPolicy,
    callers: &PublishedPortCallers,
) {
    let near = policy.local_target_rules();
    let far = policy.remote_target_rules();
    if near.is_empty() && far.is_empty() {
        return;
    }
    sender_chain(text, sets, config, "near_senders", near);
    sender_chain(text, sets, config, "far_senders", far);

    let mut rules = vec![
        // No other match on conntrack holds for these.
        "ct state { untracked, invalid } accept".to_owned(),
        "ct status & dnat != dnat accept".to_owned(),
        "ct direction reply accept".to_owned(),
        "meta l4proto != { 6, 17 } accept".to_owned(),
    ];
    for (protocol, at) in &callers.public {
        let port = sets.name("inet_service", at.port().to_string());
        let called = format!("ct original {} daddr {} ct original proto-dst @{port}", family(at.ip()), at.ip());
        rules.push(format!("meta l4proto {protocol} {called} accept"));
    }
    for (protocol, at) in &callers.to_announced_networks {
        let target = format!("{} daddr {} th dport {}", family(at.ip()), at.ip(), at.port());
        rules.push(format!("meta l4proto {protocol} {target} goto far_senders"));
    }
    rules.push(format!("oifname != \"{}\" accept", config.interface));
    rules.push(format!("iifname \"{}\" accept", config.interface));
    for prefix in &config.own_prefixes {
        let to_own = format!("{} daddr {prefix}", family(prefix.addr()));
        rules.push(format!("{to_own} iifgroup {} goto near_senders", config.group));
        rules.extend(
            callers
                .unmasked_bridges
                .iter()
                .filter(|name| is_quotable(name))
                .map(|name| format!("{to_own} iifname \"{name}\" accept")),
        );
        rules.push(format!("{to_own} meta iifkind \"bridge\" goto near_senders"));
        rules.push(format!("{to_own} accept"));
    }
    rules.push("goto far_senders".to_owned());

    line(text, 1, format_args!("chain senders {{"));
    line(text, 2, format_args!("type filter hook forward priority filter; policy accept;"));
    for rule in rules {
        line(text, 2, format_args!("{rule}"));
    }
    line(text, 1, format_args!("}}"));
}

fn sender_chain(text: &mut String, sets: &mut NamedSets, config: &PlumbingConfig, chain: &str, senders: &SenderRules) {
    let can_match = |it: &&SenderRule| it.destination == CallDestination::Target || may_be_host(config, &it.rule.to);
    let kept: Vec<&SenderRule> = senders.rules.iter().filter(can_match).collect();
    let mut destinations = kept.iter().map(|it| it.destination);
    let first = rule_chains(text, chain, &kept.iter().map(|it| &it.rule).collect::<Vec<_>>(), |text, rule| {
        let fields = if destinations.next() == Some(CallDestination::Called) { BEFORE_DNAT } else { AFTER_DNAT };
        rule_lines(text, sets, rule, &uncached_verdict(rule.action), fields);
    });

    line(text, 1, format_args!("chain {chain} {{"));
    text.push_str(&first);
    match senders.without_rule.map(|refusal| refusal.by) {
        Some(DecidedBy::Rule(place)) => line(text, 2, format_args!("counter drop comment \"rule {}\"", place + 1)),
        Some(_) => {
            refusals::note(text, FilterAction::Deny);
            line(text, 2, format_args!("counter drop comment \"default\""));
        }
        None => {}
    }
    line(text, 1, format_args!("}}"));
}

/// The rules that can decide a call to the API, up to the last that refuses.
fn api_rules<'p>(config: &PlumbingConfig, policy: &'p HostPolicy) -> Vec<&'p HostRule> {
    let can_match = |rule: &&HostRule| {
        matches!(rule.protocol, RuleProtocol::Any | RuleProtocol::TCP)
            && (rule.ports.is_empty() || rule.ports.iter().any(|range| range.contains(SERVICES_PORT)))
            && config.host_addresses.iter().any(|own| rule.to.contains(*own))
    };
    let mut rules: Vec<&HostRule> = policy.written_rules(HostDirection::ToHost).iter().filter(can_match).collect();
    rules.truncate(rules.iter().rposition(|rule| rule.action != FilterAction::Allow).map_or(0, |last| last + 1));
    rules
}

/// Writes the chain for calls to the API. Returns the lines that lead them there.
pub(super) fn api_chain(
    text: &mut String,
    sets: &mut NamedSets,
    config: &PlumbingConfig,
    policy: &HostPolicy,
) -> Vec<String> {
    let rules = api_rules(config, policy);
    if rules.is_empty() {
        return Vec::new();
    }

    let first = rule_chains(text, TO_API, &rules, |text, rule| {
        let verdict = if rule.action == FilterAction::Allow {
            pod_policy::query_verdict(policy).to_owned()
        } else {
            uncached_verdict(rule.action)
        };
        rule_lines(text, sets, rule, &verdict, BEFORE_DNAT);
    });
    line(text, 1, format_args!("chain {TO_API} {{"));
    text.push_str(&first);
    line(text, 1, format_args!("}}"));

    let port = sets.name("inet_service", SERVICES_PORT.to_string());
    let call = |own: &IpAddr| {
        let called = format!("ct original {} daddr {own} ct original proto-dst @{port}", family(*own));
        format!("  ct status & dnat == dnat meta l4proto 6 {called} jump {TO_API}")
    };
    config.host_addresses.iter().map(call).collect()
}
