//! Reads Kubernetes objects as `kubectl` prints them. A field that is missing or of another type reads as empty.

use std::net::IpAddr;

use overlay_wire::Prefix;
use serde_json::Value;

/// The namespace of `dist/kubernetes/overlayd.yaml`.
pub(super) const NAMESPACE: &str = "overlay-system";
/// The name of its DaemonSet.
pub(super) const DAEMON_SET: &str = "overlayd";
/// How many names a message lists before it counts the rest.
const MAX_NAMES: usize = 5;

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The objects of a list.
pub(super) fn items(objects: &Value) -> &[Value] {
    list(&objects["items"])
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// `NAMESPACE/NAME`.
pub(super) fn full_name(object: &Value) -> String {
    format!("{}/{}", text(&object["metadata"]["namespace"]), name(object))
}

/// The condition of one type in a status, or `null`.
pub(super) fn condition<'a>(status: &'a Value, kind: &str) -> &'a Value {
    list(&status["conditions"]).iter().find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
}

/// The status of a node's condition Ready: `True`, `False`, or `Unknown` if its kubelet is not responding.
pub(super) fn readiness(node: &Value) -> &str {
    let ready = list(&node["status"]["conditions"]).iter().find(|condition| condition["type"] == "Ready");
    ready.map_or("Unknown", |condition| text(&condition["status"]))
}

/// A node's condition NetworkUnavailable, if it is true.
pub(super) fn network_unavailable(node: &Value) -> Option<&Value> {
    list(&node["status"]["conditions"]).iter().find(|it| it["type"] == "NetworkUnavailable" && it["status"] == "True")
}

/// A node's podCIDRs.
pub(super) fn pod_cidrs(node: &Value) -> Vec<Prefix> {
    list(&node["spec"]["podCIDRs"]).iter().filter_map(|cidr| text(cidr).parse().ok()).collect()
}

/// A node's own addresses.
pub(super) fn addresses(node: &Value) -> impl Iterator<Item = IpAddr> {
    list(&node["status"]["addresses"]).iter().filter_map(|entry| text(&entry["address"]).parse().ok())
}

/// Whether the DaemonSet can run on a node.
pub(super) fn is_linux(node: &Value) -> bool {
    node["status"]["nodeInfo"]["operatingSystem"].as_str().is_none_or(|system| system == "linux" || system.is_empty())
}

/// Lists the first few of possibly thousands.
pub(super) fn some_of<T: ToString>(all: &[T]) -> String {
    let shown = all.iter().take(MAX_NAMES).map(T::to_string).collect::<Vec<_>>().join(", ");
    if all.len() > MAX_NAMES { format!("{shown} and {} more", all.len() - MAX_NAMES) } else { shown }
}
