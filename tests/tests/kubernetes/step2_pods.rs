//! What every pod expects of a network, in both families.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, is_ready};
use overlay_tests::kubernetes::client::{Connection, ask, ask_udp};
use overlay_tests::kubernetes::objects::{POD_PORT, PODS, pod};
use overlay_tests::kubernetes::site::{answering_nodes, eventually, service_addresses};
use serde_json::json;
use std::net::Ipv4Addr;

use crate::shared::{HOST_PORT, NODE_PORT, Shared, in_turn};

#[test]
fn bandwidth_annotations_limit_both_directions() {
    in_turn(|shared| {
        let mut slow = pod("slow", "n2");
        slow["metadata"]["annotations"] =
            json!({ "kubernetes.io/ingress-bandwidth": "8M", "kubernetes.io/egress-bandwidth": "16M" });
        shared.cluster.api().create(PODS, &slow)?;
        let ([slow], [one, two, _]) = (shared.pods("app=slow")?, shared.who()?);
        let rate = |network: &str, from, bytes| Connection::open(network, (from, POD_PORT))?.download(bytes);
        let ingress = rate(&slow.network, one.addresses[0], 2_000_000)?;
        let egress = rate(&one.network, slow.addresses[1], 4_000_000)?;
        let unlimited = rate(&one.network, two.addresses[0], 4_000_000)?;
        let rates = format!("ingress {ingress:.1}, egress {egress:.1}, without a limit {unlimited:.1} Mbit/s");
        ensure!((4.0..11.0).contains(&ingress) && (8.0..22.0).contains(&egress) && unlimited > 22.0, "{rates}");
        shared.cluster.api().delete(&format!("{PODS}/slow"))
    });
}

#[test]
fn host_port_is_reached_from_outside_from_pods_and_from_its_node() {
    in_turn(|shared| {
        let [one, two, _] = shared.who()?;
        for address in shared.underlay("n1")? {
            for network in [shared.network(API_HOST)?, &two.network, &one.network, shared.network("n1")?] {
                let answers = [ask(network, (address, HOST_PORT))?, ask_udp(network, (address, HOST_PORT))?];
                ensure!(answers.iter().all(|answer| answer.pod == one.name), "from {network}: {answers:?}");
            }
        }
        ensure!(ask(shared.network("n1")?, (Ipv4Addr::LOCALHOST, HOST_PORT))?.pod == one.name);
        Ok(())
    });
}

#[test]
fn kubectl_exec_logs_and_port_forward_work() {
    in_turn(|shared| {
        let [one, ..] = shared.who()?;
        ensure!(shared.kubectl(&format!("exec {} -- echo hello", one.name))? == "hello\n");
        ensure!(shared.kubectl(&format!("logs {}", one.name))?.starts_with("listening"));
        let host = shared.cluster.host(API_HOST);
        host.start("port-forward", &["kubectl", "port-forward", &one.name, "28080:8080"])?;
        let answer = eventually("the forwarded port", || ask(shared.network(API_HOST)?, (Ipv4Addr::LOCALHOST, 28080)));
        host.kill("port-forward")?;
        ensure!(answer?.pod == one.name);
        Ok(())
    });
}

#[test]
fn nodes_and_pods_reach_each_other() {
    in_turn(|shared| {
        shared.pods::<3>("app=host")?;
        let [one, ..] = shared.who()?;
        for node in ["n1", "n2"] {
            for (family, address) in shared.underlay(node)?.into_iter().enumerate() {
                ensure!(ask(&one.network, (address, NODE_PORT))?.node == node);
                ensure!(ask(shared.network(node)?, (one.addresses[family], POD_PORT))?.pod == one.name);
            }
        }
        Ok(())
    });
}

#[test]
fn pod_reaches_the_outside_with_the_address_of_its_node() {
    in_turn(|shared| {
        let [one, ..] = shared.who()?;
        let program = overlay_netns_harness::kubernetes::who_program()?;
        shared.cluster.host(API_HOST).start("who", &[&program.to_string_lossy()])?;
        for (outside, node) in shared.underlay(API_HOST)?.into_iter().zip(shared.underlay("n1")?) {
            eventually("the server outside", || ask(shared.network("n1")?, (outside, POD_PORT)))?;
            let answer = ask(&one.network, (outside, POD_PORT))?;
            ensure!(answer.client == node, "{answer:?}");
        }
        Ok(())
    });
}

#[test]
fn pods_see_each_other_by_their_own_addresses() {
    in_turn(|shared| {
        shared.cluster.api().create(PODS, &pod("neighbour", "n1"))?;
        let ([neighbour], [one, two, _]) = (shared.pods("app=neighbour")?, shared.who()?);
        ensure!(one.addresses.len() == 2, "{one:?}");
        for (to, family) in [&one, &neighbour, &two].into_iter().flat_map(|to| [(to, 0), (to, 1)]) {
            let address = (to.addresses[family], POD_PORT);
            for answer in [ask(&one.network, address)?, ask_udp(&one.network, address)?] {
                ensure!(answer.pod == to.name && answer.client == one.addresses[family], "{address:?}: {answer:?}");
            }
        }
        shared.cluster.api().delete(&format!("{PODS}/neighbour"))
    });
}

#[test]
fn probes_work_under_every_policy_default_and_own_node_ports_unless_it_is_deny() {
    in_turn(|shared| {
        let outcome = ["deny", "open"].into_iter().try_for_each(|default| check_default(shared, default));
        check_default(shared, "members").and(outcome)?;
        for pod in shared.cluster.api().list(&format!("{PODS}?labelSelector=app=who"))? {
            ensure!(pod["status"]["containerStatuses"][0]["restartCount"] == 0, "{}", pod["status"]);
        }
        Ok(())
    });
}

/// A pod whose probe fails is taken out of its Service, and only a probe that gets through brings it back.
fn check_default(shared: &Shared, default: &str) -> Result<()> {
    let [one, two, _] = shared.who()?;
    let file = shared.cluster.lab().host("n1")?.path("/run/overlay/policy");
    std::fs::write(file, format!("default {default}\n"))?;
    shared.overlayctl("n1", "policy apply /run/overlay/policy")?;
    eventually("the policy to reach n2", || {
        let shown = shared.overlayctl("n2", "policy show")?;
        ensure!(shown.contains(&format!("default {default}")), "{shown}");
        Ok(())
    })?;
    for (family, address) in shared.underlay("n2")?.into_iter().enumerate() {
        ask(shared.network("n2")?, (two.addresses[family], POD_PORT))?;
        if default != "deny" {
            ask(&two.network, (address, NODE_PORT))?;
        }
    }
    if default == "deny" {
        ensure!(ask(&one.network, (two.addresses[0], POD_PORT)).is_err(), "`default deny` lets pods talk");
        std::fs::write(two.file("/sick"), "")?;
        eventually("the failing probe to be seen", || {
            ensure!(!is_ready(&shared.cluster.api().get(&format!("{PODS}/{}", two.name))?), "the pod is ready");
            Ok(())
        })?;
        std::fs::remove_file(two.file("/sick"))?;
        return shared.who().map(drop);
    }
    let service = service_addresses(&shared.cluster, "who")?[0];
    eventually("all three pods to answer", || {
        ensure!(answering_nodes(&one.network, service)?.len() == 3, "some are missing");
        Ok(())
    })
}
