//! The driver's state as it moves to a successor.
//!
//! Neighbouring releases must read it. So a field is never renamed, and a new one needs a default.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_director::SavedDirector;
use overlay_routing::gossip::SavedGossip;
use overlay_wire::{Encapsulation, HostId};
use serde::{Deserialize, Serialize};

/// The reason for saving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SaveReason {
    /// A new successor needs everything.
    First,
    /// It needs what has changed.
    Update,
    /// The same, and the driver then ends without a word to the members.
    Last,
}

/// Everything that a successor's driver cannot read from the host or the state files.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedDriver {
    pub(crate) gossip: SavedGossip,
    /// Only in the first.
    pub(crate) director: Option<SavedDirector>,
    pub(crate) peers: Vec<SavedPeerState>,
    /// This host's published endpoints, and the addresses that the last scan found.
    pub(crate) endpoints: Vec<SocketAddr>,
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) elections: BTreeMap<IpAddr, SavedElection>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SavedPeerState {
    pub(crate) kind: SavedPeerKind,
    /// Whether a WireGuard peer is a device.
    #[serde(default)]
    pub(crate) is_device: bool,
    pub(crate) name: String,
    /// The upper 24 bits of the predecessor's receiver indexes.
    pub(crate) receiver: u32,
    /// Where its WireGuard datagrams go, and from which address.
    pub(crate) path: Option<(SocketAddr, Option<IpAddr>)>,
    pub(crate) has_session: bool,
    /// Whether data probes come back from it.
    pub(crate) is_reached: bool,
    pub(crate) path_mtu: Option<u16>,
    /// Whether runs of datagrams arrive, where that is known.
    pub(crate) carries_runs: Option<bool>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum SavedPeerKind {
    Member(HostId),
    Wireguard([u8; 32]),
    Plain(IpAddr, Encapsulation),
}

/// This host's role for an edge address.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum SavedElection {
    Announcing { interface: String, age: Duration, rivals: u32 },
    Standby { interface: String },
    Blocked { interface: String, by: [u8; 6] },
    Own,
    Unfit(String),
}
