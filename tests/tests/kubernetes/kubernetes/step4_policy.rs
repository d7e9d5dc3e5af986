//! Network policies are enforced: on every way to a pod, on live connections, for new pods and across a restart.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, OUTSIDE_HOST, Pod};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_tests::figures::Figure;
use overlay_tests::kubernetes::checks::{self, ensure_passed};
use overlay_tests::kubernetes::client::Connection;
use overlay_tests::kubernetes::fixture::{CLUSTER_PORT, Fixture, LOCAL_PORT, ways};
use overlay_tests::kubernetes::load::Way;
use overlay_tests::kubernetes::objects::{POD_PORT, PODS, SERVICE_PORT};
use overlay_tests::kubernetes::policy::probe::{Servers, probes, wait_for_policies};
use overlay_tests::kubernetes::policy::stage::{Stage, Tally};
use overlay_tests::kubernetes::policy::starts::{Agents, Starts};
use overlay_tests::kubernetes::policy::store::{self, network_policy};
use overlay_tests::kubernetes::silence::ensure_cut;
use overlay_tests::kubernetes::site::{eventually, join_outside, kill_container, overlayd_pod, wait_healthy};
use overlay_wire::Prefix;
use serde_json::{Value, json};
use std::net::IpAddr;

use crate::kubernetes::shared::in_turn;

const DEFAULT_NAMESPACE: &str = "/api/v1/namespaces/default";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn changed_label_or_policy_cuts_one_connection_and_leaves_the_others() {
    with_policies(|shared, scene| {
        let [first, second, third] = &scene.who;
        let (api, outside) = (shared.cluster.api(), node_port(shared, "n2", LOCAL_PORT)?);
        let mut open = vec![scene.to_service(first), scene.to_service(third), scene.to_one(second), outside];
        for (pod, role) in [(first, "first"), (second, "second"), (third, "third")] {
            label(shared, &path(pod), json!(role))?;
        }
        label(shared, DEFAULT_NAMESPACE, json!("home"))?;
        let at_home =
            json!({ "namespaceSelector": selector("role", "home"), "podSelector": selector("role", "third") });
        let machine = blocks(&shared.underlay(API_HOST)?);
        store::create(&api, &admit(&[vec![role("first"), role("second"), at_home], machine.clone()].concat()))?;
        wait_for_policies(&shared.cluster, &open.concat(), &from_node(shared, "n1", &scene.one)?)?;
        let mut kept = open.iter().map(|ways| connect(ways)).collect::<Result<Vec<_>>>()?;
        let changes: [(&str, &dyn Fn() -> Result<()>); 3] = [
            ("the pod's label", &|| label(shared, &path(first), Value::Null)),
            ("the namespace's label", &|| label(shared, DEFAULT_NAMESPACE, Value::Null)),
            ("the policy", &|| store::change(&api, &admit(&machine))),
        ];
        for (what, change) in changes {
            let (closed, _) = (open.remove(0), kept.remove(0));
            let mut doomed = connect(&closed)?;
            doomed.iter_mut().try_for_each(|connection| connection.ask().map(drop))?;
            change()?;
            wait_for_policies(&shared.cluster, &open.concat(), &closed)
                .with_context(|| format!("after a change of {what}"))?;
            ensure_cut(&shared.cluster, &mut doomed).with_context(|| format!("after a change of {what}"))?;
            for connection in kept.iter_mut().flatten() {
                connection.ask().with_context(|| format!("another connection after a change of {what}"))?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_outside_with_the_labels_of_a_pod_matches_only_by_its_address() {
    with_policies(|shared, scene| {
        let (container, api) = (join_outside(&shared.cluster)?, shared.cluster.api());
        let network = container.view.namespace();
        shared.overlayctl(OUTSIDE_HOST, &format!("endpoint label {network} app=who"))?;
        let (of_pod, name) = (scene.to_one(&scene.who[0]), "the container outside");
        let of_container = ways(name, network, &scene.one.addresses, POD_PORT);
        wait_for_policies(&shared.cluster, &of_container, &[])?;
        store::create(&api, &admit(&[json!({ "namespaceSelector": {}, "podSelector": selector("app", "who") })]))?;
        wait_for_policies(&shared.cluster, &of_pod, &of_container)?;
        store::change(&api, &admit(&blocks(&[container.v4.into(), container.v6.into()])))?;
        wait_for_policies(&shared.cluster, &of_container, &of_pod)?;
        shared.overlayctl(OUTSIDE_HOST, &format!("endpoint label {network} app-")).map(drop)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn isolated_pods_pass_their_probes() {
    with_policies(|shared, scene| {
        let closed = json!({ "podSelector": selector("app", "who"), "policyTypes": ["Ingress", "Egress"] });
        store::create(&shared.cluster.api(), &network_policy("default", "closed", closed))?;
        let second = &scene.who[1];
        let others = [from_node(shared, "n1", second)?, scene.to_one(second)].concat();
        wait_for_policies(&shared.cluster, &from_node(shared, "n2", second)?, &others)?;
        ensure_passed(shared, checks::PROBES)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn new_pods_pass_no_packet_before_their_policies_even_if_the_agents_lag() {
    with_policies(|shared, scene| {
        let mut starts = Starts::new(&shared.cluster, scene.who.to_vec())?;
        starts.batch(3, Agents::Lagging)?;
        let figures = starts.figures();
        ensure!(figures.iter().all(Figure::holds), "{figures:#?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn random_clusters_are_enforced_as_the_model_says() {
    with_policies(|shared, scene| {
        let seed = std::env::var("OVERLAY_SEED").map_or(Ok(1), |text| text.parse())?;
        let (mut stage, mut all) = (Stage::new(&shared.cluster, scene.who.to_vec(), seed)?, Tally::default());
        let played = (0..3).try_for_each(|_| stage.play().map(|tally| all.add(tally)));
        stage.remove().and(played)?;
        ensure!(all.allowed > 500 && all.denied > 500, "{} are allowed and {} denied", all.allowed, all.denied);
        ensure_none(&all.differences).with_context(|| format!("OVERLAY_SEED={seed}"))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn restart_of_overlayd_opens_nothing_and_keeps_allowed_connections() {
    with_policies(|shared, scene| {
        let ([first, second, third], one) = (&scene.who, &scene.one);
        let from_one = |addresses: &[IpAddr], port| ways("one", &one.network, addresses, port);
        // On a node, `who` would answer a pod's datagram from another address than the one that was asked.
        let (mut servers, node) = (Servers::default(), shared.underlay("n2")?);
        servers.listen(shared.network("n2")?, &node, &[POD_PORT])?;
        let own_node = from_one(&node, POD_PORT);
        let closed =
            [scene.to_one(second), scene.to_service(third), from_one(&first.addresses, POD_PORT), own_node].concat();
        let check = |open: &[Way], closed: &[Way]| ensure_none(&servers.differences(&probes(open, closed), MAX_WAIT)?);
        check(&closed, &[]).context("without a policy")?;
        label(shared, &path(first), json!("client"))?;
        let mut policy = admit(&[role("client")]);
        policy["spec"]["policyTypes"] = json!(["Ingress", "Egress"]);
        store::create(&shared.cluster.api(), &policy)?;
        let open = [scene.to_one(first), scene.to_service(first)].concat();
        eventually("the policy to be active", || check(&open, &closed))?;
        let saved = std::fs::read_to_string(shared.cluster.lab().host("n2")?.path("/var/lib/overlay/kubernetes.json"))?;
        ensure!(saved.contains("\"egress\""), "the policy is active, and not saved");
        let mut kept = connect(&open)?;
        kept.iter_mut().try_for_each(|connection| connection.ask().map(drop))?;
        let old = overlayd_pod(&shared.cluster, "n2")?;
        std::thread::scope(|scope| {
            let restart = scope.spawn(|| {
                kill_container(&shared.cluster, &old, "overlayd")?;
                eventually("overlayd to run again", || {
                    ensure!(overlayd_pod(&shared.cluster, "n2")?.processes["overlayd"] != old.processes["overlayd"]);
                    Ok(())
                })?;
                wait_for_policies(&shared.cluster, &open, &[])
            });
            while !restart.is_finished() {
                check(&[], &closed).context("during the restart")?;
            }
            restart.join().unwrap()
        })?;
        kept.iter_mut().try_for_each(|connection| connection.ask().map(drop)).context("an allowed connection")?;
        check(&open, &closed)?;
        wait_healthy(&shared.cluster)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn services_and_node_ports_lead_only_admitted_clients_to_the_pod() {
    with_policies(|shared, scene| {
        let (api, [first, second, third]) = (shared.cluster.api(), &scene.who);
        let both = |pod: &Pod| [scene.to_one(pod), scene.to_service(pod)].concat();
        let through = |node, port| node_port(shared, node, port);
        let (local, by_n1) = (through("n2", LOCAL_PORT)?, through("n1", CLUSTER_PORT)?);
        let by_others = [through("n2", CLUSTER_PORT)?, through("n3", CLUSTER_PORT)?].concat();
        wait_for_policies(&shared.cluster, &[&local[..], &by_n1, &by_others].concat(), &[])?;
        // With the policy Local the pod sees the client's address.
        label(shared, &path(first), json!("client"))?;
        store::create(&api, &admit(&[vec![role("client")], blocks(&shared.underlay(API_HOST)?)].concat()))?;
        let closed = [both(second), both(third), by_n1.clone(), by_others.clone()].concat();
        wait_for_policies(&shared.cluster, &[both(first), local.clone()].concat(), &closed)?;
        // With the policy Cluster it sees `.3` of the node that was asked.
        let ranges = shared.cluster.wait_registered("n1")?;
        let masks: Vec<_> = ranges.iter().filter_map(|range| range.parse::<Prefix>().ok()?.nth(3)).collect();
        label(shared, &path(second), json!("neighbour"))?;
        store::change(&api, &admit(&[vec![role("neighbour")], blocks(&masks)].concat()))?;
        wait_for_policies(
            &shared.cluster,
            &[both(second), by_n1].concat(),
            &[both(first), both(third), local, by_others].concat(),
        )
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trace_names_the_policy_and_its_rule() {
    with_policies(|shared, scene| {
        let [first, second, _] = &scene.who;
        label(shared, &path(second), json!("client"))?;
        let mut policy = admit(&[]);
        policy["spec"]["ingress"] = json!([{ "from": [role("nobody")] }, { "from": [role("client")] }]);
        store::create(&shared.cluster.api(), &policy)?;
        wait_for_policies(&shared.cluster, &scene.to_one(second), &scene.to_one(first))?;
        for (client, words) in [(second, "default/one, ingress rule 2 allows"), (first, "default/one isolates")] {
            let from = format!("default/{}", client.name);
            let output = shared.cluster.lab().ctl("n2", &["trace", &from, "pod/default/one", "--port", "8080"])?;
            ensure!(String::from_utf8_lossy(&output.stdout).contains(&format!("NetworkPolicy {words}")), "{output:?}");
            let watch = format!("overlayctl flow watch --once --hosts n2 --namespace default --from {from} --to one");
            eventually("the flow to be watched", || {
                let output = shared.cluster.host(API_HOST).command(&Vec::from_iter(watch.split(' ')))?.output()?;
                let lines = String::from_utf8_lossy(&output.stdout);
                ensure!(
                    lines.contains("-> default/one (") && lines.contains(&format!("NetworkPolicy {words}")),
                    "{output:?}"
                );
                Ok(())
            })?;
        }
        Ok(())
    });
}

/// The pods of the fixture, and the ClusterIPs of `one`.
struct Scene {
    who: [Pod; 3],
    one: Pod,
    service: Vec<IpAddr>,
}

impl Scene {
    fn to_one(&self, from: &Pod) -> Vec<Way> {
        ways(&format!("the pod on {}", from.node), &from.network, &self.one.addresses, POD_PORT)
    }

    fn to_service(&self, from: &Pod) -> Vec<Way> {
        ways(&format!("the pod on {}", from.node), &from.network, &self.service, SERVICE_PORT)
    }
}

fn connect(ways: &[Way]) -> Result<Vec<Connection>> {
    ways.iter().map(|way| Connection::open(&way.network, way.to)).collect()
}

fn node_port(shared: &Fixture, node: &str, port: u16) -> Result<Vec<Way>> {
    Ok(ways("outside", shared.network(API_HOST)?, &shared.underlay(node)?, port))
}

fn from_node(shared: &Fixture, node: &str, to: &Pod) -> Result<Vec<Way>> {
    Ok(ways(node, shared.network(node)?, &to.addresses, POD_PORT))
}

/// Runs a test in its turn. Then it removes all policies and the label `role`, and waits until the pods are open again.
fn with_policies(test: impl FnOnce(&Fixture, &Scene) -> Result<()>) {
    in_turn(|shared| {
        let [one] = shared.pods("app=one")?;
        let scene = Scene { who: shared.who()?, one, service: shared.service("one")? };
        let outcome = test(shared, &scene);
        let clean = || {
            store::delete_all(&shared.cluster.api())?;
            let mut labelled = scene.who.iter().map(path).chain([DEFAULT_NAMESPACE.to_owned()]);
            labelled.try_for_each(|path| label(shared, &path, Value::Null))?;
            let to_who = scene.who.iter().flat_map(|to| ways("one", &scene.one.network, &to.addresses, POD_PORT));
            let all: Vec<_> = to_who.chain(scene.who.iter().flat_map(|from| scene.to_one(from))).collect();
            wait_for_policies(&shared.cluster, &all, &[])
        };
        let cleaned = clean();
        outcome.and(cleaned)
    });
}

/// A policy that admits these peers to the pod `one`.
fn admit(peers: &[Value]) -> Value {
    let ports = ["TCP", "UDP"].map(|protocol| json!({ "protocol": protocol, "port": POD_PORT }));
    let spec = json!({ "podSelector": selector("app", "one"), "ingress": [{ "from": peers, "ports": ports }] });
    network_policy("default", "one", spec)
}

fn role(value: &str) -> Value {
    json!({ "podSelector": selector("role", value) })
}

fn selector(key: &str, value: &str) -> Value {
    json!({ "matchLabels": { key: value } })
}

fn blocks(addresses: &[IpAddr]) -> Vec<Value> {
    let block = |it: &IpAddr| json!({ "ipBlock": { "cidr": format!("{it}/{}", Prefix::host(*it).len()) } });
    addresses.iter().map(block).collect()
}

/// Sets the label `role` of an object. Null removes it.
fn label(shared: &Fixture, path: &str, role: Value) -> Result<()> {
    shared.cluster.api().patch(path, &json!({ "metadata": { "labels": { "role": role } } })).map(drop)
}

fn path(pod: &Pod) -> String {
    format!("{PODS}/{}", pod.name)
}

fn ensure_none(differences: &[String]) -> Result<()> {
    let first = &differences[..differences.len().min(30)];
    ensure!(first.is_empty(), "{} differences:\n{}", differences.len(), first.join("\n"));
    Ok(())
}
