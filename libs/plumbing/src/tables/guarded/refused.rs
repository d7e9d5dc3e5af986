//! Finds the guarded ports (those under rules about HTTP requests) at which the policy refuses the host itself.
//!
//! nftables would refuse those calls, but only until somebody flushes the ruleset. Routing them into the daemon outlasts that. Calls
//! that the policy allows stay direct, because a connection breaks when its path changes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_dataplane::policy::GuardedPorts;
use overlay_dataplane::{AddressSet, HostDirection, HostPolicy, HostRule};
use overlay_wire::Prefix;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{FilterAction, PortRange, RuleProtocol};

use crate::PlumbingConfig;

/// Returns those ports, as the policy decides for the host's overlay addresses.
///
/// A port is left out for a whole range of addresses if the host may call it at any of them.
pub(super) fn ports(config: &PlumbingConfig, policy: &HostPolicy) -> Vec<GuardedPorts> {
    let enforced = policy.guarded().iter().filter(|rule| !rule.is_audited);
    let targets: BTreeSet<TargetRange> =
        enforced.flat_map(|rule| TargetRange::product(&rule.to, &rule.ports)).collect();
    let default = policy.default_action(HostDirection::ToContainer, protocol::TCP);

    let mut refused = BTreeSet::new();
    for host in &config.host_addresses {
        let rules: Vec<&HostRule> =
            policy.rules(HostDirection::ToContainer).iter().filter(|rule| matches_tcp_from(rule, *host)).collect();
        for target in targets.iter().filter(|target| target.to.is_ipv4() == host.is_ipv4()) {
            refused.extend(target.refused_parts(&rules, default));
        }
    }

    refused
        .into_iter()
        .map(|target| GuardedPorts { to: vec![target.to], ports: vec![target.ports], is_audited: false })
        .collect()
}

fn matches_tcp_from(rule: &HostRule, source: IpAddr) -> bool {
    let has_source = match &rule.from {
        AddressSet::Any => true,
        AddressSet::Prefixes(prefixes) => prefixes.iter().any(|prefix| prefix.contains(source)),
    };
    has_source && [RuleProtocol::Any, RuleProtocol::TCP].contains(&rule.protocol)
}

/// A range of ports at a range of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TargetRange {
    to: Prefix,
    ports: PortRange,
}

impl TargetRange {
    fn product(prefixes: &[Prefix], ranges: &[PortRange]) -> impl Iterator<Item = Self> {
        prefixes.iter().flat_map(move |&to| ranges.iter().map(move |&ports| Self { to, ports }))
    }

    /// The parts that a rule or the default refuses, without the ports that earlier rules allow.
    fn refused_parts(self, rules: &[&HostRule], default: FilterAction) -> Vec<Self> {
        let mut allowed: Vec<Self> = Vec::new();
        let mut refused = Vec::new();

        for rule in rules {
            for part in self.parts_matching(rule) {
                if rule.action == FilterAction::Allow {
                    allowed.push(part);
                } else {
                    refused.extend(part.without(&allowed));
                }
                if part == self {
                    return refused;
                }
            }
        }

        if default != FilterAction::Allow {
            refused.extend(self.without(&allowed));
        }
        refused
    }

    /// The ranges of its ports that overlap none of `others`.
    fn without(self, others: &[Self]) -> Vec<Self> {
        let mut parts = vec![self];
        for other in others {
            parts = parts.into_iter().flat_map(|part| part.ports_outside(*other)).flatten().collect();
        }
        parts
    }

    /// The ports below and above those that it shares with `other`.
    fn ports_outside(self, other: Self) -> [Option<Self>; 2] {
        let Some(shared) = self.intersection(other) else { return [Some(self), None] };
        let below = shared.ports.first().checked_sub(1).and_then(|last| PortRange::new(self.ports.first(), last));
        let above = shared.ports.last().checked_add(1).and_then(|first| PortRange::new(first, self.ports.last()));
        [below, above].map(|ports| Some(Self { ports: ports?, ..self }))
    }

    /// The parts that a rule's destinations and ports match.
    fn parts_matching(self, rule: &HostRule) -> Vec<Self> {
        let prefixes = match &rule.to {
            AddressSet::Any => std::slice::from_ref(&self.to),
            AddressSet::Prefixes(prefixes) => prefixes,
        };
        let ranges = if rule.ports.is_empty() { std::slice::from_ref(&self.ports) } else { &rule.ports };

        Self::product(prefixes, ranges).filter_map(|named| self.intersection(named)).collect()
    }

    fn intersection(self, other: Self) -> Option<Self> {
        let first = self.ports.first().max(other.ports.first());
        let last = self.ports.last().min(other.ports.last());
        let ports = PortRange::new(first, last)?;

        let to = if self.to.covers(&other.to) { other.to } else { self.to };
        other.to.covers(&to).then_some(Self { to, ports })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config;

    const ABOUT_OTHERS: &str = "allow tcp/80-89 from 10.42.2.4 to 10.42.1.8/30 http GET";

    fn refused(rules: &str) -> Vec<String> {
        let config = config(std::path::Path::new("/nowhere"));
        let policy = HostPolicy::new(&rules.parse().unwrap(), &|_: &str| None, &config.own_prefixes);
        ports(&config, &policy).iter().map(|guarded| format!("{} {}", guarded.to[0], guarded.ports[0])).collect()
    }

    #[test]
    fn refusal_of_the_host_is_narrowed_to_the_guarded_ports() {
        for (rules, expected) in [
            ("reject tcp from any to any", "10.42.1.8/30 80-89"),
            ("default deny", "10.42.1.8/30 80-89"),
            ("deny tcp/85-99 from 10.42.1.1 to 10.42.1.10/31", "10.42.1.10/31 85-89"),
            ("allow tcp/80 from any to any\ndeny tcp from any to any", "10.42.1.8/30 81-89"),
            ("allow tcp/85-99 from any to 10.42.1.9\ndefault deny", "10.42.1.8/30 80-84"),
        ] {
            assert_eq!(refused(&format!("{ABOUT_OTHERS}\n{rules}")), [expected], "{rules}");
        }
    }

    #[test]
    fn allowed_calls_stay_direct() {
        for rules in [
            "",
            "deny udp from any to any",
            "deny tcp/90 from any to any",
            "deny tcp from 203.0.113.0/24 to any",
            "deny tcp from any to 10.42.1.12",
            "allow tcp from 10.42.1.1 to any\ndefault deny",
            "allow tcp/80-81 from any to any\ndeny tcp/80 from any to any",
        ] {
            assert_eq!(refused(&format!("{ABOUT_OTHERS}\n{rules}")), [""; 0], "{rules}");
        }
    }

    #[test]
    fn rule_on_audit_diverts_nothing() {
        assert_eq!(refused(&format!("{ABOUT_OTHERS} audit\ndefault deny")), [""; 0]);
    }
}
