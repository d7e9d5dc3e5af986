//! NodePorts, `externalIPs` and load balancer addresses without kube-proxy, in both families and over TCP and UDP.

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::ExposureReport;
use overlay_netns_harness::kubernetes::{API_HOST, OUTSIDE_HOST};
use overlay_netns_harness::{http_get, netns, run_in};
use overlay_tests::kubernetes::checks::{self, ensure_passed, is, is_on, sees};
use overlay_tests::kubernetes::client::{Answer, ask, ask_on, ensure_answers, unbound_socket};
use overlay_tests::kubernetes::fixture::{CLUSTER_PORT, Fixture, HOST_NETWORK_PORT, LOCAL_PORT, NEAR_PORT};
use overlay_tests::kubernetes::objects::{
    Condition, POD_PORT, SERVICE_PORT, SERVICES, create_service, node_port_spec, set_endpoints,
};
use overlay_tests::kubernetes::silence::{ensure_flow_unanswered, ensure_unanswered};
use overlay_tests::kubernetes::site::{eventually, wait_healthy};
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use crate::kubernetes::shared::in_turn;

/// Where kube-proxy tells load balancers that a node is healthy.
const NODE_HEALTH_PORT: u16 = 10256;

/// The addresses with which a node hides clients: `.3` of its podCIDRs.
pub(crate) fn masks(shared: &Fixture, node: &str) -> Result<Vec<IpAddr>> {
    let mask = |range: &String| match range.split('/').next().unwrap_or_default().parse()? {
        IpAddr::V4(first) => Ok(Ipv4Addr::from_bits(first.to_bits() + 3).into()),
        IpAddr::V6(first) => Ok(Ipv6Addr::from_bits(first.to_bits() + 3).into()),
    };
    shared.cluster.wait_registered(node)?.iter().map(mask).collect()
}

/// An address of each family that belongs to no host.
fn public_addresses(number: u8) -> [IpAddr; 2] {
    [Ipv4Addr::new(203, 0, 113, number).into(), Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, number.into()).into()]
}

/// Creates a Service of the pod `one` with a load balancer that has these addresses.
fn create_balancer(shared: &Fixture, name: &str, addresses: &[IpAddr], mut spec: Value) -> Result<()> {
    (spec["type"], spec["selector"]) = (json!("LoadBalancer"), json!({ "app": "one" }));
    create_service(&shared.cluster.api(), name, spec)?;
    let ingress: Value = addresses.iter().map(|address| json!({ "ip": address })).collect();
    let status = json!({ "status": { "loadBalancer": { "ingress": ingress } } });
    shared.cluster.api().patch(&format!("{SERVICES}/{name}/status"), &status).map(drop)
}

fn wait_for_answers(network: &str, addresses: &[IpAddr], port: u16, is_right: impl Fn(&Answer) -> bool) -> Result<()> {
    eventually("the right answers", || ensure_answers(network, addresses, port, &is_right))
}

/// Ensures that packets are dropped, so that a client or a load balancer tries again elsewhere.
fn ensure_dropped(shared: &Fixture, network: &str, addresses: &[IpAddr], port: u16) -> Result<()> {
    let failures = ensure_unanswered(&shared.cluster, network, addresses, port)?;

    ensure!(failures.iter().all(|kind| *kind == ErrorKind::TimedOut), "port {port} of {addresses:?}: {failures:?}");
    Ok(())
}

fn wait_refused(shared: &Fixture, network: &str, addresses: &[IpAddr], port: u16) -> Result<()> {
    eventually(&format!("port {port} of {addresses:?} to refuse"), || {
        let failures = ensure_unanswered(&shared.cluster, network, addresses, port)?;
        ensure!(failures.iter().all(|kind| *kind == ErrorKind::ConnectionRefused), "{failures:?}");
        Ok(())
    })
}

/// Ensures that `overlayctl exposure` on the workstation has a way to something, and that its clients are the right ones.
pub(crate) fn ensure_listed(shared: &Fixture, name: &str, to: &str, is_right: impl Fn(&str) -> bool) -> Result<()> {
    eventually(&format!("the row of {name}"), || {
        let printed =
            shared.cluster.host(API_HOST).run(&["sh", "-c", "overlayctl --json exposure --kubeconfig $KUBECONFIG"])?;
        let mut ways = serde_json::from_str::<ExposureReport>(&printed)?.ways;
        ways.retain(|way| way.name.starts_with(name) && way.destination().contains(to));
        ensure!(!ways.is_empty() && ways.iter().all(|way| is_right(&way.who)), "{printed}");
        Ok(())
    })
}

/// Waits until an HTTP port of a node answers the outside with a status, and returns the answer.
pub(crate) fn wait_for_health(shared: &Fixture, node: &str, port: u16, status: &str) -> Result<String> {
    let mut last = String::new();
    for address in shared.underlay(node)? {
        let to = SocketAddr::new(address, port).to_string();
        last = eventually(&format!("{to} to answer with {status}"), || {
            let answer = http_get(shared.network(API_HOST)?, &to, "/healthz");
            let answer = answer.map_or_else(|error| format!("{error:#}"), |body| format!(" 200 {body}"));
            ensure!(answer.contains(&format!(" {status} ")), "{answer}");
            Ok(answer.split_whitespace().collect())
        })?;
    }
    Ok(last)
}

/// Waits until the health ports say that both nodes work and that only n2 has an endpoint of `one-local`.
pub(crate) fn wait_for_health_ports(shared: &Fixture) -> Result<()> {
    let service = shared.cluster.api().get(&format!("{SERVICES}/one-local"))?;
    let port = serde_json::from_value(service["spec"]["healthCheckNodePort"].clone())?;
    for (node, status, endpoints) in [("n2", "200", 1), ("n1", "503", 0)] {
        let answer = wait_for_health(shared, node, port, status)?;
        ensure!(answer.contains(&format!("\"localEndpoints\":{endpoints}")), "{node}: {answer}");
        wait_for_health(shared, node, NODE_HEALTH_PORT, "200")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn external_ips_and_balancer_addresses_lead_pods_nodes_and_the_outside_to_the_service() {
    in_turn(|shared| {
        let ([first, second, _], [one]) = (shared.who()?, shared.pods("app=one")?);
        let (external, balancer) = (public_addresses(1), public_addresses(2));
        create_balancer(shared, "public", &balancer, json!({ "externalIPs": external }))?;
        for addresses in [external, balancer] {
            // The underlay has no route yet, so only the client's own node can have translated.
            for pod in [&first, &second] {
                wait_for_answers(&pod.network, &addresses, SERVICE_PORT, sees(&pod.addresses))?;
            }
            for network in [&one.network, shared.network("n1")?, shared.network("n2")?] {
                wait_for_answers(network, &addresses, SERVICE_PORT, is(&one))?;
            }
            for node in ["n1", "n2"] {
                shared.cluster.route_to(node, &addresses)?;
                ensure_answers(shared.network(API_HOST)?, &addresses, SERVICE_PORT, sees(&masks(shared, node)?))?;
            }
        }
        wait_healthy(&shared.cluster)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn health_check_port_follows_the_endpoints_of_the_node() {
    in_turn(|shared| {
        wait_for_health_ports(shared)?;
        let ([one, ..], api) = (shared.who()?, shared.cluster.api());
        let spec = json!({ "type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30010 });
        create_service(&api, "checked", spec)?;
        for (condition, status) in [(Condition::Ready, "200"), (Condition::Terminating, "503")] {
            set_endpoints(&api, "checked", &[(&one, condition)])?;
            wait_for_health(shared, "n1", 30010, status)?;
        }
        api.delete(&format!("{SERVICES}/checked"))?;
        wait_refused(shared, shared.network(API_HOST)?, &shared.underlay("n1")?, 30010)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn internal_traffic_policy_does_not_hold_for_node_ports() {
    in_turn(|shared| {
        wait_for_answers(shared.network(API_HOST)?, &shared.underlay("n1")?, NEAR_PORT, is_on("n2"))?;
        ensure_unanswered(&shared.cluster, shared.network("n1")?, &shared.service("one-near")?, SERVICE_PORT).map(drop)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn local_policy_keeps_the_address_of_an_outside_client_and_spares_clients_inside() {
    in_turn(|shared| {
        let ([first, ..], outside, client) = (shared.who()?, shared.network(API_HOST)?, shared.underlay(API_HOST)?);
        let (addresses, n1) = (public_addresses(3), shared.underlay("n1")?);
        create_balancer(shared, "direct", &addresses, json!({ "externalTrafficPolicy": "Local" }))?;
        // n1 has no endpoint. Its own clients are sent to any, as if they had gone through the load balancer.
        for network in [&first.network, shared.network("n1")?] {
            wait_for_answers(network, &addresses, SERVICE_PORT, is_on("n2"))?;
            ensure_answers(network, &n1, LOCAL_PORT, is_on("n2"))?;
        }
        shared.cluster.route_to("n2", &addresses)?;
        wait_for_answers(outside, &addresses, SERVICE_PORT, sees(&client))?;
        shared.cluster.route_to("n1", &addresses)?;
        ensure_dropped(shared, outside, &addresses, SERVICE_PORT)?;
        ensure_dropped(shared, outside, &n1, LOCAL_PORT)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn local_policy_stays_on_the_asked_node_also_with_host_network_endpoints() {
    in_turn(|shared| {
        let (outside, client) = (shared.network(API_HOST)?, shared.underlay(API_HOST)?);
        for (app, node_port, target) in [("who", 30011, POD_PORT), ("host", 30012, HOST_NETWORK_PORT)] {
            let spec = json!({ "selector": { "app": app }, "externalTrafficPolicy": "Local" });
            let mut spec = node_port_spec(node_port, spec);
            (0..2).for_each(|index| spec["ports"][index]["targetPort"] = json!(target));
            create_service(&shared.cluster.api(), &format!("local-{app}"), spec)?;
            for node in ["n1", "n3"] {
                let addresses = shared.underlay(node)?;
                let is_right = |answer: &Answer| is_on(node)(answer) && sees(&client)(answer);
                wait_for_answers(outside, &addresses, node_port, |_| true)?;
                (0..5).try_for_each(|_| ensure_answers(outside, &addresses, node_port, is_right))?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn many_node_ports_add_no_rules() {
    in_turn(|shared| {
        shared.working_ways("n1")?;
        let (api, view) = (shared.cluster.api(), shared.cluster.lab().host("n1")?.view());
        let count_rules = || anyhow::Ok(run_in(view, &["nft", "-j", "list", "ruleset"])?.matches("{\"rule\":").count());
        let before = count_rules()?;
        let names = ["many-1", "many-2", "many-3", "many-4", "many-5"];
        let port = |port: u16| json!({ "name": format!("p{port}"), "port": port, "targetPort": POD_PORT });
        let ports: Value = (1..=100).map(port).collect();
        for name in names {
            create_service(&api, name, json!({ "type": "NodePort", "selector": { "app": "one" }, "ports": ports }))?;
        }
        for name in names {
            let last = api.get(&format!("{SERVICES}/{name}"))?["spec"]["ports"][99]["nodePort"].take();
            let last: u16 = serde_json::from_value(last)?;
            for address in shared.underlay("n1")? {
                eventually("the last NodePort", || ask(shared.network(API_HOST)?, (address, last)))?;
            }
        }
        let after = count_rules()?;
        names.iter().try_for_each(|name| api.delete(&format!("{SERVICES}/{name}")))?;
        ensure!(before > 0 && after <= before, "{before} rules have become {after}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn node_port_is_reached_on_every_node_from_everywhere_and_on_its_own_ipv4_loopback() {
    in_turn(|shared| {
        shared.working_ways("n1")?;
        ensure_passed(shared, checks::NODE_PORTS)?;
        let ([first, second, third], [one]) = (shared.who()?, shared.pods("app=one")?);
        let hosts = [API_HOST, "n1", "n2", "n3"].map(|host| shared.network(host));
        let pods = [&first, &second, &third, &one].map(|pod| Ok(pod.network.as_str()));
        for network in hosts.into_iter().chain(pods) {
            let network = network?;
            for node in ["n1", "n2"] {
                let masks = masks(shared, node)?;
                let is_right = |answer: &Answer| is(&one)(answer) && sees(&masks)(answer);
                ensure_answers(network, &shared.underlay(node)?, CLUSTER_PORT, is_right)?;
            }
        }
        for node in ["n1", "n2"] {
            ensure_answers(shared.network(node)?, &[Ipv4Addr::LOCALHOST.into()], CLUSTER_PORT, is(&one))?;
        }
        wait_refused(shared, shared.network("n2")?, &[Ipv6Addr::LOCALHOST.into()], CLUSTER_PORT)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn source_ranges_keep_other_clients_from_the_balancer_address_only() {
    in_turn(|shared| {
        let ([first, second, _], [v4, v6]) = (shared.who()?, shared.underlay(API_HOST)?);
        let (addresses, outside) = (public_addresses(4), shared.network(API_HOST)?);
        let ranges = [vec![format!("{v4}/32"), format!("{v6}/128")], shared.cluster.wait_registered("n2")?].concat();
        let spec = node_port_spec(30013, json!({ "loadBalancerSourceRanges": ranges }));
        create_balancer(shared, "guarded", &addresses, spec)?;
        shared.cluster.route_to("n1", &addresses)?;
        for network in [outside, &second.network] {
            wait_for_answers(network, &addresses, SERVICE_PORT, is_on("n2"))?;
        }
        for network in [shared.network(OUTSIDE_HOST)?, &first.network] {
            ensure_answers(network, &shared.underlay("n1")?, 30013, is_on("n2"))?;
            ensure_unanswered(&shared.cluster, network, &addresses, SERVICE_PORT)?;
        }

        ensure_listed(shared, "203.0.113.4:", "default/guarded", |who| who == v4.to_string())?;
        ensure_listed(shared, "*:30013/tcp", "default/guarded", |who| who == "anybody")?;
        ensure_listed(shared, "*:51821/tcp", "the issuer", |who| who.contains("token"))?;
        for (pod, is_admitted) in [(&first, false), (&second, true)] {
            let printed = shared.overlayctl("n1", &format!("--json exposure --from default/{}", pod.name))?;
            let ways = serde_json::from_str::<ExposureReport>(&printed)?.ways;
            ensure!(ways.iter().any(|way| way.name.starts_with("203.0.113.4:")) == is_admitted, "{printed}");

            let mut open = ways.iter().filter(|way| way.traffic.is_empty()).flat_map(|way| &way.leads_to);
            let own_node = format!("host:{}", pod.node);
            ensure!(open.clone().any(|to| *to == own_node) && !open.any(|to| to == "host:n3"), "{printed}");
        }

        // A pod must not get in under the address of its node, whichever node the balancer's address leads to.
        let change = json!({ "spec": { "loadBalancerSourceRanges": ["192.0.2.0/24", "2001:db8::/64"] } });
        shared.cluster.api().patch(&format!("{SERVICES}/guarded"), &change)?;
        wait_for_answers(shared.network(OUTSIDE_HOST)?, &addresses, SERVICE_PORT, is_on("n2"))?;
        for pod in [&second, &first] {
            eventually("the pod to be dropped", || ensure_dropped(shared, &pod.network, &addresses, SERVICE_PORT))?;
        }

        let change = json!({ "spec": { "loadBalancerSourceRanges": ["198.51.100.0/24", "2001:db8:2::/64"] } });
        shared.cluster.api().patch(&format!("{SERVICES}/guarded"), &change)?;
        eventually("the new ranges to hold", || ensure_dropped(shared, outside, &addresses, SERVICE_PORT))
    });
}

/// The kernel decides once per flow whether it is translated, and a client that keeps sending keeps its flow.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn udp_client_that_keeps_its_port_follows_a_node_port_from_creation_to_deletion() {
    in_turn(|shared| {
        let ([_, second, third], api) = (shared.who()?, shared.cluster.api());
        let (outside, addresses) = (shared.network(API_HOST)?, shared.underlay("n1")?);
        let mut sockets = Vec::new();
        for to in addresses.map(|address| SocketAddr::new(address, 30014)) {
            sockets.push(netns::within(outside, || unbound_socket(to))?);
            sockets.last().context("a socket was added")?.connect(to)?;
        }
        let wait_for_node = |node: Option<&str>| {
            sockets.iter().try_for_each(|socket| {
                eventually(&format!("the answer of {node:?}"), || {
                    let Some(node) = node else { return ensure_flow_unanswered(&shared.cluster, socket) };
                    let answer = ask_on(socket, Duration::from_millis(500))?;
                    ensure!(answer.node == node, "{answer:?}");
                    Ok(())
                })
            })
        };
        wait_for_node(None)?;
        create_service(&api, "late", node_port_spec(30014, json!({})))?;
        for pod in [&second, &third] {
            set_endpoints(&api, "late", &[(pod, Condition::Ready)])?;
            wait_for_node(Some(&pod.node))?;
        }
        api.delete(&format!("{SERVICES}/late"))?;
        wait_refused(shared, outside, &addresses, 30014)?;
        wait_for_node(None)?;
        // The same NodePort, with another ClusterIP behind it.
        create_service(&api, "later-still", node_port_spec(30014, json!({ "selector": { "app": "one" } })))?;
        wait_for_node(Some("n2"))
    });
}
