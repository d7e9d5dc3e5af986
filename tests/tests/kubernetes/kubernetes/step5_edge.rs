//! Addresses of load balancers and egress addresses, on an Ethernet segment that the nodes get for each test.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::timing::{MAX_WAIT, within};
use overlay_netns_harness::{netns, workspace};
use overlay_tests::kubernetes::checks::{is_on, sees};
use overlay_tests::kubernetes::client::{Connection, ask, ask_both, ask_udp_here, ensure_answers};
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::objects::{Condition, POD_PORT, PODS, SERVICE_PORT, SERVICES, pod, set_endpoints};
use overlay_tests::kubernetes::segment::{CLIENT, STRANGER, Segment, addresses};
use overlay_tests::kubernetes::site::{
    eventually, kill_container, overlayd_pod, wait_connected, wait_for_warning, wait_healthy,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use crate::kubernetes::shared::in_turn;
use crate::kubernetes::step3_ways_in::masks;

const POOLS: &str = "/apis/overlay.internal/v1/addresspools";
const EGRESS_ADDRESSES: &str = "/apis/overlay.internal/v1/egressaddresses";
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// How soon another node must have taken over.
const TAKEOVER: Duration = Duration::from_secs(3);
/// For how long two nodes may answer for one address.
const OVERLAP: Duration = Duration::from_secs(1);

/// Runs a test with the segment, and removes its pools, EgressAddresses and Services afterwards.
fn on_segment(test: impl FnOnce(&Fixture, &Segment) -> Result<()>) {
    in_turn(|shared| {
        let (segment, api) = (Segment::attach(&shared.cluster)?, shared.cluster.api());
        let outcome = test(shared, &segment).with_context(|| {
            let list = |node| shared.overlayctl(node, "edge list").unwrap_or_else(|error| format!("{error:#}"));
            NODES.map(|node| format!("--- {node}\n{}", list(node))).concat()
        });
        for collection in [POOLS, EGRESS_ADDRESSES, &format!("{SERVICES}?labelSelector=test=edge")] {
            api.delete(collection)?;
        }
        let withdrawn = eventually("all addresses to be taken back", || {
            let services = json!(api.list("/api/v1/services")?).to_string();
            ensure!(!services.contains("AddressAssigned") && !services.contains("\"ip\":\"198.51.100."), "{services}");
            NODES.iter().try_for_each(|node| {
                let listed = edge_list(shared, node)?;
                ensure!(listed.is_empty(), "{node} lists {listed:?}");
                Ok(())
            })
        });
        drop(segment);
        outcome.and(withdrawn)?;
        wait_connected(&shared.cluster)?;
        wait_healthy(&shared.cluster)
    });
}

/// Creates the pool `test` with the addresses of these numbers. Only Services that name it get them.
pub(crate) fn create_pool(shared: &Fixture, first: u8, last: u8) -> Result<()> {
    let ranges = [0, 1].map(|family| format!("{}-{}", addresses(first)[family], addresses(last)[family]));
    let spec = json!({ "addresses": ranges, "autoAssign": false });
    shared.cluster.api().create(POOLS, &custom("AddressPool", "test", spec)).map(drop)
}

fn custom(kind: &str, name: &str, spec: Value) -> Value {
    json!({ "apiVersion": "overlay.internal/v1", "kind": kind, "metadata": { "name": name }, "spec": spec })
}

/// Creates a load balancer in both families that asks for the pool `test`. `spec` adds to its specification.
pub(crate) fn create_balancer(shared: &Fixture, name: &str, mut spec: Value) -> Result<()> {
    let port = |protocol: &str| json!({ "name": protocol.to_lowercase(), "protocol": protocol, "port": SERVICE_PORT, "targetPort": POD_PORT });
    (spec["type"], spec["ipFamilyPolicy"]) = (json!("LoadBalancer"), json!("RequireDualStack"));
    (spec["ports"], spec["allocateLoadBalancerNodePorts"]) = (json!([port("TCP"), port("UDP")]), json!(false));
    let metadata = json!({ "name": name, "labels": { "test": "edge" }, "annotations": { "overlay/pool": "test" } });
    shared.cluster.api().create(SERVICES, &json!({ "metadata": metadata, "spec": spec })).map(drop)
}

fn of_app(app: &str) -> Value {
    json!({ "selector": { "app": app } })
}

/// Waits until a Service of the namespace `default` has an address of each family.
pub(crate) fn wait_assigned(shared: &Fixture, name: &str) -> Result<[IpAddr; 2]> {
    wait_assigned_at(shared, &format!("{SERVICES}/{name}"))
}

fn wait_assigned_at(shared: &Fixture, path: &str) -> Result<[IpAddr; 2]> {
    eventually(&format!("the addresses of {path}"), || {
        let ingress = shared.cluster.api().get(path)?["status"]["loadBalancer"]["ingress"].take();
        ensure!(ingress[0]["ipMode"] == "VIP" && ingress[2].is_null(), "it has {ingress}");
        Ok(serde_json::from_value(json!([ingress[0]["ip"], ingress[1]["ip"]]))?)
    })
}

fn edge_list(shared: &Fixture, node: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(shared.cluster.lab().ctl_json(node, &["edge", "list"])?["addresses"].take())?)
}

fn edge_entry(shared: &Fixture, node: &str, address: IpAddr) -> Result<Value> {
    let found = edge_list(shared, node)?.into_iter().find(|entry| entry["address"] == json!(address));
    found.with_context(|| format!("{node} does not list {address}"))
}

/// Waits until one node answers for an address and this many others stand by. Returns the node.
fn wait_announced(shared: &Fixture, segment: &Segment, address: IpAddr, standbys: usize) -> Result<String> {
    eventually(&format!("one announcer of {address}"), || {
        let entry = edge_entry(shared, "n1", address)?;
        let announcer = entry["announcer"].as_str().with_context(|| entry.to_string())?;
        ensure!(entry["standbys"].as_array().map(Vec::len) == Some(standbys), "{entry}");
        let answerers = segment.answerers(address)?;
        ensure!(answerers.iter().eq([announcer]), "{answerers:?} answer, and n1 lists {entry}");
        Ok(announcer.to_owned())
    })
}

/// Waits until two addresses are on different nodes, so that neither is about to move. Returns the node of the first.
fn wait_spread(shared: &Fixture, segment: &Segment, pair: [IpAddr; 2], standbys: usize) -> Result<String> {
    eventually("the addresses to be spread", || {
        let [first, second] = pair.map(|address| wait_announced(shared, segment, address, standbys));
        let first = first?;
        ensure!(first != second?, "{first} announces both");
        Ok(first)
    })
}

fn wait_for_event(shared: &Fixture, object: &str, reason: &str, words: &str) -> Result<()> {
    eventually(&format!("the event {reason} of {object}"), || {
        let path = format!("/api/v1/events?fieldSelector=involvedObject.name={object},reason={reason}");
        let messages: Vec<_> = shared.cluster.api().list(&path)?.iter().map(|it| it["message"].to_string()).collect();
        ensure!(messages.iter().any(|message| message.contains(words)), "there are {messages:#?}");
        Ok(())
    })
}

fn example(name: &str) -> Result<String> {
    Ok(std::fs::read_to_string(workspace().join("examples/kubernetes").join(name))?)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn example_of_a_load_balancer_is_reached_by_a_client_in_both_families() {
    on_segment(|shared, segment| {
        let (api, service) = (shared.cluster.api(), "/api/v1/namespaces/shop/services/web-public");
        shared.cluster.apply(&format!("{}---\n{}", example("web.yaml")?, example("load-balancer.yaml")?))?;
        let check = || {
            let assigned = wait_assigned_at(shared, service)?;
            for address in assigned {
                let to = SocketAddr::new(address, SERVICE_PORT).to_string();
                let page = eventually(&to, || overlay_netns_harness::http_get(segment.client(), &to, "/"))?;
                ensure!(page.starts_with("web-"), "{page}");
            }
            let client = segment.addresses_of(CLIENT)?[0];
            // The address may still move, and has no announcer for a moment then.
            eventually("a trace from the announcer", || {
                let node = wait_announced(shared, segment, assigned[0], 2)?;
                let trace =
                    shared.overlayctl(&node, &format!("trace {client} {} -p tcp --port 80 --json", assigned[0]))?;
                ensure!(trace.contains("\"edge\""), "{trace}");
                Ok(())
            })?;
            wait_for_event(shared, "web-public", "OverlayAddressAssigned", &assigned[0].to_string())
        };
        let outcome = check();
        api.delete(service)?;
        api.delete("/apis/apps/v1/namespaces/shop/deployments/web")?;
        outcome
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn six_services_are_spread_over_the_nodes_that_are_not_excluded() {
    on_segment(|shared, segment| {
        create_pool(shared, 10, 15)?;
        let names = ["a", "b", "c", "d", "e", "f"].map(|letter| format!("spread-{letter}"));
        names.iter().try_for_each(|name| create_balancer(shared, name, of_app("who")))?;
        let all = names.iter().map(|name| wait_assigned(shared, name)).collect::<Result<Vec<_>>>()?.concat();
        ensure!(all.iter().collect::<BTreeSet<_>>().len() == 12, "{all:?}");
        // The client's address is hidden behind that of the node at which it came in.
        let hidden = NODES.iter().map(|node| masks(shared, node)).collect::<Result<Vec<_>>>()?;
        let entrances = || -> Result<BTreeSet<&str>> {
            let entrance = |address: &IpAddr| {
                let answer = ask(segment.client(), (*address, SERVICE_PORT))?;
                Ok(NODES[hidden.iter().position(|masks| masks.contains(&answer.client)).context("no node's mask")?])
            };
            all.iter().map(entrance).collect()
        };
        let nodes = eventually("every address to answer, through more than one node", || {
            let nodes = entrances()?;
            ensure!(nodes.len() > 1, "all are announced by {nodes:?}");
            Ok(nodes)
        })?;
        println!("the addresses are announced by {nodes:?}");
        let excluded = nodes.first().context("there are two")?;
        let label = |value: Value| {
            let labels = json!({ "node.kubernetes.io/exclude-from-external-load-balancers": value });
            shared
                .cluster
                .api()
                .patch(&format!("/api/v1/nodes/{excluded}"), &json!({ "metadata": { "labels": labels } }))
        };
        label(json!(""))?;
        let outcome = eventually(&format!("the addresses to leave {excluded}"), || {
            ensure!(!entrances()?.contains(excluded), "it has some");
            Ok(())
        });
        label(Value::Null).and(outcome)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn local_service_is_announced_where_its_pod_is_and_sees_the_client() {
    on_segment(|shared, segment| {
        create_pool(shared, 20, 20)?;
        create_balancer(shared, "nearby", json!({ "externalTrafficPolicy": "Local" }))?;
        let (assigned, client) = (wait_assigned(shared, "nearby")?, segment.addresses_of(CLIENT)?);
        for pod in &shared.who()?[1..] {
            set_endpoints(&shared.cluster.api(), "nearby", &[(pod, Condition::Ready)])?;
            // The client still has the former node's hardware address, so it must have been told about the move.
            let is_right = |answer: &_| is_on(&pod.node)(answer) && sees(&client)(answer);
            eventually("the pod to answer", || ensure_answers(segment.client(), &assigned, SERVICE_PORT, is_right))?;
            for address in assigned {
                ensure!(wait_announced(shared, segment, address, 0)? == pod.node, "another node announces {address}");
            }
        }
        Ok(())
    });
}

/// What happens to a node.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Frozen,
    CutOff,
    Killed,
}

impl Fault {
    /// Runs `meanwhile` while the node has the fault. It gets the instant at which that began.
    fn during<T>(
        self,
        shared: &Fixture,
        segment: &Segment,
        node: &str,
        meanwhile: impl FnOnce(Instant) -> Result<T>,
    ) -> Result<T> {
        let (cluster, host, ours) = (&shared.cluster, shared.cluster.host(node), overlayd_pod(&shared.cluster, node)?);
        let process = ours.processes["overlayd"].file_name().context("a process has a number")?.to_string_lossy();
        let signal = |name: &str| host.run(&["sh", "-c", &format!("kill -s {name} {process}")]).map(drop);
        match self {
            Self::Frozen => signal("STOP")?,
            Self::CutOff => cluster.lab().cut(node).and_then(|()| segment.cut(node))?,
            // The kubelet would start the daemon again before another node has had to take over.
            Self::Killed => host.signal("kubelet", "STOP").and_then(|()| kill_container(cluster, &ours, "overlayd"))?,
        }
        let outcome = meanwhile(Instant::now());
        match self {
            Self::Frozen => signal("CONT")?,
            Self::CutOff => segment.heal(node).and_then(|()| cluster.lab().heal(node))?,
            Self::Killed => host.signal("kubelet", "CONT")?,
        }
        outcome
    }
}

/// Asks an address again and again until the answer has come through another node than the one with these masks.
fn wait_for_takeover(segment: &Segment, address: IpAddr, former: &[IpAddr], start: Instant) -> Result<Duration> {
    netns::within(segment.client(), || {
        while start.elapsed() < MAX_WAIT {
            // Once the limit is missed, a slow answer is worth more than an exact time.
            let timeout = Duration::from_millis(if start.elapsed() < TAKEOVER { 100 } else { 1000 });
            match ask_udp_here((address, SERVICE_PORT).into(), timeout) {
                Ok(answer) if !former.contains(&answer.client) => return Ok(start.elapsed()),
                _ => std::thread::sleep(Duration::from_millis(10)),
            }
        }
        bail!("no other node has taken {address} over")
    })
}

/// Watches who answers for an address until a node has been a candidate again for a while.
fn ensure_no_rival(shared: &Fixture, segment: &Segment, address: IpAddr, node: &str) -> Result<()> {
    let (start, mut back_since, mut rivals_since) = (Instant::now(), None, None);
    let mut overlap = Duration::ZERO;
    while rivals_since.is_some() || back_since.is_none_or(|since: Instant| since.elapsed() < OVERLAP * 2) {
        ensure!(start.elapsed() < MAX_WAIT * 6, "{node} has not come back, or has stayed a rival");
        let (asked, answerers) = (Instant::now(), segment.answerers(address)?);
        rivals_since = (answerers.len() > 1).then(|| rivals_since.unwrap_or_else(Instant::now));
        overlap = overlap.max(rivals_since.map_or(Duration::ZERO, |since| asked.saturating_duration_since(since)));
        let is_back = || edge_entry(shared, node, address).is_ok_and(|entry| entry["here"] != "not_a_candidate");
        back_since = back_since.or_else(|| is_back().then(Instant::now));
    }
    within(&format!("two nodes answering for {address}"), OVERLAP, overlap);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn node_that_fails_is_replaced_within_three_seconds_and_comes_back_as_no_rival() {
    on_segment(|shared, segment| {
        create_pool(shared, 30, 30)?;
        create_balancer(shared, "steady", json!({}))?;
        let (assigned, pods) = (wait_assigned(shared, "steady")?, shared.who()?);
        let measure = |fault: Fault, family: usize| {
            let address = assigned[family];
            // A stall can move the address, so each attempt looks for its node again.
            let (node, former) = eventually("an answer through the announcer", || {
                let node = wait_spread(shared, segment, [address, assigned[1 - family]], 2)?;
                let server = pods.iter().find(|pod| pod.node != node).context("one node")?;
                set_endpoints(&shared.cluster.api(), "steady", &[(server, Condition::Ready)])?;
                let former = masks(shared, &node)?;
                let is_right = |answer: &_| is_on(&server.node)(answer) && sees(&former)(answer);
                ensure_answers(segment.client(), &[address], SERVICE_PORT, is_right)?;
                Ok((node, former))
            })?;
            let takeover = |start| wait_for_takeover(segment, address, &former, start);
            let time = fault.during(shared, segment, &node, takeover)?;
            println!("{node} {fault:?}: {address} answers again after {time:.2?}");
            ensure_no_rival(shared, segment, address, &node).map(|()| time)
        };
        for (fault, family) in [(Fault::Frozen, 0), (Fault::CutOff, 1), (Fault::Killed, 0)] {
            // A slow takeover is slow every time, and a second try costs far less than a new cluster in the quiet phase.
            let first = measure(fault, family)?;
            let time = if first < TAKEOVER { first } else { measure(fault, family)? };
            within(&format!("the takeover from a node that is {fault:?}"), TAKEOVER, time);
        }
        NODES.iter().try_for_each(|node| overlayd_pod(&shared.cluster, node).map(drop))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn address_of_another_machine_is_reported_and_announced_only_once_that_has_gone() {
    on_segment(|shared, segment| {
        addresses(40).into_iter().try_for_each(|address| segment.occupy(address))?;
        create_pool(shared, 40, 40)?;
        create_balancer(shared, "contested", of_app("who"))?;
        let assigned = wait_assigned(shared, "contested")?;
        for address in assigned {
            eventually(&format!("a node to find {address} in use"), || {
                let answerers = segment.answerers(address)?;
                assert!(answerers.iter().all(|machine| machine == STRANGER), "{answerers:?} answer for {address}");
                let entries = NODES.iter().map(|node| edge_entry(shared, node, address)).collect::<Result<Vec<_>>>()?;
                ensure!(!answerers.is_empty() && entries.iter().any(|it| it["here"] == "blocked"), "{entries:?}");
                Ok(())
            })?;
            wait_for_warning(&shared.cluster, &format!("\"OverlayAddressInUse\" \"no host announces {address}"))?;
        }
        assigned.into_iter().try_for_each(|address| segment.vacate(address))?;
        eventually("the Service to answer", || ensure_answers(segment.client(), &assigned, SERVICE_PORT, |_| true))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn service_that_finds_the_pool_exhausted_says_so_and_gets_the_next_free_address() {
    on_segment(|shared, segment| {
        let api = shared.cluster.api();
        create_pool(shared, 60, 60)?;
        create_balancer(shared, "early", of_app("who"))?;
        let assigned = wait_assigned(shared, "early")?;
        create_balancer(shared, "tardy", of_app("one"))?;
        wait_for_event(
            shared,
            "tardy",
            "OverlayAddressNotAssigned",
            "no IPv4 address is free in the AddressPool test",
        )?;
        let waiting = api.get(&format!("{SERVICES}/tardy"))?["status"].take();
        ensure!(waiting["loadBalancer"]["ingress"].is_null(), "{waiting}");
        api.patch(&format!("{SERVICES}/early"), &json!({ "spec": { "type": "ClusterIP" } }))?;
        ensure!(wait_assigned(shared, "tardy")? == assigned, "it has other addresses");
        let [one] = shared.pods("app=one")?;
        eventually("the new owner", || {
            ensure_answers(segment.client(), &assigned, SERVICE_PORT, |it| it.pod == one.name)
        })
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn tcp_and_udp_services_share_the_address_that_both_ask_for() {
    on_segment(|shared, segment| {
        let (api, [address, _]) = (shared.cluster.api(), addresses(65));
        create_pool(shared, 65, 65)?;
        for (name, app, protocol) in [("by-tcp", "one", "TCP"), ("by-udp", "who", "UDP"), ("clashing", "who", "TCP")] {
            let ports = json!([{ "protocol": protocol, "port": SERVICE_PORT, "targetPort": POD_PORT }]);
            let spec = json!({ "type": "LoadBalancer", "loadBalancerIP": address, "selector": { "app": app }, "ports": ports });
            api.create(SERVICES, &json!({ "metadata": { "name": name, "labels": { "test": "edge" } }, "spec": spec }))?;
            let reason = if name == "clashing" { "OverlayAddressNotAssigned" } else { "OverlayAddressAssigned" };
            wait_for_event(shared, name, reason, &address.to_string())?;
        }
        eventually("both Services to answer", || {
            let [tcp, udp] = ask_both(segment.client(), (address, SERVICE_PORT).into())?;
            ensure!(tcp.pod == "one" && udp.pod.starts_with("who-"), "{tcp:?} {udp:?}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn malformed_objects_are_refused_or_get_an_event() {
    in_turn(|shared| {
        let api = shared.cluster.api();
        let good = json!({ "addresses": ["198.51.100.9"], "gateways": ["n1"], "namespaceSelector": {} });
        let status = |name: &str, spec: &Value| {
            let object = custom("EgressAddress", name, spec.clone());
            anyhow::Ok(api.request("POST", &format!("{EGRESS_ADDRESSES}?dryRun=All"), Some(&object))?.0)
        };
        ensure!((status("good", &good)?, status(&"n".repeat(64), &good)?) == (201, 422), "the name is not checked");
        for (field, value) in [
            ("addresses", json!(["198.51.100.9", "198.51.100.10"])),
            ("addresses", json!(["mail"])),
            ("gateways", json!([])),
            ("namespaceSelector", Value::Null),
            ("podSelector", json!({ "matchExpressions": [{ "key": "app", "operator": "In" }] })),
            ("except", json!(["10.0.0.0"])),
        ] {
            let mut spec = good.clone();
            spec[field] = value;
            ensure!(status("bad", &spec)? == 422, "{spec} is accepted");
        }
        api.create(POOLS, &custom("AddressPool", "backwards", json!({ "addresses": ["198.51.100.9-198.51.100.8"] })))?;
        let outcome = wait_for_event(shared, "backwards", "OverlayKubernetesObject", "is not a range");
        api.delete(POOLS)?;
        outcome.and_then(|()| wait_healthy(&shared.cluster))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn example_of_an_egress_address_holds_from_the_first_packet_and_through_a_gateways_failure() {
    on_segment(|shared, segment| {
        const GREETING_PORT: u16 = 7070;
        let (api, server, fixed) = (shared.cluster.api(), segment.addresses_of(CLIENT)?, addresses(50));
        shared.cluster.apply(&example("egress.yaml")?.replace("worker-", "n"))?;
        // Egress addresses never move to even the load, so one gateway may keep both.
        wait_announced(shared, segment, fixed[1], 1)?;
        let gateway = wait_announced(shared, segment, fixed[0], 1)?;
        let greetings =
            netns::within(segment.client(), || Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, GREETING_PORT))?))?;
        greetings.set_read_timeout(Some(MAX_WAIT * 6))?;
        let mut billing = pod("billing", "n3");
        let [v4, v6] = server.map(|address| SocketAddr::new(address, GREETING_PORT).to_string());
        billing["spec"]["containers"][0]["command"] = json!(["who", POD_PORT.to_string(), v4, v6]);
        api.create(PODS, &billing)?;
        let check = || {
            let (mut first_packets, mut buffer) = (BTreeSet::new(), [0; 512]);
            while first_packets.len() < fixed.len() {
                let (length, from) = greetings.recv_from(&mut buffer).context("waiting for the pod's first packets")?;
                let (text, from) = (String::from_utf8_lossy(&buffer[..length]), from.ip().to_canonical());
                ensure!(fixed.contains(&from), "{text:?} came from {from}");
                first_packets.extend(text.trim().ends_with(" 0").then_some(from));
            }
            let ([billing], other) = (shared.pods("app=billing")?, shared.who_on("n3")?);
            ensure_answers(&billing.network, &server, POD_PORT, sees(&fixed))?;
            ensure_answers(&other.network, &server, POD_PORT, sees(&segment.addresses_of("n3")?))?;
            let trace = shared.overlayctl("n3", &format!("trace {} {} --json", billing.addresses[0], server[0]))?;
            ensure!(trace.contains("\"egress\""), "{trace}");

            let open = || Connection::open_here((server[0], POD_PORT).into(), MAX_WAIT * 2);
            let mut connection = netns::within(&billing.network, open)?;
            connection.ask()?;
            Fault::CutOff.during(shared, segment, &gateway, |start| {
                let answer = connection.ask().context("the connection did not survive")?;
                println!("{gateway} CutOff: the connection goes on after {:.2?}", start.elapsed());
                ensure!(answer.client == fixed[0], "{answer:?}");
                Ok(())
            })?;
            ensure_no_rival(shared, segment, fixed[0], &gateway)?;
            connection.ask().context("the connection did not survive the gateway's return").map(drop)
        };
        let outcome = check();
        api.delete(&format!("{PODS}/billing"))?;
        outcome
    });
}
