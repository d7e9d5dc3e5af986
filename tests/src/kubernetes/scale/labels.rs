//! Rules and tools in a cluster so large that its nodes send the labels of pods only on request.
//!
//! Two nodes are real. The other members are named in the configuration and never run, which is enough to be counted. No pod is
//! behind a Service, so a node can learn another's pods from their labels alone.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::Identity;
use overlay_netns_harness::kubernetes::{API_HOST, Families, KubeProxy, Kubernetes, NAMESPACE, Pod, Spec};
use serde_json::json;
use std::time::Instant;

use crate::figures::{Bound, Figure, Run};
use crate::kubernetes::client::{Connection, ask};
use crate::kubernetes::objects::{POD_PORT, PODS, pod};
use crate::kubernetes::site::{self, eventually, overlayd_pod};
use crate::lab_name;

/// With the two nodes they make 32 members, the size from which labels are sent on request.
const ABSENT_MEMBERS: usize = 30;
const RULE: &str = "deny any from K8S_POD_NAME=banned to K8S_POD_NAMESPACE=default";

pub(in crate::kubernetes) fn run(run: &Run) -> Result<Vec<Figure>> {
    let spec = Spec { nodes: 2, control_planes: 0, families: Families::Ipv4, kube_proxy: KubeProxy::None };
    let cluster = site::install(&lab_name("klabels"), spec, run.binaries.clone())?;
    enlarge(&cluster)?;
    let places = [("client", "n1"), ("server", "n2"), ("sought", "n2"), ("banned", "n2"), ("stranger", "n2")];
    for (name, node) in places {
        cluster.api().create(PODS, &pod(name, node))?;
    }
    let started =
        |name: &str| -> Result<Pod> { Ok(cluster.wait_for_pods("default", &format!("app={name}"), 1)?.remove(0)) };
    let [client, server, sought, banned, stranger] = places.map(|(name, _)| started(name));
    let (client, server, sought, banned, stranger) = (client?, server?, sought?, banned?, stranger?);
    let at = |pod: &Pod| (pod.addresses[0], POD_PORT);
    let on_n1 = |line: &str| cluster.lab().ctl_ok("n1", &line.split(' ').collect::<Vec<_>>());

    let mut connection = eventually("the server to answer", || Connection::open(&client.network, at(&server)))?;
    connection.ask()?;
    let flows = on_n1(&format!("flow list --from {}", client.addresses[0]))?;
    ensure!(flows.contains("default/server"), "flow list does not name the other node's pod: {flows}");
    let trace = on_n1(&format!("trace default/client default/sought --port {POD_PORT}"))?;
    ensure!(trace.contains(&sought.addresses[0].to_string()), "trace does not find the other node's pod: {trace}");

    ask(&banned.network, at(&client)).context("before the rule")?;
    let apply = format!(
        "echo '{RULE}' | kubectl -n {NAMESPACE} exec -i deployment/overlay-issuer -- overlayctl policy apply -"
    );
    cluster.host(API_HOST).run(&["sh", "-c", &apply])?;
    eventually("the rule to be active", || {
        ensure!(ask(&banned.network, at(&client)).is_err(), "the banned pod is still answered");
        Ok(())
    })?;
    connection.ask().context("a connection from before the rule")?;
    // n1 has not heard of this pod, and cannot let it in before it knows that it is not the banned one.
    let start = Instant::now();
    ask(&stranger.network, at(&client)).context("from a pod whose labels are not known yet")?;
    let took_ms = start.elapsed().as_secs_f64() * 1e3;
    // A lost SYN is repeated after a second.
    Ok(vec![Figure::new("the first request from a pod with unknown labels", took_ms, "ms", Bound::AtMost(900.0))])
}

/// Adds the absent members, and waits until both nodes report that they send labels on request.
fn enlarge(cluster: &Kubernetes) -> Result<()> {
    let path = format!("/api/v1/namespaces/{NAMESPACE}/configmaps/overlayd");
    let config = cluster.api().get(&path)?;
    let mut text = config["data"]["overlayd.toml"].as_str().context("the ConfigMap has no file")?.to_owned();
    for number in 0..ABSENT_MEMBERS {
        let identity = Identity::generate().public();
        text += &format!(
            "\n[[member]]\nname = \"absent{number}\"\nidentity = \"{identity}\"\nallow = [\"10.77.{number}.0/24\"]\n"
        );
    }
    cluster.api().patch(&path, &json!({ "data": { "overlayd.toml": text } }))?;
    cluster.api().delete(&format!("/api/v1/namespaces/{NAMESPACE}/pods?labelSelector=app=overlayd"))?;
    cluster.spec().node_names().iter().try_for_each(|node| {
        eventually(&format!("{node} to tell labels on request"), || {
            let log =
                cluster.kubectl(&["-n", NAMESPACE, "logs", &overlayd_pod(cluster, node)?.name, "-c", "overlayd"])?;
            ensure!(log.contains("members now ask for the labels"), "its log says:\n{log}");
            Ok(())
        })
    })?;
    cluster.wait_ready()
}
