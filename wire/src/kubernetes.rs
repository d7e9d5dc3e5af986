//! overlayd's view of a Kubernetes cluster: the tables that `overlay-kubernetes` makes from the API's objects, and the
//! certificate labels that mark nodes and gateways.
//!
//! Objects are keyed `NAMESPACE/NAME`. The types are JSON on the control socket and in the state directory, so fields are
//! only ever added, with a default.

pub mod policy;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Prefix;
pub use crate::edge::TrafficPolicy;
use crate::edge::{AddressRange, EgressSpec};
use crate::packet::protocol;

/// The certificate label of a member that is a node. Its value is derived from the UID of the Node object.
pub const NODE_LABEL: &str = "k8s-node";
/// The certificate label of a gateway: a node that translates Service addresses for members outside the cluster. Its value
/// is the cluster's DNS domain, and the certificate's grants include the Service ranges.
pub const GATEWAY_LABEL: &str = "k8s-gateway";
/// The certificate label of a gateway that holds the address of the cluster's DNS Service, if there is one.
pub const DNS_LABEL: &str = "k8s-dns";

/// Cluster-wide settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The ranges that ClusterIPs come from.
    pub service_ranges: Vec<Prefix>,
    /// NodePorts are served at those addresses of this node that lie in these ranges.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_port_ranges: Vec<Prefix>,
    /// While the cluster moves over from flannel, the podCIDRs of the nodes that have not moved yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmoved: Option<Vec<Prefix>>,
    /// The ranges of all AddressPools. Nodes announce the addresses of load balancers that lie in them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub balancer_ranges: Vec<AddressRange>,
    /// Whether this node is labelled to announce no load balancer's address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_excluded: bool,
    /// The addresses of this node that tunnels should use: those of its annotation, or else its InternalIPs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub underlay: Vec<IpAddr>,
    /// The EgressAddresses, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub egress: BTreeMap<String, PodEgress>,
    /// The chart's settings for the mesh's proxies, as the text of a definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_settings: Option<String>,
}

/// An EgressAddress: pods, and how they leave the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodEgress {
    /// The pods that it chooses.
    pub pods: policy::PodSet,
    /// How they leave. Its gateways are the overlay's names of nodes. If it fails [`EgressSpec::check`], they get no gateway.
    pub exit: EgressSpec,
}

/// The protocol of a Service's port. The overlay's own services have no SCTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceProtocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl ServiceProtocol {
    /// All three.
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// The IP protocol number.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => protocol::TCP,
            Self::Udp => protocol::UDP,
            Self::Sctp => protocol::SCTP,
        }
    }

    /// Its name in lower case.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// A port of a Service, or the port of an EndpointSlice that it leads to. The two are matched by name and protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesPort {
    /// Its name; empty for the only port of a Service.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its protocol.
    pub protocol: ServiceProtocol,
    /// Its number.
    pub port: u16,
}

/// A Service that has a ClusterIP.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Its ClusterIPs, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// Its ports.
    pub ports: Vec<KubernetesPort>,
    /// For how many seconds a client keeps its endpoint; absent without session affinity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity_s: Option<u32>,
    /// Its `internalTrafficPolicy`.
    #[serde(default)]
    pub internal_traffic: TrafficPolicy,
    /// How clients outside the cluster reach it; absent if they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<Box<ExternalAccess>>,
}

/// A Service's entry points for clients outside the cluster. Each leads to the ClusterIP of its family.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAccess {
    /// Its NodePorts, matched with the Service's ports by name and protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_ports: Vec<KubernetesPort>,
    /// Its `externalIPs`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The addresses of load balancers that deliver packets with that address as their destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub balancer_addresses: Vec<IpAddr>,
    /// The clients that may use `balancer_addresses`; absent if all may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancer_sources: Option<Vec<Prefix>>,
    /// Its `externalTrafficPolicy`.
    #[serde(default)]
    pub traffic: TrafficPolicy,
}

/// Whether an endpoint gets new connections. TCP connections and SCTP associations that exist stay in every state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointState {
    /// It is ready.
    Ready,
    /// It is terminating and still serving, so it gets new connections while no endpoint is ready.
    Terminating,
    /// It gets none.
    NotReady,
}

/// An endpoint's topology hint, seen from the node that has the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopologyHint {
    /// It is meant for this node, or for this node's zone.
    Here,
    /// It is meant only for others.
    Elsewhere,
}

/// An endpoint's topology hints, which Kubernetes writes for a Service with a `trafficDistribution`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyHints {
    /// From `forNodes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<TopologyHint>,
    /// From `forZones`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<TopologyHint>,
}

impl TopologyHints {
    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// One address behind a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The address of a pod, a node or a machine elsewhere.
    pub address: IpAddr,
    /// Its conditions.
    pub state: EndpointState,
    /// Whether it is on the node that has this table.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_local: bool,
    /// The name of its pod, in the Service's namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// Its topology hints.
    #[serde(default, skip_serializing_if = "TopologyHints::is_empty")]
    pub hints: TopologyHints,
}

/// An EndpointSlice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointSlice {
    /// The key of its Service, which need not be in the tables.
    pub service: String,
    /// The ports that its endpoints listen on.
    pub ports: Vec<KubernetesPort>,
    /// Its endpoints.
    pub endpoints: Vec<Endpoint>,
}

/// The translated routes whose parent is one Service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshRoutes {
    /// The ports that they put into the mesh.
    pub ports: Vec<MeshPort>,
}

/// One TCP port of a Service in the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshPort {
    /// Its number.
    pub port: u16,
    /// The texts of its rules, by the namespace of the clients. An empty one stands for all others.
    pub plans: BTreeMap<String, String>,
    /// The pools that the rules name, each with the key of its Service and the name of the port there.
    pub pools: BTreeMap<String, (String, String)>,
}

/// Changes to the tables. An entry replaces the one with its key, and `None` removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableChanges {
    /// The cluster-wide settings, if they have changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterInfo>,
    /// Services.
    #[serde(default)]
    pub services: BTreeMap<String, Option<Service>>,
    /// EndpointSlices.
    #[serde(default)]
    pub slices: BTreeMap<String, Option<EndpointSlice>>,
    /// The routes of Services in the mesh, by the key of the Service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mesh: BTreeMap<String, Option<MeshRoutes>>,
    /// Network policies and what they select. A node enforces policies only if its whole tables had this part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<policy::PolicyChanges>,
}

/// The place of a message in the sequence that `overlay-kubernetes` sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncPosition {
    /// Chosen at random whenever the tables are sent whole.
    pub session: u64,
    /// 0 for the first chunk, and one more for each chunk or difference after it.
    pub number: u64,
}

/// The label of a pod's endpoint that holds the pod's namespace.
pub const POD_NAMESPACE_LABEL: &str = "K8S_POD_NAMESPACE";
/// The label of a pod's endpoint that holds [`pod_name_label`] of the pod's name.
pub const POD_NAME_LABEL: &str = "K8S_POD_NAME";

/// The pod that an endpoint's labels name, as `NAMESPACE/POD`.
#[must_use]
pub fn pod_of(labels: &BTreeMap<String, String>) -> Option<String> {
    Some(format!("{}/{}", labels.get(POD_NAMESPACE_LABEL)?, labels.get(POD_NAME_LABEL)?))
}

/// The label value for a pod's name. A name may have 253 characters and a label 63, so the middle of a longer name is
/// replaced by `_HASH_`. No pod has `_` in its name, so the result is never another pod's name.
#[must_use]
pub fn pod_name_label(name: &str) -> String {
    const HEAD: usize = 32;
    const TAIL: usize = 21;
    let is_long = name.len() > crate::policy::MAX_NAME_BYTES;
    match (name.get(..HEAD), name.get(name.len().saturating_sub(TAIL)..)) {
        (Some(head), Some(tail)) if is_long => {
            // FNV-1a.
            let hash =
                name.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
            format!("{head}_{hash:08x}_{tail}")
        }
        _ => name.to_owned(),
    }
}
