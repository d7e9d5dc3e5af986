//! Rules that are valid, but probably do not mean what their author intended.
//!
//! Each of them can also be right. They are therefore reported when a policy is checked or applied, and never refused.

use std::fmt;

use super::{FilterAction, FilterRule, PolicySet, RuleProtocol, Selector};

/// IP protocols that people filter by number: ICMP, IGMP, IP-in-IP, TCP, UDP, DCCP, IPv6, GRE, ESP, AH, ICMPv6, OSPF,
/// PIM, VRRP, L2TP, SCTP and UDP-Lite.
const USUAL_PROTOCOLS: [u8; 17] = [1, 2, 4, 6, 17, 33, 41, 47, 50, 51, 58, 89, 103, 112, 115, 132, 136];
/// Words that other filters use for ports.
const PORT_KEYS: [&str; 8] = ["port", "ports", "dport", "dports", "sport", "sports", "tcp", "udp"];
/// Well-known ports that are also a valid last group of an IPv6 address.
const USUAL_PORTS: [&str; 10] = ["22", "25", "53", "80", "443", "3306", "5432", "6379", "8080", "8443"];
/// Prefixes of the container labels that the plugins leave out.
const RESERVED_LABELS: [&str; 5] = ["com.docker.", "io.docker.", "org.dockerproject.", "overlay.", "io.podman."];

/// A word of a rule that is probably misread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleWarning {
    /// The rule's number, counted from 1.
    rule: usize,
    kind: RuleWarningKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RuleWarningKind {
    PortAsProtocol(u8),
    PortAsSelector { word: String, read_as: &'static str },
    ReservedLabel(&'static str),
    LabelAsSelector { key: String, value: String },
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
            RuleWarningKind::PortAsProtocol(number) => {
                write!(f, "`{number}` is read as an IP protocol; for the port, write tcp/{number} or udp/{number}")
            }
            RuleWarningKind::PortAsSelector { word, read_as } => {
                write!(f, "`{word}` is read as {read_as}; a port follows the protocol, as in tcp/443")
            }
            RuleWarningKind::LabelAsSelector { key, value } => {
                write!(f, "`{key}={value}` is read as a container's label; for the {key}, write `{key}:{value}`")
            }
            RuleWarningKind::AuditRefuses => f.write_str(
                "without `http`, `audit` only logs, and the rule still refuses; to try it, write `allow` with `audit`",
            ),
            RuleWarningKind::ReservedLabel(prefix) => write!(
                f,
                "the plugins do not pass on container labels that begin with `{prefix}`; use `project:NAME/SERVICE` or a label of your own"
            ),
        }
    }
}

fn kinds(rule: &FilterRule) -> impl Iterator<Item = RuleWarningKind> {
    let protocol = match rule.protocol {
        RuleProtocol::Number(number) if number != 0 && !USUAL_PROTOCOLS.contains(&number) => {
            Some(RuleWarningKind::PortAsProtocol(number))
        }
        _ => None,
    };
    let from = in_selector(rule, &rule.from);
    let to = in_selector(rule, &rule.to).filter(|to| Some(to) != from.as_ref());
    let refuses_on_audit = rule.action != FilterAction::Allow && rule.options.audit && rule.options.http.is_none();
    [protocol, from, to, refuses_on_audit.then_some(RuleWarningKind::AuditRefuses)].into_iter().flatten()
}

fn in_selector(rule: &FilterRule, selector: &Selector) -> Option<RuleWarningKind> {
    if let Selector::Label { key, .. } = selector
        && super::project::named_by(selector).is_none()
        && let Some(prefix) = RESERVED_LABELS.into_iter().find(|prefix| key.starts_with(*prefix))
    {
        return Some(RuleWarningKind::ReservedLabel(prefix));
    }
    // The other selectors' words are common keys of labels, so only a daemon can tell whether one is meant.
    if let Selector::Label { key, value } = selector
        && key == "domain"
        && value.contains('.')
    {
        return Some(RuleWarningKind::LabelAsSelector { key: key.to_string(), value: value.to_string() });
    }
    // If the rule has ports, its author knows the port syntax.
    if !rule.ports.is_empty() {
        return None;
    }
    let is_port = |word: &str| word.parse::<u16>().is_ok();
    let (word, read_as) = match selector {
        Selector::Label { key, value } if PORT_KEYS.iter().any(|word| key.eq_ignore_ascii_case(word)) => {
            (format!("{key}={value}"), "a container's label")
        }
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
    fn misread_port_or_reserved_label_is_doubted() {
        for (rule, start) in [
            ("deny 22 from any to any", "`22` is read as an IP protocol"),
            ("deny tcp from any to port=22", "`port=22` is read as a container's label"),
            ("deny tcp from any to net:80", "`net:80` is read as a network's name"),
            ("deny any from any to service:80", "`service:80` is read as a service's name"),
            ("deny tcp from any to fd00::5:443", "`fd00::5:443` is read as one IPv6 address"),
            ("deny tcp/80 from com.docker.compose.service=a to com.docker.compose.service=b", "the plugins do not"),
            ("deny any from any to io.podman.compose.project=shop", "the plugins do not"),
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
