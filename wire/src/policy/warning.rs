//! Rules that are valid, but probably do not mean what their author intended.
//!
//! Each of them can also be right. They are therefore reported when a policy is checked or applied, and never refused.
//! One that cannot be right is a [`RuleFault`](super::RuleFault).

use std::fmt;

use super::{FilterAction, FilterRule, PolicySet, Selector};

/// Well-known ports that are also a valid last group of an IPv6 address.
const USUAL_PORTS: [&str; 10] = ["22", "25", "53", "80", "443", "3306", "5432", "6379", "8080", "8443"];

/// A word of a rule that is probably misread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleWarning {
    /// The rule's number, counted from 1.
    rule: usize,
    kind: RuleWarningKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RuleWarningKind {
    PortAsSelector { word: String, read_as: &'static str },
    AuditRefuses,
}

impl PolicySet {
    /// Returns the words that are probably misread, in the order of the rules. It needs no knowledge of the cluster.
    #[must_use]
    pub fn doubts(&self) -> Vec<RuleWarning> {
        let numbered = self.rules.iter().zip(1..);
        numbered.flat_map(|(rule, number)| kinds(rule).map(move |kind| RuleWarning { rule: number, kind })).collect()
    }
}

impl fmt::Display for RuleWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rule {}: ", self.rule)?;
        match &self.kind {
            RuleWarningKind::PortAsSelector { word, read_as } => {
                write!(f, "`{word}` is read as {read_as}; a port follows the protocol, as in tcp/443")
            }
            RuleWarningKind::AuditRefuses => f.write_str(
                "without `http`, `audit` only logs, and the rule still refuses; to try it, write `allow` with `audit`",
            ),
        }
    }
}

fn kinds(rule: &FilterRule) -> impl Iterator<Item = RuleWarningKind> {
    let from = in_selector(rule, &rule.from);
    let to = in_selector(rule, &rule.to).filter(|to| Some(to) != from.as_ref());
    let refuses_on_audit = rule.action != FilterAction::Allow && rule.options.audit && rule.options.http.is_none();
    [from, to, refuses_on_audit.then_some(RuleWarningKind::AuditRefuses)].into_iter().flatten()
}

fn in_selector(rule: &FilterRule, selector: &Selector) -> Option<RuleWarningKind> {
    // If the rule has ports, its author knows the port syntax.
    if !rule.ports.is_empty() {
        return None;
    }
    let is_port = |word: &str| word.parse::<u16>().is_ok();
    let (word, read_as) = match selector {
        Selector::Host(name) if is_port(name) => (format!("host:{name}"), "a host's name"),
        Selector::Network(name) if is_port(name) => (format!("net:{name}"), "a network's name"),
        Selector::Service(name) if is_port(name) => (format!("service:{name}"), "a service's name"),
        Selector::Prefix(prefix) => {
            let text = prefix.to_string();
            let address = text.trim_end_matches("/128");
            let (head, last) = address.rsplit_once(':')?;
            if !USUAL_PORTS.contains(&last) || head.parse::<std::net::Ipv6Addr>().is_err() {
                return None;
            }
            (address.to_owned(), "one IPv6 address")
        }
        _ => return None,
    };
    Some(RuleWarningKind::PortAsSelector { word, read_as })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn doubts(rules: &str) -> Vec<String> {
        rules.parse::<PolicySet>().expect("a policy").doubts().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn port_that_may_be_a_name_or_an_address_is_doubted() {
        for (rule, start) in [
            ("deny tcp from any to net:80", "`net:80` is read as a network's name"),
            ("deny any from any to service:80", "`service:80` is read as a service's name"),
            ("deny tcp from any to fd00::5:443", "`fd00::5:443` is read as one IPv6 address"),
        ] {
            let found = doubts(&format!("allow icmp from any to any\n{rule}\n"));
            assert!(found.len() == 1 && found[0].starts_with(&format!("rule 2: {start}")), "{rule}: {found:?}");
        }
    }

    #[test]
    fn ordinary_rule_is_not_doubted() {
        for rule in [
            "allow 47 from any to 10.42.0.0/22",
            "allow udp from role=web to fd00::53",
            "allow tcp/443 from port=hamburg to fd00::5:443",
            "allow any from net:front to service:web",
        ] {
            assert_eq!(doubts(rule), [""; 0], "{rule}");
        }
    }

    #[test]
    fn audit_that_still_refuses_is_doubted() {
        let count = |rule: &str| rule.parse::<PolicySet>().unwrap().doubts().len();
        assert_eq!(
            ["deny", "reject", "allow"].map(|action| count(&format!("{action} tcp/80 from any to any audit"))),
            [1, 1, 0]
        );
        assert_eq!(count("deny tcp/80 from any to any http any /a audit"), 0);
    }
}
