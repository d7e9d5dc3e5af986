//! The description of a Kubernetes cluster, and the names and addresses that every one has.

use serde::{Deserialize, Serialize};

/// The administrator's machine, which also runs etcd. It is not a node. In a cluster without control plane nodes it runs the control plane.
pub const API_HOST: &str = "api";
/// A plain host on the same underlay, for a machine outside the cluster.
pub const OUTSIDE_HOST: &str = "out";
/// The ranges that nodes get their podCIDRs from.
pub const POD_RANGES: [&str; 2] = ["10.244.0.0/16", "fd00:10:244::/56"];
/// The ranges of ClusterIPs.
pub const SERVICE_RANGES: [&str; 2] = ["10.96.0.0/12", "fd00:10:96::/112"];
/// The ClusterIP of the Service `kube-dns`.
pub const DNS_ADDRESS: &str = "10.96.0.10";
/// The namespace of our pods.
pub const NAMESPACE: &str = "overlay-system";

/// A cluster to be made.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Spec {
    /// How many nodes it has. They are named n1, n2, …, and node N has the addresses 192.0.2.N and 2001:db8::N.
    pub nodes: usize,
    /// How many of the first nodes run the control plane. kubeadm makes such a cluster, on containerd 2. With 0, the control plane is
    /// apart, as a hosted one is, and the nodes have Debian 12's containerd.
    pub control_planes: usize,
    /// The address families of pods and Services.
    pub families: Families,
    /// How kube-proxy runs on the nodes at first.
    pub kube_proxy: KubeProxy,
}

/// Three nodes in both families, without kube-proxy, made by kubeadm with the control plane on n1.
pub const KUBEADM: Spec =
    Spec { nodes: 3, control_planes: 1, families: Families::DualStack, kube_proxy: KubeProxy::None };

/// The address families of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Families {
    /// IPv4 only.
    Ipv4,
    /// IPv4 and IPv6.
    DualStack,
}

/// The mode of kube-proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KubeProxy {
    /// It does not run.
    None,
    /// It writes iptables rules.
    Iptables,
    /// It writes nftables rules.
    Nftables,
}

impl Spec {
    /// The names of the nodes.
    pub fn node_names(&self) -> Vec<String> {
        (1..=self.nodes).map(|number| format!("n{number}")).collect()
    }

    /// The IPv4 value, and in a dual-stack cluster the IPv6 one after a comma.
    pub(super) fn per_family(&self, [v4, v6]: [&str; 2]) -> String {
        match self.families {
            Families::Ipv4 => v4.to_owned(),
            Families::DualStack => format!("{v4},{v6}"),
        }
    }
}
