//! Policies of both kinds in a real API server.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::Api;
use serde_json::{Value, json};

use crate::kubernetes::site::eventually;

/// The collection of NetworkPolicies in the namespace `default`.
pub const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
/// The collection of ClusterNetworkPolicies.
pub const CLUSTER_POLICIES: &str = "/apis/policy.networking.k8s.io/v1beta1/clusternetworkpolicies";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// A NetworkPolicy.
pub fn network_policy(namespace: &str, name: &str, spec: Value) -> Value {
    let mut policy = json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy" });
    policy["metadata"] = json!({ "namespace": namespace, "name": name });
    policy["spec"] = spec;
    policy
}

/// A ClusterNetworkPolicy.
pub fn cluster_policy(name: &str, spec: Value) -> Value {
    let mut policy = json!({ "apiVersion": "policy.networking.k8s.io/v1beta1", "kind": "ClusterNetworkPolicy" });
    policy["metadata"] = json!({ "name": name });
    policy["spec"] = spec;
    policy
}

/// Makes the API server serve ClusterNetworkPolicies, unless it does already. The definition validates nothing.
///
/// The agents notice the new kind a little later, so wait for the effect of the first policy.
pub fn install_cluster_policies(api: &Api) -> Result<()> {
    let schema = json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
    let definition = json!({
        "metadata": {
            "name": "clusternetworkpolicies.policy.networking.k8s.io",
            // The API server demands this annotation for a group below k8s.io.
            "annotations": { "api-approved.kubernetes.io": "unapproved, for tests" },
        },
        "spec": {
            "group": "policy.networking.k8s.io",
            "scope": "Cluster",
            "names": { "kind": "ClusterNetworkPolicy", "plural": "clusternetworkpolicies" },
            "versions": [{
                "name": "v1beta1", "served": true, "storage": true, "schema": schema, "subresources": { "status": {} },
            }],
        },
    });
    let (status, answer) = api.request("POST", DEFINITIONS, Some(&definition))?;
    ensure!(matches!(status, 201 | 409), "the definition of ClusterNetworkPolicy was answered with {status}: {answer}");
    eventually("ClusterNetworkPolicies to be served", || api.list(CLUSTER_POLICIES)).map(drop)
}

/// Creates a policy of either kind.
pub fn create(api: &Api, policy: &Value) -> Result<()> {
    api.create(&collection(policy), policy).map(drop)
}

/// Merges the `spec` and the metadata of a policy into the stored one. Lists are replaced.
pub fn change(api: &Api, policy: &Value) -> Result<()> {
    api.patch(&path(policy), policy).map(drop)
}

/// Deletes a policy of either kind.
pub fn delete(api: &Api, policy: &Value) -> Result<()> {
    api.delete(&path(policy))
}

/// Deletes every policy of both kinds. It does not wait for the nodes.
pub fn delete_all(api: &Api) -> Result<()> {
    let mut all = api.list("/apis/networking.k8s.io/v1/networkpolicies")?;
    // The kind may not be installed.
    all.extend(api.list(CLUSTER_POLICIES).unwrap_or_default());
    all.iter().try_for_each(|policy| delete(api, policy))
}

fn collection(policy: &Value) -> String {
    match policy["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies"),
        None => CLUSTER_POLICIES.to_owned(),
    }
}

fn path(policy: &Value) -> String {
    format!("{}/{}", collection(policy), policy["metadata"]["name"].as_str().unwrap_or_default())
}
