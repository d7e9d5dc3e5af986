//! Kubernetes' objects as the model reads them: field by field as in the API reference, with nothing converted.
//!
//! The parts of a policy reject unknown fields, so a misspelt field in the generator cannot go unnoticed.

use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::IpAddr;

pub(super) type Labels = BTreeMap<String, String>;

#[derive(Debug, Deserialize)]
pub(super) struct Metadata {
    pub(super) name: String,
    #[serde(default)]
    pub(super) namespace: String,
    #[serde(default)]
    pub(super) labels: Labels,
    #[serde(default)]
    pub(super) annotations: Labels,
}

#[derive(Debug, Deserialize)]
pub(super) struct Namespace {
    pub(super) metadata: Metadata,
}

#[derive(Debug, Deserialize)]
pub(super) struct Object<Spec, Status = ()> {
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
    #[serde(default)]
    pub(super) status: Status,
}

pub(super) type Pod = Object<PodSpec, PodStatus>;
pub(super) type Node = Object<NodeSpec, NodeStatus>;
pub(super) type NetworkPolicy = Object<PolicySpec>;
pub(super) type ClusterPolicy = Object<ClusterSpec>;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodSpec {
    pub(super) node_name: String,
    pub(super) containers: Vec<Container>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Container {
    #[serde(default)]
    pub(super) ports: Vec<ContainerPort>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ContainerPort {
    pub(super) name: Option<String>,
    pub(super) container_port: u16,
    #[serde(default)]
    pub(super) protocol: Protocol,
}

/// The protocol of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
    /// An echo request. No policy can name it.
    #[serde(skip)]
    Icmp,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct PodStatus {
    #[serde(rename = "podIPs")]
    pub(super) addresses: Vec<PodAddress>,
}

#[derive(Debug, Deserialize)]
pub(super) struct PodAddress {
    pub(super) ip: IpAddr,
}

#[derive(Debug, Deserialize)]
pub(super) struct NodeSpec {
    #[serde(rename = "podCIDRs")]
    pub(super) pod_ranges: Vec<Cidr>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct NodeStatus {
    pub(super) addresses: Vec<NodeAddress>,
}

/// An IP address or a host name.
#[derive(Debug, Deserialize)]
pub(super) struct NodeAddress {
    pub(super) address: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Selector {
    pub(super) match_labels: Labels,
    pub(super) match_expressions: Vec<Expression>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Expression {
    pub(super) key: String,
    pub(super) operator: Operator,
    #[serde(default)]
    pub(super) values: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(super) enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct PolicySpec {
    pub(super) pod_selector: Selector,
    pub(super) policy_types: Vec<Direction>,
    pub(super) ingress: Vec<Rule>,
    pub(super) egress: Vec<Rule>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Rule {
    #[serde(rename = "from", alias = "to")]
    pub(super) peers: Vec<Peer>,
    pub(super) ports: Vec<Port>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Peer {
    pub(super) pod_selector: Option<Selector>,
    pub(super) namespace_selector: Option<Selector>,
    pub(super) ip_block: Option<Block>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Block {
    pub(super) cidr: Cidr,
    #[serde(default)]
    pub(super) except: Vec<Cidr>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Port {
    #[serde(default)]
    pub(super) protocol: Protocol,
    pub(super) port: Option<NumberOrName>,
    pub(super) end_port: Option<u16>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum NumberOrName {
    Number(u16),
    Name(String),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClusterSpec {
    pub(super) tier: Tier,
    pub(super) priority: u16,
    pub(super) subject: ClusterPeer,
    #[serde(default)]
    pub(super) ingress: Vec<ClusterRule>,
    #[serde(default)]
    pub(super) egress: Vec<ClusterRule>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Tier {
    Admin,
    Baseline,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClusterRule {
    #[serde(rename = "name")]
    _name: Option<String>,
    pub(super) action: Action,
    #[serde(rename = "from", alias = "to")]
    pub(super) peers: Vec<ClusterPeer>,
    pub(super) protocols: Option<Vec<ClusterProtocol>>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) enum Action {
    Accept,
    Deny,
    Pass,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub(super) enum ClusterPeer {
    Namespaces(Selector),
    Pods {
        #[serde(default)]
        namespace_selector: Selector,
        pod_selector: Selector,
    },
    Nodes(Selector),
    Networks(Vec<Cidr>),
    DomainNames(Vec<String>),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub(super) enum ClusterProtocol {
    Tcp { destination_port: ClusterPort },
    Udp { destination_port: ClusterPort },
    Sctp { destination_port: ClusterPort },
    DestinationNamedPort(String),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) enum ClusterPort {
    Number(u16),
    Range { start: u16, end: u16 },
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Cidr {
    pub(super) address: IpAddr,
    pub(super) length: u32,
}

impl TryFrom<String> for Cidr {
    type Error = String;

    fn try_from(text: String) -> Result<Cidr, String> {
        let parts = text.split_once('/');
        let cidr = parts
            .and_then(|(address, length)| Some(Cidr { address: address.parse().ok()?, length: length.parse().ok()? }));
        cidr.ok_or_else(|| format!("{text} is not a CIDR"))
    }
}
