//! Puts the Services that the specs of NetworkPolicy make into the mesh. The specs probe them only once all their pods run.

use anyhow::Result;
use overlay_control::api::call;
use overlay_netns_harness::kubernetes::{Api, Kubernetes};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

use crate::figures::{Bound, Figure};
use crate::kubernetes::gateway::create;

/// The start of the names of those specs' namespaces.
const PREFIX: &str = "netpol-";
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Does some work meanwhile. The figures say how many Services got routes, and how many of them a node had in its mesh.
pub(super) fn during<T: Send>(
    cluster: &Kubernetes,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<(T, [Figure; 2])> {
    let (api, mut routed, mut in_force) = (cluster.api(), BTreeSet::new(), BTreeSet::new());
    let done = std::thread::scope(|scope| {
        let working = scope.spawn(work);
        while !working.is_finished() {
            for service in api.list("/api/v1/services").unwrap_or_default() {
                let [namespace, name] =
                    ["namespace", "name"].map(|key| service["metadata"][key].as_str().unwrap_or_default());
                let key = format!("{namespace}/{name}");
                if key.starts_with(PREFIX) && !routed.contains(&key) && add_routes(&api, (namespace, name), &service) {
                    routed.insert(key);
                }
            }
            let status = cluster.lab().control("n1").ok().and_then(|mut it| it.call(call::mesh::Status).ok());
            in_force.extend(status.unwrap_or_default().services.into_iter().map(|service| service.name));
            std::thread::sleep(LOOK_EVERY);
        }
        working.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    let routed = routed.len() as f64;
    let figures = [
        Figure::new("Services with routes", routed, "Services", Bound::AtLeast(1.0)),
        Figure::new("Services in a node's mesh", in_force.len() as f64, "Services", Bound::AtLeast(routed)),
    ];
    Ok((done, figures))
}

/// Leads each TCP port to itself. Returns whether any route was made, which fails in a namespace that is being deleted.
fn add_routes(api: &Api, (namespace, name): (&str, &str), service: &Value) -> bool {
    let ports = service["spec"]["ports"].as_array().into_iter().flatten().filter(|port| port["protocol"] == "TCP");
    let add = |port: &Value| {
        let own = json!({ "group": "", "kind": "Service", "name": name, "port": port["port"] });
        let spec = json!({ "parentRefs": [own], "rules": [{ "backendRefs": [own] }] });
        create(api, namespace, "HTTPRoute", &format!("{name}-{}", port["port"]), &spec)
    };
    ports.filter_map(|port| add(port).ok()).count() > 0
}
