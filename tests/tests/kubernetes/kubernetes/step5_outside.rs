//! A machine outside the cluster joins the pod network with default settings.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{OUTSIDE_HOST, who_program};
use overlay_netns_harness::run_in;
use overlay_tests::kubernetes::client::{ask, ask_udp};
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::guide::{KUBERNETES, block};
use overlay_tests::kubernetes::objects::{Condition, POD_PORT, SERVICE_PORT, create_service, set_endpoints};
use overlay_tests::kubernetes::site::{eventually, join_outside, service_addresses, wait_connected, wait_healthy};
use serde_json::json;
use std::net::IpAddr;
use std::process::Stdio;

use crate::kubernetes::shared::in_turn;
use crate::kubernetes::step1_installation::{WEB, deploy_web};
use crate::kubernetes::step3_services::wait_answered_by;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn machine_and_its_container_reach_pods_and_services() {
    in_turn(|shared| {
        let (container, [_, two, _]) = (join_outside(&shared.cluster)?, shared.who()?);
        let addresses = service_addresses(&shared.cluster, "who")?;
        for network in [shared.network(OUTSIDE_HOST)?, container.view.namespace()] {
            for address in &two.addresses {
                eventually(&format!("{address} from {network}"), || ask(network, (*address, POD_PORT)))?;
            }
            wait_answered_by(network, &addresses, &["n1", "n2", "n3"])?;
            ask_udp(network, (addresses[0], SERVICE_PORT))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn machine_calls_the_example_by_name() {
    in_turn(|shared| {
        let cluster = &shared.cluster;
        // This runs the first two commands.
        join_outside(cluster)?;
        let [_, _, use_dns, call] = block(KUBERNETES, "kubectl -n overlay-system exec deployment/overlay-issuer")?;
        deploy_web(shared)?;
        // The machine has no systemd-resolved, so the command prints lines for resolv.conf. Each command has its own mounts.
        let advice = use_dns.run(cluster)?;
        let lines: String = advice.lines().skip(1).flat_map(|line| [line, "\n"]).collect();
        std::fs::write(cluster.lab().host(OUTSIDE_HOST)?.path("/run/resolv.conf"), lines)?;
        let call = call.after("mount --bind /run/resolv.conf /etc/resolv.conf");
        let page = eventually("the example to answer", || call.run(cluster))?;
        ensure!(page.starts_with("web-"), "{page}");
        cluster.api().delete(WEB)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn machine_is_reached_by_pods_directly_and_through_a_service() {
    in_turn(|shared| {
        let (container, [one, ..], api) = (join_outside(&shared.cluster)?, shared.who()?, shared.cluster.api());
        let mut command = shared.cluster.lab().command("outc1", &[&who_program()?.to_string_lossy()])?;
        let mut server = command.env("NODE", "laptop").stdout(Stdio::null()).spawn()?;
        let mut outside = one.clone();
        (outside.node, outside.addresses) = ("laptop".to_owned(), vec![container.v4.into(), container.v6.into()]);
        let check = || {
            for (address, own) in outside.addresses.iter().zip(&one.addresses) {
                let answer = eventually("the container", || ask(&one.network, (*address, POD_PORT)))?;
                ensure!(answer.node == "laptop" && answer.client == *own, "{answer:?}");
            }
            let addresses = create_service(&api, "laptop", json!({}))?;
            set_endpoints(&api, "laptop", &[(&outside, Condition::Ready)])?;
            wait_answered_by(&one.network, &addresses, &["laptop"])
        };
        let outcome = check();
        server.kill()?;
        server.wait()?;
        outcome
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn machine_resolves_the_names_of_the_cluster() {
    in_turn(|shared| {
        let container = join_outside(&shared.cluster)?;
        let status = shared.cluster.lab().ctl_json(OUTSIDE_HOST, &["dns", "status"])?;
        let server = status["servers"][0].as_str().context("overlayd names no DNS server")?;
        let addresses = service_addresses(&shared.cluster, "who")?;
        for view in [&container.view, shared.cluster.lab().host(OUTSIDE_HOST)?.view()] {
            eventually("the name of a Service", || {
                let found = run_in(view, &["busybox", "nslookup", "who.default.svc.cluster.local", server])?;
                ensure!(addresses.iter().all(|address| found.contains(&format!("{address}\n"))), "{found}");
                Ok(())
            })?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn other_gateway_takes_over_from_one_that_fails() {
    in_turn(|shared| {
        let (container, pods, api) = (join_outside(&shared.cluster)?, shared.who()?, shared.cluster.api());
        let addresses = create_service(&api, "behind", json!({}))?;
        let gateway = eventually("a route to the Services", || gateway_of(shared, addresses[0]))?;
        let server = pods.iter().find(|pod| pod.node != gateway).context("there are three nodes")?;
        set_endpoints(&api, "behind", &[(server, Condition::Ready)])?;
        wait_answered_by(container.view.namespace(), &addresses, &[&server.node])?;
        shared.cluster.lab().cut(&gateway)?;
        let outcome = wait_answered_by(container.view.namespace(), &addresses, &[&server.node]);
        let successor = gateway_of(shared, addresses[0]);
        shared.cluster.lab().heal(&gateway)?;
        outcome?;
        ensure!(successor? != gateway, "the route still leads to {gateway}");
        wait_connected(&shared.cluster).map(drop)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn second_service_cidr_is_served_to_pods_nodes_and_the_machine() {
    in_turn(|shared| {
        let (container, [one, ..], api) = (join_outside(&shared.cluster)?, shared.who()?, shared.cluster.api());
        let ranges =
            json!({ "metadata": { "name": "more" }, "spec": { "cidrs": ["10.112.0.0/24", "fd00:10:112::/112"] } });
        api.create("/apis/networking.k8s.io/v1/servicecidrs", &ranges)?;
        let spec = json!({ "selector": { "app": "one" }, "clusterIP": "10.112.0.9", "clusterIPs": ["10.112.0.9", "fd00:10:112::9"] });
        let addresses = eventually("the range to be ready", || create_service(&api, "later", spec.clone()))?;
        for network in [&one.network, shared.network("n3")?, container.view.namespace()] {
            wait_answered_by(network, &addresses, &["n2"])?;
            wait_answered_by(network, &shared.service("one")?, &["n2"])?;
        }
        wait_healthy(&shared.cluster)
    });
}

/// The node that the outside machine sends packets for a ClusterIP to.
fn gateway_of(shared: &Fixture, address: IpAddr) -> Result<String> {
    let route = shared.cluster.lab().ctl_json(OUTSIDE_HOST, &["route", "get", &address.to_string()])?;
    Ok(route["owner"].as_str().with_context(|| format!("{route}"))?.to_owned())
}
