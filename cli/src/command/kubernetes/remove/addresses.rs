//! Releases the addresses that the issuer gave to Services. Those of another controller stay.

use overlay_control::api::ApiError;
use serde_json::{Value, json};

use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{items, list, name, text};

/// The condition in which the issuer names the addresses that it gave to a Service, separated by commas.
const CONDITION: &str = "overlay.internal/AddressAssigned";

/// The most patch attempts per Service.
const ATTEMPTS: u32 = 5;

/// Whether any Service has an address from the issuer.
pub(super) fn are_assigned(kubectl: &Kubectl) -> Result<bool, ApiError> {
    Ok(items(&services(kubectl)?).iter().any(|service| patch(service).is_some()))
}

/// Removes the issuer's addresses and its condition from every Service.
pub(super) fn release(kubectl: &Kubectl) -> Result<(), ApiError> {
    for service in items(&services(kubectl)?) {
        let object = ["service", name(service), "--namespace", text(&service["metadata"]["namespace"])];
        let apply = |patch: &Value| {
            kubectl.run(&[&["patch"], &object[..], &["--subresource=status", &format!("--patch={patch}")]].concat())
        };
        release_one(service.clone(), |patch| apply(patch).map(drop), || kubectl.get(&object))?;
    }
    Ok(())
}

/// A patch fails if the Service has changed or gone since it was read, so it is read again then.
fn release_one(
    mut service: Value,
    apply: impl Fn(&Value) -> Result<(), ApiError>,
    read: impl Fn() -> Result<Value, ApiError>,
) -> Result<(), ApiError> {
    for attempt in 1.. {
        let Some(patch) = patch(&service) else { break };
        match apply(&patch) {
            Ok(()) => break,
            Err(error) if attempt == ATTEMPTS => return Err(error),
            Err(_) => service = read()?,
        }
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
    use overlay_control::Code;

    use super::*;

    #[test]
    fn service_that_changed_or_went_meanwhile_is_no_failure() {
        let status = json!({ "conditions": [{ "type": CONDITION }] });
        let at = |version: u8| json!({ "metadata": { "resourceVersion": version }, "status": status });
        let apply = |patch: &Value| match patch["metadata"]["resourceVersion"].as_u64() {
            Some(2) => Ok(()),
            _ => Err(ApiError::new(Code::Io, "patch", "conflict", "")),
        };
        assert!(release_one(at(1), apply, || Ok(at(2))).is_ok());
        assert!(release_one(at(1), apply, || Ok(Value::Null)).is_ok());
        assert!(release_one(at(1), apply, || Ok(at(1))).is_err());
    }

    #[test]
    fn only_the_addresses_that_the_condition_names_are_removed() {
        let ingress = json!([{ "ip": "192.0.2.80" }, { "ip": "2001:db8::80" }, { "ip": "192.0.2.8" }]);
        let mut service = json!({ "status": { "loadBalancer": { "ingress": ingress } } });
        assert_eq!(patch(&service), None);
        service["status"]["conditions"] = json!([{ "type": CONDITION, "message": "192.0.2.80, 2001:db8::80" }]);
        assert_eq!(patch(&service).unwrap()["status"]["loadBalancer"]["ingress"], json!([{ "ip": "192.0.2.8" }]));
    }
}
