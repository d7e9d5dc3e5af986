//! Objects of the Gateway API, and the queries that the tests of Gateways and Ingresses share.

mod disruptions;
pub(super) mod figures;
pub(super) mod ingresses;
pub(super) mod other_network;
pub(super) mod samples;
pub(super) mod upgrade;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{Api, Families, KubeProxy, Spec};
use serde_json::{Value, json};
use std::net::Ipv4Addr;

use super::objects::SERVICE_PORT;
use super::site::eventually;

/// The smallest cluster in which a request can cross nodes. The control plane is apart, so it can stop alone.
pub const TWO_NODES: Spec = Spec { nodes: 2, control_planes: 0, families: Families::Ipv4, kube_proxy: KubeProxy::None };
/// The label that names the Gateway of a proxy's pod.
pub const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
/// The labels of the controller's pod.
pub const CONTROLLER: &str = "app=overlay-gateway";

/// The path of a collection such as `httproutes`.
pub fn collection(namespace: &str, plural: &str) -> String {
    format!("/apis/gateway.networking.k8s.io/v1/namespaces/{namespace}/{plural}")
}

/// Creates an object of a kind such as `HTTPRoute`.
pub fn create(api: &Api, namespace: &str, kind: &str, name: &str, spec: &Value) -> Result<()> {
    let object = json!({ "apiVersion": "gateway.networking.k8s.io/v1", "kind": kind, "metadata": { "name": name }, "spec": spec });
    api.create(&collection(namespace, &format!("{}s", kind.to_lowercase())), &object).map(drop)
}

/// The specification of an HTTPRoute that leads a host name from a Gateway in `default` to a Service.
pub fn route(gateway: &str, host: &str, service: &str) -> Value {
    json!({
        "parentRefs": [{ "name": gateway, "namespace": "default" }],
        "hostnames": [host],
        "rules": [{ "backendRefs": [{ "name": service, "port": SERVICE_PORT }] }],
    })
}

/// Waits until a Gateway is programmed, and returns its IPv4 address.
pub fn wait_programmed(api: &Api, namespace: &str, name: &str) -> Result<Ipv4Addr> {
    eventually(&format!("the Gateway {name} to be programmed"), || {
        let status = api.get(&format!("{}/{name}", collection(namespace, "gateways")))?["status"].take();
        ensure!(condition(&status, "Programmed")?["status"] == "True", "{status}");
        first_ipv4(&status["addresses"], "value")
    })
}

/// The first IPv4 address that the items of a list have under a key.
pub fn first_ipv4(list: &Value, key: &str) -> Result<Ipv4Addr> {
    let mut items = list.as_array().into_iter().flatten();
    items.find_map(|item| item[key].as_str()?.parse().ok()).with_context(|| format!("no IPv4 address in {list}"))
}

/// The condition of a type in the status of an object, a listener or a route's parent.
pub fn condition<'a>(status: &'a Value, kind: &str) -> Result<&'a Value> {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == kind).with_context(|| format!("no condition {kind} in {status}"))
}

/// Waits until a condition of an HTTPRoute's first parent has this reason, and returns it.
pub fn wait_for_reason(api: &Api, namespace: &str, name: &str, kind: &str, reason: &str) -> Result<Value> {
    eventually(&format!("the route {name} to have the reason {reason}"), || {
        let route = api.get(&format!("{}/{name}", collection(namespace, "httproutes")))?;
        let found = condition(&route["status"]["parents"][0], kind)?;
        ensure!(found["reason"] == reason, "it has {found}");
        Ok(found.clone())
    })
}
