//! The definitions that a command has read, and from which it makes its changes.

use std::collections::BTreeMap;

use overlay_control::api::{ApiError, BaseVersion, DefinitionChange, DefinitionInfo};
use overlay_control::codes::Code;
use overlay_wire::definition::DefinitionId;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Some of the active definitions.
pub(crate) struct CurrentDefinitions {
    definitions: BTreeMap<DefinitionId, DefinitionInfo>,
}

impl CurrentDefinitions {
    pub(crate) fn new(definitions: Vec<DefinitionInfo>) -> Self {
        Self { definitions: definitions.into_iter().map(|found| (found.key.clone(), found)).collect() }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &DefinitionInfo> {
        self.definitions.values()
    }

    pub(crate) fn base(&self, key: &DefinitionId) -> BaseVersion {
        self.definitions.get(key).map_or(BaseVersion::Absent, |definition| definition.base)
    }

    pub(crate) fn text(&self, key: &DefinitionId) -> Option<&str> {
        self.definitions.get(key).map(|definition| definition.text.as_str())
    }

    pub(crate) fn parse<T: DeserializeOwned>(&self, key: &DefinitionId) -> Result<Option<T>, ApiError> {
        self.text(key).map(|text| from_json(key, text)).transpose()
    }

    /// Returns the change to a new text, or the removal for `None`. It names the version that was read.
    pub(crate) fn change(&self, key: &DefinitionId, text: Option<String>) -> DefinitionChange {
        DefinitionChange { key: key.clone(), base: self.base(key), text }
    }
}

fn from_json<T: DeserializeOwned>(key: &DefinitionId, text: &str) -> Result<T, ApiError> {
    serde_json::from_str(text).map_err(|error| {
        let next = "use the newest overlayctl of the cluster, or replace the definition with `add`";
        ApiError::new(Code::Invalid, format!("cannot read {key}"), error.to_string(), next)
    })
}

pub(crate) fn to_json(definition: &impl Serialize) -> String {
    serde_json::to_string(definition).expect("the maps of a definition have text keys")
}
