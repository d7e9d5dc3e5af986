//! Rules about HTTP requests: which connections have to pass the mesh's proxy on the instance's host, and what it checks.
//!
//! The filter admits a connection if the rules could allow any of its requests. The proxy gets the rules that cover the connection, up
//! to the first that is not about requests.

use overlay_wire::mesh::is_ticket;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{FilterAction, FilterRule, PortRange, RequestCheck, RequestMatcher};

use super::learned_names::FlowAge;
use super::matcher::RuleMatches;
use super::{CompiledPolicy, DecidedBy, FilterDecision, FlowEnd, FlowTuple, LabelUse, merge_port_ranges};
use crate::end::EndClass;

/// Whether the requests of a connection have to be checked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RequestInspection {
    /// No rule is about them.
    None,
    /// Only rules on audit are, so the connection may also pass unchecked.
    Audited,
    /// It must not pass unchecked.
    Enforced,
}

/// A rule that covers a connection.
#[derive(Clone, Copy, Debug)]
struct CoveringRule<'a> {
    by: RuleSource<'a>,
    action: FilterAction,
    requests: Option<&'a RequestMatcher>,
    is_audited: bool,
}

#[derive(Clone, Copy, Debug)]
enum RuleSource<'a> {
    /// A rule's index, and the end whose unknown labels decide whether it matches.
    Rule(u32, Option<FlowEnd>),
    /// The same for a NetworkPolicy's key.
    Policy(&'a str, Option<FlowEnd>),
}

/// The ports that rules about requests name.
pub(super) fn request_rule_ports(rules: &[FilterRule]) -> Vec<PortRange> {
    let guarded = rules.iter().filter(|rule| rule.options.http.is_some());
    merge_port_ranges(&guarded.flat_map(|rule| &rule.ports).copied().collect::<Vec<_>>())
}

impl CompiledPolicy {
    /// Whether any rule or NetworkPolicy is about requests.
    #[inline]
    #[must_use]
    pub fn has_request_rules(&self) -> bool {
        !self.request_rule_ports.is_empty() || self.has_request_policies
    }

    /// Whether the requests of an admitted connection have to be checked.
    #[must_use]
    pub fn inspection(&self, tuple: &FlowTuple, ends: (EndClass, EndClass), labels: LabelUse) -> RequestInspection {
        let mut inspection = RequestInspection::None;
        self.visit_covering_rules(tuple, ends, labels, &mut |check| inspection = inspection.max(check.inspection()));
        inspection
    }

    /// The checks for those requests; none if no rule is about them. If a rule allows only some, and no later one decides about the
    /// others, the last check refuses them.
    #[must_use]
    pub fn request_checks(&self, tuple: &FlowTuple, ends: (EndClass, EndClass), labels: LabelUse) -> Vec<RequestCheck> {
        let (mut checks, is_enforced) =
            (Vec::new(), self.inspection(tuple, ends, labels) == RequestInspection::Enforced);
        self.visit_covering_rules(tuple, ends, labels, &mut |CoveringRule { by, action, requests, is_audited }| {
            let by = match by {
                // Labels can be forgotten while a connection lasts, and a rule that only might match allows nothing.
                RuleSource::Rule(_, Some(_)) | RuleSource::Policy(_, Some(_)) if action == FilterAction::Allow => {
                    let by = "labels that are not known yet".to_owned();
                    return checks.push(RequestCheck {
                        by,
                        action: FilterAction::Deny,
                        requests: Some(RequestMatcher::default()),
                        is_audited: is_audited || !is_enforced,
                    });
                }
                RuleSource::Rule(number, _) => match self.rule(number).and_then(|rule| rule.options.name.as_ref()) {
                    Some(name) => format!("rule {} {name}", number + 1),
                    None => format!("rule {}", number + 1),
                },
                RuleSource::Policy(name, _) => format!("NetworkPolicy {name}"),
            };
            checks.push(RequestCheck { by, action, requests: requests.cloned(), is_audited });
        });
        if checks.iter().all(|check| check.requests.is_none()) {
            return Vec::new();
        }
        let limiting = checks.iter().filter(|it| it.action == FilterAction::Allow).min_by_key(|it| it.is_audited);
        let rest = limiting.filter(|_| checks.iter().all(|it| it.requests.is_some())).map(|limiting| {
            let by = format!("{}, which allows only other requests", limiting.by);
            RequestCheck { by, action: FilterAction::Deny, requests: None, is_audited: false }
        });
        checks.extend(rest);
        checks
    }

    /// The first rule from this one on that may decide about a connection.
    #[inline]
    pub(super) fn first_deciding(&self, matches: &RuleMatches<'_>, from: u32) -> Option<u32> {
        let mut found = matches.first(from)?;
        while !self.request_rule_ports.is_empty() && self.rule(found).is_some_and(FilterRule::leaves_connections) {
            found = matches.first(found + 1)?;
        }
        Some(found)
    }

    /// The decision that replaces an admission, if the connection's requests cannot be checked: not yet, because labels are missing,
    /// or not at all, because it leads to no container.
    #[cold]
    pub(super) fn refusal_if_uninspectable(
        &self,
        tuple: &FlowTuple,
        ends: (EndClass, EndClass),
        labels: LabelUse,
    ) -> Option<FilterDecision> {
        let (mut inspection, mut awaited, mut enforced) = (RequestInspection::None, None, None);
        self.visit_covering_rules(tuple, ends, labels, &mut |check| {
            inspection = inspection.max(check.inspection());
            if let RuleSource::Rule(rule, unknown) = check.by {
                awaited = awaited.or(unknown.map(|of| DecidedBy::Labels { rule, of }));
                enforced =
                    enforced.or((check.inspection() == RequestInspection::Enforced).then_some(DecidedBy::Rule(rule)));
            }
        });
        match awaited.filter(|_| inspection == RequestInspection::Enforced) {
            Some(by) => Some(FilterDecision { action: FilterAction::Deny, by }),
            None => enforced
                .filter(|_| ends.1 != EndClass::Member)
                .map(|by| FilterDecision { action: FilterAction::Reject, by }),
        }
    }

    /// Visits the rules that cover a connection, or might.
    fn visit_covering_rules<'a>(
        &'a self,
        tuple: &FlowTuple,
        (from, to): (EndClass, EndClass),
        labels: LabelUse,
        visit: &mut dyn FnMut(CoveringRule<'a>),
    ) {
        let at = self.request_rule_ports.partition_point(|range| range.last() < tuple.dst_port);
        let is_guarded = self.request_rule_ports.get(at).is_some_and(|range| range.contains(tuple.dst_port));
        if tuple.protocol != protocol::TCP
            || !is_guarded && !self.has_request_policies
            || is_ticket(tuple.src)
            || is_ticket(tuple.dst)
            || self.node.as_ref().is_some_and(|node| node.always_allows(tuple, from, to))
        {
            return;
        }
        let device_flow = self.device_flow(tuple, to);
        let by_domain = self.domain_rules(tuple, (from, to), FlowAge::Established);
        let matches =
            self.matcher.lookup(tuple, labels).for_devices(device_flow.as_ref()).with_domains(by_domain.as_ref());
        let (mut next, mut is_admitted) = (0, false);
        while let Some((number, rule)) = matches.first(next).and_then(|it| Some((it, self.rule(it)?))) {
            let (unknown, requests) = (matches.unlabelled_end(number), rule.options.http.as_deref());
            let is_audited = rule.options.audit && requests.is_some();
            visit(CoveringRule { by: RuleSource::Rule(number, unknown), action: rule.action, requests, is_audited });
            if requests.is_none() && unknown.is_none() {
                return;
            }
            is_admitted |= rule.action == FilterAction::Allow && unknown.is_none();
            next = number + 1;
        }
        // The pod policy is asked only about a connection that no rule decides.
        if let Some(pod_policy) = self.pod_policy.as_ref().filter(|_| self.has_request_policies && !is_admitted) {
            pod_policy.allowed_requests(tuple, &mut |line| {
                let (by, requests) = (RuleSource::Policy(line.policy, line.unknown), Some(line.requests));
                visit(CoveringRule { by, action: FilterAction::Allow, requests, is_audited: line.is_audited });
            });
        }
    }

    fn rule(&self, number: u32) -> Option<&FilterRule> {
        self.set.rules.get(number as usize)
    }
}

impl CoveringRule<'_> {
    fn inspection(&self) -> RequestInspection {
        match (self.requests, self.is_audited) {
            (None, _) => RequestInspection::None,
            (Some(_), true) => RequestInspection::Audited,
            (Some(_), false) => RequestInspection::Enforced,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ip, tables};

    const MEMBERS: (EndClass, EndClass) = (EndClass::Member, EndClass::Member);

    fn to_port(src: &str, dst_port: u16) -> FlowTuple {
        FlowTuple { src: ip(src), dst: ip("10.42.1.5"), protocol: 6, src_port: 40_000, dst_port }
    }

    fn checks(policy: &str, src: &str) -> Vec<String> {
        let checks = tables(policy).policy.request_checks(&to_port(src, 80), MEMBERS, LabelUse::Count);
        checks.iter().map(|it| format!("{} {}", it.action, it.by)).collect()
    }

    #[test]
    fn connection_gets_the_rules_up_to_the_first_plain_one() {
        let policy = "deny tcp/80 from any to any http DELETE\nallow tcp/80 from role=db to any http GET name reads";
        let rest = "deny rule 2 reads, which allows only other requests";
        assert_eq!(checks(policy, "10.42.2.5"), ["deny rule 1", "allow rule 2 reads", rest]);
        assert_eq!(checks(policy, "10.42.2.6"), ["deny rule 1"]);
        let ended = format!("{policy}\nallow tcp from any to any\ndeny tcp/80 from any to any http PUT");
        assert_eq!(checks(&ended, "10.42.2.5"), ["deny rule 1", "allow rule 2 reads", "allow rule 3"]);
        assert!(checks(&format!("allow tcp from any to any\n{policy}"), "10.42.2.5").is_empty());
    }

    #[test]
    fn rule_that_refuses_requests_leaves_the_connection_to_later_ones() {
        let decide = |policy, ends: (EndClass, EndClass)| {
            tables(policy).policy.decide(&to_port("10.42.2.5", 80), ends.0, ends.1)
        };
        assert!(decide("deny tcp/80 from any to any http DELETE", MEMBERS).allows());
        assert!(!decide("deny tcp/80 from any to any http DELETE\ndefault deny", MEMBERS).allows());
        assert!(decide("allow tcp/80 from any to any http GET\ndefault deny", MEMBERS).allows());
        for to in [EndClass::Host, EndClass::Outside, EndClass::Foreign, EndClass::Behind] {
            assert_eq!(
                decide("allow tcp/80 from any to any http GET", (EndClass::Member, to)).action,
                FilterAction::Reject
            );
            assert!(decide("allow tcp/80 from any to any http GET audit", (EndClass::Member, to)).allows());
        }
    }

    #[test]
    fn connection_waits_for_labels_that_decide_only_about_its_requests() {
        for rule in ["allow tcp/80 from role=db to any http GET", "deny tcp/80 from role=db to any http PUT"] {
            let decide =
                |port| tables(rule).policy.decide(&to_port("10.42.2.9", port), EndClass::Member, EndClass::Member);
            assert_eq!((decide(80).missing(), decide(81).missing()), (Some(FlowEnd::Source), None), "{rule}");
        }
    }
}
