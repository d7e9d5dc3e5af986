//! The form in which a run of gossip moves to another process.
//!
//! Neighbouring releases must read it. So a field is never renamed, and a new one needs a default. Times are ages at the moment of saving.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_wire::gossip::{LabelSet, PlainStatus, RecordKey, RecordKind};
use overlay_wire::{HostId, Prefix};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::indirect_state::IndirectPath;
use super::view::{DownReason, MemberState};

/// How far a successor's counters start above the saved ones. The predecessor goes on counting for a few seconds.
pub(super) const COUNTER_MARGIN: u64 = 1 << 16;
/// The same for the versions of records. It is small because the next boot epoch, a time in milliseconds, must be above them.
const VERSION_MARGIN: u64 = 1 << 10;

/// A run's state for a successor. It contains the run's secret sealing key.
#[derive(Serialize, Deserialize)]
pub struct SavedGossip {
    pub(super) boot_epoch: u64,
    pub(super) box_secret: [u8; 32],
    /// The age of the box key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) box_key_age: Option<Duration>,
    pub(super) next_version: u64,
    /// The highest sequence number of any channel.
    pub(super) sequence: u64,
    pub(super) introduce_counter: u64,
    /// Records as on the wire, one after another.
    pub(super) records: Base64Blob,
    /// The final decisions about trust, in the same form.
    #[serde(default)]
    pub(super) decisions: Base64Blob,
    pub(super) documents: Vec<SavedDocument>,
    /// The definitions, if they are newer than their file and than those sent before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) definitions: Option<Base64Blob>,
    pub(super) members: Vec<SavedMember>,
    pub(super) reflexive: SavedReflexive,
    pub(super) shares_on_request: bool,
    pub(super) label_subscriptions: SavedSubscriptions,
    pub(super) pods: SavedPods,
}

impl SavedGossip {
    /// The version of a successor's first record. It takes the boot epoch's place as the number that the next run must exceed.
    #[must_use]
    pub fn first_version(&self) -> u64 {
        self.next_version.saturating_add(VERSION_MARGIN)
    }
}

impl std::fmt::Debug for SavedGossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SavedGossip").field("boot_epoch", &self.boot_epoch).finish_non_exhaustive()
    }
}

/// The versions that a successor has been sent, so that the next [`SavedGossip`] holds only the changes.
#[derive(Debug, Default)]
pub struct SentRecords {
    pub(super) records: BTreeMap<RecordKey, u64>,
    pub(super) documents: BTreeMap<(HostId, RecordKind), u64>,
    pub(super) definitions_generation: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedDocument {
    pub(super) owner: HostId,
    pub(super) kind: u16,
    pub(super) first: u16,
    pub(super) bodies: Vec<Base64Blob>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedMember {
    pub(super) host: HostId,
    pub(super) state: MemberState,
    pub(super) in_state_for: Duration,
    pub(super) down_reason: Option<DownReason>,
    pub(super) frozen: BTreeSet<Prefix>,
    /// The boot epoch of its channel, and the highest sequence number accepted there.
    pub(super) accepted: Option<(u64, u64)>,
    /// The box key that it has just replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) former_box_key: Option<[u8; 32]>,
    pub(super) newest_contact: Option<(u64, u64)>,
    pub(super) endpoint: Option<SocketAddr>,
    pub(super) source: Option<IpAddr>,
    pub(super) validated_source: Option<SocketAddr>,
    pub(super) observed: Option<SocketAddr>,
    pub(super) near: Option<SocketAddr>,
    #[serde(default)]
    pub(super) bypass: Option<IndirectPath>,
    pub(super) silent_for: Option<Duration>,
    pub(super) rtt: Option<Duration>,
    /// The lost rounds as bits, and how many rounds are remembered.
    pub(super) rounds: (u64, u32),
    #[serde(with = "SavedPlain")]
    pub(super) plain_ours: PlainStatus,
    #[serde(with = "SavedPlain")]
    pub(super) plain_heard: PlainStatus,
    #[serde(with = "SavedPlain")]
    pub(super) plain_theirs: PlainStatus,
    /// The WireGuard key that it has proven to hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) proven_key: Option<[u8; 32]>,
    pub(super) label_version: u64,
    /// The labels that it has sent by subscription.
    pub(super) labels: BTreeMap<IpAddr, LabelSet>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "PlainStatus")]
enum SavedPlain {
    Unknown,
    Ipip,
    Gre,
    Refused,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedReflexive {
    pub(super) publishes: bool,
    pub(super) local: BTreeSet<IpAddr>,
    pub(super) reports: Vec<(HostId, SocketAddr, Duration)>,
    pub(super) endpoints: Vec<SocketAddr>,
    pub(super) behind_nat: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedSubscriptions {
    pub(super) version: u64,
    pub(super) subscribers: BTreeSet<(IpAddr, HostId)>,
    /// For each member: its addresses that were asked for, and this host's whose updates it has yet to acknowledge.
    pub(super) unanswered: Vec<(HostId, Vec<IpAddr>, Vec<IpAddr>)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedPods {
    pub(super) version: u64,
    pub(super) subscriptions: SavedSubscriptions,
    pub(super) known: Vec<SavedNode>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedNode {
    pub(super) host: HostId,
    pub(super) newest: u64,
    /// Each address with its record's version and body.
    pub(super) pods: Vec<(IpAddr, Option<u64>, Base64Blob)>,
}

/// Bytes, written as base64.
#[derive(Default)]
pub(super) struct Base64Blob(pub(super) Vec<u8>);

impl Serialize for Base64Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map(Self).map_err(serde::de::Error::custom)
    }
}

/// The instant of something that was `age` old when it was saved.
pub(super) fn before(now: Instant, age: Duration) -> Instant {
    now.checked_sub(age).unwrap_or(now)
}
