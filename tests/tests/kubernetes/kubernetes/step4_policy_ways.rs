//! Network policies on the ways that the kernel translates or delivers by itself, in both families and over TCP and UDP.

use anyhow::{Context as _, Result};
use overlay_netns_harness::kubernetes::API_HOST;
use overlay_tests::kubernetes::client::{Connection, ensure_answers, polling};
use overlay_tests::kubernetes::fixture::{Fixture, HOST_NETWORK_PORT, HOST_PORT};
use overlay_tests::kubernetes::objects::{
    Condition, POD_PORT, SERVICE_PORT, SERVICES, SLICES, create_service, node_port_spec, set_endpoints,
};
use overlay_tests::kubernetes::policy::store::{change, create, delete, network_policy};
use overlay_tests::kubernetes::silence::{ensure_cut, ensure_unanswered};
use overlay_tests::kubernetes::site::eventually;
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::panic::resume_unwind;

use crate::kubernetes::shared::in_turn;
use crate::kubernetes::step3_ways_in::masks;

const NODE_PORT: u16 = 30020;

/// A way, and the word by which a test says that it is open.
struct Way<'a> {
    word: &'static str,
    client: &'a str,
    addresses: &'a [IpAddr],
    port: u16,
}

/// Waits until the ways with these words answer, and no others.
fn wait_until_open(shared: &Fixture, ways: &[Way<'_>], words: &[&str]) -> Result<()> {
    let check = |Way { word, client, addresses, port }: &Way<'_>| match words.contains(word) {
        true => polling(|| ensure_answers(client, addresses, *port, |_| true)),
        false => ensure_unanswered(&shared.cluster, client, addresses, *port).map(drop),
    };
    eventually(&format!("only {words:?} to be open"), || {
        std::thread::scope(|scope| {
            let threads: Vec<_> = ways.iter().map(|way| scope.spawn(|| check(way).context(way.word))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    })
}

fn blocks(addresses: &[IpAddr]) -> Value {
    let block = |ip: &IpAddr| json!({ "ipBlock": { "cidr": format!("{ip}/{}", if ip.is_ipv4() { 32 } else { 128 }) } });
    addresses.iter().map(block).collect()
}

fn both_protocols(port: u16) -> Value {
    json!([{ "protocol": "TCP", "port": port }, { "protocol": "UDP", "port": port }])
}

/// The overlay addresses of a node: `.1` of its podCIDRs.
fn overlay_addresses(shared: &Fixture, node: &str) -> Result<Vec<IpAddr>> {
    let two_before = |mask| match mask {
        IpAddr::V4(mask) => Ipv4Addr::from_bits(mask.to_bits() - 2).into(),
        IpAddr::V6(mask) => Ipv6Addr::from_bits(mask.to_bits() - 2).into(),
    };
    Ok(masks(shared, node)?.into_iter().map(two_before).collect())
}

/// Creates a Service whose endpoint is the hostPort of n2.
fn create_detour(shared: &Fixture) -> Result<Vec<IpAddr>> {
    let api = shared.cluster.api();
    let cluster_ips = create_service(&api, "detour", json!({}))?;
    let port = |protocol: &str| json!({ "name": protocol.to_lowercase(), "protocol": protocol, "port": HOST_PORT });
    for (address, kind) in shared.underlay("n2")?.into_iter().zip(["IPv4", "IPv6"]) {
        let name = format!("detour-{}", kind.to_lowercase());
        let slice = json!({
            "metadata": { "name": name, "labels": { "kubernetes.io/service-name": "detour" } },
            "addressType": kind,
            "ports": [port("TCP"), port("UDP")],
            "endpoints": [{ "addresses": [address] }],
        });
        api.create(SLICES, &slice)?;
    }
    Ok(cluster_ips)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn isolated_pod_is_reached_by_its_node_and_by_nobody_who_only_looks_like_it() {
    in_turn(|shared| {
        let ([far, target, _], [near], api) = (shared.who()?, shared.pods("app=one")?, shared.cluster.api());
        let (node, outside) = (shared.network("n2")?, shared.network(API_HOST)?);
        let (underlay, overlay) = (shared.underlay("n2")?, overlay_addresses(shared, "n2")?);
        let public: [IpAddr; 2] = ["203.0.113.20".parse()?, "2001:db8:1::20".parse()?];
        // The Service's port has the same number as the hostPort.
        let mut spec = node_port_spec(NODE_PORT, json!({ "externalIPs": public }));
        (0..2).for_each(|index| spec["ports"][index]["port"] = json!(HOST_PORT));
        let (cluster_ips, detour) = (create_service(&api, "ways", spec)?, create_detour(shared)?);
        set_endpoints(&api, "ways", &[(&target, Condition::Ready)])?;
        shared.cluster.route_to("n2", &public)?;
        let ways = [
            ("node", node, &target.addresses[..], POD_PORT),
            ("node", node, &cluster_ips, HOST_PORT),
            ("node", node, &underlay, HOST_PORT),
            ("itself", &target.network, &cluster_ips, HOST_PORT),
            ("itself", &target.network, &underlay, HOST_PORT),
            ("neighbour", &near.network, &underlay, HOST_PORT),
            ("neighbour", &near.network, &overlay, HOST_PORT),
            ("outside", outside, &underlay, HOST_PORT),
            ("other node", &far.network, &underlay, HOST_PORT),
            (".3", &far.network, &overlay, HOST_PORT),
            (".3", &near.network, &detour, SERVICE_PORT),
            (".3", &near.network, &underlay, NODE_PORT),
            (".3", node, &underlay, NODE_PORT),
            (".3", outside, &underlay, NODE_PORT),
            (".3", outside, &public, HOST_PORT),
        ];
        let ways = ways.map(|(word, client, addresses, port)| Way { word, client, addresses, port });
        let everybody = ways.each_ref().map(|way| way.word);
        wait_until_open(shared, &ways, &everybody)?;

        let policy = |from: Value| {
            let spec = json!({ "podSelector": { "matchLabels": { "app": "who" } }, "ingress": [{ "from": from }] });
            network_policy("default", "ways", spec)
        };
        let neighbour = policy(json!([{ "podSelector": { "matchLabels": { "app": "one" } } }]));
        create(&api, &neighbour)?;
        let outcome = wait_until_open(shared, &ways, &["node", "itself", "neighbour"]).and_then(|()| {
            change(&api, &policy(blocks(&[masks(shared, "n2")?, shared.underlay(API_HOST)?.to_vec()].concat())))?;
            wait_until_open(shared, &ways, &["node", "itself", ".3", "outside"])
        });
        delete(&api, &neighbour)?;
        wait_until_open(shared, &ways, &everybody)?;
        for name in ["ways", "detour"] {
            api.delete(&format!("{SERVICES}/{name}"))?;
        }
        outcome
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn restricted_pod_reaches_only_the_allowed_ports_of_its_own_node() {
    in_turn(|shared| {
        let ([client], api, underlay) = (shared.pods("app=one")?, shared.cluster.api(), shared.underlay("n2")?);
        create_service(&api, "own-node", node_port_spec(NODE_PORT + 1, json!({ "selector": { "app": "who" } })))?;
        // A UDP server that listens on all addresses answers a pod from these.
        let overlay = overlay_addresses(shared, "n2")?;
        let ways = [
            ("hostNetwork", &overlay[..], HOST_NETWORK_PORT),
            ("hostPort", &underlay, HOST_PORT),
            ("NodePort", &underlay, NODE_PORT + 1),
        ];
        let ways = ways.map(|(word, addresses, port)| Way { word, client: &client.network, addresses, port });
        let everything = ways.each_ref().map(|way| way.word);
        wait_until_open(shared, &ways, &everything)?;
        let mut live = Connection::open(&client.network, (underlay[0], HOST_PORT))?;

        let policy = |port| {
            let egress = json!([{ "to": blocks(&[&underlay, &overlay[..]].concat()), "ports": both_protocols(port) }]);
            let selector = json!({ "matchLabels": { "app": "one" } });
            network_policy(
                "default",
                "ways",
                json!({ "podSelector": selector, "policyTypes": ["Egress"], "egress": egress }),
            )
        };
        create(&api, &policy(HOST_PORT))?;
        let outcome = wait_until_open(shared, &ways, &["hostPort"]).and_then(|()| {
            live.ask()?;
            change(&api, &policy(NODE_PORT + 1))?;
            wait_until_open(shared, &ways, &["NodePort"])?;
            ensure_cut(&shared.cluster, &mut [live]).context("it is no longer allowed")?;
            change(&api, &policy(HOST_NETWORK_PORT))?;
            wait_until_open(shared, &ways, &["hostNetwork"])?;
            ensure_answers(shared.network("n2")?, &client.addresses, POD_PORT, |_| true)
        });
        delete(&api, &policy(HOST_PORT))?;
        wait_until_open(shared, &ways, &everything)?;
        api.delete(&format!("{SERVICES}/own-node"))?;
        outcome
    });
}
