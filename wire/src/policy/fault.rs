//! Rules that parse, but cannot do what they say in any cluster.
//!
//! They are refused when they are written. They are no error of the parser, because a stored policy that has one must still load.

use std::collections::{BTreeSet, HashMap};
use std::fmt;

use super::{FilterAction, FilterRule, RuleProtocol, Selector, project};
use crate::Prefix;

/// IP protocols that people filter by number: hop-by-hop options, ICMP, IGMP, IP-in-IP, TCP, UDP, DCCP, IPv6, RSVP, GRE, ESP, AH,
/// ICMPv6, OSPF, EtherIP, PIM, IPComp, VRRP, L2TP, SCTP, UDP-Lite and the two for experiments.
const USUAL_PROTOCOLS: [u8; 23] =
    [0, 1, 2, 4, 6, 17, 33, 41, 46, 47, 50, 51, 58, 89, 97, 103, 108, 112, 115, 132, 136, 253, 254];
/// Well-known ports that are small enough to be read as a protocol.
const USUAL_PORTS: [u8; 22] =
    [20, 21, 22, 23, 25, 53, 67, 68, 69, 80, 88, 110, 111, 123, 135, 137, 138, 139, 143, 161, 162, 179];
/// Words that other filters use for ports.
const PORT_KEYS: [&str; 8] = ["port", "ports", "dport", "dports", "sport", "sports", "tcp", "udp"];
/// Prefixes of the container labels that the plugins leave out.
const RESERVED_LABELS: [&str; 5] = ["com.docker.", "io.docker.", "org.dockerproject.", "overlay.", "io.podman."];

/// A rule that cannot do what it says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleFault {
    /// The rule's index, counted from 0.
    pub rule: usize,
    kind: RuleFaultKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RuleFaultKind {
    PortAsProtocol(u8),
    PortAsLabel(String),
    DomainAsLabel(String),
    ReservedLabel(&'static str),
    IcmpOfOtherFamily {
        meant: RuleProtocol,
    },
    /// The rule at this index allows all that it would refuse.
    AllowedBefore(usize),
}

impl RuleFault {
    /// Returns the first fault of each rule that has one.
    ///
    /// An `allow` behind a `deny` that covers it is none, so that a refusal can always be put in front of a policy.
    #[must_use]
    pub fn find_all(rules: &[FilterRule]) -> Vec<Self> {
        let mut faults = Vec::new();
        let mut allows = EarlierAllows::default();
        for (index, rule) in rules.iter().enumerate() {
            let kind = in_protocol(rule)
                .or_else(|| in_label(rule, &rule.from))
                .or_else(|| in_label(rule, &rule.to))
                .or_else(|| allows.overruling(rule).map(RuleFaultKind::AllowedBefore));
            faults.extend(kind.map(|kind| Self { rule: index, kind }));
            allows.insert(index, rule);
        }
        faults
    }
}

impl fmt::Display for RuleFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rule {}: ", self.rule + 1)?;
        match &self.kind {
            RuleFaultKind::PortAsProtocol(number) => {
                write!(f, "`{number}` is read as an IP protocol; for the port, write tcp/{number} or udp/{number}")
            }
            RuleFaultKind::PortAsLabel(word) => {
                write!(f, "`{word}` is read as a container's label; a port follows the protocol, as in tcp/443")
            }
            RuleFaultKind::DomainAsLabel(name) => {
                write!(f, "`domain={name}` is read as a container's label; for the domain, write `domain:{name}`")
            }
            RuleFaultKind::ReservedLabel(prefix) => write!(
                f,
                "the plugins do not pass on container labels that begin with `{prefix}`; use `project:NAME/SERVICE` or a label of your own"
            ),
            RuleFaultKind::IcmpOfOtherFamily { meant } => {
                write!(f, "its protocol and its addresses are of different families; write `{meant}`")
            }
            RuleFaultKind::AllowedBefore(earlier) => {
                write!(
                    f,
                    "rule {} already allows what it would refuse; put it first, or remove one of them",
                    earlier + 1
                )
            }
        }
    }
}

fn in_protocol(rule: &FilterRule) -> Option<RuleFaultKind> {
    let RuleProtocol::Number(number) = rule.protocol else { return None };
    // A rare protocol can only be allowed by its number, and an `allow` that is misread leaves nothing open.
    let is_port = if rule.action == FilterAction::Allow {
        USUAL_PORTS.contains(&number)
    } else {
        !USUAL_PROTOCOLS.contains(&number)
    };
    if is_port {
        return Some(RuleFaultKind::PortAsProtocol(number));
    }

    let prefix = prefix_of(&rule.from).or_else(|| prefix_of(&rule.to))?;
    let meant = if prefix.is_ipv4() { RuleProtocol::ICMP } else { RuleProtocol::ICMPV6 };
    let is_icmp = [RuleProtocol::ICMP, RuleProtocol::ICMPV6].contains(&rule.protocol);
    (is_icmp && rule.protocol != meant).then_some(RuleFaultKind::IcmpOfOtherFamily { meant })
}

fn in_label(rule: &FilterRule, selector: &Selector) -> Option<RuleFaultKind> {
    let Selector::Label { key, value } = selector else { return None };
    if project::named_by(selector).is_none()
        && let Some(prefix) = RESERVED_LABELS.into_iter().find(|prefix| key.starts_with(*prefix))
    {
        return Some(RuleFaultKind::ReservedLabel(prefix));
    }
    // The other selectors' words are common keys of labels, which a container may have later.
    if key == "domain" && value.contains('.') {
        return Some(RuleFaultKind::DomainAsLabel(value.clone()));
    }

    // If the rule has ports, its author knows the port syntax.
    let is_port = PORT_KEYS.iter().any(|word| key.eq_ignore_ascii_case(word))
        && value.split('-').all(|number| number.parse::<u16>().is_ok());
    (is_port && rule.ports.is_empty()).then(|| RuleFaultKind::PortAsLabel(selector.to_string()))
}

/// The rules so far that allow whole connections, indexed so that a long policy is not compared pair by pair.
#[derive(Default)]
struct EarlierAllows<'a> {
    /// The rules with their indexes, by source and destination.
    by_ends: HashMap<(Selector, Selector), Vec<(usize, &'a FilterRule)>>,
    /// The lengths of the prefixes in them.
    lengths: BTreeSet<u8>,
}

impl<'a> EarlierAllows<'a> {
    fn insert(&mut self, index: usize, rule: &'a FilterRule) {
        if rule.action != FilterAction::Allow || rule.options.http.is_some() {
            return;
        }

        self.lengths.extend([&rule.from, &rule.to].into_iter().filter_map(prefix_of).map(|prefix| prefix.len()));
        self.by_ends.entry((rule.from.clone(), rule.to.clone())).or_default().push((index, rule));
    }

    /// The first of them that allows all that a rule refuses, whatever the names in them stand for.
    fn overruling(&self, rule: &FilterRule) -> Option<usize> {
        if rule.action == FilterAction::Allow || rule.closes_published() {
            return None;
        }

        let (sources, destinations) = (self.covering(&rule.from), self.covering(&rule.to));
        let ends = sources.iter().flat_map(|from| destinations.iter().map(move |to| (from.clone(), to.clone())));
        let candidates = ends.filter_map(|ends| self.by_ends.get(&ends)).flatten();
        candidates.filter(|(_, allow)| covers_traffic(allow, rule)).map(|(index, _)| *index).min()
    }

    /// The selectors of an `allow` that match every address that this one does.
    fn covering(&self, selector: &Selector) -> Vec<Selector> {
        match selector {
            // `allow … any` does not match devices.
            Selector::Any | Selector::Device(_) => vec![selector.clone()],
            Selector::Prefix(prefix) => {
                let wider = self
                    .lengths
                    .range(..=prefix.len())
                    .filter_map(|length| Prefix::truncating(prefix.addr(), *length).ok());
                wider.map(Selector::Prefix).chain([Selector::Any]).collect()
            }
            _ => vec![selector.clone(), Selector::Any],
        }
    }
}

fn prefix_of(selector: &Selector) -> Option<Prefix> {
    if let Selector::Prefix(prefix) = selector { Some(*prefix) } else { None }
}

/// Whether a rule has all protocols and ports of a later one.
fn covers_traffic(earlier: &FilterRule, later: &FilterRule) -> bool {
    let has_ports = || {
        let has = |first, last| earlier.ports.iter().any(|range| range.contains(first) && range.contains(last));
        !later.ports.is_empty() && later.ports.iter().all(|range| has(range.first(), range.last()))
    };
    [RuleProtocol::Any, later.protocol].contains(&earlier.protocol) && (earlier.ports.is_empty() || has_ports())
}

#[cfg(test)]
mod tests {
    use super::super::PolicySet;
    use super::*;

    fn faults(rules: &str) -> Vec<String> {
        let policy: PolicySet = rules.parse().expect("a stored policy still loads");
        RuleFault::find_all(&policy.rules).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn misread_word_is_a_fault() {
        for (rule, start) in [
            ("deny 22 from any to any", "`22` is read as an IP protocol"),
            ("reject 81 from any to any", "`81` is read as an IP protocol"),
            ("allow 80 from any to any", "`80` is read as an IP protocol"),
            ("deny tcp from any to port=22", "`port=22` is read as a container's label"),
            ("deny any from any to domain=example.com", "`domain=example.com` is read as"),
            ("deny tcp/80 from com.docker.compose.service=a to com.docker.compose.service=b", "the plugins do not"),
            ("deny any from any to io.podman.compose.project=shop", "the plugins do not"),
            (
                "deny icmp from any to fd42::/48",
                "its protocol and its addresses are of different families; write `icmpv6`",
            ),
            ("allow icmpv6 from 10.0.0.0/8 to any", "its protocol and its addresses"),
        ] {
            let found = faults(&format!("allow udp/9 from any to any\n{rule}\n"));
            assert!(found.len() == 1 && found[0].starts_with(&format!("rule 2: {start}")), "{rule}: {found:?}");
        }
    }

    #[test]
    fn ordinary_rule_is_no_fault() {
        for rule in [
            "deny 47 from any to 10.42.0.0/22",
            "allow 99 from any to any",
            "deny icmpv6 from any to fd42::/48",
            "allow tcp/443 from port=8080 to any",
            "allow any from port=hamburg to domain=sales",
            "deny any from project:shop/web to service:later",
        ] {
            assert_eq!(faults(rule), [""; 0], "{rule}");
        }
    }

    #[test]
    fn refusal_behind_an_allow_that_covers_it_is_a_fault() {
        for (first, second, is_fault) in [
            ("allow any from any to any", "deny tcp/22 from role=a to service:db", true),
            ("allow tcp/20-30 from net:a to 10.0.0.0/8", "reject tcp/22,23 from net:a to 10.1.0.0/16", true),
            ("allow tcp/80 from any to any", "deny tcp/80 from any to any http any /admin", true),
            ("allow tcp/20-30 from any to any", "deny tcp/22,31 from any to any", false),
            ("allow tcp/22 from any to any", "deny tcp from any to any", false),
            ("allow tcp from any to any", "deny any from any to any", false),
            ("allow tcp from any to 10.1.0.0/16", "deny tcp from any to 10.0.0.0/8", false),
            ("allow tcp from role=a to any", "deny tcp from any to any", false),
            ("allow tcp/80 from any to any http GET", "deny tcp/80 from any to any", false),
            ("allow any from any to any", "deny any from device:laptop to any", false),
            ("allow any from any to any", "published closed", false),
            ("deny any from any to any", "allow tcp/80 from role=a to any", false),
        ] {
            let found = faults(&format!("{first}\n{second}\n"));
            assert_eq!(found.iter().any(|it| it.starts_with("rule 2: rule 1 already")), is_fault, "{first}; {second}");
        }
    }
}
