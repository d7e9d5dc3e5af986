//! Deletes the gateway's proxies, which would go on serving the routes and keys that they have, and takes their addresses from Ingresses.

use overlay_control::api::{ApiError, GATEWAY_CONTROLLER};
use serde_json::Value;

use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{items, list, name, text};

const KINDS: &str = "deployments,services,serviceaccounts,poddisruptionbudgets";
const PROXY_SELECTOR: &str = "--selector=overlay.internal/proxy";
const NO_ADDRESS: &str = r#"--patch={"status":{"loadBalancer":{"ingress":null}}}"#;

/// The Services go last, so that a second attempt still knows their addresses.
pub(super) fn delete(kubectl: &Kubectl) -> Result<(), ApiError> {
    let services = kubectl.get(&["services", "--all-namespaces", PROXY_SELECTOR])?;
    let ingresses = kubectl.get(&["ingresses.networking.k8s.io", "--all-namespaces", "--show-managed-fields"])?;
    for ingress in items(&ingresses).iter().filter(|ingress| has_our_address(ingress, items(&services))) {
        let object = format!("ingresses.networking.k8s.io/{}", name(ingress));
        let namespace = text(&ingress["metadata"]["namespace"]);
        kubectl.run(&["patch", &object, "--namespace", namespace, "--subresource=status", NO_ADDRESS])?;
    }

    kubectl.run(&["delete", "ingressclasses", "--selector=overlay.internal/class", "--wait=false"])?;
    kubectl.run(&["delete", KINDS, "--all-namespaces", PROXY_SELECTOR, "--wait=false"])?;
    Ok(())
}

/// A status that was written long ago may not name its manager, so a balancer's address counts too.
fn has_our_address(ingress: &Value, services: &[Value]) -> bool {
    let Some(shown) = addresses(ingress).next() else { return false };
    let is_signed =
        list(&ingress["metadata"]["managedFields"]).iter().any(|entry| entry["manager"] == GATEWAY_CONTROLLER);
    is_signed || services.iter().flat_map(addresses).any(|address| address == shown)
}

fn addresses(object: &Value) -> impl Iterator<Item = &str> {
    let entries = list(&object["status"]["loadBalancer"]["ingress"]).iter();
    entries.filter_map(|entry| entry["ip"].as_str().or(entry["hostname"].as_str()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn address_of_another_controller_stays() {
        let object = |manager: &str, ip: &str| {
            let status = json!({ "loadBalancer": { "ingress": [{ "ip": ip }] } });
            json!({ "metadata": { "managedFields": [{ "manager": manager }] }, "status": status })
        };
        let services = [object("metallb", "192.0.2.1")];

        assert!(has_our_address(&object("unknown", "192.0.2.1"), &services));
        assert!(has_our_address(&object(GATEWAY_CONTROLLER, "10.0.0.1"), &services));
        assert!(!has_our_address(&object("traefik", "10.0.0.1"), &services));
    }
}
