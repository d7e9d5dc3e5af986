//! Takes back the addresses that the issuer gave to Services. Those of another controller stay.

use overlay_control::api::ApiError;
use serde_json::{Value, json};

use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{items, list, name, text};

/// The condition in which the issuer names the addresses that it gave to a Service, separated by commas.
const CONDITION: &str = "overlay.internal/AddressAssigned";

/// Whether any Service has an address from the issuer.
pub(super) fn are_assigned(kubectl: &Kubectl) -> Result<bool, ApiError> {
    Ok(items(&services(kubectl)?).iter().any(|service| patch(service).is_some()))
}

/// Removes the issuer's addresses and its condition from every Service.
pub(super) fn release(kubectl: &Kubectl) -> Result<(), ApiError> {
    for service in items(&services(kubectl)?) {
        let Some(patch) = patch(service) else { continue };
        let (namespace, patch) = (text(&service["metadata"]["namespace"]), format!("--patch={patch}"));
        kubectl.run(&["patch", "service", name(service), "--namespace", namespace, "--subresource=status", &patch])?;
    }
    Ok(())
}

fn services(kubectl: &Kubectl) -> Result<Value, ApiError> {
    kubectl.get(&["services", "--all-namespaces"])
}

/// The strategic merge patch for this version of a Service; `None` if the issuer has left nothing in it.
fn patch(service: &Value) -> Option<Value> {
    let status = &service["status"];
    let condition = list(&status["conditions"]).iter().find(|condition| condition["type"] == CONDITION)?;
    let is_ours = |entry: &Value| text(&condition["message"]).split(',').any(|address| entry["ip"] == address.trim());
    let others: Vec<_> = list(&status["loadBalancer"]["ingress"]).iter().filter(|entry| !is_ours(entry)).collect();
    Some(json!({
        "metadata": { "resourceVersion": service["metadata"]["resourceVersion"] },
        "status": { "loadBalancer": { "ingress": others }, "conditions": [{ "type": CONDITION, "$patch": "delete" }] },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addresses_that_the_condition_names_are_removed() {
        let ingress = json!([{ "ip": "192.0.2.80" }, { "ip": "2001:db8::80" }, { "ip": "192.0.2.8" }]);
        let mut service = json!({ "status": { "loadBalancer": { "ingress": ingress } } });
        assert_eq!(patch(&service), None);
        service["status"]["conditions"] = json!([{ "type": CONDITION, "message": "192.0.2.80, 2001:db8::80" }]);
        assert_eq!(patch(&service).unwrap()["status"]["loadBalancer"]["ingress"], json!([{ "ip": "192.0.2.8" }]));
    }
}
