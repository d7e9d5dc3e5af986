//! A Deployment is rolled out and a node is drained while its Service is under load.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{Kubernetes, is_ready};
use serde_json::json;
use std::net::IpAddr;

use super::client::ask;
use super::load::{Outcome, under_load};
use super::objects::{DEPLOYMENTS, POD_PORT, PODS, SERVICE_PORT, create_service, pod_template, workload};
use super::site::{self, THREE_NODES, eventually, start_who};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const REPLICAS: usize = 3;

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("kroll"), THREE_NODES, run.binaries.clone())?;
    let pods = start_who(&cluster)?;
    let clients: Vec<_> = pods.iter().collect();
    let addresses = deploy(&cluster, 1)?;
    let rounds = run.count(3, 1);
    let rolled = under_load(&clients, &addresses, || (0..rounds).try_for_each(|round| roll_out(&cluster, round)))?;
    let drained = under_load(&clients, &addresses, || {
        ["n2", "n3"].into_iter().take(run.count(2, 1) as usize).try_for_each(|node| drain(&cluster, node))
    })?;
    Ok([figures("rollout", &rolled), figures("drain", &drained)].concat())
}

/// Creates the Deployment `rolling` and its Service, and returns the ClusterIPs once they answer on every node.
///
/// A terminating pod goes on answering for twice `lingering_s`. For `lingering_s` more it closes each connection after one more
/// answer, as a server does that shuts down gracefully.
pub fn deploy(cluster: &Kubernetes, lingering_s: u32) -> Result<Vec<IpAddr>> {
    let mut template = pod_template("rolling");
    template["spec"]["terminationGracePeriodSeconds"] = json!(10 * lingering_s);
    let container = &mut template["spec"]["containers"][0];
    container["readinessProbe"] = json!({ "httpGet": { "port": POD_PORT }, "periodSeconds": 1, "timeoutSeconds": 5 });
    let shut_down = format!("sleep {}; : >/closing; sleep {lingering_s}", 2 * lingering_s);
    container["lifecycle"] = json!({ "preStop": { "exec": { "command": ["sh", "-c", shut_down] } } });
    let mut deployment = workload(&template);
    deployment["spec"]["replicas"] = json!(REPLICAS);
    deployment["spec"]["strategy"] = json!({ "rollingUpdate": { "maxUnavailable": 0, "maxSurge": 2 } });
    cluster.api().create(DEPLOYMENTS, &deployment)?;
    let addresses = create_service(&cluster.api(), "rolling", json!({ "selector": { "app": "rolling" } }))?;
    cluster.wait_for_pods("default", "app=rolling", REPLICAS)?;
    for pod in cluster.ready_pods("default", "app=who")? {
        for address in &addresses {
            eventually("the Service to answer", || ask(&pod.network, (*address, SERVICE_PORT)))?;
        }
    }
    Ok(addresses)
}

/// Replaces every pod of `rolling`, and waits until the old ones are gone.
pub fn roll_out(cluster: &Kubernetes, round: u64) -> Result<()> {
    let round = round.to_string();
    let change = json!({ "spec": { "template": { "metadata": { "annotations": { "round": round } } } } });
    cluster.api().patch(&format!("{DEPLOYMENTS}/rolling"), &change)?;
    eventually("the rollout to end", || {
        let pods = cluster.api().list(&format!("{PODS}?labelSelector=app=rolling"))?;
        let new = pods.iter().filter(|pod| is_ready(pod) && pod["metadata"]["annotations"]["round"] == round).count();
        ensure!((new, pods.len()) == (REPLICAS, REPLICAS), "{new} of {} pods are new and ready", pods.len());
        Ok(())
    })
}

fn drain(cluster: &Kubernetes, node: &str) -> Result<()> {
    let pods = cluster.wait_for_pods("default", "app=rolling", REPLICAS)?;
    ensure!(pods.iter().any(|pod| pod.node == node), "{node} has no pod to evict");
    cluster.kubectl(&["drain", node, "--ignore-daemonsets", "--timeout=120s"])?;
    cluster.wait_for_pods("default", "app=rolling", REPLICAS)?;
    cluster.kubectl(&["uncordon", node]).map(drop)
}

/// The figures of a time under load. The first failures are printed.
pub(super) fn figures(what: &str, outcome: &Outcome) -> Vec<Figure> {
    outcome.failures.iter().take(40).for_each(|failure| eprintln!("{what}: {failure}"));
    vec![
        Figure::new(format!("{what}: answered"), outcome.answered as f64, "requests", Bound::AtLeast(100.0)),
        Figure::new(format!("{what}: failed"), outcome.failures.len() as f64, "requests", Bound::AtMost(0.0)),
        Figure::new(format!("{what}: slowest request"), outcome.slowest.as_secs_f64() * 1e3, "ms", Bound::None),
    ]
}
