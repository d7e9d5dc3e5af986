//! The policies of a cluster, compiled: one ordered list of rules for each direction, and an index of their pod selectors.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelOperator, NamespaceSelector, ObjectLabels, Pod, PodSet, PolicyDirection, PolicyPeer,
    PolicyRule, PolicyTables,
};

use super::rule_list::{RuleList, RuleRef};

/// The compiled policies of a cluster.
#[derive(Debug, Default)]
pub struct NetworkPolicySet {
    /// In the order of evaluation.
    policies: Vec<(String, Arc<KubernetesPolicy>)>,
    lists: [RuleList; 2],
    pub(super) namespaces: BTreeMap<String, Arc<ObjectLabels>>,
    sets: Vec<SetUses>,
    /// The numbers of the pod sets, indexed by required namespace and one required label, if any.
    sets_by_demand: HashMap<Option<String>, SetsByLabel>,
}

/// The policies and rules that refer to one set of pods.
#[derive(Debug)]
pub(super) struct SetUses {
    set: PodSet,
    /// The policies that apply to it.
    pub(super) subject_of: Vec<u32>,
    /// For each direction, the rules that have it as a party.
    pub(super) party_of: [Vec<u32>; 2],
}

#[derive(Debug, Default)]
struct SetsByLabel {
    without: Vec<u32>,
    by_label: HashMap<String, HashMap<String, Vec<u32>>>,
}

impl NetworkPolicySet {
    /// Compiles policies, namespaces and nodes. The pods of the tables play no part.
    #[must_use]
    pub fn compile(tables: &PolicyTables) -> Self {
        let mut policies: Vec<_> = tables.policies.iter().map(|(key, it)| (key.clone(), Arc::clone(it))).collect();
        policies.sort_by_key(|(_, policy)| policy.tier);
        let lists = PolicyDirection::ALL.map(|direction| RuleList::new(direction, &policies, &tables.nodes));
        let sets = set_uses(&policies, &lists);
        let mut sets_by_demand: HashMap<_, SetsByLabel> = HashMap::new();
        for (number, SetUses { set, .. }) in (0u32..).zip(&sets) {
            let namespace =
                if let NamespaceSelector::Named(name) = &set.namespaces { Some(name.clone()) } else { None };
            let index = sets_by_demand.entry(namespace).or_default();
            let Some(demand) = set.pods.0.iter().find(|requirement| requirement.operator == LabelOperator::In) else {
                index.without.push(number);
                continue;
            };
            let by_value = index.by_label.entry(demand.key.clone()).or_default();
            demand.values.iter().for_each(|value| by_value.entry(value.clone()).or_default().push(number));
        }
        Self { policies, lists, namespaces: tables.namespaces.clone(), sets, sets_by_demand }
    }

    /// Whether there is no policy.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    /// All policies with their keys, in the order of evaluation.
    #[must_use]
    pub fn all(&self) -> &[(String, Arc<KubernetesPolicy>)] {
        &self.policies
    }

    /// The key and content of the policy with this number.
    #[must_use]
    pub fn policy(&self, number: u32) -> Option<(&str, &KubernetesPolicy)> {
        self.policies.get(number as usize).map(|(key, policy)| (key.as_str(), policy.as_ref()))
    }

    /// The content of a rule.
    #[must_use]
    pub fn rule(&self, direction: PolicyDirection, rule: RuleRef) -> Option<&PolicyRule> {
        self.policy(rule.policy)?.1.rules(direction)?.get(rule.place as usize)
    }

    /// Whether some rule of a direction depends on the labels or ports of the pod at the other end.
    #[must_use]
    pub fn needs_counterparts(&self, direction: PolicyDirection) -> bool {
        self.list(direction).needs_counterparts()
    }

    /// Whether some rule names a domain, exactly or by a wildcard. The name is in lower case and has no final dot.
    #[must_use]
    pub(crate) fn names_domain(&self, name: &str) -> bool {
        self.list(PolicyDirection::Egress).domains_of(name).next().is_some()
    }

    /// The labels of a namespace that exists.
    pub(crate) fn namespace_labels(&self, name: &str) -> Option<&Arc<ObjectLabels>> {
        self.namespaces.get(name)
    }

    pub(super) fn list(&self, direction: PolicyDirection) -> &RuleList {
        &self.lists[direction as usize]
    }

    /// The sets that a pod is in.
    pub(super) fn sets_of<'a>(
        &'a self,
        pod: &'a Pod,
        namespace: &'a ObjectLabels,
    ) -> impl Iterator<Item = &'a SetUses> {
        let indexes = [Some(pod.namespace.clone()), None].into_iter().filter_map(|key| self.sets_by_demand.get(&key));
        let candidates = indexes.flat_map(|index| {
            let by_label = pod.labels.iter().filter_map(|(key, value)| index.by_label.get(key)?.get(value));
            by_label.flatten().chain(&index.without)
        });
        candidates.filter_map(|number| self.sets.get(*number as usize)).filter(|SetUses { set, .. }| {
            let is_in_scope = match &set.namespaces {
                NamespaceSelector::Named(name) => *name == pod.namespace,
                NamespaceSelector::Selected(selector) => selector.matches(namespace),
            };
            is_in_scope && set.pods.matches(&pod.labels)
        })
    }
}

/// Collects the distinct sets of pods that policies name.
fn set_uses(policies: &[(String, Arc<KubernetesPolicy>)], lists: &[RuleList; 2]) -> Vec<SetUses> {
    let mut uses: HashMap<&PodSet, (Vec<u32>, [Vec<u32>; 2])> = HashMap::new();
    for (number, (_, policy)) in (0u32..).zip(policies) {
        uses.entry(&policy.subject).or_default().0.push(number);
        for direction in PolicyDirection::ALL {
            let rules = lists[direction as usize].rules_of(number).zip(policy.rules(direction).unwrap_or_default());
            for (rule, content) in rules {
                for party in &content.parties {
                    if let PolicyPeer::Pods(set) = party {
                        uses.entry(set).or_default().1[direction as usize].push(rule);
                    }
                }
            }
        }
    }
    uses.into_iter().map(|(set, (subject_of, party_of))| SetUses { set: set.clone(), subject_of, party_of }).collect()
}
