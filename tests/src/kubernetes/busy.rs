//! A node whose pods request and use all its processors. overlayd then gets only the share that it has requested.

use anyhow::{Context as _, Result};
use overlay_netns_harness::kubernetes::{Kubernetes, NAMESPACE, Pod, Spec};
use serde_json::json;
use std::time::{Duration, Instant};

use super::client::{Connection, ask};
use super::load::under_load;
use super::objects::{POD_PORT, PODS, SERVICE_PORT, create_service, pod};
use super::site::{self, THREE_NODES, eventually, overlayd_pod, restarts, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const TWO_NODES: Spec = Spec { nodes: 2, ..THREE_NODES };
const BUSY_NODE: &str = "n1";
const BUSY_PODS: usize = 4;
/// The loops in each of them, so that many threads wait for every processor.
const LOOPS: usize = 16;
/// What the busy pods leave to the others, in millicores.
const SPARED_MILLICORES: usize = 600;
const DOWNLOAD_BYTES: u64 = 16 << 20;

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("kbusy"), TWO_NODES, run.binaries.clone())?;
    let api = cluster.api();
    let mut server = pod("server", BUSY_NODE);
    server["spec"]["containers"][0]["resources"] = json!({ "requests": { "cpu": "100m" } });
    api.create(PODS, &server)?;
    api.create(PODS, &pod("near", BUSY_NODE))?;
    api.create(PODS, &pod("far", "n2"))?;
    let addresses = create_service(&api, "server", json!({ "selector": { "app": "server" } }))?;

    let find = |name| anyhow::Ok(cluster.wait_for_pods("default", &format!("app={name}"), 1)?.remove(0));
    let [server, near, far] = [find("server")?, find("near")?, find("far")?];
    eventually("the Service to answer", || ask(&far.network, (addresses[0], SERVICE_PORT)))?;
    let daemon = overlayd_pod(&cluster, BUSY_NODE)?;
    let ours = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    let earlier_restarts = restarts(&cluster, &ours)?;

    occupy(&cluster)?;
    let duration = Duration::from_secs(run.count(180, 30));
    let mut slowest_probe = Duration::ZERO;
    let mut downloads = 0;
    let outcome = under_load(&[&near, &far], &addresses[..1], || {
        let began = Instant::now();
        // A stream makes the daemon want more than its share, so the probe has to compete with it too.
        std::thread::scope(|scope| {
            let stream = scope.spawn(|| {
                while began.elapsed() < duration {
                    Connection::open(&far.network, (server.addresses[0], POD_PORT))?.download(DOWNLOAD_BYTES)?;
                    downloads += 1;
                }
                anyhow::Ok(())
            });
            while began.elapsed() < duration {
                slowest_probe = slowest_probe.max(time_probe(&cluster, &daemon)?);
                std::thread::sleep(Duration::from_secs(5));
            }
            stream.join().ok().context("the client has panicked")?
        })
    })?;

    let restarted = restarts(&cluster, &ours)? - earlier_restarts;
    let timeout =
        api.get(&format!("{ours}/{}", daemon.name))?["spec"]["containers"][0]["livenessProbe"]["timeoutSeconds"].take();
    let timeout = timeout.as_f64().context("overlayd has no liveness probe")?;
    cluster.kubectl(&["delete", "pods", "--selector=app=busy"])?;
    wait_healthy(&cluster)?;

    outcome.failures.iter().for_each(|failure| println!("{failure}"));
    let megabits = (downloads * DOWNLOAD_BYTES * 8) as f64 / 1e6 / duration.as_secs_f64();
    Ok(vec![
        Figure::new("answered", outcome.answered as f64, "requests", Bound::AtLeast(100.0)),
        Figure::new("failed", outcome.failures.len() as f64, "requests", Bound::AtMost(0.0)),
        Figure::new("the slowest request", outcome.slowest.as_secs_f64(), "s", Bound::None),
        Figure::new("one stream beside them", megabits, "Mbit/s", Bound::None),
        Figure::new("the slowest liveness probe", slowest_probe.as_secs_f64(), "s", Bound::AtMost(timeout / 4.0)),
        Figure::new("our containers that were restarted", restarted as f64, "restarts", Bound::AtMost(0.0)),
    ])
}

/// Starts pods that request what is left of the node's processors, and use all that they get.
fn occupy(cluster: &Kubernetes) -> Result<()> {
    let api = cluster.api();
    let node = api.get(&format!("/api/v1/nodes/{BUSY_NODE}"))?;
    let cores: usize = node["status"]["allocatable"]["cpu"].as_str().context("the node has no processors")?.parse()?;
    let request = format!("{}m", (cores * 1000 - SPARED_MILLICORES) / BUSY_PODS);

    for number in 0..BUSY_PODS {
        let mut busy = pod(&format!("busy-{number}"), BUSY_NODE);
        busy["metadata"]["labels"]["app"] = json!("busy");
        let container = &mut busy["spec"]["containers"][0];
        container["command"] = json!(["sh", "-c", "while :; do :; done & ".repeat(LOOPS * cores) + "wait"]);
        container["resources"] = json!({ "requests": { "cpu": request } });
        api.create(PODS, &busy)?;
    }
    cluster.wait_for_pods("default", "app=busy", BUSY_PODS).map(drop)
}

/// Runs the command of the liveness probe in overlayd's container.
fn time_probe(cluster: &Kubernetes, daemon: &Pod) -> Result<Duration> {
    let began = Instant::now();
    cluster.kubectl(&[
        "-n",
        NAMESPACE,
        "exec",
        &daemon.name,
        "-c",
        "overlayd",
        "--",
        "overlayctl",
        "config",
        "show",
    ])?;
    Ok(began.elapsed())
}
