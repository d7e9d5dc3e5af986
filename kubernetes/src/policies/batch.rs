//! Changes to the policy tables, in an order in which they can take effect chunk by chunk.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_wire::kubernetes::policy::{KubernetesPolicy, ObjectLabels, Pod, PolicyChanges, SelectableNode};

use crate::tables::chunks::{CHUNK_BYTES, json_bytes};

/// Keys with their new values. They are shared with the store, and copied only one chunk at a time.
type ChangedEntries<T> = Vec<(String, Option<Arc<T>>)>;

/// Changes that were taken from the store together.
#[derive(Debug, Default)]
pub(crate) struct PolicyBatch {
    pub(super) namespaces: ChangedEntries<ObjectLabels>,
    pub(super) nodes: ChangedEntries<SelectableNode>,
    pub(super) policies: ChangedEntries<KubernetesPolicy>,
    pub(super) pods: ChangedEntries<Pod>,
}

enum PolicyTableChange {
    Namespace(Option<Arc<ObjectLabels>>),
    Node(Option<Arc<SelectableNode>>),
    Policy(Option<Arc<KubernetesPolicy>>),
    Pod(Option<Arc<Pod>>),
}

impl PolicyBatch {
    /// Splits it into chunks that each fit into a request to overlayd. There are none if nothing has changed.
    ///
    /// Selected objects are added before their policy, and removed after it. A policy comes before those that it overrides, and
    /// before any is removed. A pod comes after all policies.
    pub(crate) fn into_chunks(mut self) -> impl Iterator<Item = PolicyChanges> {
        self.policies
            .sort_by_key(|(key, policy)| (policy.is_none(), policy.as_ref().map(|it| it.tier), !key.contains('/')));
        let (namespaces, removed_namespaces) = self.namespaces.into_iter().partition(|(_, labels)| labels.is_some());
        let (nodes, removed_nodes) = self.nodes.into_iter().partition(|(_, node)| node.is_some());
        let mut changes = (tagged(namespaces, PolicyTableChange::Namespace)
            .chain(tagged(nodes, PolicyTableChange::Node)))
        .chain(tagged(self.policies, PolicyTableChange::Policy))
        .chain(tagged(self.pods, PolicyTableChange::Pod))
        .chain(
            tagged(removed_namespaces, PolicyTableChange::Namespace)
                .chain(tagged(removed_nodes, PolicyTableChange::Node)),
        )
        .peekable();
        std::iter::from_fn(move || {
            let (mut chunk, mut filled) = (PolicyChanges::default(), 0);
            while let Some((key, change, bytes)) =
                changes.next_if(|(.., bytes)| filled == 0 || filled + bytes <= CHUNK_BYTES)
            {
                filled += bytes;
                match change {
                    PolicyTableChange::Namespace(labels) => insert(&mut chunk.namespaces, key, labels),
                    PolicyTableChange::Node(node) => insert(&mut chunk.nodes, key, node),
                    PolicyTableChange::Policy(policy) => insert(&mut chunk.policies, key, policy),
                    PolicyTableChange::Pod(pod) => insert(&mut chunk.pods, key, pod),
                }
            }
            (filled > 0).then_some(chunk)
        })
    }
}

/// Each change with its key, and its size in bytes of JSON.
fn tagged<T: serde::Serialize>(
    changed: ChangedEntries<T>,
    tag: fn(Option<Arc<T>>) -> PolicyTableChange,
) -> impl Iterator<Item = (String, PolicyTableChange, usize)> {
    changed.into_iter().map(move |(key, value)| {
        let bytes = json_bytes(&(&key, value.as_deref()));
        (key, tag(value), bytes)
    })
}

fn insert<T: Clone>(table: &mut BTreeMap<String, Option<T>>, key: String, value: Option<Arc<T>>) {
    table.insert(key, value.map(Arc::unwrap_or_clone));
}
