//! The collections that policies are made from, and their updates in the form that the policy store takes.

use std::collections::BTreeMap;

use crate::edge;
use crate::policies::{ListScope, ReduceForPolicies, ReducedObject, WatchUpdate};
use crate::watch::{CollectionEvent, HasResourceVersion, ResourceCollection};

/// The versions of ClusterNetworkPolicy that are understood, the newest first.
pub(super) const CLUSTER_POLICY_VERSIONS: [&str; 2] = ["v1beta1", "v1alpha2"];

pub(super) fn namespaces() -> ResourceCollection {
    ResourceCollection::new("v1", "namespaces").metadata_only()
}

pub(super) fn nodes() -> ResourceCollection {
    ResourceCollection::new("v1", "nodes")
}

pub(super) fn pods_of(node_name: &str) -> ResourceCollection {
    ResourceCollection::new("v1", "pods").with_fields(format!("spec.nodeName={node_name}"))
}

pub(super) fn network_policies() -> ResourceCollection {
    ResourceCollection::new("networking.k8s.io/v1", "networkpolicies")
}

pub(super) fn cluster_policies(version: &str) -> ResourceCollection {
    ResourceCollection::new(&format!("policy.networking.k8s.io/{version}"), "clusternetworkpolicies")
}

/// One of the overlay's own kinds.
pub(super) fn ours(plural: &str) -> ResourceCollection {
    ResourceCollection::new(edge::API_VERSION, plural)
}

/// The CRD of ClusterNetworkPolicy. The agent's role allows only this name.
pub(super) fn definition() -> ResourceCollection {
    let all = ResourceCollection::new("apiextensions.k8s.io/v1", "customresourcedefinitions");
    all.named("clusternetworkpolicies.policy.networking.k8s.io").metadata_only()
}

/// Only the metadata of those objects that are in a scope.
pub(super) fn metadata_in(collection: ResourceCollection, scope: &ListScope) -> ResourceCollection {
    match scope {
        ListScope::All => collection,
        ListScope::Namespace(name) => collection.in_namespace(name),
        ListScope::Name(name) => collection.named(name),
    }
    .metadata_only()
}

impl<T: ReduceForPolicies + 'static> HasResourceVersion for ReducedObject<T> {
    fn version(&self) -> &str {
        &self.entry.version
    }
}

/// Turns a watch's events into updates. A list is handed on only when it is complete.
pub(super) fn as_updates<T>(on_update: impl Fn(WatchUpdate<T>)) -> impl FnMut(CollectionEvent<ReducedObject<T>>) {
    let mut listed = BTreeMap::new();
    move |event| match event {
        CollectionEvent::Init => listed.clear(),
        CollectionEvent::InitApply(ReducedObject { key, entry }) => drop(listed.insert(key, entry)),
        CollectionEvent::InitDone(version) => on_update(WatchUpdate::All(std::mem::take(&mut listed), version)),
        CollectionEvent::Apply(ReducedObject { key, entry }) => {
            let version = entry.version.clone();
            on_update(WatchUpdate::One(key, Some(entry), version));
        }
        CollectionEvent::Delete(ReducedObject { key, entry }) => on_update(WatchUpdate::One(key, None, entry.version)),
        CollectionEvent::Bookmark(version) => on_update(WatchUpdate::Bookmark(version)),
        CollectionEvent::Lost => on_update(WatchUpdate::Lost),
    }
}
