//! The status model: this host, and each peer with separate control and data states.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_config::PublicKey;
use overlay_wire::{Cipher, Encapsulation, HostId, Prefix};
use serde::{Deserialize, Serialize};

use super::error::Problem;
use crate::time::Timestamp;

/// The overall health of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OverallHealth {
    /// There are no problems.
    Healthy,
    /// Something is wrong; packets flow.
    Degraded,
    /// Packets do not flow.
    Unhealthy,
}

/// Whether gossip reaches a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ControlState {
    /// It answered the last probes.
    Up,
    /// It has missed probes but is not yet declared down.
    Suspect,
    /// It does not answer.
    Down,
    /// It was never heard of.
    Unknown,
    /// A foreign peer: there is no gossip with it.
    None,
}

/// Whether packets reach a peer.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataState {
    /// A packet came back from the peer lately.
    Up,
    /// Packets were sent and none came back.
    Down,
    /// Nothing has been sent lately, so nothing is known.
    #[default]
    Idle,
}

/// The kind of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerKind {
    /// A member of the cluster.
    Member,
    /// A peer that does not run this daemon.
    Foreign,
}

/// One peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's name.
    pub name: String,
    /// Member or foreign.
    pub kind: PeerKind,
    /// The host id of a member.
    pub id: Option<HostId>,
    /// The identity of a member, or the public key of a foreign WireGuard peer.
    pub public_key: Option<PublicKey>,
    /// Prefixes the peer owns.
    pub subnets: Vec<Prefix>,
    /// The encapsulation in use.
    pub encapsulation: Encapsulation,
    /// The cipher of packets to the peer: `chacha20-poly1305` or `aes-256-gcm`. GRE and IPIP have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cipher: Option<String>,
    /// The number of UDP ports from which packets to the peer leave at present. With WireGuard's own cipher, `None` stands for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_ports: Option<u8>,
    /// The number of busy lanes that send to the peer in a WireGuard session of their own; `None` if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lane_sessions: Option<usize>,
    /// Whether traffic from the peer is authenticated.
    pub authenticated: bool,
    /// The underlay address in use: `ADDRESS:PORT`, or an address for a plain peer. A relayed peer has none.
    pub endpoint: Option<String>,
    /// Every underlay address at which a member is tried, the one in use first.
    #[serde(default)]
    pub endpoints: Vec<String>,
    /// The member that relays its traffic, while there is no direct path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<String>,
    /// Whether its traffic leaves this host over TCP, to the peer or to its relay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub over_tcp: bool,
    /// Why it needs either, and what would give a direct path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_direct_path: Option<Problem>,
    /// Whether gossip reaches it.
    pub control: ControlState,
    /// Whether packets reach it and come back.
    pub data: DataState,
    /// Whether its packets arrive; it sends some every second. `up` while `data` is `down` means that only the outbound
    /// direction fails.
    #[serde(default)]
    pub arriving: DataState,
    /// The last round trip, in microseconds.
    pub rtt_us: Option<u64>,
    /// The loss rate of recent probes, in percent.
    pub loss_percent: Option<f64>,
    /// The time since a member that is down was last heard, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
    /// The time since the last WireGuard handshake, in milliseconds.
    pub handshake_age_ms: Option<u64>,
    /// Bytes sent to the peer, inner packets.
    pub tx_bytes: u64,
    /// Bytes received from the peer, inner packets.
    pub rx_bytes: u64,
    /// Packets sent to the peer.
    pub tx_packets: u64,
    /// Packets received from the peer.
    pub rx_packets: u64,
    /// The largest inner packet, in bytes.
    pub mtu: Option<u16>,
    /// The release that a member reports, in up to 32 printable ASCII characters; absent until it has been heard from.
    #[serde(default)]
    pub version: Option<String>,
    /// The abbreviated commit that a member was built from, where it says so.
    #[serde(default)]
    pub commit: Option<String>,
    /// Problems with this peer.
    pub problems: Vec<Problem>,
}

impl PeerStatus {
    /// Whether packets to it are sealed with AES-256-GCM.
    #[must_use]
    pub fn uses_aes(&self) -> bool {
        self.cipher.as_deref() == Some(Cipher::Aes256Gcm.name())
    }

    /// The encapsulation's name, or the cipher's where that is not WireGuard's own.
    #[must_use]
    pub fn carrier(&self) -> &'static str {
        if self.uses_aes() { Cipher::Aes256Gcm.name() } else { self.encapsulation.name() }
    }

    /// The path to it in a few words: its endpoint, `via h1`, or `tcp 192.0.2.1:443`.
    #[must_use]
    pub fn describe_path(&self) -> Option<String> {
        match (&self.relay, self.over_tcp) {
            (Some(relay), _) => Some(format!("via {relay}")),
            (None, true) => Some(self.endpoint.as_ref().map_or_else(|| "tcp".to_owned(), |at| format!("tcp {at}"))),
            (None, false) => self.endpoint.clone(),
        }
    }

    /// The release and the commit in one word, such as `0.1.0+772f268a1c`.
    #[must_use]
    pub fn software(&self) -> Option<String> {
        let version = self.version.as_ref()?;
        Some(self.commit.as_ref().map_or_else(|| version.clone(), |commit| format!("{version}+{commit}")))
    }
}

/// This host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostInfo {
    /// The host's name.
    pub name: String,
    /// Its host id.
    pub id: HostId,
    /// Its public identity.
    pub identity: PublicKey,
    /// The cluster's name.
    pub cluster: String,
    /// The host's addresses, also the containers' gateways.
    pub addresses: Vec<IpAddr>,
    /// Its own prefixes.
    pub prefixes: Vec<Prefix>,
    /// Prefixes behind it that it announces.
    pub announce: Vec<Prefix>,
    /// The TUN device.
    pub interface: String,
    /// The MTU of the TUN and of containers, in bytes.
    pub mtu: u16,
    /// The UDP port.
    pub listen_port: u16,
    /// The encapsulation asked for where a peer names none.
    pub encapsulation: Encapsulation,
    /// The containers attached.
    pub endpoints: u32,
}

/// How full the flow table is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowTableUsage {
    /// Flows tracked.
    pub count: u64,
    /// The capacity of the table.
    pub limit: u64,
}

/// The fast path: flows that the kernel carries after the daemon has allowed them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastPathStatus {
    /// Whether flows are offloaded to the kernel.
    pub enabled: bool,
    /// The reason why it is off, or why some usually eligible flows are not offloaded.
    pub reason: Option<String>,
    /// Flows in the kernel now.
    pub flows: u64,
    /// The most flows that the kernel can hold.
    pub limit: u64,
    /// Packets that the kernel has carried since the start.
    pub packets: u64,
}

/// The daemon's version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionInfo {
    /// The release.
    pub version: String,
    /// The abbreviated commit that it was built from, where it knows that.
    #[serde(default)]
    pub commit: Option<String>,
    /// The control protocol version.
    pub protocol: u32,
    /// The process id.
    pub pid: u32,
    /// When it started.
    pub started: Timestamp,
}

/// Everything `status` shows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The overall health of the host.
    pub health: OverallHealth,
    /// Whether start-up is complete: device, sockets and plumbing exist, and every member was tried.
    pub ready: bool,
    /// The daemon.
    pub daemon: VersionInfo,
    /// This host.
    pub host: HostInfo,
    /// Every peer, members first, each group by name.
    pub peers: Vec<PeerStatus>,
    /// How full the flow table is.
    pub flows: FlowTableUsage,
    /// The fast path; absent if the daemon predates it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPathStatus>,
    /// Packets dropped since the start, by reason.
    pub drops: BTreeMap<String, u64>,
    /// Problems with this host.
    pub problems: Vec<Problem>,
    /// Faults of the kernel, a network card or a path that the daemon works around. Packets flow, so they leave the health as it is.
    #[serde(default)]
    pub fallbacks: Vec<Problem>,
    /// Risks in the way that the cluster is set up. Nothing has failed, so they leave the health as it is.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Problem>,
    /// The handler of each kind of traffic for the Services of Kubernetes; absent on a host that is not a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_traffic: Option<super::ServiceTraffic>,
    /// The public addresses and egress addresses of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub edge: Vec<super::EdgeAddress>,
    /// Proxies and the first sites, those with faults before the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<super::SiteList>,
    /// The mesh; absent while this host needs no mesh proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<super::MeshStatus>,
    /// The fingerprint of the recovery key that this host has pinned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_key: Option<overlay_wire::membership::CaId>,
    /// Whether this host is short-lived, and the cluster has removed it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}
