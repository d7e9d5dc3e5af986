//! Random policies on a real cluster, compared with the model by sending packets.
//!
//! Six pods stay, and each round gives them, their namespaces and the nodes new labels and replaces all policies. A round is judged
//! once. Before that, two markers prove that its writes are active, since each watch delivers its changes in order:
//!
//! - The last ClusterNetworkPolicy opens a new port between the pods and to the nodes, but only where pods, namespaces and nodes
//!   have this round's label.
//! - The last NetworkPolicy opens the same port of the pods of `who`, which no random policy selects.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Api, Kubernetes, Pod};
use overlay_netns_harness::netns;
use overlay_netns_harness::timing::MAX_WAIT;
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::generator::{Generator, KEYS, NAMESPACES};
use super::model::{Model, Objects, Protocol, Traffic};
use super::probe::{Probe, Servers};
use super::store::{self, cluster_policy, network_policy};
use crate::figures::{Bound, Figure, Run};
use crate::kubernetes::client::unbound_socket;
use crate::kubernetes::load::Way;
use crate::kubernetes::objects::{cluster_ips, pod};
use crate::kubernetes::site::{self, THREE_NODES, eventually, start_who};
use crate::lab_name;

const PORTS: [u16; 4] = [80, 256, 4096, 65_535];
/// The port of a Service is its target port minus this, so a policy that is asked before the translation shows.
const SERVICE_OFFSET: u16 = 7;
/// The namespace and node of each pod. Pods share both, either or neither.
const PLACES: [(usize, &str); 6] = [(0, "n1"), (0, "n1"), (0, "n2"), (1, "n2"), (1, "n3"), (2, "n3")];
/// The first and the last port of the markers.
const MARKER_PORTS: (u16, u16) = (20_000, 29_999);
/// The label with the number of the round.
const ROUND: &str = "round";
const TIMEOUT: Duration = Duration::from_secs(180);

pub(in crate::kubernetes) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("kmodel"), THREE_NODES, run.binaries.clone())?;
    let mut stage = Stage::new(&cluster, start_who(&cluster)?, run.seed)?;
    let (rounds, mut all) = (run.count(200, 3), Tally::default());
    for _ in 0..rounds {
        let tally = stage.play()?;
        tally.differences.iter().take(20).for_each(|difference| eprintln!("{difference}"));
        all.add(tally);
    }
    cluster.check_logs();
    let share = |count: usize| 100.0 * count as f64 / (all.allowed + all.denied) as f64;
    Ok(vec![
        Figure::new("random clusters", rounds as f64, "clusters", Bound::None),
        Figure::new("connections tried", (all.allowed + all.denied) as f64, "connections", Bound::None),
        Figure::new("allowed by the model", share(all.allowed), "%", Bound::AtLeast(10.0)),
        Figure::new("denied by the model", share(all.denied), "%", Bound::AtLeast(10.0)),
        Figure::new("differences", all.differences.len() as f64, "connections", Bound::AtMost(0.0)),
    ])
}

/// The results of some rounds.
#[derive(Debug, Default)]
pub struct Tally {
    /// How many of the connections the model allows.
    pub allowed: usize,
    /// How many it denies.
    pub denied: usize,
    /// The connections that ended otherwise. The first of each round also lists its objects.
    pub differences: Vec<String>,
}

impl Tally {
    /// Adds more rounds.
    pub fn add(&mut self, other: Tally) {
        self.allowed += other.allowed;
        self.denied += other.denied;
        self.differences.extend(other.differences);
    }
}

/// A pod, a node or the machine outside.
#[derive(Debug)]
struct Actor {
    name: String,
    network: String,
    addresses: Vec<IpAddr>,
    /// The ClusterIPs that lead to a pod.
    services: Vec<IpAddr>,
}

/// The pods that stay, and the sockets that answer in them, on the nodes and outside.
#[derive(Debug)]
pub struct Stage {
    api: Api,
    generator: Generator,
    pods: Vec<Actor>,
    nodes: Vec<Actor>,
    /// The nodes again, with the addresses from which they call pods.
    calling_nodes: Vec<Actor>,
    outside: Actor,
    who: Vec<Actor>,
    servers: Servers,
    policies: Vec<Value>,
    round: u16,
}

impl Stage {
    /// Starts the pods in a cluster of three nodes, and waits until every connection works. `who` has a pod on each node.
    pub fn new(cluster: &Kubernetes, who: Vec<Pod>, seed: u64) -> Result<Stage> {
        let (api, mut generator) = (cluster.api(), Generator::new(seed));
        generator.ports = PORTS.to_vec();
        store::install_cluster_policies(&api)?;
        let pods = start_pods(cluster, &mut generator)?;
        let host = |name: &str| {
            let host = cluster.lab().host(name)?;
            let addresses = vec![host.underlay_v4().into(), host.underlay_v6().into()];
            Ok(Actor {
                name: name.to_owned(),
                network: host.view().namespace().to_owned(),
                addresses,
                services: Vec::new(),
            })
        };
        let nodes: Vec<Actor> = cluster.spec().node_names().iter().map(|name| host(name)).collect::<Result<_>>()?;
        let calling_nodes = nodes.iter().map(|node| node.towards(&pods[0])).collect::<Result<Vec<_>>>()?;
        let (outside, mut servers) = (host(API_HOST)?, Servers::default());
        for actor in pods.iter().chain(&nodes).chain([&outside]) {
            servers.listen(&actor.network, &actor.addresses, &PORTS)?;
            generator.addresses.extend(&actor.addresses);
        }
        generator.addresses.extend(&calling_nodes[0].addresses);
        let who = who.into_iter().map(Actor::from).collect();
        let stage =
            Stage { api, generator, pods, nodes, calling_nodes, outside, who, servers, policies: Vec::new(), round: 0 };
        stage
            .servers
            .wait_until_passed(stage.probes(&Model::new(&Objects::default())?), TIMEOUT)
            .context("without policies")?;
        stage.close_markers()?;
        Ok(stage)
    }

    /// Makes the next random cluster and tries every connection once.
    pub fn play(&mut self) -> Result<Tally> {
        self.round += 1;
        self.policies.iter().try_for_each(|policy| store::delete(&self.api, policy))?;
        self.policies = self.generator.policies();
        self.policies.iter_mut().for_each(confine);
        let mut objects = self.relabel()?;
        self.policies.iter().try_for_each(|policy| store::create(&self.api, policy))?;
        self.markers().iter().try_for_each(|marker| store::change(&self.api, marker))?;
        let (servers, markers) = self.marker_probes(true)?;
        servers.wait_until_passed(markers, TIMEOUT).with_context(|| format!("the markers of round {}", self.round))?;

        objects.policies.clone_from(&self.policies);
        let probes = self.probes(&Model::new(&objects)?);
        let differences = self.servers.differences(&probes, MAX_WAIT)?;
        let mut differences: Vec<_> = differences.iter().map(|it| format!("round {}: {it}", self.round)).collect();
        if let Some(first) = differences.first_mut() {
            let labelled = objects.namespaces.iter().chain(&objects.nodes).chain(&objects.pods);
            let labelled = labelled.map(|it| {
                json!([it["metadata"]["name"], it["metadata"]["labels"], it["spec"]["containers"][0]["ports"]])
            });
            first.extend(labelled.chain(objects.policies).map(|object| format!("\n    {object}")));
        }
        let allowed = probes.iter().filter(|probe| probe.passes).count();
        Ok(Tally { allowed, denied: probes.len() - allowed, differences })
    }

    /// Deletes the pods with their namespaces, and the labels of the nodes. Policies are left to the caller.
    pub fn remove(self) -> Result<()> {
        let labels: Value = KEYS.into_iter().chain([ROUND]).map(|key| (key, Value::Null)).collect();
        for node in &self.nodes {
            self.api.patch(&format!("/api/v1/nodes/{}", node.name), &json!({ "metadata": { "labels": labels } }))?;
        }
        NAMESPACES.iter().try_for_each(|name| self.api.delete(&format!("/api/v1/namespaces/{name}")))
    }

    /// Gives everything new labels, and returns the objects as the API server has them then.
    fn relabel(&mut self) -> Result<Objects> {
        let mut relabel = |path: String| {
            let random = self.generator.labels();
            // Null removes a label.
            let mut labels: Value = KEYS.into_iter().map(|key| (key, random[key].clone())).collect();
            labels[ROUND] = json!(self.round.to_string());
            self.api.patch(&path, &json!({ "metadata": { "labels": labels } }))
        };
        let mut objects = Objects::default();
        for name in NAMESPACES {
            objects.namespaces.push(relabel(format!("/api/v1/namespaces/{name}"))?);
        }
        for node in &self.nodes {
            objects.nodes.push(relabel(format!("/api/v1/nodes/{}", node.name))?);
        }
        for (pod, (namespace, _)) in self.pods.iter().zip(PLACES) {
            objects.pods.push(relabel(format!("/api/v1/namespaces/{}/pods/{}", NAMESPACES[namespace], pod.name))?);
        }
        Ok(objects)
    }

    /// Every connection from a pod, directly and through Services, and from a node to a pod.
    fn probes(&self, model: &Model) -> Vec<Probe> {
        let to_pods = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].map(|it| PORTS.map(|port| (it, port))).concat();
        // Masquerading SCTP needs a part of the kernel that the machine may lack.
        let to_others = &to_pods[..2 * PORTS.len()];
        let mut all = Vec::new();
        for (index, from) in self.pods.iter().enumerate() {
            for (_, to) in self.pods.iter().enumerate().filter(|(other, _)| *other != index) {
                all.extend(from.probes(to, &to_pods, model));
            }
            all.extend(self.nodes.iter().chain([&self.outside]).flat_map(|to| from.probes(to, to_others, model)));
        }
        for from in &self.calling_nodes {
            all.extend(self.pods.iter().flat_map(|to| from.probes(to, &to_pods, model)));
        }
        all
    }

    /// Creates the markers, and waits until their ports are closed. This is the control for [`Stage::markers`].
    fn close_markers(&self) -> Result<()> {
        let everywhere = json!([{ "networks": ["0.0.0.0/0", "::/0"] }]);
        let ports =
            json!([{ "udp": { "destinationPort": { "range": { "start": MARKER_PORTS.0, "end": MARKER_PORTS.1 } } } }]);
        let closed = json!({
            "tier": "Admin",
            "priority": 1,
            "subject": { "namespaces": { "matchLabels": { "stage": "" } } },
            "ingress": [{ "action": "Deny", "from": [{ "namespaces": {} }], "protocols": ports }],
            "egress": [{ "action": "Deny", "to": everywhere, "protocols": ports }],
        });
        store::create(&self.api, &cluster_policy("markers-closed", closed))?;
        let [of_cluster, mut of_namespace] = self.markers();
        of_namespace["spec"]["ingress"] = json!([]);
        [of_cluster, of_namespace].iter().try_for_each(|marker| store::create(&self.api, marker))?;
        let (servers, probes) = self.marker_probes(false)?;
        eventually("the ports of the markers to be closed", || {
            let differences = servers.differences(&probes, MAX_WAIT)?;
            ensure!(differences.is_empty(), "{}", differences.join("\n"));
            Ok(())
        })
    }

    fn markers(&self) -> [Value; 2] {
        let (port, current) =
            (MARKER_PORTS.0 + self.round, json!({ "matchLabels": { ROUND: self.round.to_string() } }));
        let pods = json!({ "pods": { "namespaceSelector": current, "podSelector": current } });
        // Agents watch all nodes only while a rule selects some, and the marker must not keep that watch open.
        let nodes = if self.policies.iter().any(|policy| policy.to_string().contains("\"nodes\"")) {
            json!({ "nodes": current })
        } else {
            let addresses = self.nodes.iter().flat_map(|node| &node.addresses);
            json!({ "networks": addresses.map(|it| format!("{it}/{}", if it.is_ipv4() { 32 } else { 128 })).collect::<Vec<_>>() })
        };
        let ports = json!([{ "udp": { "destinationPort": { "number": port } } }]);
        let of_cluster = json!({
            "tier": "Admin",
            "priority": 0,
            "subject": pods,
            "ingress": [{ "action": "Accept", "from": [pods], "protocols": ports }],
            "egress": [{ "action": "Accept", "to": [pods, nodes], "protocols": ports }],
        });
        let of_namespace = json!({
            "podSelector": { "matchLabels": { "app": "who" } },
            "ingress": [{ "ports": [{ "protocol": "UDP", "port": port }] }],
        });
        [cluster_policy("marker", of_cluster), network_policy("default", "marker", of_namespace)]
    }

    fn marker_probes(&self, passes: bool) -> Result<(Servers, Vec<Probe>)> {
        let (port, mut servers) = (MARKER_PORTS.0 + self.round, Servers::default());
        for actor in self.pods.iter().chain(&self.nodes).chain(&self.who) {
            servers.listen(&actor.network, &actor.addresses, &[port])?;
        }
        let from_pods = self.pods.iter().flat_map(|from| self.pods.iter().chain(&self.nodes).map(move |to| (from, to)));
        let pairs = from_pods
            .filter(|(from, to)| from.name != to.name)
            .chain(self.who.iter().zip(self.who.iter().cycle().skip(1)));
        let ways = pairs.flat_map(|(from, to)| to.addresses.iter().map(move |address| from.way(*address, port)));
        Ok((servers, ways.map(|way| Probe { way, protocol: Protocol::Udp, passes }).collect()))
    }
}

impl Actor {
    fn probes(&self, to: &Actor, traffic: &[Traffic], model: &Model) -> Vec<Probe> {
        let mut all = Vec::new();
        for (family, (source, destination)) in self.addresses.iter().zip(&to.addresses).enumerate() {
            for (&(protocol, port), verdicts) in traffic.iter().zip(model.judge(*source, *destination, traffic)) {
                let passes = verdicts.iter().all(|verdict| verdict.allows);
                let service = to.services.get(family).filter(|_| protocol != Protocol::Sctp);
                let through_service = service.map(|address| self.way(*address, port - SERVICE_OFFSET));
                let ways = through_service.into_iter().chain([self.way(*destination, port)]);
                all.extend(ways.map(|way| Probe { way, protocol, passes }));
            }
        }
        all
    }

    fn way(&self, address: IpAddr, port: u16) -> Way {
        Way { client: self.name.clone(), network: self.network.clone(), to: SocketAddr::new(address, port) }
    }

    /// This actor with the source addresses that its kernel chooses for another.
    fn towards(&self, other: &Actor) -> Result<Actor> {
        let source = |address: &IpAddr| {
            let socket = unbound_socket((*address, 1).into())?;
            socket.connect((*address, 1))?;
            Ok(socket.local_addr()?.ip())
        };
        let addresses = netns::within(&self.network, || other.addresses.iter().map(source).collect())?;
        Ok(Actor { name: self.name.clone(), network: self.network.clone(), addresses, services: Vec::new() })
    }
}

impl From<Pod> for Actor {
    fn from(pod: Pod) -> Actor {
        Actor { name: pod.name, network: pod.network, addresses: pod.addresses, services: Vec::new() }
    }
}

fn start_pods(cluster: &Kubernetes, generator: &mut Generator) -> Result<Vec<Actor>> {
    let api = cluster.api();
    for name in NAMESPACES {
        api.create("/api/v1/namespaces", &json!({ "metadata": { "name": name, "labels": { "stage": "" } } }))?;
    }
    let port = |protocol: &str, port: u16| json!({ "name": format!("{}-{port}", protocol.to_lowercase()), "protocol": protocol, "port": port - SERVICE_OFFSET, "targetPort": port });
    let ports = ["TCP", "UDP"].map(|protocol| PORTS.map(|number| port(protocol, number))).concat();
    let mut started = Vec::new();
    for (number, (namespace, node)) in PLACES.into_iter().enumerate() {
        let (name, path) = (format!("p{number}"), format!("/api/v1/namespaces/{}", NAMESPACES[namespace]));
        let mut pod = pod(&name, node);
        pod["spec"]["containers"][0]["ports"] = generator.container_ports();
        eventually("the namespace to admit pods", || api.create(&format!("{path}/pods"), &pod))?;
        let spec = json!({ "selector": { "app": name }, "ipFamilyPolicy": "RequireDualStack", "ports": ports });
        let service =
            api.create(&format!("{path}/services"), &json!({ "metadata": { "name": name }, "spec": spec }))?;
        started.push((NAMESPACES[namespace], name, cluster_ips(&service)));
    }
    let wait = |(namespace, name, services)| {
        Ok(Actor { services, ..cluster.wait_for_pods(namespace, &format!("app={name}"), 1)?.remove(0).into() })
    };
    started.into_iter().map(wait).collect()
}

/// Narrows the subject of a ClusterNetworkPolicy to the namespaces of the stage.
fn confine(policy: &mut Value) {
    let Some(subject) = policy["spec"].get_mut("subject") else { return };
    let namespaces = if subject["pods"].is_object() {
        &mut subject["pods"]["namespaceSelector"]
    } else {
        &mut subject["namespaces"]
    };
    namespaces["matchLabels"]["stage"] = json!("");
}
