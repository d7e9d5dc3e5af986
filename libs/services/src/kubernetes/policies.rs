//! The part of the tables that holds network policies: what it counts towards their limit, and how it shares entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelSelector, NamespaceSelector, ObjectLabels, Pod, PodSet, PolicyChanges, PolicyPeer,
    PolicyRule, PolicyTables, RequestLimit, SelectableNode,
};

/// How many entries some changes add and remove.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EntryDelta {
    added: usize,
    removed: usize,
}

impl EntryDelta {
    /// The number of entries afterwards.
    pub(super) fn applied_to(self, entries: usize) -> usize {
        entries + self.added - self.removed
    }

    fn count<T>(&mut self, table: &SharedEntries<T>, changes: &EntryChanges<T>, entries: fn(&T) -> usize) {
        self.added += changes.values().flatten().map(entries).sum::<usize>();
        self.removed += changes.keys().filter_map(|key| table.get(key)).map(|old| entries(old)).sum::<usize>();
    }
}

type SharedEntries<T> = BTreeMap<String, Arc<T>>;
type EntryChanges<T> = BTreeMap<String, Option<T>>;

/// Counts what `changes` would add to the tables and remove from them.
pub(super) fn growth(tables: Option<&PolicyTables>, changes: &PolicyChanges) -> EntryDelta {
    let (empty, mut growth) = (PolicyTables::default(), EntryDelta::default());
    let tables = tables.unwrap_or(&empty);
    growth.count(&tables.policies, &changes.policies, policy_entries);
    growth.count(&tables.namespaces, &changes.namespaces, |labels: &ObjectLabels| 1 + labels.len());
    growth.count(&tables.nodes, &changes.nodes, |node: &SelectableNode| 1 + node.labels.len() + node.addresses.len());
    growth.count(&tables.pods, &changes.pods, |pod: &Pod| 1 + pod.labels.len() + pod.ports.len());
    growth
}

/// Applies changes. An entry keeps the allocation of an equal one in `tables` or in `other`.
pub(super) fn apply(tables: &mut PolicyTables, changes: PolicyChanges, other: Option<&PolicyTables>) {
    apply_one(&mut tables.policies, changes.policies, other.map(|other| &other.policies));
    apply_one(&mut tables.namespaces, changes.namespaces, other.map(|other| &other.namespaces));
    apply_one(&mut tables.nodes, changes.nodes, other.map(|other| &other.nodes));
    apply_one(&mut tables.pods, changes.pods, other.map(|other| &other.pods));
}

/// The changes that turn empty tables into these.
pub(super) fn to_changes(tables: &PolicyTables) -> PolicyChanges {
    fn all<T: Clone>(table: &SharedEntries<T>) -> EntryChanges<T> {
        table.iter().map(|(key, entry)| (key.clone(), Some(T::clone(entry)))).collect()
    }
    PolicyChanges {
        policies: all(&tables.policies),
        namespaces: all(&tables.namespaces),
        nodes: all(&tables.nodes),
        pods: all(&tables.pods),
    }
}

/// The known entry if it is equal, and otherwise a copy. A copy has none of the spare capacity that parsing leaves in lists.
pub(super) fn shared<T: Clone + PartialEq>(entry: &T, known: Option<&Arc<T>>) -> Arc<T> {
    known.filter(|known| ***known == *entry).map_or_else(|| Arc::new(entry.clone()), Arc::clone)
}

fn apply_one<T: Clone + PartialEq>(
    table: &mut SharedEntries<T>,
    changes: EntryChanges<T>,
    other: Option<&SharedEntries<T>>,
) {
    for (key, entry) in changes {
        let old = table.remove(&key);
        if let Some(entry) = entry {
            let entry = shared(&entry, old.as_ref().or_else(|| other?.get(&key)));
            table.insert(key, entry);
        }
    }
}

fn policy_entries(policy: &KubernetesPolicy) -> usize {
    let rules = policy.egress.iter().chain(&policy.ingress).flatten();
    let requests = policy.http.as_ref().map_or(0, RequestLimit::entries);
    1 + set_entries(&policy.subject) + requests + rules.map(rule_entries).sum::<usize>()
}

fn rule_entries(rule: &PolicyRule) -> usize {
    let details = |party: &PolicyPeer| match party {
        PolicyPeer::Anyone | PolicyPeer::Domain(_) => 0,
        PolicyPeer::Pods(set) => set_entries(set),
        PolicyPeer::Block { except, .. } => except.len(),
        PolicyPeer::Nodes(selector) => selector_entries(selector),
    };
    1 + rule.ports.len() + rule.parties.len() + rule.parties.iter().map(details).sum::<usize>()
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
    use overlay_wire::kubernetes::policy::{PolicyPorts, PolicyTier, RuleAction};
    use overlay_wire::kubernetes::{SyncPosition, TableChanges};

    use super::super::tables::MAX_ENTRIES;
    use super::super::{ReceiveError, TableReceiver};
    use super::*;

    fn at(session: u64, number: u64) -> SyncPosition {
        SyncPosition { session, number }
    }

    fn policy(key: &str, ports: Option<usize>) -> TableChanges {
        let policy = ports.map(|ports| {
            let ports = vec![PolicyPorts::All; ports];
            let rule = PolicyRule { name: String::new(), action: RuleAction::Accept, parties: Vec::new(), ports };
            let subject =
                PodSet { namespaces: NamespaceSelector::Named("a".to_owned()), pods: LabelSelector::default() };
            KubernetesPolicy {
                tier: PolicyTier::Namespace,
                subject,
                egress: None,
                ingress: Some(vec![rule]),
                audit: false,
                http: None,
            }
        });
        let changes = PolicyChanges { policies: [(key.to_owned(), policy)].into(), ..PolicyChanges::default() };
        TableChanges { policy: Some(changes), ..TableChanges::default() }
    }

    #[test]
    fn whole_tables_alone_decide_whether_policies_are_enforced() {
        let mut receiver = TableReceiver::default();
        receiver.handle_last_chunk(at(1, 0), TableChanges::default()).unwrap();
        receiver.handle_difference(at(1, 1), policy("a/b", Some(1))).unwrap();
        assert_eq!(receiver.tables().policy(), None);
        receiver.handle_chunk(at(2, 0), policy("a/b", Some(1))).unwrap();
        assert_eq!(receiver.tables().policy(), None);
        receiver.handle_last_chunk(at(2, 1), TableChanges::default()).unwrap();
        receiver.handle_difference(at(2, 2), TableChanges::default()).unwrap();
        assert_eq!(receiver.tables().to_changes().policy, policy("a/b", Some(1)).policy);
        receiver.handle_last_chunk(at(3, 0), TableChanges::default()).unwrap();
        assert_eq!(receiver.tables().policy(), None);
    }

    #[test]
    fn policy_that_is_sent_again_keeps_its_allocation() {
        let mut receiver = TableReceiver::default();
        receiver.handle_last_chunk(at(1, 0), policy("a/b", Some(1))).unwrap();
        let first = receiver.tables().shared_policy().unwrap();
        receiver.handle_difference(at(1, 1), policy("a/b", Some(1))).unwrap();
        receiver.handle_last_chunk(at(2, 0), policy("a/b", Some(1))).unwrap();
        assert!(Arc::ptr_eq(&first.policies["a/b"], &receiver.tables().policy().unwrap().policies["a/b"]));
        receiver.handle_difference(at(2, 1), policy("a/b", None)).unwrap();
        assert_eq!((first.policies.len(), receiver.tables().policy().unwrap().policies.len()), (1, 0));
    }

    #[test]
    fn policies_beyond_the_limit_are_refused_until_others_go() {
        let (mut receiver, half) = (TableReceiver::default(), Some(MAX_ENTRIES / 2));
        receiver.handle_last_chunk(at(1, 0), policy("a/b", half)).unwrap();
        receiver.handle_difference(at(1, 1), policy("a/b", half)).unwrap();
        assert_eq!(receiver.handle_difference(at(1, 2), policy("a/c", half)), Err(ReceiveError::TooLarge));
        receiver.handle_difference(at(1, 2), policy("a/b", None)).unwrap();
        receiver.handle_difference(at(1, 3), policy("a/c", half)).unwrap();
    }
}
