//! A daemon dies on a node that stays Ready, and the API server crashes.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{KUBEADM, Kubernetes};
use overlay_netns_harness::netns;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::client::{ask, ask_udp_here};
use super::fixture::Fixture;
use super::objects::{SERVICE_PORT, create_service};
use super::site::{self, eventually, overlayd_pod, wait_connected, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// How long the clients go on after a death.
const WATCHED: Duration = Duration::from_secs(20);
/// Longer than a watch, so that every one has been renewed.
const SETTLING: Duration = Duration::from_secs(60);

/// Runs `meanwhile` while the daemon of a node answers nothing. The kubelet would restart one that has ended within seconds.
pub fn while_daemon_is_dead<T>(cluster: &Kubernetes, node: &str, meanwhile: impl FnOnce() -> Result<T>) -> Result<T> {
    let ours = overlayd_pod(cluster, node)?;
    let process = ours.processes["overlayd"].file_name().context("a process has a number")?.to_string_lossy();
    let signal = |name: &str| cluster.host(node).run(&["sh", "-c", &format!("kill -s {name} {process}")]);
    signal("STOP")?;
    let outcome = meanwhile();
    signal("CONT").and(outcome)
}

/// Waits until the condition `NetworkUnavailable` of a Node has this status and our reason for it.
pub fn wait_for_condition(cluster: &Kubernetes, node: &str, is_unavailable: bool) -> Result<()> {
    let wanted = if is_unavailable { ("True", "OverlayIsDown") } else { ("False", "OverlayIsUp") };
    eventually(&format!("{wanted:?} on {node}"), || {
        let object = cluster.api().get(&format!("/api/v1/nodes/{node}"))?;
        let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
        let found = conditions.find(|it| it["type"] == "NetworkUnavailable").context("there is no such condition")?;
        ensure!(found["status"] == wanted.0 && found["reason"] == wanted.1, "{found}");
        let is_tainted = object["spec"]["taints"].to_string().contains("network-unavailable");
        ensure!(is_tainted == is_unavailable, "the taints are {}", object["spec"]["taints"]);
        Ok(())
    })
}

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let fixture = Fixture::new(site::install_chart(&lab_name("kfail"), KUBEADM, run.binaries.clone())?)?;
    let mut all = Vec::new();
    for node in ["n3", "n2"].into_iter().take(run.count(2, 1) as usize) {
        all.extend(daemon_dies(&fixture, node)?);
    }
    all.extend(api_server_crashes(&fixture)?);
    Ok(all)
}

/// UDP is never retried on another endpoint, so each datagram that goes to the dead node is lost.
fn daemon_dies(fixture: &Fixture, dead: &str) -> Result<[Figure; 2]> {
    let (cluster, mut clients) = (&fixture.cluster, Vec::new());
    for pod in fixture.who()?.into_iter().filter(|pod| pod.node != dead) {
        clients.extend([fixture.network(&pod.node)?.to_owned(), pod.network]);
    }
    let to = SocketAddr::new(fixture.service("who")?[0], SERVICE_PORT);
    let (avoided, marked) = while_daemon_is_dead(cluster, dead, || {
        let (start, mut last_loss) = (Instant::now(), Duration::ZERO);
        for client in clients.iter().cycle().take_while(|_| start.elapsed() < WATCHED) {
            let (sent, answer) =
                (start.elapsed(), netns::within(client, || ask_udp_here(to, Duration::from_millis(200))));
            if !answer.is_ok_and(|answer| answer.node != dead) {
                last_loss = sent;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        wait_for_condition(cluster, dead, true).map(|()| (last_loss, start.elapsed()))
    })?;
    ensure!(!avoided.is_zero(), "nothing was sent to {dead}");
    wait_for_condition(cluster, dead, false)?;
    wait_connected(cluster)?;
    wait_healthy(cluster)?;
    let figure = |what, time: Duration, limit| {
        Figure::new(format!("{dead}'s daemon dead: {what}"), time.as_secs_f64(), "s", limit)
    };
    Ok([
        figure("last new flow sent to its pod", avoided, Bound::AtMost(10.0)),
        figure("until NetworkUnavailable", marked, Bound::AtMost(60.0)),
    ])
}

/// The requests are counted in the API server's audit log.
fn api_server_crashes(fixture: &Fixture) -> Result<[Figure; 2]> {
    let (cluster, control_plane, pods) = (&fixture.cluster, fixture.cluster.control_plane()?, fixture.who()?);
    let before = control_plane.requests_of_agents()?.len();
    ensure!(before > 0, "the audit log is empty");
    control_plane.stop_api_server()?;
    std::thread::sleep(Duration::from_secs(10));
    control_plane.start_api_server()?;
    let address = create_service(&cluster.api(), "later", json!({ "selector": { "app": "who" } }))?[0];
    pods.iter()
        .try_for_each(|pod| eventually("a new Service", || ask(&pod.network, (address, SERVICE_PORT))).map(drop))?;
    std::thread::sleep(SETTLING);
    wait_healthy(cluster)?;
    let requests = control_plane.requests_of_agents()?.split_off(before);
    let most = |counts: fn(&Value) -> bool| {
        let mut by_node = BTreeMap::<String, u32>::new();
        for request in requests.iter().filter(|request| counts(request)) {
            println!("{} {} {}", request["stageTimestamp"], request["sourceIPs"], request["requestURI"]);
            *by_node.entry(request["sourceIPs"].to_string()).or_default() += 1;
        }
        f64::from(by_node.into_values().max().unwrap_or(0))
    };
    let lists = most(|request| request["verb"] == "list");
    let streams = most(|request| request["requestURI"].to_string().contains("sendInitialEvents=true"));
    Ok([
        Figure::new("API server crashed: most lists of one node", lists, "requests", Bound::AtMost(2.0)),
        Figure::new(
            "API server crashed: most watches of one node that begin with all objects",
            streams,
            "requests",
            Bound::None,
        ),
    ])
}
