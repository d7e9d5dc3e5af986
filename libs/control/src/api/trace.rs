//! The path of one packet: every decision on both hosts, in order.

use std::net::IpAddr;

use overlay_wire::policy::RequestCheck;
use serde::{Deserialize, Serialize};

use super::network::KubernetesNames;

/// The step at which a connection to a service in the mesh goes to the proxy of its client's host.
pub const MESH_STEP: &str = "mesh";
/// The step at which the destination's host leads a connection through its proxy, because rules are about its requests.
pub const REQUESTS_STEP: &str = "requests";

/// The packet to trace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceRequest {
    /// The source: an address, a container of this host, a host, or a pod or Service as `NAMESPACE/NAME`.
    pub from: String,
    /// The destination.
    pub to: String,
    /// The protocol number; absent: an echo request of the addresses' family.
    pub protocol: Option<u8>,
    /// The source port of TCP, UDP and SCTP.
    pub source_port: u16,
    /// The destination port of TCP, UDP and SCTP.
    pub port: u16,
    /// Its length in bytes; 0: the minimum.
    pub size: u16,
    /// Whether it may be fragmented.
    pub may_fragment: bool,
    /// Whether to also send the packet, if it is an echo request.
    pub send: bool,
}

/// How a step ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TraceOutcome {
    /// The packet goes on.
    Pass,
    /// The filter forbids it.
    Denied,
    /// No host owns the destination.
    NoRoute,
    /// The path is down.
    PathDown,
    /// It is too big.
    TooBig,
    /// Its source may not be used from there.
    AntiSpoof,
    /// It is dropped for another reason.
    Dropped,
}

/// One step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceStep {
    /// The host that decides.
    pub host: String,
    /// The step's name.
    pub step: String,
    /// The step's outcome.
    pub outcome: TraceOutcome,
    /// The step's result.
    pub text: String,
    /// The change that would permit the packet, if this step refuses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permit: Option<String>,
}

/// The path of a packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// A description of the packet.
    pub packet: String,
    /// Source address.
    pub from: IpAddr,
    /// Destination address.
    pub to: IpAddr,
    /// The protocol number.
    pub protocol: u8,
    /// Source port, or 0.
    pub source_port: u16,
    /// Destination port, or 0.
    pub port: u16,
    /// Every step that is known, in order; the last one decides.
    pub steps: Vec<TraceStep>,
    /// The overall outcome.
    pub outcome: TraceOutcome,
    /// Why a part is missing, where a host could not be asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// A note about the real packet, if one was sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<String>,
    /// A capture filter for the flow, if its packets carry other addresses than these two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// The rules by which the destination's host judges the requests of this connection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<RequestCheck>,
    /// The host that receives it, if it passes and its destination is a host's own address or a public one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receiver: Option<TraceReceiver>,
    /// The namespace of the source, if it is a container with several links. Its routes may choose another address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_namespace: Option<String>,
    /// The pods and the Service at its ends.
    #[serde(flatten)]
    pub names: KubernetesNames,
}

/// A host that receives a packet itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceReceiver {
    /// Its name.
    pub host: String,
    /// The source that it sees.
    pub source: IpAddr,
    /// Whether the port is that of its HTTP proxy.
    pub is_proxy: bool,
}
