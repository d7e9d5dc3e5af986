//! The rules on the real sender of a call to a published port, where the kernel replaces its address (SNAT).
//!
//! The packet path sees such a call come from an SNAT address, so the kernel asks these rules first. A rule matches the port as it was
//! called, or its target. The first match decides: a refusal is final, and anything else leaves the call to the packet path.

use std::net::{IpAddr, SocketAddr};

use overlay_wire::Prefix;
use overlay_wire::policy::{DefaultPolicy, FilterAction, FilterRule, PolicySet, RuleOptions, Selector};

use super::host_rule::{HostRule, LocalEnds, is_host, within_containers};
use super::selector::{AddressSet, is_suspended};
use super::{FilterDecision, FlowTuple, HostResolver, merge_port_ranges, published};

/// The destination of a call that a rule is compared with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallDestination {
    /// The host's address and port.
    Called,
    /// The address and port to which those lead.
    Target,
}

/// One rule, and the destination of a call that it is compared with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SenderRule {
    /// The rule. `allow` leaves the call to the packet path.
    pub rule: HostRule,
    /// The destination that it is about.
    pub destination: CallDestination,
}

/// The rules for the calls behind one SNAT address.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SenderRules {
    /// First match first.
    pub rules: Vec<SenderRule>,
    /// The refusal of a call that none of them matches, under `default deny` or `published closed`.
    pub without_rule: Option<FilterDecision>,
}

impl SenderRules {
    /// The rules for the ports that lead to this host's containers, and those for the ports that lead elsewhere.
    pub(super) fn for_local_and_remote_targets(
        set: &PolicySet,
        ends: &LocalEnds<'_, impl HostResolver>,
        is_node: bool,
    ) -> [Self; 2] {
        let closed = published::refusal_without_rule(published_closed_rule(set), set.default);
        // A node's Services look like its host ports. The packet path judges those that lead elsewhere.
        let near = closed.filter(|_| !is_node || set.default == DefaultPolicy::Deny);
        let far = closed.filter(|_| !is_node);
        let mut both = [near, far].map(|without_rule| Self { rules: Vec::new(), without_rule });
        let refuses = |rule: &FilterRule| rule.action != FilterAction::Allow && !rule.leaves_connections();
        let length =
            if near.is_some() { Some(set.rules.len()) } else { set.rules.iter().rposition(refuses).map(|at| at + 1) };

        let snat_addresses =
            |number| -> Vec<IpAddr> { ends.containers.iter().filter_map(|own| own.nth(number)).collect() };
        let service_addresses = snat_addresses(2);
        let host_addresses = snat_addresses(1);
        for (number, rule) in (0u32..).zip(&set.rules[..length.unwrap_or(0)]) {
            if rule.leaves_connections() || is_suspended(rule, ends.hosts) {
                continue;
            }
            // As between the host and its containers, one that may turn out to have a label is refused meanwhile.
            let resolve =
                |selector| if refuses(rule) { ends.resolve_with_awaited(selector) } else { ends.resolve(selector) };
            let (Some(from), Some(to)) = (resolve(&rule.from), resolve(&rule.to)) else { continue };

            let called = if is_host(&rule.to, &to, ends.containers) { AddressSet::Any } else { to.clone() };
            let [local, remote] = &mut both;
            let sender = ResolvedSender { number, rule, from: &from, containers: ends.containers };
            local.add(&sender, &service_addresses, within_containers(&to, ends.containers), &called);
            if !is_node {
                remote.add(&sender, &host_addresses, outside_containers(&to, ends.containers), &called);
            }
        }

        for list in both.iter_mut().filter(|list| list.without_rule.is_none()) {
            let last = list.rules.iter().rposition(|line| line.rule.action != FilterAction::Allow);
            list.rules.truncate(last.map_or(0, |at| at + 1));
        }
        both
    }

    /// The rules for the IPv6 clients of ports that a relay leads to the IPv4 addresses of this host's containers.
    pub(super) fn for_relayed_clients(set: &PolicySet, ends: &LocalEnds<'_, impl HostResolver>) -> Self {
        let without_rule = published::refusal_without_rule(published_closed_rule(set), set.default);
        // No proxy could check the requests of a relayed connection.
        let checks_requests = |rule: &FilterRule| rule.options.http.is_some() && !rule.options.audit;
        let action_of = |rule: &FilterRule| match checks_requests(rule) {
            true => Some(FilterAction::Reject),
            false => (!rule.leaves_connections()).then_some(rule.action),
        };
        let refuses = |rule: &FilterRule| action_of(rule).is_some_and(|action| action != FilterAction::Allow);
        let length = match without_rule {
            Some(_) => set.rules.len(),
            None => set.rules.iter().rposition(refuses).map_or(0, |last| last + 1),
        };

        let mut rules = Vec::new();
        for (number, rule) in (0u32..).zip(&set.rules[..length]).filter(|(_, rule)| !is_suspended(rule, ends.hosts)) {
            let resolve =
                |selector| if refuses(rule) { ends.resolve_with_awaited(selector) } else { ends.resolve(selector) };
            let (Some(action), Some(from), Some(to)) = (action_of(rule), resolve(&rule.from), resolve(&rule.to)) else {
                continue;
            };
            let to = within_containers(&to, ends.containers);
            if from.has_family(false) && to.has_family(true) {
                let rule = HostRule {
                    number,
                    action,
                    protocol: rule.protocol,
                    ports: merge_port_ranges(&rule.ports),
                    from: from.minimal(),
                    to: to.minimal(),
                    options: rule.options.clone(),
                };
                rules.push(SenderRule { rule, destination: CallDestination::Target });
            }
        }
        Self { rules, without_rule }
    }

    fn add(
        &mut self,
        sender: &ResolvedSender<'_>,
        snat_addresses: &[IpAddr],
        targets: AddressSet,
        called: &AddressSet,
    ) {
        let ResolvedSender { number, rule, from, containers } = *sender;
        let snat_address = snat_addresses.iter().find(|address| from.contains(**address));
        let (senders, action) = match (rule.action, &rule.from, snat_address) {
            // A rule that names the SNAT address is meant for everybody behind it. A wider one opens no closed port to them.
            (FilterAction::Allow, Selector::Prefix(named), Some(address))
                if self.without_rule.is_none() || *named == Prefix::host(*address) =>
            {
                (AddressSet::Prefixes(Prefix::truncating(*address, 0).into_iter().collect()), FilterAction::Allow)
            }
            // The packet path applies this refusal itself, after any exception that is made for the SNAT address.
            (_, _, Some(_)) if self.without_rule.is_none() => (from.clone(), FilterAction::Allow),
            _ => (from.clone(), rule.action),
        };
        let own = if *from == AddressSet::Any {
            AddressSet::Prefixes(containers.to_vec())
        } else {
            within_containers(from, containers)
        };

        for (destination, from, to, action) in [
            (CallDestination::Target, senders, targets, action),
            (CallDestination::Called, own, called.clone(), rule.action),
        ] {
            if [true, false].into_iter().any(|ipv4| from.has_family(ipv4) && to.has_family(ipv4)) {
                let options = if action == rule.action { rule.options.clone() } else { RuleOptions::default() };
                let rule = HostRule {
                    number,
                    action,
                    protocol: rule.protocol,
                    ports: merge_port_ranges(&rule.ports),
                    from: from.minimal(),
                    to: to.minimal(),
                    options,
                };
                self.rules.push(SenderRule { rule, destination });
            }
        }
    }

    /// Says whether no call can be refused.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.without_rule.is_none()
    }

    /// The refusal of a call to a port that leads to `target`, if there is one.
    #[must_use]
    pub fn refusal(&self, called: &FlowTuple, target: SocketAddr) -> Option<FilterDecision> {
        let to_target = FlowTuple { dst: target.ip(), dst_port: target.port(), ..*called };
        let matches = |line: &&SenderRule| {
            line.rule.matches(if line.destination == CallDestination::Called { called } else { &to_target })
        };
        match self.rules.iter().find(matches) {
            Some(line) => line.rule.refusal(),
            None => self.without_rule,
        }
    }
}

/// A rule with its sources resolved.
#[derive(Clone, Copy)]
struct ResolvedSender<'a> {
    number: u32,
    rule: &'a FilterRule,
    from: &'a AddressSet,
    containers: &'a [Prefix],
}

pub(super) fn published_closed_rule(set: &PolicySet) -> Option<u32> {
    (0u32..).zip(&set.rules).find(|(_, rule)| rule.closes_published()).map(|(index, _)| index)
}

/// The part of `addresses` that can lie outside this host's prefixes.
fn outside_containers(addresses: &AddressSet, containers: &[Prefix]) -> AddressSet {
    let AddressSet::Prefixes(prefixes) = addresses else { return AddressSet::Any };
    AddressSet::Prefixes(
        prefixes.iter().copied().filter(|prefix| !containers.iter().any(|own| own.covers(prefix))).collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::super::{DecidedBy, HostPolicy};
    use super::*;
    use crate::testing::ip;

    const NEAR: &str = "10.42.1.5:80";
    const FAR: &str = "10.42.2.5:80";

    /// The number of the rule that refuses a call to port 8080 of the host; 0 for the default.
    fn refused_by(rules: &str, sender: &str, target: &str) -> Option<u32> {
        let policy = HostPolicy::new(&rules.parse().unwrap(), &|_: &str| None, &["10.42.1.0/24".parse().unwrap()]);
        let called = FlowTuple { src: ip(sender), dst: ip("192.0.2.1"), protocol: 6, src_port: 40_000, dst_port: 8080 };
        let list = if target == NEAR { policy.local_target_rules() } else { policy.remote_target_rules() };
        match list.refusal(&called, target.parse().unwrap())?.by {
            DecidedBy::Rule(index) => Some(index + 1),
            _ => Some(0),
        }
    }

    #[test]
    fn refusal_matches_the_real_sender_with_the_port_as_called_or_with_its_target() {
        for (rules, expected) in [
            ("deny any from 10.42.1.4 to any", Some(1)),
            ("reject tcp/80 from 10.42.1.4 to 10.42.0.0/16", Some(1)),
            ("deny tcp/8080 from any to 192.0.2.1", Some(1)),
            ("deny tcp/8080 from 10.42.1.4 to 10.42.0.0/16", None),
            ("deny any from 10.42.1.6 to any", None),
            ("allow tcp/80 from 10.42.1.4 to 10.42.0.0/16\ndeny any from 10.42.1.4 to any", None),
            ("allow tcp/8080 from 10.42.1.4 to 192.0.2.1\ndeny any from 10.42.1.4 to any", None),
            ("allow tcp/81 from 10.42.1.4 to any\ndeny any from 10.42.1.4 to any", Some(2)),
            ("default deny", Some(0)),
            ("allow tcp/80 from 10.42.1.4 to any\ndefault deny", None),
            ("published closed", Some(1)),
            ("published closed\nallow tcp/80 from 10.42.1.4 to any", None),
        ] {
            assert_eq!([NEAR, FAR].map(|target| refused_by(rules, "10.42.1.4", target)), [expected; 2], "{rules}");
        }
    }

    #[test]
    fn relayed_client_is_judged_by_its_ipv6_address_and_the_ipv4_target() {
        for (rules, is_refused) in [
            ("", false),
            ("deny tcp/80 from 2001:db8::/32 to any", true),
            ("deny tcp/80 from any to 10.42.1.6", false),
            ("deny tcp/80 from 192.0.2.0/24 to any", false),
            ("allow tcp/80 from any to any http GET", true),
            ("allow tcp/80 from 10.42.0.0/16 to any\ndefault deny", true),
            ("allow tcp/80 from 2001:db8::9 to any\npublished closed", false),
        ] {
            let policy = HostPolicy::new(&rules.parse().unwrap(), &|_: &str| None, &["10.42.1.0/24".parse().unwrap()]);
            let called =
                FlowTuple { src: ip("2001:db8::9"), dst: ip("2001:db8::1"), protocol: 6, src_port: 1, dst_port: 8080 };
            assert_eq!(
                policy.relayed_client_rules().refusal(&called, NEAR.parse().unwrap()).is_some(),
                is_refused,
                "{rules}"
            );
        }
    }

    #[test]
    fn rule_about_the_stand_in_keeps_its_effect() {
        for last in ["deny any from any to any", "deny any from 10.42.1.4 to any"] {
            assert_eq!(refused_by(&format!("allow tcp/80 from 10.42.1.2 to any\n{last}"), "10.42.1.4", NEAR), None);
        }
        assert_eq!(
            refused_by("allow tcp/80 from 10.42.1.2 to any\ndeny any from 10.42.1.4 to any", "10.42.1.4", FAR),
            Some(2)
        );
    }

    #[test]
    fn client_outside_is_judged_at_a_port_that_leads_to_another_host() {
        assert_eq!(refused_by("deny tcp/80 from 192.0.2.9 to any", "192.0.2.9", FAR), Some(1));
        assert_eq!(refused_by("allow tcp/80 from 192.0.2.8 to any\npublished closed", "192.0.2.9", FAR), Some(2));
        assert_eq!(refused_by("allow any from 10.42.0.0/16 to any\npublished closed", "192.0.2.9", FAR), Some(2));
        assert_eq!(refused_by("allow tcp/80 from 192.0.2.9 to any\npublished closed", "192.0.2.9", FAR), None);
    }
}
