//! The traffic of a cluster that moves from flannel: the load during each step, and the checks after it.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{DNS_ADDRESS, Kubernetes, Pod};
use overlay_netns_harness::netns;
use serde_json::json;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use crate::kubernetes::client::{Connection, ask, ask_udp, unbound_socket};
use crate::kubernetes::load::{Outcome, under_load};
use crate::kubernetes::objects::{DAEMON_SETS, SERVICE_PORT, create_service, pod_template, workload};
use crate::kubernetes::rollout;
use crate::kubernetes::site::{answering_nodes, eventually};

/// A query for the address of `kubernetes.default.svc.cluster.local`.
const QUERY: &[u8] =
    b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x0akubernetes\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";
/// How long a resolver waits for an answer. It tries twice.
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
const DNS_PAUSE: Duration = Duration::from_millis(100);
/// Enough for many packets of full size, and far more than the other traffic of that moment.
const DOWNLOAD_BYTES: u64 = 1 << 20;

/// The Services of the workloads, and their clients' results so far.
#[derive(Debug)]
pub(super) struct Traffic<'a> {
    cluster: &'a Kubernetes,
    /// The ClusterIPs of `who`, which has a pod on every node.
    everywhere: Vec<IpAddr>,
    /// The ClusterIPs of a Deployment whose pods stop gracefully.
    rolling: Vec<IpAddr>,
    pub(super) requests: Outcome,
    pub(super) queries: Outcome,
}

impl<'a> Traffic<'a> {
    /// Starts the workloads.
    pub(super) fn start(cluster: &'a Kubernetes) -> Result<Self> {
        let mut template = pod_template("who");
        // Pods are also asked directly, at the port that the load has for Services.
        let mut direct = template["spec"]["containers"][0].clone();
        (direct["name"], direct["command"][1]) = (json!("direct"), json!(SERVICE_PORT.to_string()));
        template["spec"]["containers"].as_array_mut().context("a template has containers")?.push(direct);
        cluster.api().create(DAEMON_SETS, &workload(&template))?;
        let everywhere = create_service(&cluster.api(), "who", json!({ "selector": { "app": "who" } }))?;
        let rolling = rollout::deploy(cluster, 1)?;
        Ok(Self { cluster, everywhere, rolling, requests: Outcome::default(), queries: Outcome::default() })
    }

    /// Does some work while the pods of all nodes but `spared` ask each other, a Service and DNS.
    pub(super) fn during(&mut self, spared: Option<&str>, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let pods = self.pods()?;
        let clients: Vec<&Pod> = pods.iter().filter(|pod| Some(pod.node.as_str()) != spared).collect();
        let addresses = clients.iter().flat_map(|pod| &pod.addresses).chain(&self.rolling);
        let addresses: Vec<IpAddr> = addresses.copied().collect();
        let (queries, clients) = (&mut self.queries, &clients);
        let outcome = std::thread::scope(|scope| {
            // The sender is dropped when the work ends, in whatever way.
            let (_running, ended) = channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(DNS_PAUSE) == Err(RecvTimeoutError::Timeout) {
                    for pod in clients {
                        match resolve(pod) {
                            Ok(()) => queries.answered += 1,
                            Err(error) => queries.failures.push(format!("from {}: {error:#}", pod.node)),
                        }
                    }
                }
            });
            under_load(clients, &addresses, work)
        })?;
        self.requests.answered += outcome.answered;
        self.requests.failures.extend(outcome.failures.iter().map(|failure| format!("{spared:?}: {failure}")));
        self.requests.slowest = self.requests.slowest.max(outcome.slowest);
        Ok(())
    }

    /// Waits until every pod and node reaches every pod, directly and through a Service. Exactly the traffic with the nodes in
    /// `unmoved` must cross flannel's link.
    pub(super) fn check(&self, unmoved: &[&str]) -> Result<()> {
        self.cluster.wait_for_pods("kube-system", "k8s-app=kube-dns", 2)?;
        self.cluster.wait_for_pods("default", "app=rolling", 3)?;
        let check = || {
            let pods = self.pods()?;
            for from in &pods {
                self.check_from(from, &pods, unmoved).with_context(|| format!("from {}", from.node))?;
            }
            Ok(())
        };
        eventually("all pods to reach each other", check).with_context(|| self.cluster.describe())
    }

    fn check_from(&self, from: &Pod, pods: &[Pod], unmoved: &[&str]) -> Result<()> {
        let node = self.cluster.host(&from.node).path("/proc/1/ns/net")?.to_string_lossy().into_owned();
        for to in pods.iter().filter(|to| to.node != from.node) {
            for (own, address) in from.addresses.iter().zip(&to.addresses) {
                let at = (*address, SERVICE_PORT);
                for answer in [ask(&from.network, at)?, ask_udp(&from.network, at)?] {
                    ensure!(answer.client == *own, "{address} sees {} instead of {own}", answer.client);
                }
                ask(&node, at).context("from the node itself")?;
                let before = self.bytes_from_flannel(&from.node)?;
                Connection::open(&from.network, at)?.download(DOWNLOAD_BYTES)?;
                let has_crossed = self.bytes_from_flannel(&from.node)? - before >= DOWNLOAD_BYTES;
                let is_flannels = unmoved.contains(&from.node.as_str()) || unmoved.contains(&to.node.as_str());
                ensure!(has_crossed == is_flannels, "the answers of {address} crossed flannel: {has_crossed}");
            }
        }
        for (client, address) in
            [&from.network, &node].into_iter().flat_map(|it| self.everywhere.iter().map(move |to| (it, *to)))
        {
            let nodes = answering_nodes(client, address).with_context(|| format!("in {client}"))?;
            ensure!(nodes.len() == pods.len(), "{address} leads from {client} only to {nodes:?}");
        }
        resolve(from)
    }

    fn pods(&self) -> Result<Vec<Pod>> {
        self.cluster.wait_for_pods("default", "app=who", self.cluster.spec().nodes)
    }

    /// How many bytes a node has received on flannel's links.
    fn bytes_from_flannel(&self, node: &str) -> Result<u64> {
        let links = std::fs::read_to_string(self.cluster.host(node).path("/proc/1/net/dev")?)?;
        let flannels = links.lines().filter(|line| line.trim_start().starts_with("flannel"));
        Ok(flannels.filter_map(|line| line.split_once(':')?.1.split_whitespace().next()?.parse::<u64>().ok()).sum())
    }
}

/// Asks the cluster's DNS for a name, as a pod's resolver does.
fn resolve(pod: &Pod) -> Result<()> {
    let server = SocketAddr::new(DNS_ADDRESS.parse()?, 53);
    let attempt = || {
        let socket = netns::within(&pod.network, || unbound_socket(server))?;
        socket.connect(server)?;
        socket.set_read_timeout(Some(DNS_TIMEOUT))?;
        socket.send(QUERY)?;
        let mut answer = [0; 512];
        socket.recv(&mut answer).context("waiting for the answer of DNS")?;
        ensure!(answer[6..8] == [0, 1], "DNS answered without an address");
        Ok(())
    };
    attempt().or_else(|_| attempt())
}
