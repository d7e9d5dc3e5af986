//! Kubernetes objects for tests. All are in the namespace `default`.

use anyhow::{Context as _, Result};
use overlay_netns_harness::kubernetes::{Api, Pod, TOOLS_IMAGE};
use serde_json::{Value, json};
use std::net::IpAddr;

/// The port of `who` in a pod, for TCP and UDP.
pub const POD_PORT: u16 = 8080;
/// The port of every Service, for TCP and UDP.
pub const SERVICE_PORT: u16 = 80;
/// The collection of pods.
pub const PODS: &str = "/api/v1/namespaces/default/pods";
/// The collection of Services.
pub const SERVICES: &str = "/api/v1/namespaces/default/services";
/// The collection of EndpointSlices.
pub const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
/// The collection of Deployments.
pub const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
/// The collection of DaemonSets.
pub const DAEMON_SETS: &str = "/apis/apps/v1/namespaces/default/daemonsets";

/// The conditions of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// Ready and serving.
    Ready,
    /// Terminating and still serving.
    Terminating,
    /// Terminating and no longer serving.
    Stopped,
}

/// The template of a pod with the label `app=APP` that runs `who`.
pub fn pod_template(app: &str) -> Value {
    json!({
        "metadata": { "labels": { "app": app } },
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "containers": [{
                "name": "who",
                "image": TOOLS_IMAGE,
                "command": ["who", POD_PORT.to_string()],
                "env": [{ "name": "NODE", "valueFrom": { "fieldRef": { "fieldPath": "spec.nodeName" } } }],
            }],
        },
    })
}

/// A single pod on a node, with the label `app=NAME`.
pub fn pod(name: &str, node: &str) -> Value {
    let mut pod = pod_template(name);
    pod["metadata"]["name"] = json!(name);
    pod["spec"]["nodeName"] = json!(node);
    pod
}

/// A Deployment or DaemonSet of a template, named after its label `app`.
pub fn workload(template: &Value) -> Value {
    let labels = &template["metadata"]["labels"];
    json!({ "metadata": { "name": labels["app"] }, "spec": { "selector": { "matchLabels": labels }, "template": template } })
}

/// The TCP and the UDP port of a Service.
fn service_ports() -> Value {
    let port = |protocol: &str| json!({ "name": protocol.to_lowercase(), "protocol": protocol, "port": SERVICE_PORT, "targetPort": POD_PORT });
    json!([port("TCP"), port("UDP")])
}

/// Adds a NodePort for TCP and UDP to the specification of a Service. Its type is NodePort unless it has another.
pub fn node_port_spec(node_port: u16, mut spec: Value) -> Value {
    spec["ports"] = service_ports();
    (0..2).for_each(|index| spec["ports"][index]["nodePort"] = json!(node_port));
    if spec["type"].is_null() {
        spec["type"] = json!("NodePort");
    }
    spec
}

/// Creates a Service in every family that the cluster has, and returns its ClusterIPs. `spec` adds to its specification.
pub fn create_service(api: &Api, name: &str, mut spec: Value) -> Result<Vec<IpAddr>> {
    spec["ipFamilyPolicy"] = json!("PreferDualStack");
    if spec["ports"].is_null() {
        spec["ports"] = service_ports();
    }
    Ok(cluster_ips(&api.create(SERVICES, &json!({ "metadata": { "name": name }, "spec": spec }))?))
}

/// The ClusterIPs of a Service object, IPv4 first. A headless one has none.
pub fn cluster_ips(service: &Value) -> Vec<IpAddr> {
    let addresses = service["spec"]["clusterIPs"].as_array().into_iter().flatten();
    addresses.filter_map(|address| address.as_str()?.parse().ok()).collect()
}

/// Makes these pods the endpoints of a Service without a selector, in both families.
pub fn set_endpoints(api: &Api, service: &str, pods: &[(&Pod, Condition)]) -> Result<()> {
    for (family, kind) in ["IPv4", "IPv6"].into_iter().enumerate() {
        let endpoints = pods.iter().filter_map(|(pod, condition)| {
            let conditions = json!({
                "ready": *condition == Condition::Ready,
                "serving": *condition != Condition::Stopped,
                "terminating": *condition != Condition::Ready,
            });
            Some(json!({ "addresses": [pod.addresses.get(family)?], "nodeName": pod.node, "conditions": conditions }))
        });
        set_slice(api, service, kind, &endpoints.collect())?;
    }
    Ok(())
}

/// Writes the one EndpointSlice that a Service without a selector has for an address type.
pub fn set_slice(api: &Api, service: &str, address_type: &str, endpoints: &Value) -> Result<()> {
    let name = format!("{service}-{}", address_type.to_lowercase());
    let port = |protocol: &str| json!({ "name": protocol.to_lowercase(), "protocol": protocol, "port": POD_PORT });
    let slice = json!({
        "metadata": { "name": name, "labels": { "kubernetes.io/service-name": service } },
        "addressType": address_type,
        "ports": [port("TCP"), port("UDP")],
        "endpoints": endpoints,
    });
    let written = api.patch(&format!("{SLICES}/{name}"), &slice).or_else(|_| api.create(SLICES, &slice));
    written.map(drop).with_context(|| format!("writing the EndpointSlice {name}"))
}
