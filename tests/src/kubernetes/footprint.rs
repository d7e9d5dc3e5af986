//! The network's cost to a cluster: the time of its installation, and the memory of an idle node.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{Kubernetes, is_ready};
use serde_json::json;
use std::path::Path;
use std::time::Instant;

use super::client::ask;
use super::objects::{PODS, SERVICE_PORT, create_service, pod};
use super::site::{self, THREE_NODES, eventually, overlayd_pod, start_who, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// The pods exist before the network does, as CoreDNS does in a new cluster.
pub(super) fn install(run: &Run) -> Result<Vec<Figure>> {
    let cluster = Kubernetes::create(&lab_name("kinstall"), THREE_NODES, run.binaries.clone())?;
    cluster.load_image()?;
    let api = cluster.api();
    api.create(PODS, &pod("client", "n3"))?;
    api.create(PODS, &pod("server", "n2"))?;
    let addresses = create_service(&api, "server", json!({ "selector": { "app": "server" } }))?;
    let start = Instant::now();
    cluster.apply_manifest()?;
    eventually("all nodes to be Ready", || {
        ensure!(api.list("/api/v1/nodes")?.iter().all(is_ready), "some are not");
        Ok(())
    })?;
    let ready = start.elapsed();
    let client = cluster.wait_for_pods("default", "app=client", 1)?.remove(0);
    for address in addresses {
        eventually("the Service to answer", || ask(&client.network, (address, SERVICE_PORT)))?;
    }
    let reached = start.elapsed();
    cluster.wait_ready()?;
    Ok(vec![
        Figure::new("until all three nodes are Ready", ready.as_secs_f64(), "s", Bound::None),
        Figure::new(
            "until a pod also reaches a Service on another node",
            reached.as_secs_f64(),
            "s",
            Bound::AtMost(30.0),
        ),
    ])
}

pub(super) fn memory(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("kmemory"), THREE_NODES, run.binaries.clone())?;
    let pods = start_who(&cluster)?;
    // With `kubernetes`, `kube-dns` and `who` they are ten.
    for number in 0..7 {
        let addresses =
            create_service(&cluster.api(), &format!("who{number}"), json!({ "selector": { "app": "who" } }))?;
        for pod in &pods {
            eventually("the Service to answer", || ask(&pod.network, (addresses[0], SERVICE_PORT)))?;
        }
    }
    wait_healthy(&cluster)?;
    let mut largest = [0.0; 2];
    for node in cluster.spec().node_names() {
        let pod = overlayd_pod(&cluster, &node)?;
        let of = |container: &str| resident_mib(pod.processes.get(container).context("no such container")?);
        let both = [of("overlayd")?, of("agent")?];
        if both[0] + both[1] > largest[0] + largest[1] {
            largest = both;
        }
    }
    Ok(vec![
        Figure::new("overlayd, resident", largest[0], "MiB", Bound::None),
        Figure::new("overlay-kubernetes, resident", largest[1], "MiB", Bound::None),
        Figure::new("both, on the node that needs most", largest[0] + largest[1], "MiB", Bound::AtMost(50.0)),
    ])
}

pub(super) fn resident_mib(process: &Path) -> Result<f64> {
    let status = std::fs::read_to_string(process.join("status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
    Ok(kib.context("the process has no memory")?.parse::<f64>()? / 1024.0)
}
