//! The Service of a set of proxies.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::gateway::outcome::ExposedPort;
use crate::gateway::shape::{ExternalTrafficPolicy, ServiceShape};

const BALANCER_FIELDS: [&str; 3] = ["loadBalancerClass", "loadBalancerIP", "loadBalancerSourceRanges"];

pub(super) fn spec(shape: &ServiceShape, selector: &Value, ports: &BTreeSet<ExposedPort>) -> Value {
    let mut spec = json!({
        "type": shape.service_type(),
        // With `Local`, the proxies see the clients' addresses.
        "externalTrafficPolicy": shape.external_traffic_policy.unwrap_or(ExternalTrafficPolicy::Local),
        "ipFamilyPolicy": "PreferDualStack",
        "selector": selector,
        "ports": ports.iter().map(|exposed| port(shape, *exposed)).collect::<Vec<_>>(),
    });

    if let Some(class) = shape.class() {
        spec["loadBalancerClass"] = json!(class);
    }
    if !shape.load_balancer_ip.is_empty() {
        spec["loadBalancerIP"] = json!(shape.load_balancer_ip);
    }
    if !shape.source_ranges().is_empty() {
        spec["loadBalancerSourceRanges"] = json!(shape.source_ranges());
    }
    if !shape.external_ips.is_empty() {
        spec["externalIPs"] = json!(shape.external_ips);
    }
    spec
}

/// The fields that no value has set.
pub(super) fn defaults(shape: &ServiceShape) -> Vec<&'static str> {
    let mut fields = vec!["spec.ipFamilyPolicy"];
    if shape.r#type.is_none() {
        fields.push("spec.type");
    }
    if shape.external_traffic_policy.is_none() {
        fields.push("spec.externalTrafficPolicy");
    }
    fields
}

/// Removes the fields that Kubernetes refuses for the Service's type, which may be one that was set by hand.
pub(super) fn fit_to_type(spec: &mut Value) {
    let is_balancer = spec["type"] == "LoadBalancer";
    let is_cluster_ip = spec["type"] == "ClusterIP";
    let Value::Object(fields) = spec else { return };

    if !is_balancer {
        fields.retain(|name, _| !BALANCER_FIELDS.contains(&name.as_str()));
    }
    if is_cluster_ip && !fields.contains_key("externalIPs") {
        fields.remove("externalTrafficPolicy");
    }
}

fn port(shape: &ServiceShape, ExposedPort { number, transport }: ExposedPort) -> Value {
    let name = format!("{transport}-{number}").to_lowercase();
    let mut port = json!({ "name": name, "port": number, "protocol": transport.to_string() });
    if let Some(node_port) = shape.node_ports.leading_to(number) {
        port["nodePort"] = json!(node_port);
    }
    port
}
