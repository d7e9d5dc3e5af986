//! The chart adopts the cluster, and its values take effect.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, NAMESPACE};
use overlay_netns_harness::{http_get, ip_batch, netns};
use overlay_tests::kubernetes::client::ask;
use overlay_tests::kubernetes::fixture::{Fixture, HOST_NETWORK_PORT};
use overlay_tests::kubernetes::objects::{POD_PORT, SERVICE_PORT};
use overlay_tests::kubernetes::restarts::adopt;
use overlay_tests::kubernetes::silence::ensure_unanswered;
use overlay_tests::kubernetes::site::{eventually, status};
use serde_json::json;
use std::net::IpAddr;

use crate::kubernetes::shared::in_turn;
use crate::kubernetes::step3_neighbours::{POLICIES, add_outside_address, fetch_from};

const TRUSTED: &str = "198.18.0.9";
const UNMASKED: &str = "198.18.0.10";
/// It stands for a metadata service.
const LINK_LOCAL: &str = "169.254.77.7";
const FLOWS: u64 = 40_000;

/// Lets the chart adopt the cluster, unless it has.
pub(crate) fn use_chart(shared: &Fixture) -> Result<()> {
    if shared.cluster.api().get(&format!("/api/v1/namespaces/{NAMESPACE}/configmaps/overlayd-values")).is_ok() {
        return Ok(());
    }
    let plumbing = json!({ "trusted_sources": [format!("{TRUSTED}/32")], "trusted_interfaces": ["vpn*"], "masquerade_except": [format!("{UNMASKED}/32"), "192.0.2.0/30"] });
    let of_n2 = json!({ "plumbing": { "link_local": [LINK_LOCAL] }, "limits": { "conntrack_entries": FLOWS } });
    adopt(
        &shared.cluster,
        &json!({ "config": { "plumbing": plumbing }, "nodes": { "n2": of_n2 }, "metrics": { "enabled": true } }),
    )
}

fn with_chart(test: impl FnOnce(&Fixture) -> Result<()>) {
    in_turn(|shared| use_chart(shared).and_then(|()| test(shared)));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trusted_sources_and_interfaces_reach_pods_and_services_through_a_node() {
    with_chart(|shared| {
        let (cluster, [first, second, _], trusted) =
            (&shared.cluster, shared.who()?, add_outside_address(shared, TRUSTED)?);
        let targets = [
            (second.addresses[0], POD_PORT),
            (first.addresses[0], POD_PORT),
            (shared.service("who")?[0], SERVICE_PORT),
        ];
        cluster.route_to("n2", &targets.map(|(address, _)| address))?;
        let (vpn, node) = (cluster.lab().add_namespace("vpn")?, shared.network("n2")?);
        let batch =
            |namespace, lines: &str| ip_batch(namespace, &lines.split(',').map(str::to_owned).collect::<Vec<_>>());
        let link = format!("link add vpn0 up type veth peer name eth0 netns {}", vpn.namespace());
        batch(node, &format!("{link},addr add 198.18.1.1/24 dev vpn0"))?;
        batch(vpn.namespace(), "link set eth0 up,addr add 198.18.1.2/24 dev eth0,route add default via 198.18.1.1")?;
        let outcome = targets.into_iter().try_for_each(|(address, port)| {
            eventually(&format!("{address} from {trusted}"), || {
                fetch_from(shared, trusted, &format!("http://{address}:{port}/"))
            })?;
            eventually(&format!("{address} from the VPN"), || ask(vpn.namespace(), (address, port)))?;
            ensure_unanswered(cluster, shared.network(API_HOST)?, &[address], port).map(drop)
        });
        batch(node, "link del vpn0").and(netns::remove(vpn.namespace())).and(outcome)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn exempt_destination_sees_the_pod_unless_it_is_a_node_and_cannot_call_it() {
    with_chart(|shared| {
        let (pod, unmasked) = (shared.who_on("n2")?, add_outside_address(shared, UNMASKED)?);
        shared.cluster.route_to("n2", &pod.addresses[..1])?;
        let answer = ask(&pod.network, (unmasked, POD_PORT))?;
        ensure!(answer.client == pod.addresses[0], "{answer:?}");
        let call = fetch_from(shared, unmasked, &format!("http://{}:{POD_PORT}/", pod.addresses[0]));
        ensure!(call.is_err(), "{call:?}");
        let answer = ask(&pod.network, (shared.underlay("n1")?[0], HOST_NETWORK_PORT))?;
        ensure!(answer.client == shared.underlay("n2")?[0], "{answer:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn settings_of_one_node_open_one_link_local_address_there() {
    with_chart(|shared| {
        let ([_, second, third], cluster) = (shared.who()?, &shared.cluster);
        let (named, other) = (add_outside_address(shared, LINK_LOCAL)?, add_outside_address(shared, "169.254.77.8")?);
        ensure!(ask(&second.network, (named, POD_PORT))?.client == shared.underlay("n2")?[0], "it is not masqueraded");
        ask(shared.network("n2")?, (other, POD_PORT))?;
        ensure_unanswered(cluster, &second.network, &[other], POD_PORT)?;
        ensure_unanswered(cluster, &third.network, &[named], POD_PORT)?;
        ensure!(status(cluster, "n2")?.flows.limit == FLOWS && status(cluster, "n3")?.flows.limit != FLOWS);
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn metrics_cover_the_agent_the_issuer_and_drops_by_namespace() {
    with_chart(|shared| {
        let (api, client, [one]) = (shared.cluster.api(), shared.who_on("n1")?, shared.pods("app=one")?);
        let shows = |address: IpAddr, words: &str| {
            let page = http_get(shared.network(API_HOST)?, &format!("{address}:9821"), "/metrics")?;
            let ours: Vec<&str> = page.lines().filter(|line| line.starts_with("overlay_kubernetes")).collect();
            ensure!(ours.iter().any(|line| line.contains(words)), "{words} is missing from {ours:#?}");
            Ok(())
        };
        let ([n1, _], [n2, _]) = (shared.underlay("n1")?, shared.underlay("n2")?);
        eventually("the issuer's metrics", || shows(n1, "issuer_admitting 1"))?;
        eventually("the agent's metrics", || shows(n2, r#"api_requests_total{program="agent",verb="watch"}"#))?;
        let spec = json!({ "podSelector": { "matchLabels": { "app": "one" } } });
        api.create(POLICIES, &json!({ "metadata": { "name": "closed" }, "spec": spec }))?;
        let outcome = eventually("a drop to be counted", || {
            ensure_unanswered(&shared.cluster, &client.network, &one.addresses, POD_PORT)?;
            shows(n2, r#"dropped_packets_total{pod_namespace="default",direction="inbound",reason="network_policy"}"#)
        });
        api.delete(&format!("{POLICIES}/closed")).and(outcome)?;
        eventually("the policy to go", || ask(&client.network, (one.addresses[0], POD_PORT))).map(drop)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn issuer_neither_stops_a_drain_nor_waits_for_its_end() {
    with_chart(|shared| {
        let issuer =
            || shared.cluster.wait_for_pods(NAMESPACE, "app=overlay-issuer", 1).map(|mut pods| pods.remove(0).name);
        let old = issuer()?;
        let new = shared
            .kubectl("drain n1 --ignore-daemonsets --pod-selector app=overlay-issuer --timeout 2m")
            .and_then(|_| issuer());
        shared.kubectl("uncordon n1")?;
        ensure!(new? != old, "the issuer was not evicted");
        Ok(())
    });
}
