//! The changes that a reload would make, and whether they can be applied while running.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::schema::{self, ApplyMode};
use crate::types::Config;

/// One value that differs between two configurations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigChange {
    /// The key path.
    pub key: String,
    /// The old value; absent when the key is new.
    pub from: Option<String>,
    /// The new value; absent when the key goes away.
    pub to: Option<String>,
    /// When it takes effect.
    pub applies: ApplyMode,
}

/// The key prefixes of the repeatable sections. A reload applies all of them.
const REPEATED_SECTIONS: [&str; 4] = ["member[", "peer[", "service.", "instance["];

/// When a change of `key` takes effect.
#[must_use]
pub fn applies(key: &str) -> ApplyMode {
    if REPEATED_SECTIONS.iter().any(|section| key.starts_with(section)) {
        return ApplyMode::Live;
    }
    schema::keys().find(|known| known.path() == key).map_or(ApplyMode::Restart, |known| known.applies)
}

/// Every value that differs, in key order; empty when the two are the same.
#[must_use]
pub fn diff(old: &Config, new: &Config) -> Vec<ConfigChange> {
    let mut values: BTreeMap<String, (Option<String>, Option<String>)> = BTreeMap::new();
    for (key, value) in old.values() {
        values.entry(key).or_default().0 = Some(value);
    }
    for (key, value) in new.values() {
        values.entry(key).or_default().1 = Some(value);
    }
    values
        .into_iter()
        .filter(|(_, (from, to))| from != to)
        .map(|(key, (from, to))| {
            let applies = applies(&key);
            ConfigChange { key, from, to, applies }
        })
        .collect()
}
