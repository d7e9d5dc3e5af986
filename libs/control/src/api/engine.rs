//! The plugins' reports about containers that did not get what they asked for.

use serde::{Deserialize, Serialize};

use super::Problem;

/// A report of a container engine's plugin. `status` shows it for as long as it holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EngineReport {
    /// Part of a container's configuration was left out. The report ends with the endpoint.
    Omitted {
        /// The endpoint's name.
        endpoint: String,
        /// The omitted part.
        omission: OmittedPart,
        /// The omitted items and the reasons.
        why: String,
    },
    /// The containers that Docker should keep running and could not start. The list replaces the earlier one.
    Stopped(Vec<StoppedContainer>),
    /// The problems that Docker's plugin sees on Docker's side. It repeats the list every few seconds.
    Docker(Vec<Problem>),
}

/// The parts of a container's configuration that a plugin can omit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OmittedPart {
    /// All its labels, because they cannot be distinguished from its image's.
    UnknownLabels,
    /// Labels that do not fit, or that contradict each other.
    Labels,
    /// Names that DNS cannot carry, or that are too many.
    Names,
    /// Services that cannot be registered.
    Services,
    /// Routes to blocks of its network.
    Routes,
}

/// A container whose start the plugin refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedContainer {
    /// Its name.
    pub name: String,
    /// The engine's error.
    pub why: String,
}
