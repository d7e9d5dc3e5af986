//! Host plumbing: addresses, rules, routes, nft tables and kernel settings that let container packets reach the daemon.
//!
//! Everything installed here is ours and is recognised by the tables, the route protocol number, the rule priorities, the
//! interface group and the nft table name of [`PlumbingConfig`]; nothing else on the host is touched. A reconcile reads
//! the kernel's state, compares it with the desired state and repairs the difference, so it may run at any time and after
//! any crash. A stop leaves everything in place, and the next start adopts it; `leave` and `plumbing remove` clear the host.

#![deny(unsafe_code)]

pub mod attachment;
pub mod desired;
pub mod endpoint;
mod error;
mod fail_closed;
pub mod firewall;
mod flannel;
pub mod foreign_rules;
pub mod host_networks;
pub mod interfaces;
pub mod ipam;
mod ipam_owner;
pub mod kube_proxy;
pub mod lease;
mod map_changes;
mod names;
mod netfilter;
mod netlink;
pub mod network_store;
pub mod nft;
mod other_bridges;
pub mod other_links;
mod plumber;
pub mod ports;
pub mod protected;
mod remembered;
pub mod reservations;
mod service;
pub mod sysctl;
pub mod tables;
mod tcp_sockets;
mod unchecked;
pub mod uplinks;
mod watch;

#[cfg(test)]
extern crate self as overlay_plumbing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use overlay_wire::Prefix;
use overlay_wire::gossip::NetworkOptions;

pub use error::{PlumbingError, TeardownErrors};
pub use plumber::{Plumber, ReconcileOutcome};
pub use service::{DesiredState, HostBoundary, PlumbingHandle, PlumbingStartMode, start, start_with_services};

/// The routing tables that belong to the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoutingTables {
    /// Table L: local containers, and `unreachable` for the rest of the own prefixes.
    pub local: u32,
    /// Table O: everything the overlay reaches.
    pub overlay: u32,
    /// Table E: the default route of everything a container sends.
    pub egress: u32,
}

/// Whether the kernel's connection tracking skips our own underlay datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnderlayTracking {
    /// Own datagrams are not tracked: cheaper, and a full conntrack table cannot stop the overlay.
    Skip,
    /// Own datagrams are tracked: for hosts whose firewall admits replies only.
    Track,
}

/// Whether packets from containers to the outside take the host's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MasqueradeMode {
    /// They leave with the address of the outgoing interface.
    On,
    /// Only those of this host's containers do.
    OwnOnly,
    /// They leave with the container's address; the network behind must route it back.
    Off,
}

/// The exceptions to the separation of the overlay from the host's other networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BorderExceptions {
    /// Outside sources that may send to the overlay's addresses.
    pub trusted_sources: Vec<Prefix>,
    /// Interfaces whose packets may do so. A name may end in `*`.
    pub trusted_interfaces: Vec<String>,
    /// Destinations that see the addresses of containers, and may reply to them.
    pub unmasqueraded: Vec<Prefix>,
}

/// The plumbing's settings, fixed for the life of the daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlumbingConfig {
    /// The TUN device, made by the device module before the first reconcile.
    pub interface: String,
    /// The second device of the daemon, by which GRE and IPIP packets leave.
    pub encapsulator: String,
    /// MTU of the TUN device and of every veth, in bytes.
    pub mtu: u32,
    /// Transmit queue length of the TUN device, in packets.
    pub txqueuelen: u32,
    /// Host addresses on the TUN device, at most one per family; also the containers' gateway.
    pub host_addresses: Vec<IpAddr>,
    /// Prefixes whose addresses are given to local containers.
    pub own_prefixes: Vec<Prefix>,
    /// Prefixes that belong to the overlay as a whole.
    pub pool: Vec<Prefix>,
    /// The routing tables.
    pub tables: RoutingTables,
    /// Priority of the first rule; the others follow within the next 21.
    pub rule_priority: u32,
    /// Route protocol number (rtproto) that marks our rules and routes.
    pub route_protocol: u8,
    /// Mark bit of packets sent by containers.
    pub mark_container: u32,
    /// Mark bit of the daemon's own underlay sockets.
    pub mark_socket: u32,
    /// Interface group of the host ends of container veths.
    pub group: u32,
    /// Name of the nft tables (`inet NAME`, `arp NAME`, `inet NAME-host` and others with a suffix).
    pub nft_table: String,
    /// Masquerade of own prefixes towards the outside.
    pub masquerade: MasqueradeMode,
    /// The paths between the overlay and the outside that are open.
    pub border: BorderExceptions,
    /// Whether the host is a Kubernetes node.
    pub is_node: bool,
    /// Whether iptables' `FORWARD` chain is opened for the overlay if it drops its packets.
    pub opens_forward_chain: bool,
    /// Tracking of our own underlay datagrams while no other firewall needs it.
    pub underlay_tracking: UnderlayTracking,
    /// UDP port of the underlay.
    pub listen_port: u16,
    /// Directory of leases and of recorded old sysctl values.
    pub state_dir: PathBuf,
}

/// The routing inputs that change while the daemon runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LearnedRoutes {
    /// Prefixes owned by other members or foreign peers.
    pub remote: Vec<Prefix>,
    /// Underlay addresses of peers that lie inside those prefixes; the host goes on reaching them directly.
    pub underlay: Vec<IpAddr>,
    /// Underlay addresses of members among the destinations without masquerading.
    pub unmasqueraded_members: Vec<IpAddr>,
    /// Prefixes behind this host that it announces to the others; never routed into the overlay here.
    pub announced: Vec<Prefix>,
    /// The addresses of this host's devices, and the networks of foreign peers that it announces.
    pub spokes: Vec<Prefix>,
    /// The networks that the cluster has agreed on.
    pub networks: BTreeMap<String, NetworkOptions>,
    /// The ranges of virtual addresses, while there are any.
    pub virtuals: Vec<Prefix>,
    /// The ranges among them that this host translates for other hosts too, as a gateway of a Kubernetes cluster.
    pub translated: Vec<Prefix>,
    /// The rules for edge addresses; `None` if the cluster has none.
    pub edge: Option<Arc<tables::edge::EdgeRules>>,
    /// The external ports of services; `None` on a host that is not a node and has no public addresses.
    pub external_ports: Option<Arc<tables::external_ports::ExternalPorts>>,
    /// While a Kubernetes cluster moves over from flannel, the parts of the pool that are still flannel's.
    pub unmoved: Option<Vec<Prefix>>,
}
