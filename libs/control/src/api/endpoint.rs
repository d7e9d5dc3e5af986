//! Attaching a container in two steps.
//!
//! The daemon has no right to enter other namespaces and its caller has no place in the host's plumbing. So the daemon
//! makes the link pair and the host side ([`super::Request::EndpointPrepare`]), the caller (root, short-lived) moves the other
//! end into the namespace and configures it, then says so ([`super::Request::EndpointCommit`]). A lease neither committed
//! nor aborted is undone by the daemon.

use std::net::IpAddr;
use std::time::Duration;

use overlay_wire::Prefix;
use overlay_wire::gossip::{LabelSet, WeakLabels};
use serde::{Deserialize, Serialize};

/// The owner prefix of CNI networks.
pub const CNI_OWNER: &str = "cni/";
/// The owner prefix of everything that is created for Docker.
pub const DOCKER_OWNER: &str = "docker/";
/// The owner prefix of podman's netavark networks.
pub const PODMAN_OWNER: &str = "podman/";
/// The longest that a Kubernetes node waits for the labels of a pod before attaching it.
pub const MAX_POD_WAIT: Duration = Duration::from_secs(10);

/// The alias of the host's end of an endpoint's link. It identifies the link as ours without asking the daemon.
#[must_use]
pub fn link_alias(endpoint: &str, interface: &str) -> String {
    format!("{endpoint} {interface}")
}

/// The start of the container's id in the name of an endpoint that the plugin for CNI or podman made: `ID-INTERFACE-HASH`.
#[must_use]
pub fn cni_container<'a>(endpoint: &'a str, interface: &str) -> Option<&'a str> {
    let (rest, _) = endpoint.rsplit_once('-').filter(|(_, hash)| hash.len() == 32)?;
    rest.strip_suffix(interface)?.strip_suffix('-')
}

/// A request to attach a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EndpointRequest {
    /// The endpoint's name, unique on the host.
    pub name: String,
    /// The interface's name inside the container.
    pub interface: String,
    /// The namespace as the caller named it, for display and for cleaning up.
    pub netns: String,
    /// The requested addresses; empty: the daemon chooses one per family.
    pub addresses: Vec<IpAddr>,
    /// Whether the daemon also chooses an address of a family that `addresses` leaves out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub every_family: bool,
    /// The owner, as `cni/NETWORK`. A plugin finds its own endpoints by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The settings of an engine that gives each of its networks its own gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineNetwork>,
    /// The network to join; absent: the network `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Its labels, which rules of the policy may name.
    #[serde(default, skip_serializing_if = "LabelSet::is_empty")]
    pub labels: LabelSet,
    /// Its labels that only `deny` and `reject` rules match, such as its image's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weak_labels: Option<WeakLabels>,
    /// Whether more labels follow in a [`LabelChange`]. Until then the labels count as unknown, which differs from having
    /// none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub labels_awaited: bool,
    /// The UID of its Kubernetes pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_uid: Option<String>,
    /// How long a Kubernetes node may wait for the pod's labels before it refuses, in milliseconds; absent: one second. It waits
    /// for [`MAX_POD_WAIT`] at most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_wait_ms: Option<u64>,
}

/// Labels to set on and remove from an endpoint. Afterwards its labels count as known, even if none changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelChange {
    /// The endpoint.
    pub endpoint: String,
    /// Labels to set or overwrite.
    #[serde(default)]
    pub set: LabelSet,
    /// Keys to remove.
    #[serde(default)]
    pub remove: Vec<String>,
    /// Its new weak labels. If absent, it loses only those whose keys are set or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weak_labels: Option<WeakLabels>,
}

/// Properties of an engine's network that an endpoint gets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineNetwork {
    /// Gateways, held addresses of this host: the host answers for them on the endpoint's link. Empty: the usual ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// A smaller MTU than the host's, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Whether the endpoint reaches the overlay only.
    #[serde(default)]
    pub internal: bool,
}

/// The settings that the caller must apply in the namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointLease {
    /// Names the lease in commit and abort.
    pub lease: u64,
    /// The endpoint's name.
    pub name: String,
    /// The end of the link pair that stays on the host.
    pub host_interface: String,
    /// The end to be moved, as it is named in the host's namespace.
    pub peer_interface: String,
    /// The name that end gets inside the container.
    pub interface: String,
    /// Addresses, each with a host prefix (/32 or /128).
    pub addresses: Vec<IpAddr>,
    /// One gateway per family in use: reached on the link, then the default route.
    pub gateways: Vec<IpAddr>,
    /// The network it is in; absent: the network `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Prefixes reached on the link without the gateway: neighbours on the same bridge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub on_link: Vec<Prefix>,
    /// The MTU of the interface, in bytes.
    pub mtu: u16,
    /// The daemon's UDP port. Containers cannot send to it, so a client that has it as its source port gets no answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved_port: Option<u16>,
    /// How long the daemon waits for commit or abort, in milliseconds.
    pub expires_ms: u64,
}

/// The attachment state of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EndpointState {
    /// The host side exists, but the caller has not committed.
    Prepared,
    /// Attached.
    Attached,
    /// Attached once; its link is gone.
    Gone,
}

/// One container on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointInfo {
    /// The endpoint's name.
    pub name: String,
    /// Its attachment state.
    pub state: EndpointState,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// The host's end of its link.
    pub host_interface: String,
    /// The interface's name inside.
    pub interface: String,
    /// The namespace as the caller named it.
    pub netns: String,
    /// The owner given in the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The network it is in; absent: the network `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Its labels.
    #[serde(default, skip_serializing_if = "LabelSet::is_empty")]
    pub labels: LabelSet,
    /// Its labels that only `deny` and `reject` rules match; absent if no engine has reported any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weak_labels: Option<WeakLabels>,
    /// The names that it was given: the container's name, then aliases and the short id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
}
