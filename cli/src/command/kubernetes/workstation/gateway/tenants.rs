//! Warns of the objects that the gateway does not serve as they ask, by what controllers have written about them.

use std::collections::BTreeMap;

use overlay_control::api::ApiError;
use serde_json::Value;

use super::findings::{FaultCause, GatewayFindings};
use super::state::ObservedGateway;
use super::workload::command;
use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::objects::{condition, full_name, items, list, name, some_of, text};

const GATEWAY_API_CONTROLLER: &str = "overlay.internal/gateway";
/// The controller of the IngressClasses that the proxies `overlay-ingress` serve.
const SHARED_INGRESS_CONTROLLER: &str = "overlay.internal/ingress";
const CRDS: [&str; 10] = [
    "gatewayclasses.gateway.networking.k8s.io",
    "gateways.gateway.networking.k8s.io",
    "listenersets.gateway.networking.k8s.io",
    "httproutes.gateway.networking.k8s.io",
    "grpcroutes.gateway.networking.k8s.io",
    "tlsroutes.gateway.networking.k8s.io",
    "tcproutes.gateway.networking.k8s.io",
    "udproutes.gateway.networking.k8s.io",
    "backendtlspolicies.gateway.networking.k8s.io",
    "routepolicies.overlay.internal",
];

pub(super) fn examine(kubectl: &Kubectl, state: &ObservedGateway, findings: &mut GatewayFindings) {
    if let Some(objects) = findings.known("Gateways and routes", custom_objects(kubectl)) {
        for object in items(&objects) {
            check_conditions(object, &own_statuses(object, items(&objects)), findings);
        }
    }

    // A report has these, and is more exact.
    if state.report.is_none() {
        let checked = check_classes(kubectl, findings).and_then(|()| check_ingresses(kubectl, findings));
        findings.known("Ingresses", checked);
    }
}

/// The objects of those kinds that the cluster has.
fn custom_objects(kubectl: &Kubectl) -> Result<Value, ApiError> {
    let present = kubectl.run(&[&["get", "crd"], &CRDS[..], &["--ignore-not-found", "--output=name"]].concat())?;
    let kinds: Vec<&str> = present.lines().filter_map(|line| line.rsplit('/').next()).collect();
    if kinds.is_empty() {
        return Ok(Value::Null);
    }
    kubectl.get(&[&kinds.join(","), "--all-namespaces"])
}

/// The parts of an object's status in which our controller writes conditions.
fn own_statuses<'a>(object: &'a Value, all: &[Value]) -> Vec<&'a Value> {
    let status = &object["status"];
    if has_own_listeners(object, all) {
        return list(&status["listeners"]).iter().chain([status]).collect();
    }

    let entries = list(&status["parents"]).iter().chain(list(&status["ancestors"]));
    entries.filter(|entry| entry["controllerName"] == GATEWAY_API_CONTROLLER).collect()
}

/// Whether it is a Gateway of our class, or a ListenerSet of one.
fn has_own_listeners(object: &Value, all: &[Value]) -> bool {
    let spec = &object["spec"];
    let named = |kind: &'static str, object_name: Value| {
        all.iter().filter(move |other| other["kind"] == kind && other["metadata"]["name"] == object_name)
    };

    match text(&object["kind"]) {
        "Gateway" => named("GatewayClass", spec["gatewayClassName"].clone())
            .any(|class| class["spec"]["controllerName"] == GATEWAY_API_CONTROLLER),
        "ListenerSet" => {
            let namespace = spec["parentRef"].get("namespace").unwrap_or(&object["metadata"]["namespace"]);
            named("Gateway", spec["parentRef"]["name"].clone())
                .any(|gateway| gateway["metadata"]["namespace"] == *namespace && has_own_listeners(gateway, all))
        }
        _ => false,
    }
}

fn check_conditions(object: &Value, statuses: &[&Value], findings: &mut GatewayFindings) {
    let find = |kind: &str, value: &str| {
        statuses.iter().map(|status| (*status, condition(status, kind))).find(|(_, found)| found["status"] == value)
    };
    let (code, state, (status, found)) = if let Some(refusal) = find("Accepted", "False") {
        ("NOT_ACCEPTED", "is not accepted", refusal)
    } else if let Some(fault) = find("ResolvedRefs", "False").or_else(|| find("PartiallyInvalid", "True")) {
        ("PARTLY_SERVED", "is not served in full", fault)
    } else {
        return;
    };

    let kind = text(&object["kind"]);
    let listener = status["name"].as_str().map(|name| format!("the listener {name} of ")).unwrap_or_default();
    let parent = status["parentRef"]["name"].as_str().map(|name| format!(" by {name}")).unwrap_or_default();
    let what = format!("{listener}{kind} {} {state}{parent}", full_name(object));
    let why = format!("{}: {}", text(&found["reason"]), text(&found["message"]));
    findings.warning(code, &what, FaultCause::new(why, command(&format!("describe {}", kind.to_lowercase()), object)));
}

fn check_classes(kubectl: &Kubectl, findings: &mut GatewayFindings) -> Result<(), ApiError> {
    let classes = kubectl.get(&["ingressclasses"])?;
    let sharing = items(&classes).iter().filter(|class| class["spec"]["controller"] == SHARED_INGRESS_CONTROLLER);
    let sharing: Vec<&str> = sharing.map(name).collect();

    if sharing.len() > 1 {
        let why = "the same proxies serve them, so a private Ingress answers at the public address too";
        let next = "add each to the chart's value gateway.classes";
        let what = format!("the IngressClasses {} share an address", some_of(&sharing));
        findings.warning("INGRESS_CLASS", &what, FaultCause::new(why, next));
    }
    Ok(())
}

/// Events outlast a correction, so only those of an Ingress without an address count.
fn check_ingresses(kubectl: &Kubectl, findings: &mut GatewayFindings) -> Result<(), ApiError> {
    let events = kubectl.get(&["events", "--all-namespaces", "--field-selector=reason=OverlayIngressRefused"])?;
    let mut events: Vec<&Value> = items(&events).iter().collect();
    events.sort_by_key(|event| text(&event["lastTimestamp"]));
    let newest: BTreeMap<_, _> =
        events.into_iter().map(|event| (text(&event["involvedObject"]["uid"]), event)).collect();

    for ingress in items(&kubectl.get(&["ingresses", "--all-namespaces"])?) {
        if let Some(event) = newest.get(text(&ingress["metadata"]["uid"]))
            && list(&ingress["status"]["loadBalancer"]["ingress"]).is_empty()
        {
            let what = format!("Ingress {} was refused at {}", full_name(ingress), text(&event["lastTimestamp"]));
            findings.warning(
                "INGRESS_REFUSED",
                &what,
                FaultCause::new(text(&event["message"]), command("edit ingress", ingress)),
            );
        }
    }
    Ok(())
}
