//! The messages of a hand-over.
//!
//! Those marked *base* never change their meaning, so any two releases can at least replace each other by a restart. The others belong
//! to a [version](VERSIONS). Within a version, a field is never renamed, and a new one needs a default.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use overlay_control::ApiError;
use overlay_wire::HostId;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::shared_settings::SharedHostSettings;
use crate::changes::saved_driver::SavedDriver;
use crate::kubernetes::SavedPod;

/// The oldest and the newest version that this release speaks. The oldest must be one that the previous release speaks.
pub(super) const VERSIONS: (u16, u16) = (1, 1);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum HandOverMessage {
    /// Base. The successor's first message.
    Hello(HandOverHello),
    /// Base. The names of the descriptors that come with this frame. All precede the offer.
    Descriptors(Vec<String>),
    /// Base. The predecessor has stopped writing.
    Offer(HandOverOffer),
    /// Asks for the driver's state, or what has changed of it.
    AskState,
    State(Box<SavedDriver>),
    /// Asks for the flows, or those that have changed. They come as frames of their own.
    AskFlows,
    /// The names that pods have learned from DNS.
    Names(Vec<SavedPod>),
    /// The end of an answer with flows. It has the next GRE sequence number of each peer that uses them, by receiver index.
    FlowsEnd(Vec<(u32, u32)>),
    /// Asks the predecessor to stop reading packets, and for the last flows and the last state.
    Switch,
    /// Base. The successor runs, and its probation begins. It repeats this as long as all its threads respond.
    Alive,
    /// Base. The successor reaches the members that the predecessor did.
    Proven,
    /// Base. The host is the successor's for good.
    Commit,
    /// Base. The take-over is off, and the predecessor carries on. Either side may send it.
    Failed(ApiError),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandOverHello {
    pub(super) versions: (u16, u16),
    pub(super) software: String,
    pub(super) cgroups: String,
    /// The id of its Kubernetes pod.
    #[serde(default)]
    pub(super) pod: Option<String>,
    /// `None` if the successor would wait in standby.
    #[serde(rename = "footing")]
    pub(super) shared_settings: Option<SharedHostSettings>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandOverOffer {
    pub(super) software: String,
    /// The generation of state files that the predecessor can read.
    pub(super) state_formats: u16,
    /// The members that its data probes reach.
    pub(super) reached: Vec<HostId>,
    pub(super) handing: HandOverMode,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum HandOverMode {
    /// The predecessor has stopped, for this reason. The successor starts as usual.
    Stopped(String),
    /// It goes on carrying packets, and speaks this version.
    Running(u16, Box<RunConstants>),
}

/// The values that stay the same for a whole run, whichever process has it.
#[derive(Serialize, Deserialize)]
pub(crate) struct RunConstants {
    pub(crate) wireguard_secret: Zeroizing<[u8; 32]>,
    /// The key of the hashes in the table of service flows, and how long that table has existed.
    pub(crate) translator_seed: [u8; 16],
    pub(crate) age: Duration,
    pub(crate) probe_id: u16,
    pub(crate) workers: u16,
    /// The edge addresses whose rules the kernel has.
    pub(crate) edge_addresses: BTreeSet<IpAddr>,
}

impl std::fmt::Debug for RunConstants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunConstants").field("age", &self.age).finish_non_exhaustive()
    }
}

/// The newest version that both sides speak.
pub(super) fn common_version(theirs: (u16, u16)) -> Option<u16> {
    Some(theirs.1.min(VERSIONS.1)).filter(|version| *version >= theirs.0.max(VERSIONS.0))
}
