//! A cluster with the pods and Services that most tests ask.
//!
//! | object | what it is |
//! | --- | --- |
//! | DaemonSet and Service `who` | a pod on each node, with a host port and all three kinds of probes |
//! | DaemonSet `host` | a pod in the network of each node |
//! | Services `headless` and `sticky` | the pods of `who`, without a ClusterIP and with session affinity |
//! | pod and Service `one` | a single pod on n2, behind [`CLUSTER_PORT`] |
//! | Service `one-local` | the same pod behind [`LOCAL_PORT`], of type LoadBalancer |
//! | Service `one-near` | the same pod behind [`NEAR_PORT`] |
//!
//! [`API_HOST`] is not a member, so it plays the client and the server outside the cluster.

use anyhow::{Context as _, Result};
use overlay_netns_harness::kubernetes::{API_HOST, Kubernetes, Pod, who_program};
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};

use super::client::ask_both;
use super::load::Way;
use super::objects::{
    DAEMON_SETS, POD_PORT, PODS, SERVICE_PORT, create_service, node_port_spec, pod, pod_template, workload,
};
use super::site::{eventually, service_addresses, wait_connected};

/// The host port of the pods of `who`.
pub const HOST_PORT: u16 = 18080;
/// The port of the pods of `host`.
pub const HOST_NETWORK_PORT: u16 = 9090;
/// The NodePort of `one`, with both traffic policies `Cluster`.
pub const CLUSTER_PORT: u16 = 30080;
/// The NodePort of `one-local`, with `externalTrafficPolicy: Local`.
pub const LOCAL_PORT: u16 = 30081;
/// The NodePort of `one-near`, with `internalTrafficPolicy: Local`.
pub const NEAR_PORT: u16 = 30082;

/// A cluster of three nodes with these objects.
#[derive(Debug)]
pub struct Fixture {
    /// The cluster.
    pub cluster: Kubernetes,
}

impl Fixture {
    /// Creates the objects in a cluster whose network is being installed, and waits until the pods reach each other.
    pub fn new(cluster: Kubernetes) -> Result<Fixture> {
        let api = cluster.api();
        api.create(DAEMON_SETS, &workload(&who_template()))?;
        api.create(DAEMON_SETS, &workload(&host_template()))?;
        api.create(PODS, &pod("one", "n2"))?;
        let local = json!({ "type": "LoadBalancer", "externalTrafficPolicy": "Local" });
        for (name, app, mut spec) in [
            ("who", "who", json!({})),
            ("headless", "who", json!({ "clusterIP": "None" })),
            ("sticky", "who", json!({ "sessionAffinity": "ClientIP" })),
            ("one", "one", node_port_spec(CLUSTER_PORT, json!({}))),
            ("one-local", "one", node_port_spec(LOCAL_PORT, local)),
            ("one-near", "one", node_port_spec(NEAR_PORT, json!({ "internalTrafficPolicy": "Local" }))),
        ] {
            spec["selector"] = json!({ "app": app });
            create_service(&api, name, spec)?;
        }
        cluster.host(API_HOST).start("who", &[&who_program()?.to_string_lossy()])?;
        cluster.wait_ready()?;
        wait_connected(&cluster).with_context(|| cluster.describe())?;
        Ok(Fixture { cluster })
    }

    /// The pods of `who` on n1, n2 and n3.
    pub fn who(&self) -> Result<[Pod; 3]> {
        self.pods("app=who")
    }

    /// The pod of `who` on a node.
    pub fn who_on(&self, node: &str) -> Result<Pod> {
        self.who()?.into_iter().find(|pod| pod.node == node).with_context(|| format!("there is no node {node}"))
    }

    /// The ready pods with these labels in the namespace `default`, once there are N.
    pub fn pods<const N: usize>(&self, labels: &str) -> Result<[Pod; N]> {
        self.cluster.wait_for_pods("default", labels, N)?.try_into().ok().context("another number of pods")
    }

    /// The network namespace of a host.
    pub fn network(&self, host: &str) -> Result<&str> {
        Ok(self.cluster.lab().host(host)?.view().namespace())
    }

    /// The underlay addresses of a host.
    pub fn underlay(&self, host: &str) -> Result<[IpAddr; 2]> {
        let host = self.cluster.lab().host(host)?;
        Ok([host.underlay_v4().into(), host.underlay_v6().into()])
    }

    /// The ClusterIPs of a Service.
    pub fn service(&self, name: &str) -> Result<Vec<IpAddr>> {
        service_addresses(&self.cluster, name)
    }

    /// Runs kubectl with the words of one line.
    pub fn kubectl(&self, line: &str) -> Result<String> {
        self.cluster.kubectl(&line.split(' ').collect::<Vec<_>>())
    }

    /// Runs overlayctl on a host with the words of one line.
    pub fn overlayctl(&self, host: &str, line: &str) -> Result<String> {
        self.cluster.lab().ctl_ok(host, &line.split(' ').collect::<Vec<_>>())
    }

    /// The ways to the pod `one` through its ClusterIP, from n2 and one other node and from their pods.
    pub fn cluster_ip_ways(&self, other: &str) -> Result<Vec<Way>> {
        let (addresses, mut all) = (self.service("one")?, Vec::new());
        for node in [other, "n2"] {
            all.extend(ways(&format!("a pod of {node}"), &self.who_on(node)?.network, &addresses, SERVICE_PORT));
            all.extend(ways(node, self.network(node)?, &addresses, SERVICE_PORT));
        }
        Ok(all)
    }

    /// The ways to the pod `one` through NodePorts of n2 and one other node: from outside, from that node and from its pod.
    pub fn node_port_ways(&self, other: &str) -> Result<Vec<Way>> {
        let (outside, pod) = (self.network(API_HOST)?, self.who_on(other)?);
        let of_pod = format!("a pod of {other}");
        let mut all = Vec::new();
        for (client, network, node, port) in [
            ("outside", outside, other, CLUSTER_PORT),
            ("outside", outside, "n2", CLUSTER_PORT),
            ("outside", outside, "n2", LOCAL_PORT),
            (other, self.network(other)?, other, CLUSTER_PORT),
            (&of_pod, &pod.network, other, CLUSTER_PORT),
            (&of_pod, &pod.network, "n2", CLUSTER_PORT),
        ] {
            all.extend(ways(client, network, &self.underlay(node)?, port));
        }
        Ok(all)
    }

    /// Both kinds of ways, once each of them works.
    pub fn working_ways(&self, other: &str) -> Result<Vec<Way>> {
        let all = [self.cluster_ip_ways(other)?, self.node_port_ways(other)?].concat();
        wait_for_ways(&all)?;
        Ok(all)
    }
}

/// The ways from one client to a port of these addresses.
pub fn ways(client: &str, network: &str, addresses: &[IpAddr], port: u16) -> Vec<Way> {
    let way = |address: &IpAddr| Way {
        client: client.to_owned(),
        network: network.to_owned(),
        to: SocketAddr::new(*address, port),
    };
    addresses.iter().map(way).collect()
}

/// Waits until each way is answered over TCP and UDP.
pub fn wait_for_ways(ways: &[Way]) -> Result<()> {
    ways.iter().try_for_each(|way| eventually(&format!("an answer {way}"), || ask_both(&way.network, way.to)).map(drop))
}

fn who_template() -> Value {
    let mut template = pod_template("who");
    let container = &mut template["spec"]["containers"][0];
    let port = |protocol: &str| json!({ "containerPort": POD_PORT, "hostPort": HOST_PORT, "protocol": protocol });
    container["ports"] = json!([port("TCP"), port("UDP")]);
    container["startupProbe"] = json!({ "exec": { "command": ["true"] }, "periodSeconds": 1, "timeoutSeconds": 20 });
    container["readinessProbe"] =
        json!({ "httpGet": { "path": "/healthz", "port": POD_PORT }, "periodSeconds": 1, "timeoutSeconds": 10 });
    container["livenessProbe"] = json!({ "tcpSocket": { "port": POD_PORT }, "periodSeconds": 2, "timeoutSeconds": 10 });
    template
}

fn host_template() -> Value {
    let mut template = pod_template("host");
    template["spec"]["hostNetwork"] = json!(true);
    template["spec"]["dnsPolicy"] = json!("ClusterFirstWithHostNet");
    template["spec"]["containers"][0]["command"] = json!(["who", HOST_NETWORK_PORT.to_string()]);
    template
}
