//! The ports that the issuer and the agents open on nodes, as rows of `overlayctl exposure`. The daemons do not know them.

use overlay_control::ApiError;
use overlay_control::api::{EntryPoint, EntryPointKind, Openness};

use super::kubectl::Kubectl;
use super::objects::{NAMESPACE, full_name, items, list, text};

/// The port at which load balancers check a whole node.
const NODE_HEALTH_PORT: u64 = 10_256;

pub(super) fn entry_points(kubectl: &Kubectl) -> Result<Vec<EntryPoint>, ApiError> {
    let listener = |port: u64, server: String, key: &str| EntryPoint {
        kind: EntryPointKind::Listener,
        name: format!("*:{port}/tcp"),
        who: "anybody".to_owned(),
        leads_to: vec![server],
        decided_by: vec![key.to_owned()],
        ..EntryPoint::default()
    };
    let mut entry_points = vec![listener(NODE_HEALTH_PORT, "the node's health".to_owned(), "the chart")];

    for service in items(&kubectl.get(&["services", "--all-namespaces"])?) {
        let server = format!("the health of {}", full_name(service));
        let port = service["spec"]["healthCheckNodePort"].as_u64();
        entry_points.extend(port.map(|port| listener(port, server, "`healthCheckNodePort`")));
    }

    for pod in items(&kubectl.get(&["pods", "--namespace", NAMESPACE, "--selector=app=overlay-issuer"])?) {
        let ports = list(&pod["spec"]["containers"]).iter().flat_map(|container| list(&container["ports"]));
        entry_points.extend(ports.filter_map(|port| port["hostPort"].as_u64()).map(|port| EntryPoint {
            openness: Openness::Authenticated,
            who: "anybody with a key or token".to_owned(),
            hosts: vec![text(&pod["spec"]["nodeName"]).to_owned()],
            ..listener(port, "the issuer".to_owned(), "the chart")
        }));
    }
    Ok(entry_points)
}
