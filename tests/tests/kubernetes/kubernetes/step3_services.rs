//! Services without kube-proxy, in both families.

use anyhow::{Result, ensure};
use overlay_netns_harness::netns;
use overlay_tests::kubernetes::checks::{self, ensure_passed};
use overlay_tests::kubernetes::client::{Connection, ask, ask_udp, unbound_socket};
use overlay_tests::kubernetes::objects::Condition::{Ready, Stopped, Terminating};
use overlay_tests::kubernetes::objects::{SERVICE_PORT, create_service, set_endpoints};
use overlay_tests::kubernetes::site::{answering_nodes, eventually, service_addresses, status};
use serde_json::json;
use std::net::{IpAddr, SocketAddr};

use crate::kubernetes::shared::in_turn;

/// Waits until exactly these nodes answer at a Service's addresses.
pub(crate) fn wait_answered_by(network: &str, addresses: &[IpAddr], nodes: &[&str]) -> Result<()> {
    addresses.iter().try_for_each(|address| {
        eventually(&format!("{address} to lead to {nodes:?}"), || {
            let answering = answering_nodes(network, *address)?;
            ensure!(answering == nodes, "it leads to {answering:?}");
            Ok(())
        })
    })
}

/// Waits until connections to a Service's addresses are refused, rather than answered or left to time out.
fn wait_refused(network: &str, addresses: &[IpAddr]) -> Result<()> {
    addresses.iter().try_for_each(|address| {
        eventually(&format!("{address} to refuse"), || {
            let outcome = format!("{:?}", ask(network, (*address, SERVICE_PORT)));
            ensure!(outcome.contains("refused"), "{outcome}");
            Ok(())
        })
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn cluster_ip_leads_pods_and_nodes_to_all_endpoints() {
    in_turn(|shared| {
        let ([one, ..], [_, on_node, _]) = (shared.who()?, shared.pods("app=host")?);
        let addresses = service_addresses(&shared.cluster, "who")?;
        ensure!(addresses.len() == 2, "{addresses:?}");
        for network in [&one.network, &on_node.network, shared.network("n3")?] {
            wait_answered_by(network, &addresses, &["n1", "n2", "n3"])?;
            for address in &addresses {
                (0..10).try_for_each(|_| ask_udp(network, (*address, SERVICE_PORT)).map(drop))?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn cluster_ips_work_with_affinity_for_the_client_itself_and_for_the_api_server() {
    in_turn(|shared| ensure_passed(shared, checks::CLUSTER_IPS));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn coredns_answers_for_services_and_headless_ones() {
    in_turn(|shared| ensure_passed(shared, checks::DNS));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn internal_traffic_policy_local_stays_on_the_node() {
    in_turn(|shared| {
        let ([one, two, three], api) = (shared.who()?, shared.cluster.api());
        let addresses = create_service(&api, "near", json!({ "internalTrafficPolicy": "Local" }))?;
        set_endpoints(&api, "near", &[(&two, Ready), (&three, Ready)])?;
        wait_answered_by(&two.network, &addresses, &["n2"])?;
        wait_answered_by(shared.network("n3")?, &addresses, &["n3"])?;
        wait_refused(&one.network, &addresses)?;
        // Within a node the kernel takes a connection over, and repeats its translation in both directions.
        let [neighbour] = shared.pods("app=one")?;
        let carried = || anyhow::Ok(status(&shared.cluster, "n2")?.fast_path.map_or(0, |fast_path| fast_path.packets));
        for address in &addresses {
            let mut connection = Connection::open(&neighbour.network, (*address, SERVICE_PORT))?;
            eventually(&format!("the kernel to carry a connection to {address}"), || {
                let before = carried()?;
                for _ in 0..20 {
                    ensure!(connection.ask()?.pod == two.name);
                }
                let flows = shared.overlayctl("n2", "flow list")?;
                ensure!(flows.lines().any(|line| line.contains("default/near") && line.contains("kernel")), "{flows}");
                ensure!(carried()? >= before + 40, "the kernel carries only a part");
                Ok(())
            })?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn one_way_udp_follows_the_endpoints() {
    in_turn(|shared| {
        let ([one, two, three], api) = (shared.who()?, shared.cluster.api());
        let addresses = create_service(&api, "logs", json!({}))?;
        wait_refused(&one.network, &addresses)?;
        // Each family has one socket, and so one flow, which begins while there is no endpoint.
        let mut flows = Vec::new();
        for to in addresses.iter().map(|address| SocketAddr::new(*address, SERVICE_PORT)) {
            let socket = netns::within(&one.network, || unbound_socket(to))?;
            socket.send_to(b"!nobody", to)?;
            flows.push((socket, to));
        }
        for (step, receiver) in [Some(&two), Some(&three), None, Some(&two)].into_iter().enumerate() {
            set_endpoints(&api, "logs", receiver.map(|pod| (pod, Ready)).as_slice())?;
            let Some(receiver) = receiver else {
                wait_refused(&one.network, &addresses)?;
                continue;
            };
            for (socket, to) in &flows {
                let text = format!("!step {step} to {to}");
                eventually(&format!("{text:?} at {}", receiver.node), || {
                    socket.send_to(text.as_bytes(), to)?;
                    let (_, log) =
                        api.request("GET", &format!("/api/v1/namespaces/default/pods/{}/log", receiver.name), None)?;
                    ensure!(log.contains(&text), "its log has {log}");
                    Ok(())
                })?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rollout_under_load_fails_no_request() {
    in_turn(|shared| ensure_passed(shared, checks::UPDATE));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn service_without_selector_keeps_the_client_address_and_leads_a_pod_to_itself() {
    in_turn(|shared| {
        let ([one, two, _], api) = (shared.who()?, shared.cluster.api());
        let addresses = create_service(&api, "manual", json!({}))?;
        set_endpoints(&api, "manual", &[(&two, Ready)])?;
        for client in [&one, &two] {
            wait_answered_by(&client.network, &addresses, &["n2"])?;
        }
        for (address, own) in addresses.iter().zip(&one.addresses) {
            ensure!(ask(&one.network, (*address, SERVICE_PORT))?.client == *own);
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn traffic_distribution_prefers_the_node_or_the_zone_and_falls_back() {
    in_turn(|shared| {
        let ([one, _, three], api) = (shared.who()?, shared.cluster.api());
        for (node, zone) in [("n1", "east"), ("n2", "east"), ("n3", "west")] {
            let labels = json!({ "metadata": { "labels": { "topology.kubernetes.io/zone": zone } } });
            api.patch(&format!("/api/v1/nodes/{node}"), &labels)?;
        }
        let create = |name: &str, app: &str, preference: &str| {
            create_service(&api, name, json!({ "selector": { "app": app }, "trafficDistribution": preference }))
        };
        let node = create("same-node", "who", "PreferSameNode")?;
        wait_answered_by(&one.network, &node, &["n1"])?;
        wait_answered_by(shared.network("n2")?, &node, &["n2"])?;
        let zone = create("same-zone", "who", "PreferClose")?;
        wait_answered_by(&one.network, &zone, &["n1", "n2"])?;
        wait_answered_by(&three.network, &zone, &["n3"])?;
        wait_answered_by(&three.network, &create("far", "one", "PreferSameNode")?, &["n2"])
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn terminating_endpoint_keeps_its_connections_and_gets_new_ones_only_as_the_last() {
    in_turn(|shared| {
        let ([one, two, three], api) = (shared.who()?, shared.cluster.api());
        let addresses = create_service(&api, "ending", json!({}))?;
        set_endpoints(&api, "ending", &[(&two, Ready)])?;
        wait_answered_by(&one.network, &addresses, &["n2"])?;
        let open = |address: &IpAddr| Connection::open(&one.network, (*address, SERVICE_PORT));
        let mut kept = addresses.iter().map(open).collect::<Result<Vec<_>>>()?;
        for (second, third, answering) in
            [(Terminating, Ready, Some("n3")), (Terminating, Stopped, Some("n2")), (Stopped, Stopped, None)]
        {
            set_endpoints(&api, "ending", &[(&two, second), (&three, third)])?;
            match answering {
                Some(node) => wait_answered_by(&one.network, &addresses, &[node])?,
                None => wait_refused(&one.network, &addresses)?,
            }
            for connection in &mut kept {
                ensure!(connection.ask()?.pod == two.name);
            }
        }
        Ok(())
    });
}
