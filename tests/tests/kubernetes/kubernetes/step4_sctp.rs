//! SCTP between pods, through Services, and under a NetworkPolicy, in both families.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::API_HOST;
use overlay_tests::kubernetes::fixture::{Fixture, ways};
use overlay_tests::kubernetes::load::Way;
use overlay_tests::kubernetes::objects::{PODS, SERVICES, create_service, pod};
use overlay_tests::kubernetes::policy::store;
use overlay_tests::kubernetes::sctp::{Association, Server};
use overlay_tests::kubernetes::site::eventually;
use serde_json::json;
use std::time::Duration;

use crate::kubernetes::shared::in_turn;

const NAME: &str = "signalling";
/// The server's ports. The last has a name.
const PORTS: [u16; 3] = [9000, 9001, 9002];
/// The Service's port and its NodePort are this much higher than the server's.
const TO_SERVICE_PORT: u16 = 1000;
/// Kubernetes draws the random NodePorts of other Services from 30086 upwards, so these stay below.
const TO_NODE_PORT: u16 = 21_030;
/// How long a client waits for an answer. A check that fails is repeated.
const TIMEOUT: Duration = Duration::from_millis(400);

/// Creates a pod on n2 and its Service, and returns the ways to each of its ports.
fn create_server(shared: &Fixture) -> Result<(Server, [Vec<Way>; 3])> {
    let (api, mut server) = (shared.cluster.api(), pod(NAME, "n2"));
    server["spec"]["containers"][0]["ports"] = json!([{ "name": "s1", "protocol": "SCTP", "containerPort": PORTS[2] }]);
    api.create(PODS, &server)?;
    let ports = PORTS.map(|port| {
        let (name, own, node_port) = (format!("p{port}"), port + TO_SERVICE_PORT, port + TO_NODE_PORT);
        json!({ "name": name, "protocol": "SCTP", "port": own, "targetPort": port, "nodePort": node_port })
    });
    let spec = json!({ "type": "NodePort", "selector": { "app": NAME }, "ports": ports });
    let cluster_ips = create_service(&api, NAME, spec)?;
    let [server] = shared.pods(&format!("app={NAME}"))?;
    let (far, near, outside) = (shared.who_on("n1")?, shared.who_on("n2")?, shared.network(API_HOST)?);
    let nodes = [shared.underlay("n1")?, shared.underlay("n2")?].concat();
    let to = |port| {
        [
            ways("a pod of n1", &far.network, &server.addresses, port),
            ways("a pod of n2", &near.network, &server.addresses, port),
            ways("a pod of n1", &far.network, &cluster_ips, port + TO_SERVICE_PORT),
            ways("a pod of n2", &near.network, &cluster_ips, port + TO_SERVICE_PORT),
            ways("outside", outside, &nodes, port + TO_NODE_PORT),
        ]
        .concat()
    };
    Ok((Server::start(&server.network, &PORTS)?, PORTS.map(to)))
}

/// Does the same to each item at once, so that timeouts do not add up.
fn at_once<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a client that does not panic")).collect()
    })
}

fn open(way: &Way) -> Result<Association> {
    Association::open(&way.network, way.to, TIMEOUT).with_context(|| way.to_string())
}

/// Waits until every way to these ports works, and no other.
fn wait_for_open_ports(all: &[Vec<Way>; 3], expected: &[u16]) -> Result<()> {
    let all = PORTS.iter().zip(all).flat_map(|(port, ways)| ways.iter().map(|way| (way, expected.contains(port))));
    let all = Vec::from_iter(all);
    eventually(&format!("only the ports {expected:?} to be open"), || {
        let check = |(way, is_open): &(&Way, bool)| match open(way) {
            Ok(_) if !is_open => anyhow::bail!("there is an answer {way}"),
            Err(error) if *is_open => Err(error),
            _ => Ok(()),
        };
        at_once(&all, check).into_iter().collect()
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sctp_reaches_a_pod_in_every_way_and_a_policy_decides_by_its_port() {
    in_turn(|shared| {
        let api = shared.cluster.api();
        let (_server, all) = create_server(shared)?;
        wait_for_open_ports(&all, &PORTS)?;

        let held = |ways: &[Way]| eventually("associations", || ways.iter().map(open).collect::<Result<Vec<_>>>());
        let (kept, cut) = (held(&all[0])?, held(&all[1])?);
        for (association, way) in kept.iter().zip(&all[0]) {
            eventually(&format!("a heartbeat in fragments {way}"), || association.heartbeat(4000))?;
        }
        let flows = shared.overlayctl("n2", "flow list --protocol sctp --port 9001")?;
        ensure!(flows.contains(":9001") && flows.contains("established") && !flows.contains(":9000"), "{flows}");

        let policy = |ports| {
            let spec = json!({ "podSelector": { "matchLabels": { "app": NAME } }, "ingress": [{ "ports": ports }] });
            store::network_policy("default", NAME, spec)
        };
        let by_number = json!([{ "protocol": "SCTP", "port": 9000 }, { "protocol": "UDP", "port": 9001 }]);
        store::create(&api, &policy(by_number))?;
        wait_for_open_ports(&all, &[9000])?;
        // The silence of the forbidden ones counts only in a round in which all allowed ones are answered.
        let (both, mut has_survivor) = (Vec::from_iter(kept.iter().chain(&cut)), false);
        eventually("allowed associations to go on", || {
            let mut outcomes = at_once(&both, |it| it.heartbeat(8));
            has_survivor |= outcomes.split_off(kept.len()).iter().any(Result::is_ok);
            outcomes.into_iter().collect::<Result<()>>()
        })?;
        ensure!(!has_survivor, "a forbidden association goes on");

        store::change(&api, &policy(json!([{ "protocol": "SCTP", "port": 9001, "endPort": 9002 }])))?;
        wait_for_open_ports(&all, &[9001, 9002])?;
        let by_name = policy(json!([{ "protocol": "SCTP", "port": "s1" }]));
        store::change(&api, &by_name)?;
        wait_for_open_ports(&all, &[9002])?;

        store::delete(&api, &by_name)?;
        wait_for_open_ports(&all, &PORTS)?;
        api.delete(&format!("{SERVICES}/{NAME}"))?;
        api.delete(&format!("{PODS}/{NAME}"))
    });
}
