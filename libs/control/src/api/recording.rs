//! The recordings of flows, from which `policy suggest` and `policy try` work.

use overlay_wire::policy::recorded::RecordingData;
use serde::{Deserialize, Serialize};

/// A request to the recordings of several hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordingRequest {
    /// The hosts by name, each with what it is to do.
    pub hosts: Vec<(String, RecordingAction)>,
    /// The action for all other hosts, if they are to be asked.
    pub others: Option<RecordingAction>,
}

/// The things that a host can do with its recording.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordingAction {
    /// Records for this many seconds from now. A recording that runs goes on, and one that has ended is replaced.
    Start(u64),
    /// Ends the recording now, and keeps it.
    Stop,
    /// Ends and removes it.
    Delete,
    /// Brings it up to date, and tells its coverage.
    Status,
    /// Tells a part of it. The part is empty at the end.
    Read {
        /// The ends that the reader has.
        ends: usize,
        /// The flows that the reader has.
        flows: usize,
    },
    /// Like `Status`, for the flows that the shadow policy would refuse.
    ShadowStatus,
    /// Like `Read`, for those flows.
    ShadowRead {
        /// The ends that the reader has.
        ends: usize,
        /// The flows that the reader has.
        flows: usize,
    },
}

/// One host's answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordingAnswer {
    /// Its name.
    pub host: String,
    /// Its recording, if it has one, or the reason why it has not answered.
    pub outcome: Result<Option<RecordingData>, String>,
}
