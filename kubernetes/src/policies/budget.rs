//! Limits how much of overlayd's tables NetworkPolicies take, so that one namespace cannot make it refuse them all.
//!
//! A policy beyond the budget is *degraded*: it still isolates its pods, but allows nothing.
//! Which policies are degraded depends only on the policies that exist, so all nodes agree. Namespaces within their allowance cost
//! one sum per change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelSelector, NamespaceSelector, PodSet, PolicyPeer, PolicyPorts, PolicyRule, RequestLimit,
};

use super::list::WatchedList;
use super::object::close;
use crate::tables::limits::{MAX_CLUSTER_ENTRIES, MAX_NAMESPACE_ENTRIES};

/// The most entries of a pod selector that a closed policy keeps.
const MAX_KEPT_SELECTOR: usize = 64;

/// The treatment of a policy beyond the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PolicyDegradation {
    /// It isolates its pods and allows nothing.
    Closed,
    /// It isolates all pods of its namespace and allows nothing.
    Widened,
    /// It is not in the tables. A widened policy isolates its pods.
    Omitted,
}

/// The demand of each namespace, and the policies that are degraded.
#[derive(Debug, Default)]
pub(super) struct PolicyBudget {
    /// The entries of each namespace's policies, as they were written.
    demands: BTreeMap<String, usize>,
    /// The sum of `demands`.
    total: usize,
    /// The namespaces whose policies have changed since they were last checked.
    stale: BTreeSet<String>,
    /// The most entries that a namespace got when they were last checked.
    allowance: usize,
    /// By namespace and key.
    degradations: BTreeMap<String, BTreeMap<String, PolicyDegradation>>,
}

impl PolicyBudget {
    /// Counts the change of one policy.
    pub(super) fn count(
        &mut self,
        key: &str,
        before: Option<&Arc<KubernetesPolicy>>,
        after: Option<&Arc<KubernetesPolicy>>,
    ) {
        let [removed, added] = [before, after].map(|policy| policy.map_or(0, |policy| policy_entries(policy)));
        let namespace = namespace_of(key);
        let demand = self.demands.remove(namespace).unwrap_or(0) + added - removed;
        self.demands.extend((demand > 0).then(|| (namespace.to_owned(), demand)));
        self.total = self.total + added - removed;
        if demand > 0 || self.degradations.contains_key(namespace) {
            self.stale.insert(namespace.to_owned());
        } else {
            self.stale.remove(namespace);
        }
    }

    /// Decides which policies are degraded, and marks those whose treatment changed. Returns whether there are any.
    pub(super) fn enforce(&mut self, list: &mut WatchedList<KubernetesPolicy>) -> bool {
        let allowance = self.fair_allowance();
        let before = std::mem::replace(&mut self.allowance, allowance);
        if before != allowance {
            let affected = self.demands.iter().filter(|(_, demand)| **demand > allowance.min(before));
            self.stale.extend(affected.map(|(namespace, _)| namespace.clone()));
        }
        let mut changed = Vec::new();
        for namespace in std::mem::take(&mut self.stale) {
            let is_over = self.demands.get(&namespace).is_some_and(|demand| *demand > allowance);
            let new = if is_over { choose_degradations(list, &namespace, allowance) } else { BTreeMap::new() };
            let old = self.degradations.remove(&namespace).unwrap_or_default();
            changed.extend(old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)).cloned());
            self.degradations.extend(is_over.then_some((namespace, new)));
        }
        let has_changed = !changed.is_empty();
        list.changed.extend(changed);
        has_changed
    }

    /// The policy as it goes into the tables.
    pub(super) fn limit(&self, key: &str, policy: Arc<KubernetesPolicy>) -> Option<Arc<KubernetesPolicy>> {
        let Some(degradation) = self.degradations.get(namespace_of(key)).and_then(|degradations| degradations.get(key))
        else {
            return Some(policy);
        };
        (*degradation != PolicyDegradation::Omitted).then(|| {
            let mut policy = Arc::unwrap_or_clone(policy);
            if *degradation == PolicyDegradation::Widened {
                policy.subject.pods = LabelSelector::default();
            }
            close(&mut policy);
            Arc::new(policy)
        })
    }

    /// The keys of the policies that are degraded, each with whether all pods of its namespace are isolated for it.
    pub(super) fn degraded_policies(&self) -> impl Iterator<Item = (&String, bool)> {
        self.degradations.values().flatten().map(|(key, degradation)| (key, *degradation != PolicyDegradation::Closed))
    }

    /// The largest allowance with which all namespaces fit together. Those that need less leave the rest to the others.
    fn fair_allowance(&self) -> usize {
        if self.total <= MAX_CLUSTER_ENTRIES {
            return MAX_NAMESPACE_ENTRIES;
        }
        let mut demands: Vec<usize> = self.demands.values().copied().collect();
        demands.sort_unstable();
        let mut left = MAX_CLUSTER_ENTRIES;
        for (served, demand) in demands.iter().enumerate() {
            let share = left / (demands.len() - served);
            if *demand > share {
                // Coarse steps, so that a small change elsewhere seldom makes the large namespaces be checked again.
                let step = (share / 32).next_power_of_two();
                return if share >= MAX_NAMESPACE_ENTRIES { MAX_NAMESPACE_ENTRIES } else { share - share % step };
            }
            left -= demand;
        }
        MAX_NAMESPACE_ENTRIES
    }
}

/// Degrades a namespace's policies, largest saving first, until the rest fit. A closed policy takes entries too.
fn choose_degradations(
    list: &WatchedList<KubernetesPolicy>,
    namespace: &str,
    allowance: usize,
) -> BTreeMap<String, PolicyDegradation> {
    // `0` follows `/` in ASCII.
    let entries = list.entries.range(format!("{namespace}/")..format!("{namespace}0"));
    let policies = entries.filter_map(|(key, entry)| Some((key, entry.value.as_deref()?)));
    let (mut used, mut savings) = (0, Vec::new());
    for (key, policy) in policies.clone() {
        let (whole, selector) = (policy_entries(policy), set_entries(&policy.subject));
        let (degradation, kept) = if selector > MAX_KEPT_SELECTOR {
            (PolicyDegradation::Widened, 1)
        } else {
            (PolicyDegradation::Closed, 1 + selector)
        };
        used += whole;
        savings.push((whole - kept, key, degradation));
    }
    savings.sort_unstable_by_key(|(saved, key, _)| (*saved, *key));
    let mut degradations = BTreeMap::new();
    while used > allowance {
        let Some((saved, key, degradation)) = savings.pop() else {
            // Even closed they are too many. One policy of each sort isolates the namespace for all of them.
            let mut sorts = BTreeSet::new();
            let merge = |(key, policy): (&String, &KubernetesPolicy)| {
                let is_first = sorts.insert((policy.egress.is_some(), policy.ingress.is_some(), policy.audit));
                (key.clone(), if is_first { PolicyDegradation::Widened } else { PolicyDegradation::Omitted })
            };
            return policies.map(merge).collect();
        };
        used -= saved;
        degradations.insert(key.clone(), degradation);
    }
    degradations
}

fn namespace_of(key: &str) -> &str {
    key.split_once('/').map_or(key, |(namespace, _)| namespace)
}

/// An upper bound on the entries that overlayd counts for the policy.
pub(super) fn policy_entries(policy: &KubernetesPolicy) -> usize {
    let rules = policy.egress.iter().chain(&policy.ingress).flatten();
    let requests = policy.http.as_ref().map_or(0, RequestLimit::entries);
    1 + set_entries(&policy.subject) + requests + rules.map(rule_entries).sum::<usize>()
}

fn rule_entries(rule: &PolicyRule) -> usize {
    let of_peer = |peer: &PolicyPeer| match peer {
        PolicyPeer::Anyone | PolicyPeer::Domain(_) => 1,
        PolicyPeer::Pods(set) => 1 + set_entries(set),
        PolicyPeer::Block { except, .. } => 1 + except.len(),
        PolicyPeer::Nodes(selector) => 1 + selector_entries(selector),
    };
    // overlayd's index has a place for each page of 256 ports that a range touches.
    let of_ports = |ports: &PolicyPorts| match ports {
        PolicyPorts::Numbered { first, last, .. } => 1 + usize::from((last / 256).saturating_sub(first / 256) + 1) / 16,
        PolicyPorts::All | PolicyPorts::Named { .. } => 1,
    };
    1 + rule.parties.iter().map(of_peer).sum::<usize>() + rule.ports.iter().map(of_ports).sum::<usize>()
}

fn set_entries(set: &PodSet) -> usize {
    let namespaces = match &set.namespaces {
        NamespaceSelector::Named(_) => 0,
        NamespaceSelector::Selected(selector) => selector_entries(selector),
    };
    namespaces + selector_entries(&set.pods)
}

fn selector_entries(selector: &LabelSelector) -> usize {
    selector.0.iter().map(|requirement| requirement.values.len().max(1)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_entry_too_many_for_the_namespace_or_the_cluster_is_not_allowed() {
        let allowance = |demands: &[usize]| {
            let named = demands.iter().enumerate().map(|(at, demand)| (at.to_string(), *demand)).collect();
            PolicyBudget { demands: named, total: demands.iter().sum(), ..PolicyBudget::default() }.fair_allowance()
        };
        assert_eq!(allowance(&[200_001]), 200_000);
        assert_eq!(allowance(&[200_000, 200_000]), 200_000);
        assert!(allowance(&[200_000, 200_000, 1]) < 200_000);
    }
}
