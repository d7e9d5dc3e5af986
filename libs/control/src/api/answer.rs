//! The answers whose fields stand directly in their variant of [`Response`](super::Response).

use super::network::FlowInfo;

/// The outcome of a change.
#[derive(Debug, Clone, PartialEq)]
pub struct Done {
    /// Whether anything changed.
    pub changed: bool,
    /// The changes, one sentence each; also notes worth showing.
    pub notes: Vec<String>,
}

/// Flows.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Flows {
    /// The flows, at most as many as asked for.
    pub flows: Vec<FlowInfo>,
    /// Whether there are more.
    pub more: bool,
}

/// The result of killing flows.
#[derive(Debug, Clone, PartialEq)]
pub struct Killed {
    /// The number of flows killed.
    pub count: u64,
}

/// A ping has begun.
#[derive(Debug, Clone, PartialEq)]
pub struct PingStarted {
    /// The ping's id.
    pub id: u64,
}

/// Whether the host is ready.
#[derive(Debug, Clone, PartialEq)]
pub struct Ready {
    /// Ready or not.
    pub ready: bool,
    /// The conditions that are not met yet.
    pub missing: Vec<String>,
}
