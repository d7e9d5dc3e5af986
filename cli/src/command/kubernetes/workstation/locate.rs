//! Finds the node of a pod, a Service or an address.

use std::net::IpAddr;

use overlay_control::api::ApiError;
use serde_json::Value;

use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{addresses, items, list, name, pod_cidrs, text};

/// The node of one end of a trace, if it has one.
pub(super) fn node_of(kubectl: &Kubectl, end: &str) -> Result<Option<String>, ApiError> {
    let Some((namespace, object)) = end.split_once('/') else {
        return Ok(owner(items(&kubectl.get(&["nodes"])?), end).map(str::to_owned));
    };
    let is_name = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c));
    if !is_name(namespace) || !is_name(object) {
        return Ok(None);
    }
    let namespace = format!("--namespace={namespace}");
    if let Some(node) = kubectl.get(&[&format!("pod/{object}"), &namespace])?["spec"]["nodeName"].as_str() {
        return Ok(Some(node.to_owned()));
    }
    let slices =
        kubectl.get(&["endpointslices", &namespace, &format!("--selector=kubernetes.io/service-name={object}")])?;
    let endpoints = items(&slices).iter().flat_map(|slice| list(&slice["endpoints"]));
    let placed = endpoints.filter(|endpoint| endpoint["nodeName"].is_string());
    let best = placed.min_by_key(|endpoint| endpoint["conditions"]["ready"] == false);
    Ok(best.map(|endpoint| text(&endpoint["nodeName"]).to_owned()))
}

/// The Node with this name, or whose own or pods' addresses include this one.
fn owner<'a>(nodes: &'a [Value], word: &str) -> Option<&'a str> {
    let has = |node: &Value, address: IpAddr| {
        addresses(node).any(|own| own == address) || pod_cidrs(node).iter().any(|range| range.contains(address))
    };
    nodes.iter().find(|node| name(node) == word || word.parse().is_ok_and(|address| has(node, address))).map(name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_is_found_by_its_name_its_address_and_those_of_its_pods() {
        let node = |n: u8| {
            let status = json!({ "addresses": [{ "address": format!("192.0.2.{n}") }] });
            json!({ "metadata": { "name": format!("n{n}") }, "spec": { "podCIDRs": [format!("fd00:{n}::/64")] }, "status": status })
        };
        let nodes = [node(1), node(2)];
        assert_eq!(["n2", "192.0.2.2", "fd00:2::9"].map(|word| owner(&nodes, word)), [Some("n2"); 3]);
        assert_eq!(owner(&nodes, "192.0.2.9"), None);
    }
}
