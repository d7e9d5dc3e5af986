//! Our pods are replaced, their programs are killed, and nodes reboot, while clients use Services in every way.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Kubernetes, NAMESPACE};
use overlay_packaging::image::OVERLAYD_IMAGE;
use serde_json::{Value, json};
use std::time::Duration;

use super::fixture::{Fixture, ways};
use super::guide::{KUBERNETES, block};
use super::load::{Connections, Outcome, Way, under_load_of};
use super::objects::{PODS, SERVICE_PORT};
use super::rollout::figures;
use super::site::{self, THREE_NODES, eventually, kill_container, overlayd_pod, wait_connected, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// How long a rebooting node is off. Kubernetes does not notice so soon, and keeps its pods as endpoints.
const OFF: Duration = Duration::from_secs(5);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let fixture = Fixture::new(site::install(&lab_name("krestart"), THREE_NODES, run.binaries.clone())?)?;
    let cluster = &fixture.cluster;
    let ways = [fixture.working_ways("n1")?, ways_to_all_nodes(&fixture, "n3")?].concat();
    let mut all = figures("bad rollouts", &under_load_of(&ways, Connections::BOTH, || roll_out_badly(cluster))?);
    let rolled = under_load_of(&ways, Connections::BOTH, || {
        cluster.kubectl(&["-n", NAMESPACE, "rollout", "restart", "daemonset/overlayd", "deployment/overlay-issuer"])?;
        wait_rolled_out(cluster)
    })?;
    all.extend(figures("DaemonSet rolled out", &rolled));
    // The clients of a rollout wait one second at most.
    all.iter_mut().filter(|it| it.what.ends_with("slowest request")).for_each(|it| it.bound = Bound::AtMost(1000.0));
    // Each container is killed once. The kubelet would wait ten seconds before a second restart.
    for container in ["overlayd", "agent"] {
        let kill = || cluster.spec().node_names().iter().try_for_each(|node| kill(cluster, node, container));
        all.extend(figures(&format!("{container} killed"), &under_load_of(&ways, Connections::BOTH, kill)?));
    }
    all.push(restarted_pods(cluster)?);
    // n1 has the issuer.
    for (node, other) in [("n3", "n1"), ("n1", "n3")].into_iter().take(run.count(2, 1) as usize) {
        let [elsewhere, everywhere] = reboot(&fixture, node, other)?;
        all.extend(figures(&format!("{node} rebooted, no endpoint there"), &elsewhere));
        all.extend(figures(&format!("{node} rebooted, one of three endpoints there, new connections"), &everywhere));
    }
    Ok(all)
}

/// Rolls out an image that does not exist, and then a ConfigMap with a mistake. Each must stop at its first node and leave all old
/// pods running. Both mistakes are then corrected.
pub fn roll_out_badly(cluster: &Kubernetes) -> Result<()> {
    let (api, config) = (cluster.api(), format!("/api/v1/namespaces/{NAMESPACE}/configmaps/overlayd"));
    let pods = || api.list(&format!("/api/v1/namespaces/{NAMESPACE}/pods?labelSelector=app=overlayd"));
    let ready = || -> Result<Vec<_>> {
        Ok(cluster.ready_pods(NAMESPACE, "app=overlayd")?.into_iter().map(|it| it.name).collect())
    };
    let set_image =
        |image| cluster.kubectl(&["-n", NAMESPACE, "set", "image", "daemonset/overlayd", &format!("*={image}")]);
    // A pod that has not yet been ready for `minReadySeconds` would get a new one beside it at once.
    wait_rolled_out(cluster)?;
    let (old, good) = (ready()?, api.get(&config)?["data"].take());
    let stops_with = |reason: &str| {
        eventually(&format!("one new pod with {reason}"), || {
            let pods = pods()?;
            let is_stuck = |pod: &&Value| pod["status"].to_string().contains(reason);
            ensure!(pods.len() == old.len() + 1 && pods.iter().filter(is_stuck).count() == 1, "{} pods", pods.len());
            Ok(())
        })?;
        ensure!(old.iter().all(|name| ready().is_ok_and(|ready| ready.contains(name))), "an old pod has gone");
        Ok(())
    };
    set_image("localhost/overlayd:missing")?;
    stops_with("ImagePull")?;
    let overview = cluster.host(API_HOST).run(&["overlayctl", "kubernetes", "status"])?;
    ensure!(overview.contains("ImagePull"), "{overview}");
    api.patch(&config, &json!({ "data": { "overlayd.toml": "puddle = 1" } }))?;
    set_image(OVERLAYD_IMAGE)?;
    cluster.kubectl(&["-n", NAMESPACE, "rollout", "restart", "daemonset/overlayd"])?;
    let outcome = stops_with("puddle").and_then(|()| {
        let says_why = |node: &String| {
            site::status(cluster, node).is_ok_and(|it| it.fallbacks.iter().any(|it| it.why.contains("puddle")))
        };
        ensure!(cluster.spec().node_names().iter().any(says_why), "no node's status has the cause");
        Ok(())
    });
    api.patch(&config, &json!({ "data": good }))?;
    outcome
}

/// Lets the chart adopt an installation from the plain manifest, as the guide does, and waits for the rollout.
pub fn adopt(cluster: &Kubernetes, values: &Value) -> Result<()> {
    let authority = || {
        Ok(cluster.api().get(&format!("/api/v1/namespaces/{NAMESPACE}/configmaps/overlay-issuer"))?["data"]["authorities"].take())
    };
    let before: Result<Value> = authority();
    let [orphan, mark_old, install] = block(KUBERNETES, "kubectl -n overlay-system delete daemonset")?;
    orphan.run(cluster)?;
    mark_old.run(cluster)?;
    install.with("--take-ownership", &format!("-f <(echo '{values}') --take-ownership")).run(cluster)?;
    wait_rolled_out(cluster)?;
    ensure!(before? == authority()?, "the cluster has another authority");
    Ok(())
}

/// Waits until our DaemonSet and the issuer have only new pods, and all is well.
pub fn wait_rolled_out(cluster: &Kubernetes) -> Result<()> {
    for workload in ["daemonset/overlayd", "deployment/overlay-issuer"] {
        cluster.kubectl(&["-n", NAMESPACE, "rollout", "status", workload, "--timeout=300s"])?;
    }
    cluster.wait_ready()?;
    wait_connected(cluster)?;
    wait_healthy(cluster)
}

/// How often the kubelets have restarted a container that is not ours.
pub(super) fn restarted_pods(cluster: &Kubernetes) -> Result<Figure> {
    let count = site::restarts(cluster, PODS)? + site::restarts(cluster, "/api/v1/namespaces/kube-system/pods")?;
    Ok(Figure::new("restarts of pods with liveness probes", count as f64, "restarts", Bound::AtMost(0.0)))
}

/// The ways from the pod of a node to the Service `who`, which has an endpoint on each node.
pub(super) fn ways_to_all_nodes(fixture: &Fixture, node: &str) -> Result<Vec<Way>> {
    Ok(ways(&format!("a pod of {node}"), &fixture.who_on(node)?.network, &fixture.service("who")?, SERVICE_PORT))
}

/// Kills a container of our pod on a node, and waits until it works again.
fn kill(cluster: &Kubernetes, node: &str, container: &str) -> Result<()> {
    let old = overlayd_pod(cluster, node)?;
    kill_container(cluster, &old, container)?;
    eventually(&format!("{container} to run again on {node}"), || {
        ensure!(overlayd_pod(cluster, node)?.processes.get(container) != old.processes.get(container), "it is the old");
        Ok(())
    })?;
    wait_connected(cluster)?;
    wait_healthy(cluster)
}

/// Pulls the plug of a node and boots it. Returns the results of other nodes' clients at a Service without an endpoint there, and
/// at one with such an endpoint. A connection to that endpoint ends with it, so the second load begins after the crash.
fn reboot(fixture: &Fixture, node: &str, other: &str) -> Result<[Outcome; 2]> {
    let (cluster, to_all) = (&fixture.cluster, ways_to_all_nodes(fixture, other)?);
    let mut everywhere = Outcome::default();
    let elsewhere = under_load_of(&fixture.working_ways(other)?, Connections::BOTH, || {
        cluster.node(node)?.crash()?;
        everywhere = under_load_of(&to_all, &[Connections::OnePerRequest], || {
            std::thread::sleep(OFF);
            cluster.node(node)?.boot()?;
            wait_connected(cluster)?;
            wait_healthy(cluster)
        })?;
        Ok(())
    })?;
    Ok([elsewhere, everywhere])
}
