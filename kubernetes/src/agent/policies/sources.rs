//! The collections that policies are made from, and their updates in the form that the policy store takes.

use std::collections::BTreeMap;

use crate::edge;
use crate::policies::{Object, Reduce, Scope, WatchUpdate};
use crate::watch::{Collection, Event, Versioned};

/// The versions of ClusterNetworkPolicy that are understood, the newest first.
pub(super) const CLUSTER_POLICY_VERSIONS: [&str; 2] = ["v1beta1", "v1alpha2"];

pub(super) fn namespaces() -> Collection {
    Collection::new("v1", "namespaces").metadata_only()
}

pub(super) fn nodes() -> Collection {
    Collection::new("v1", "nodes")
}

pub(super) fn pods_of(node_name: &str) -> Collection {
    Collection::new("v1", "pods").with_fields(format!("spec.nodeName={node_name}"))
}

pub(super) fn network_policies() -> Collection {
    Collection::new("networking.k8s.io/v1", "networkpolicies")
}

pub(super) fn cluster_policies(version: &str) -> Collection {
    Collection::new(&format!("policy.networking.k8s.io/{version}"), "clusternetworkpolicies")
}

/// One of the overlay's own kinds.
pub(super) fn ours(plural: &str) -> Collection {
    Collection::new(edge::API_VERSION, plural)
}

/// The CRD of ClusterNetworkPolicy. The agent's role allows only this name.
pub(super) fn definition() -> Collection {
    let all = Collection::new("apiextensions.k8s.io/v1", "customresourcedefinitions");
    all.named("clusternetworkpolicies.policy.networking.k8s.io").metadata_only()
}

/// Only the metadata of those objects that are in a scope.
pub(super) fn metadata_in(collection: Collection, scope: &Scope) -> Collection {
    match scope {
        Scope::All => collection,
        Scope::Namespace(name) => collection.in_namespace(name),
        Scope::Name(name) => collection.named(name),
    }
    .metadata_only()
}

impl<T: Reduce + 'static> Versioned for Object<T> {
    fn version(&self) -> &str {
        &self.entry.version
    }
}

/// Turns a watch's events into updates. A list is handed on only when it is complete.
pub(super) fn as_updates<T>(on_update: impl Fn(WatchUpdate<T>)) -> impl FnMut(Event<Object<T>>) {
    let mut listed = BTreeMap::new();
    move |event| match event {
        Event::Init => listed.clear(),
        Event::InitApply(Object { key, entry }) => drop(listed.insert(key, entry)),
        Event::InitDone(version) => on_update(WatchUpdate::All(std::mem::take(&mut listed), version)),
        Event::Apply(Object { key, entry }) => {
            let version = entry.version.clone();
            on_update(WatchUpdate::One(key, Some(entry), version));
        }
        Event::Delete(Object { key, entry }) => on_update(WatchUpdate::One(key, None, entry.version)),
        Event::Bookmark(version) => on_update(WatchUpdate::Bookmark(version)),
        Event::Lost => on_update(WatchUpdate::Lost),
    }
}
