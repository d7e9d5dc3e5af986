//! Devices: laptops and phones that reach the cluster through one host, with any WireGuard client.
//!
//! No request or answer has a device's private key.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use overlay_config::{ConfiguredEndpoint, PublicKey};
use overlay_wire::Prefix;
use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::request_table::requests;
use crate::time::Timestamp;

requests! {
    /// Requests about devices.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum DeviceRequest, mod calls {
        /// All devices of the cluster.
        List => changes: false; answer: DeviceList,
        /// The settings with which a device connects to this host.
        Tunnel => changes: false; answer: DeviceTunnel,
        /// Defines a device of this host, with new addresses. It fails if the name is taken.
        Add(device: NewDevice) => changes: true; answer: DeviceAdded,
        /// Changes a device of any host.
        Set {
            /// Its name.
            name: String,
            /// Its networks; absent: as before.
            networks: Option<BTreeSet<String>>,
            /// Its expiry; absent: as before.
            expiry: Option<DeviceExpiry>,
        } => changes: true; answer: Done,
        /// Removes a device of any host.
        Remove {
            /// Its name.
            name: String,
            /// If present, a device with another key stays.
            public_key: Option<PublicKey>,
        } => changes: true; answer: Done,
    }
}

/// A device to be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDevice {
    /// Its name.
    pub name: String,
    /// Its WireGuard key.
    pub public_key: PublicKey,
    /// The networks that it reaches without a rule.
    pub networks: BTreeSet<String>,
    /// The end of its access.
    pub expiry: DeviceExpiry,
}

/// The end of a device's access, counted from the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceExpiry {
    /// It lasts until the device is removed.
    Never,
    /// It ends after this many seconds.
    AfterSeconds(u64),
}

/// The plain form of a device's definition, which is also its table in the cluster's file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceDefinition {
    /// The name of the host that it connects to, or the id of one that is not a member.
    pub host: String,
    /// Its WireGuard key.
    pub public_key: PublicKey,
    /// Its addresses, one of each family.
    pub addresses: Vec<IpAddr>,
    /// The networks that it reaches without a rule.
    #[serde(default)]
    pub networks: BTreeSet<String>,
    /// The end of its access, as in `2027-01-31T12:00:00Z`.
    pub expires: Option<String>,
}

/// A device that was added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceAdded {
    /// Its definition.
    pub device: DeviceDefinition,
    /// Messages for the user.
    pub notes: Vec<String>,
}

/// A host's side of the tunnels to its devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceTunnel {
    /// The host's WireGuard key towards devices.
    pub public_key: PublicKey,
    /// Its UDP port.
    pub listen_port: u16,
    /// The endpoint that a device most likely reaches.
    pub endpoint: Option<ConfiguredEndpoint>,
    /// The reason why some devices may not reach that endpoint.
    pub endpoint_note: Option<String>,
    /// The ranges of containers and services.
    pub ranges: Vec<Prefix>,
    /// The DNS servers; none if this host answers no queries.
    pub dns_servers: Vec<IpAddr>,
    /// The search domains.
    pub dns_search: Vec<String>,
}

/// All devices of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceList {
    /// The devices, by name.
    pub devices: Vec<DeviceInfo>,
    /// The names of those whose definitions this release cannot read.
    pub unreadable: Vec<String>,
}

/// One device, as this host sees it. Only the device's own host knows its endpoint and traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceInfo {
    /// Its name.
    pub name: String,
    /// Its definition.
    #[serde(flatten)]
    pub definition: DeviceDefinition,
    /// Whether it connects to this host.
    pub local: bool,
    /// Its state.
    pub state: DeviceStatus,
    /// The address that it was last seen at.
    pub endpoint: Option<SocketAddr>,
    /// The time of its last packet or handshake.
    pub last_seen: Option<Timestamp>,
    /// Inner bytes received from it since the daemon started.
    pub rx_bytes: Option<u64>,
    /// Inner bytes sent to it in that time.
    pub tx_bytes: Option<u64>,
}

/// The state of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceStatus {
    /// It was heard within the lifetime of a WireGuard session.
    Connected,
    /// It may connect.
    Idle,
    /// Another host has its tunnel.
    Remote,
    /// Its time has run out.
    Expired,
    /// It cannot connect, and `status` says why.
    Unusable,
}

impl DeviceStatus {
    /// Returns its name in tables and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Idle => "idle",
            Self::Remote => "remote",
            Self::Expired => "expired",
            Self::Unusable => "unusable",
        }
    }
}
