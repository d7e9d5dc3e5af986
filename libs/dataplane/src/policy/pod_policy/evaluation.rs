//! The decision on a pod's ingress or egress: the admin tier, then the NetworkPolicies if one isolates the pod, otherwise the baseline tier.

use std::net::IpAddr;
use std::ops::Range;

use overlay_wire::kubernetes::policy::{PolicyDirection, PolicyPeer, PolicyProtocol, RuleAction};

use super::class::DirectionClass;
use super::rule_list::{ListedRule, PortMatches, RuleList};
use super::{FlowAge, LearnedNames, NetworkPolicySet, PodClass, RuleRef};
use crate::policy::bits::{RuleBits, lowest_accepted};
use crate::policy::{FlowTuple, RequestInspection};

static NONE: RuleBits = RuleBits::EMPTY;

/// The end of a flow that is not the pod being checked.
#[derive(Clone, Copy, Debug)]
pub enum OtherEnd<'a> {
    /// A pod.
    Pod(&'a PodClass),
    /// No pod of this cluster.
    Address,
    /// Probably a pod, whose node has not sent its labels.
    Unknown,
}

/// A flow that the policies are asked about.
#[derive(Clone, Copy, Debug)]
pub struct PodFlow<'a> {
    /// Its first packet.
    pub tuple: &'a FlowTuple,
    /// Whether it is new.
    pub age: FlowAge,
    /// The names that its source has learned from DNS.
    pub names: Option<&'a dyn LearnedNames>,
}

/// Where a denial comes from.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum DenialSource {
    /// A rule of a ClusterNetworkPolicy.
    Rule(RuleRef),
    /// The NetworkPolicy with this number isolates the pod, and no rule of any NetworkPolicy allows the flow.
    Isolation(u32),
}

/// The decision on a flow at one pod's ingress or egress.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PodVerdict {
    /// No policy decides, so it passes.
    Open,
    /// This rule lets it pass.
    Accepted(RuleRef),
    /// It passes only because the policy that denies it is on audit.
    Audited(DenialSource),
    /// It is dropped.
    Denied(DenialSource),
    /// It is dropped, because the address is unused on this node.
    Vacant,
    /// It waits for the labels of the pod being checked.
    AwaitsSubject,
    /// It waits for the labels of the other end, which decide whether this rule matches.
    AwaitsCounterpart(RuleRef),
    /// The same labels are missing, but it passes, because only policies on audit could deny it.
    Undecided(RuleRef),
}

impl PodVerdict {
    /// Whether the flow passes.
    #[must_use]
    pub fn allows(self) -> bool {
        matches!(self, Self::Open | Self::Accepted(_) | Self::Audited(_) | Self::Undecided(_))
    }
}

impl NetworkPolicySet {
    /// Checks one direction of the pod `subject`, for a flow to or from `other`.
    #[must_use]
    pub fn judge(
        &self,
        direction: PolicyDirection,
        subject: &PodClass,
        other: OtherEnd<'_>,
        flow: &PodFlow<'_>,
    ) -> PodVerdict {
        if !subject.is_subject(direction) {
            return PodVerdict::Open;
        }
        let search = RuleSearch::new(self, direction, &subject.0[direction as usize], other, flow);
        let (tier, isolation) = (&search.list.namespace_tier, search.subject.isolation);
        let end = if isolation.is_some_and(|it| !it.is_audited) { tier.end } else { u32::MAX };
        let (mut from, mut audited) = (0, None);
        loop {
            let found = search.first(from..end);
            if matches!(other, OtherEnd::Unknown)
                && let Some(rule) = search.awaited(from..end, found)
            {
                let verdict =
                    if search.subject.may_drop { PodVerdict::AwaitsCounterpart } else { PodVerdict::Undecided };
                return verdict(rule.origin);
            }
            if let Some(isolation) = isolation.filter(|_| found.is_none_or(|rule| rule >= tier.end)) {
                if !isolation.is_audited {
                    return PodVerdict::Denied(DenialSource::Isolation(isolation.policy));
                }
                audited.get_or_insert(DenialSource::Isolation(isolation.policy));
            }
            let Some((number, rule)) = found.and_then(|it| Some((it, search.list.rules.get(it as usize)?))) else {
                return audited.map_or(PodVerdict::Open, PodVerdict::Audited);
            };
            from = match rule.action {
                RuleAction::Accept => return audited.map_or(PodVerdict::Accepted(rule.origin), PodVerdict::Audited),
                RuleAction::Deny if !rule.is_audited => return PodVerdict::Denied(DenialSource::Rule(rule.origin)),
                RuleAction::Deny => {
                    audited.get_or_insert(DenialSource::Rule(rule.origin));
                    // The policy's later rules would not have been reached, so they must not open anything.
                    search.list.rules_of(rule.origin.policy).end
                }
                RuleAction::Pass if number < tier.start => tier.start,
                RuleAction::Pass => return audited.map_or(PodVerdict::Open, PodVerdict::Audited),
            };
        }
    }
}

/// Finds the rules of one direction that match one flow.
pub(super) struct RuleSearch<'a> {
    policies: &'a NetworkPolicySet,
    direction: PolicyDirection,
    list: &'a RuleList,
    subject: &'a DirectionClass,
    other: OtherEnd<'a>,
    flow: &'a PodFlow<'a>,
    /// The address of the other end.
    address: IpAddr,
    protocol: Option<PolicyProtocol>,
    ports: PortMatches<'a>,
}

impl<'a> RuleSearch<'a> {
    #[inline]
    pub(super) fn new(
        policies: &'a NetworkPolicySet,
        direction: PolicyDirection,
        subject: &'a DirectionClass,
        other: OtherEnd<'a>,
        flow: &'a PodFlow<'a>,
    ) -> Self {
        let (list, tuple) = (policies.list(direction), flow.tuple);
        let address = if direction == PolicyDirection::Egress { tuple.dst } else { tuple.src };
        let protocol = PolicyProtocol::from_number(tuple.protocol);
        let ports = list.ports_of(protocol, tuple.dst_port);
        Self { policies, direction, list, subject, other, flow, address, protocol, ports }
    }

    /// The rule for which the flow has to wait for an unknown pod's labels. `found` is the first that matches without them.
    fn awaited(&self, within: Range<u32>, found: Option<u32>) -> Option<&'a ListedRule> {
        let tier = &self.list.namespace_tier;
        let Some(found) = found.filter(|rule| tier.contains(rule)) else {
            return self.listed(self.first_possible(within.start..found.unwrap_or(within.end))?);
        };
        // Among NetworkPolicies it matters which ones allow only if they limit requests.
        let is_limited = || self.subject.is_limited && self.limit() == Some(RequestInspection::Enforced);
        match self.first_possible(within.start..tier.start) {
            Some(rule) => self.listed(rule),
            None if is_limited() => self.uncertain().find(|rule| Some(rule.origin.policy) != self.policy_of(found)),
            None => None,
        }
    }

    /// Whether the admin tier decides, so that no NetworkPolicy is asked.
    pub(super) fn is_decided_by_admin(&self) -> bool {
        let (mut from, end) = (0, self.list.namespace_tier.start);
        while let Some((number, rule)) = self.first(from..end).and_then(|it| Some((it, self.listed(it)?))) {
            if rule.action == RuleAction::Pass || self.first_possible(from..number).is_some() {
                return false;
            }
            if rule.action == RuleAction::Accept || !rule.is_audited {
                return true;
            }
            from = self.list.rules_of(rule.origin.policy).end;
        }
        false
    }

    /// One matching rule of each NetworkPolicy that allows the flow.
    pub(super) fn allowing(&self) -> impl Iterator<Item = &'a ListedRule> {
        let tier = &self.list.namespace_tier;
        let first_from = move |from| self.listed(self.first(from..tier.end)?);
        std::iter::successors(first_from(tier.start), move |rule| {
            first_from(self.list.rules_of(rule.origin.policy).end)
        })
    }

    /// The mildest limit among those policies, because they add up. `None` if there are none.
    pub(super) fn limit(&self) -> Option<RequestInspection> {
        self.allowing().map(|rule| rule.limit).min()
    }

    /// The rules of NetworkPolicies that match only if an unknown pod has the right labels.
    pub(super) fn uncertain(&self) -> impl Iterator<Item = &'a ListedRule> {
        let tier = &self.list.namespace_tier;
        let first_from = move |from| self.first_possible(from..tier.end);
        let possible = std::iter::successors(first_from(tier.start), move |rule| first_from(rule + 1));
        possible.filter(|rule| self.first(*rule..rule + 1).is_none()).filter_map(|rule| self.listed(rule))
    }

    fn listed(&self, number: u32) -> Option<&'a ListedRule> {
        self.list.rules.get(number as usize)
    }

    fn policy_of(&self, number: u32) -> Option<u32> {
        self.listed(number).map(|rule| rule.origin.policy)
    }

    /// The first rule that matches regardless of an unknown pod's labels.
    fn first(&self, within: Range<u32>) -> Option<u32> {
        let other = if let OtherEnd::Pod(class) = self.other { Some(&class.0[self.direction as usize]) } else { None };
        let destination = if self.direction == PolicyDirection::Egress { other } else { Some(self.subject) };
        self.first_with(other.map_or(&NONE, |class| &class.as_party), self.named_by(destination), within)
    }

    /// The first rule that an unknown pod may turn out to match.
    fn first_possible(&self, within: Range<u32>) -> Option<u32> {
        if !matches!(self.other, OtherEnd::Unknown) {
            return None;
        }
        let named = match self.direction {
            PolicyDirection::Egress if self.protocol.is_some() => &self.list.with_port_names,
            PolicyDirection::Egress => &NONE,
            PolicyDirection::Ingress => self.named_by(Some(self.subject)),
        };
        self.first_with(&self.list.for_pods, named, within)
    }

    /// The rules that match the flow's port through a named port of the destination.
    fn named_by(&self, destination: Option<&'a DirectionClass>) -> &'a RuleBits {
        let found = destination.zip(self.protocol).and_then(|(class, protocol)| {
            let port = (protocol, self.flow.tuple.dst_port);
            class.named_ports.get(class.named_ports.binary_search_by_key(&port, |(port, _)| *port).ok()?)
        });
        found.map_or(&NONE, |(_, rules)| rules)
    }

    fn first_with(&self, by_labels: &RuleBits, by_port_name: &RuleBits, within: Range<u32>) -> Option<u32> {
        let PortMatches { whole, single, near } = self.ports;
        let sure = [whole, single, by_port_name];
        let has_port = |rule| !near.contains(rule) || sure.iter().any(|it| it.contains(rule)) || self.has_range(rule);
        let mut end = within.end;
        let mut look_in = |parties: &RuleBits, is_party: &dyn Fn(u32) -> bool| {
            let (required, ports) = ([parties, &self.subject.as_subject], [whole, single, by_port_name, near]);
            end = lowest_accepted(required, ports, within.start..end, |it| has_port(it) && is_party(it)).unwrap_or(end);
        };
        look_in(by_labels, &|_| true);
        look_in(&self.list.for_anyone, &|_| true);
        for block in self.list.blocks_of(self.address) {
            look_in(block, &|rule| !self.is_excepted(rule));
        }
        if let Some(names) = self.flow.names.filter(|_| !self.list.domains.is_empty()) {
            names.visit(self.flow.tuple.src, self.address, self.flow.age, &mut |name| {
                self.list.domains_of(name).for_each(|rules| look_in(rules, &|_| true));
            });
        }
        (end < within.end).then_some(end)
    }

    fn has_range(&self, number: u32) -> bool {
        let rule = self.list.rules.get(number as usize).zip(self.protocol);
        rule.is_some_and(|(rule, protocol)| rule.has_in_range(protocol, self.flow.tuple.dst_port))
    }

    /// Whether every `ipBlock` of a rule that holds the address also excepts it.
    fn is_excepted(&self, number: u32) -> bool {
        let listed = self.list.rules.get(number as usize).filter(|rule| rule.has_exceptions);
        listed.and_then(|it| self.policies.rule(self.direction, it.origin)).is_some_and(|rule| {
            !rule.parties.iter().any(|party| match party {
                PolicyPeer::Block { range, except } => {
                    range.contains(self.address) && !except.iter().any(|part| part.contains(self.address))
                }
                PolicyPeer::Anyone | PolicyPeer::Pods(_) | PolicyPeer::Nodes(_) | PolicyPeer::Domain(_) => false,
            })
        })
    }
}
