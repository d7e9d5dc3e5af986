//! A pod in the terms of compiled policies: the rules that apply to it, that name it, and that name its ports.

use std::collections::BTreeMap;

use overlay_wire::kubernetes::policy::{ObjectLabels, Pod, PolicyDirection, PolicyProtocol, PolicyTier, RuleAction};

use super::NetworkPolicySet;
use crate::policy::RequestInspection;
use crate::policy::bits::RuleBits;

/// The selectors of some [`NetworkPolicySet`] that match a pod. It is valid only with those policies.
#[derive(Debug, Default)]
pub struct PodClass(pub(super) [DirectionClass; 2]);

/// The part for one direction.
#[derive(Debug, Default)]
pub(super) struct DirectionClass {
    /// The rules of the policies that apply to the pod.
    pub(super) as_subject: RuleBits,
    /// A NetworkPolicy that isolates it; one on audit only if no other does.
    pub(super) isolation: Option<PodIsolation>,
    /// Whether a policy that is not on audit isolates it or has a rule that denies.
    pub(super) may_drop: bool,
    /// Whether one of those rules allows only some HTTP requests.
    pub(super) is_limited: bool,
    /// The rules that have it as a party.
    pub(super) as_party: RuleBits,
    /// The rules that name a port of it, ascending by port.
    pub(super) named_ports: Vec<((PolicyProtocol, u16), RuleBits)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct PodIsolation {
    pub(super) is_audited: bool,
    pub(super) policy: u32,
}

impl PodClass {
    /// Whether any policy applies to the pod in this direction.
    #[must_use]
    pub(crate) fn is_subject(&self, direction: PolicyDirection) -> bool {
        let class = &self.0[direction as usize];
        class.isolation.is_some() || class.as_subject.groups() > 0
    }
}

impl NetworkPolicySet {
    /// Evaluates all selectors for a pod. Returns `None` if there are policies and the pod's namespace is not known.
    #[must_use]
    pub fn classify(&self, pod: &Pod) -> Option<PodClass> {
        if self.is_empty() {
            return Some(PodClass::default());
        }
        let namespace = self.namespaces.get(&pod.namespace)?;
        Some(self.classify_in(pod, namespace))
    }

    /// The same for a pod whose namespace has these labels, whether or not that namespace still exists.
    #[must_use]
    pub(crate) fn classify_in(&self, pod: &Pod, namespace: &ObjectLabels) -> PodClass {
        let sets: Vec<_> = self.sets_of(pod, namespace).collect();
        PodClass(PolicyDirection::ALL.map(|direction| {
            let list = self.list(direction);
            let applying = || sets.iter().flat_map(|set| &set.subject_of).copied();
            let isolation = applying().filter_map(|number| {
                let (_, policy) = self.policy(number)?;
                let isolates = policy.tier == PolicyTier::Namespace && policy.rules(direction).is_some();
                isolates.then_some(PodIsolation { is_audited: policy.audit, policy: number })
            });
            let mut named: BTreeMap<_, Vec<u32>> = BTreeMap::new();
            for port in &pod.ports {
                let rules = list.port_names.get(&port.name).into_iter().flatten();
                let rules = rules.filter(|(protocol, _)| protocol.is_none_or(|protocol| protocol == port.protocol));
                named.entry((port.protocol, port.port)).or_default().extend(rules.map(|(_, rule)| rule));
            }
            named.retain(|_, rules| !rules.is_empty());
            let naming = sets.iter().flat_map(|set| &set.party_of[direction as usize]).copied();
            let as_subject = RuleBits::from_unsorted(applying().flat_map(|number| list.rules_of(number)).collect());
            let isolation = isolation.min();
            let denies = |number: u32| {
                list.rules.get(number as usize).is_some_and(|rule| rule.action == RuleAction::Deny && !rule.is_audited)
            };
            let limits =
                |number: u32| list.rules.get(number as usize).is_some_and(|it| it.limit != RequestInspection::None);
            DirectionClass {
                is_limited: list.has_limits && as_subject.iter().any(limits),
                may_drop: isolation.is_some_and(|it| !it.is_audited) || as_subject.iter().any(denies),
                as_subject,
                isolation,
                as_party: RuleBits::from_unsorted(naming.collect()),
                named_ports: named.into_iter().map(|(port, rules)| (port, RuleBits::from_unsorted(rules))).collect(),
            }
        }))
    }
}
