//! Replacing the running daemon by the installed one.

use serde::{Deserialize, Serialize};

use super::error::ApiError;

/// The state of take-overs, as the daemon that answers sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeStatus {
    /// The process that answers.
    pub pid: u32,
    /// Its release and commit.
    pub software: String,
    /// Whether it has a successor that is starting, or a predecessor that could still take the host back.
    pub is_under_way: bool,
    /// How it took the host over, if it did.
    pub took_over: Option<TakeOver>,
    /// Why its last successor failed.
    pub failure: Option<ApiError>,
}

/// A take-over that has happened.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TakeOver {
    /// The predecessor's release and commit.
    pub from: String,
    /// How long neither daemon carried packets, in microseconds.
    pub pause_us: u64,
    /// How many flows moved.
    pub flows: u64,
    /// Why the predecessor had to stop before its successor started; absent if it did not.
    pub restarted_because: Option<String>,
}
