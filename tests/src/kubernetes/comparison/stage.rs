//! One scenario in one cluster: its objects and rules, and what its connections meet there.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{self, API_HOST, Kubernetes};
use overlay_netns_harness::netns;
use overlay_wire::Prefix;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::scenario::{
    Address, Backend, Client, Diversion, Exposure, FAMILIES, Family, NODES, Probe, Scenario, Service, Target,
};
use crate::kubernetes::client::{Answer, Connection, ask, ask_udp_here};
use crate::kubernetes::objects::{
    Condition, POD_PORT, PODS, SERVICE_PORT, SERVICES, create_service, pod, set_endpoints, set_slice,
};

/// The attempts after which one of two backends is missed once in 500 times. Such a probe is repeated.
const ATTEMPTS: usize = 10;
/// The probes that wait for an answer at once.
const THREADS: usize = 24;

/// The client's address as a backend sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Seen {
    Client,
    /// Any address of a node, which the client may be itself.
    Node(usize),
    Other(IpAddr),
}

/// The backends that answer a probe, each with what it sees.
pub(super) type Outcome = BTreeSet<(Backend, Seen)>;

pub(super) struct Stage<'a> {
    pub(super) cluster: &'a Kubernetes,
    pub(super) scenario: &'a Scenario,
    pods: Vec<kubernetes::Pod>,
    cluster_ips: Vec<Vec<IpAddr>>,
    /// The ClusterIPs of a plain Service that is made after all others.
    last: Vec<IpAddr>,
    /// The podCIDRs, each with its node.
    subnets: Vec<(Prefix, usize)>,
}

impl<'a> Stage<'a> {
    /// Replaces the objects and rules of an earlier scenario with those of this one.
    pub(super) fn set(cluster: &'a Kubernetes, scenario: &'a Scenario) -> Result<Self> {
        let mut stage = Self {
            cluster,
            scenario,
            pods: Vec::new(),
            cluster_ips: Vec::new(),
            last: Vec::new(),
            subnets: Vec::new(),
        };
        cluster.kubectl(&["delete", "pods,services", "--selector=!provider"])?;

        for (number, node) in NODES.into_iter().enumerate() {
            cluster.host(node).run(&["nft", &stage.rules()])?;
            for subnet in cluster.wait_registered(node)? {
                stage.subnets.push((subnet.parse()?, number));
            }
        }
        stage.create_pods()?;
        for (number, service) in scenario.services.iter().enumerate() {
            let addresses = stage.create_service(&format!("s{}-{number}", scenario.seed), service)?;
            stage.cluster_ips.push(addresses);
        }
        let name = format!("last-{}", scenario.seed);
        stage.last = create_service(&cluster.api(), &name, json!({}))?;
        set_endpoints(&cluster.api(), &name, &[(&stage.pods[3], Condition::Ready)])?;
        Ok(stage)
    }

    /// Ensures that both nodes serve the last Service, and so all that came before it.
    pub(super) fn ensure_settled(&self) -> Result<()> {
        ensure!(self.last.len() == FAMILIES.len(), "the cluster lacks a family");
        for pod in &self.pods[..NODES.len()] {
            self.last.iter().try_for_each(|address| ask(&pod.network, (*address, SERVICE_PORT)).map(drop))?;
        }
        Ok(())
    }

    fn rules(&self) -> String {
        let mut script = String::new();
        for (family, name) in [(Family::V4, "ip"), (Family::V6, "ip6")] {
            let mut rules = String::new();
            for (port, diversion) in &self.scenario.diversions {
                let action = match (diversion, family) {
                    (Diversion::ToNode(node), _) => {
                        format!("dnat to {}", SocketAddr::new(Address::OfNode(*node).of(family), POD_PORT))
                    }
                    (Diversion::ToLoopback, Family::V4) => format!("dnat to 127.0.0.11:{POD_PORT}"),
                    _ => format!("redirect to :{POD_PORT}"),
                };
                rules += &format!("{name} daddr {} tcp dport {port} {action}; ", Address::Nowhere.of(family));
            }

            let chain = |hook| format!("chain {hook} {{ type nat hook {hook} priority -100; {rules}}};");
            let table = format!("table {name} divert");
            script += &format!("{table}; delete {table}; {table} {{ {} {} }}; ", chain("prerouting"), chain("output"));
        }
        script
    }

    fn create_pods(&mut self) -> Result<()> {
        let label = format!("seed-{}", self.scenario.seed);
        for (number, wanted) in self.scenario.pods.iter().enumerate() {
            let host_ip = wanted.has_host_ip.then(|| Address::OfNode(wanted.node).of(Family::V4));
            let mut ports = Vec::new();
            for (port, protocol) in wanted.host_ports.iter().flat_map(|port| [(port, "TCP"), (port, "UDP")]) {
                ports.push(
                    json!({ "containerPort": POD_PORT, "hostPort": port, "hostIP": host_ip, "protocol": protocol }),
                );
            }

            let mut object = pod(&format!("p{number}"), NODES[wanted.node]);
            object["metadata"]["labels"]["app"] = json!(label);
            object["spec"]["containers"][0]["ports"] = json!(ports);
            self.cluster.api().create(PODS, &object)?;
        }

        self.pods = self.cluster.wait_for_pods("default", &format!("app={label}"), self.scenario.pods.len())?;
        self.pods.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(())
    }

    fn create_service(&self, name: &str, service: &Service) -> Result<Vec<IpAddr>> {
        let api = self.cluster.api();
        let policy = |is_local| if is_local { "Local" } else { "Cluster" };
        let node_port = service.has_node_port().then_some(service.node_port);
        let port = |protocol: &str| json!({ "name": protocol.to_lowercase(), "protocol": protocol, "port": service.port, "nodePort": node_port });

        let mut spec =
            json!({ "ports": [port("TCP"), port("UDP")], "internalTrafficPolicy": policy(service.is_internal_local) });
        match service.exposure {
            Exposure::ClusterIp => {}
            Exposure::NodePort => spec["type"] = json!("NodePort"),
            Exposure::ExternalIp(address) => spec["externalIPs"] = json!(FAMILIES.map(|family| address.of(family))),
            Exposure::LoadBalancer { admits, .. } => {
                spec["type"] = json!("LoadBalancer");
                spec["loadBalancerSourceRanges"] = json!(admits);
            }
        }
        if service.exposure != Exposure::ClusterIp {
            spec["externalTrafficPolicy"] = json!(policy(service.is_external_local));
        }
        let addresses = create_service(&api, name, spec)?;

        if let Exposure::LoadBalancer { address, .. } = service.exposure {
            let ingress = FAMILIES.map(|family| json!({ "ip": address.of(family) }));
            api.patch(
                &format!("{SERVICES}/{name}/status"),
                &json!({ "status": { "loadBalancer": { "ingress": ingress } } }),
            )?;
        }
        for (family, kind) in [(Family::V4, "IPv4"), (Family::V6, "IPv6")] {
            let endpoints = service.backends().map(|backend| self.endpoint(service, backend, family));
            set_slice(&api, name, kind, &endpoints.collect())?;
        }
        Ok(addresses)
    }

    fn endpoint(&self, service: &Service, backend: Backend, family: Family) -> Value {
        let (address, node) = match backend {
            Backend::Pod(pod) => (self.pods[pod].addresses[family as usize], self.scenario.pods[pod].node),
            Backend::Node(node) => (Address::OfNode(node).of(family), node),
        };
        let is_ready = service.ready.contains(&backend);
        let conditions = json!({ "ready": is_ready, "serving": true, "terminating": !is_ready });
        json!({ "addresses": [address], "nodeName": NODES[node], "conditions": conditions })
    }

    pub(super) fn source(&self, probe: &Probe) -> Result<IpAddr> {
        let outside = self.cluster.lab().host(API_HOST)?;
        Ok(match (probe.client, probe.family) {
            (Client::Pod(pod), family) => self.pods[pod].addresses[family as usize],
            (Client::Node(node), family) => Address::OfNode(node).of(family),
            (Client::Outside, Family::V4) => outside.underlay_v4().into(),
            (Client::Outside, Family::V6) => outside.underlay_v6().into(),
        })
    }

    pub(super) fn destination(&self, probe: &Probe) -> SocketAddr {
        match probe.target {
            Target::ClusterIp(number) => {
                SocketAddr::new(self.cluster_ips[number][probe.family as usize], self.scenario.services[number].port)
            }
            Target::At(address, port) => SocketAddr::new(address.of(probe.family), port),
        }
    }

    /// Makes the connections of these probes. One that has no answer in this time counts as refused.
    pub(super) fn observe(&self, probes: &[Probe], timeout: Duration) -> Result<Vec<Outcome>> {
        std::thread::scope(|scope| {
            let observe_all =
                |chunk: &[Probe]| Result::<Vec<_>>::from_iter(chunk.iter().map(|it| self.observe_one(it, timeout)));
            let chunks = probes.chunks(probes.len().div_ceil(THREADS).max(1));
            let threads: Vec<_> = chunks.map(|chunk| scope.spawn(move || observe_all(chunk))).collect();

            let mut outcomes = Vec::new();
            for thread in threads {
                outcomes.extend(thread.join().ok().context("a client has panicked")??);
            }
            Ok(outcomes)
        })
    }

    fn observe_one(&self, probe: &Probe, timeout: Duration) -> Result<Outcome> {
        let network = match probe.client {
            Client::Pod(pod) => self.pods[pod].network.clone(),
            Client::Node(node) => self.cluster.lab().host(NODES[node])?.view().namespace().to_owned(),
            Client::Outside => self.cluster.lab().host(API_HOST)?.view().namespace().to_owned(),
        };
        let to = self.destination(probe);
        let has_choice = self.scenario.service_at(probe.target).is_some_and(|service| service.ready.len() > 1);

        let attempt =
            || if probe.is_udp { ask_udp_here(to, timeout) } else { Connection::open_here(to, timeout)?.ask() };
        let attempts = if has_choice { ATTEMPTS } else { 1 };
        let answers: Vec<Answer> =
            netns::within(&network, || Ok((0..attempts).map_while(|_| attempt().ok()).collect()))?;
        answers.iter().map(|answer| Ok((backend_named(&answer.pod)?, self.classify(probe, answer.client)?))).collect()
    }

    pub(super) fn classify(&self, probe: &Probe, address: IpAddr) -> Result<Seen> {
        let is_pod = self.pods.iter().any(|pod| pod.addresses.contains(&address));
        let of_underlay = (0..NODES.len()).find(|node| Address::OfNode(*node).of(probe.family) == address);
        let of_subnet =
            self.subnets.iter().find(|(subnet, _)| subnet.contains(address) && !is_pod).map(|(_, node)| *node);
        Ok(match of_underlay.or(of_subnet) {
            Some(node) => Seen::Node(node),
            None if address == self.source(probe)? => Seen::Client,
            None => Seen::Other(address),
        })
    }
}

/// The backend with a host name such as `p0` or `n1`.
pub(super) fn backend_named(name: &str) -> Result<Backend> {
    match NODES.iter().position(|node| *node == name) {
        Some(node) => Ok(Backend::Node(node)),
        None => Ok(Backend::Pod(name.trim_start_matches('p').parse().with_context(|| format!("{name} has answered"))?)),
    }
}
