//! The API server hangs, is cut off and comes back without its history, while a Service is under load.

use anyhow::Result;
use overlay_netns_harness::kubernetes::{API_HOST, Kubernetes, Pod};
use serde_json::json;
use std::time::{Duration, Instant};

use super::client::ask;
use super::load::under_load;
use super::objects::{Condition, SERVICE_PORT, create_service, set_endpoints};
use super::rollout::figures;
use super::site::{self, THREE_NODES, eventually, start_who, wait_for_problem, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// The Service has no selector, because Kubernetes itself takes the endpoints of silent nodes away when its API server returns.
pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("koutage"), THREE_NODES, run.binaries.clone())?;
    let pods = start_who(&cluster)?;
    let addresses = new_service(&cluster, "steady", &pods)?;
    let (control_plane, clients) = (cluster.control_plane()?, pods.iter().collect::<Vec<_>>());
    let (mut noticed, mut recovered) = (Duration::ZERO, Duration::ZERO);
    let outcome = under_load(&clients, &addresses, || {
        let start = Instant::now();
        control_plane.freeze_api_server()?;
        pods.iter().try_for_each(|pod| wait_for_problem(&cluster, &pod.node, "API server"))?;
        noticed = start.elapsed();
        // No reset reaches the nodes, and the new server answers their old resource versions with 410 Gone.
        cluster.lab().cut(API_HOST)?;
        control_plane.stop_api_server()?;
        std::thread::sleep(Duration::from_secs(run.count(120, 5)));
        control_plane.start_api_server()?;
        cluster.lab().heal(API_HOST)?;
        let start = Instant::now();
        new_service(&cluster, "later", &pods)?;
        recovered = start.elapsed();
        wait_healthy(&cluster)
    })?;
    let mut all = figures("meanwhile", &outcome);
    all.push(Figure::new("until every node shows that it hangs", noticed.as_secs_f64(), "s", Bound::None));
    all.push(Figure::new(
        "from its return until a new Service works",
        recovered.as_secs_f64(),
        "s",
        Bound::AtMost(60.0),
    ));
    Ok(all)
}

/// Creates a Service of these pods, and waits until each of them reaches it.
fn new_service(cluster: &Kubernetes, name: &str, pods: &[Pod]) -> Result<Vec<std::net::IpAddr>> {
    let addresses = eventually("the Service to be created", || create_service(&cluster.api(), name, json!({})))?;
    set_endpoints(&cluster.api(), name, &pods.iter().map(|pod| (pod, Condition::Ready)).collect::<Vec<_>>())?;
    for (pod, address) in pods.iter().flat_map(|pod| addresses.iter().map(move |address| (pod, *address))) {
        eventually("the Service to answer", || ask(&pod.network, (address, SERVICE_PORT)))?;
    }
    Ok(addresses)
}
