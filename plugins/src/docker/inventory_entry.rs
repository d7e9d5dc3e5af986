//! A container's entry in the inventory.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::barrier::{BarrierFile, WatchedContainer};
use super::dockerd::pairs;
use crate::identity;

/// One container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InventoryEntry {
    pub(super) name: String,
    /// See [`crate::identity`].
    pub(super) identity: String,
    /// The ids of the overlay networks that it joins when it starts.
    pub(super) networks: BTreeSet<String>,
    /// Those that it was disconnected from.
    #[serde(default)]
    pub(super) former_networks: BTreeSet<String>,
    #[serde(default)]
    pub(super) gate: Option<BarrierFile>,
}

/// The part of the inventory that has to be read again, the most urgent first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StalePart {
    /// After a gap in dockerd's events.
    All,
    /// A container that was just created.
    New(String),
    One(String),
}

impl InventoryEntry {
    pub(super) fn watched(&self) -> Option<WatchedContainer> {
        let file = self.gate.clone().filter(|_| !self.networks.is_empty())?;
        Some(WatchedContainer { file, networks: self.networks.clone() })
    }
}

/// The identity of a container, from its name and labels as dockerd reports them.
pub(super) fn identity_of(id: &str, name: &Value, labels: &Value) -> String {
    let name = name.as_str().unwrap_or_default().trim_start_matches('/');
    identity::of_recreated(name, &pairs(labels)).unwrap_or_else(|| format!("docker/{id}"))
}
