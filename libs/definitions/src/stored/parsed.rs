//! The parsed versions in effect of one type.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::DefinitionId;
use overlay_wire::gossip::services::TimedVersion;
use overlay_wire::service::SpecError;

use super::StoredText;

/// A version in effect, with its parsed text.
#[derive(Debug)]
pub struct ParsedVersion<T> {
    /// The version.
    pub entry: Arc<DefinitionEntry>,
    /// Its definition, with the time by which all hosts settle conflicts over addresses.
    pub timed: TimedVersion<T>,
}

/// The active versions of one type. A text is parsed only when it changes.
#[derive(Debug)]
pub struct ParsedDefinitions<T> {
    /// Those that this release can read, including removals.
    pub versions: BTreeMap<DefinitionId, ParsedVersion<T>>,
    /// The others.
    pub unreadable: BTreeMap<DefinitionId, SpecError>,
    source: Definitions,
}

impl<T> Default for ParsedDefinitions<T> {
    fn default() -> Self {
        Self { versions: BTreeMap::new(), unreadable: BTreeMap::new(), source: Definitions::default() }
    }
}

impl<T: StoredText> ParsedDefinitions<T> {
    /// Whether the store has other versions, or has ended a trial.
    #[must_use]
    pub fn is_outdated(&self, store: &Definitions) -> bool {
        T::KINDS.iter().any(|kind| !store.has_same(&self.source, *kind))
    }

    /// Follows the store. Returns whether anything has changed.
    pub fn refresh(&mut self, store: &Definitions, now_ms: u64) -> bool {
        let is_outdated = self.is_outdated(store);
        self.source = store.clone();
        if is_outdated {
            self.parse(now_ms);
        }
        is_outdated
    }

    /// Returns the problem that names the unreadable definitions.
    #[must_use]
    pub fn problem(&self, code: ProblemCode) -> Option<Problem> {
        let error = self.unreadable.values().next()?;
        let names = first_names(self.unreadable.keys().map(|key| key.to_string().escape_debug().to_string()));
        Some(Problem {
            code: code.into(),
            what: format!("this host cannot read {names}"),
            why: error.to_string(),
            next: "upgrade this host if others run a later release, or define it again".to_owned(),
        })
    }

    fn parse(&mut self, now_ms: u64) {
        let mut before = std::mem::take(&mut self.versions);
        self.unreadable.clear();

        for entry in T::KINDS.iter().flat_map(|kind| self.source.of_kind(*kind)) {
            let key = entry.key().clone();
            let at_ms = entry.plain_timestamp(now_ms);
            let parsed = match before.remove(&key) {
                Some(known) if known.entry.id() == entry.id() && known.timed.at_ms == at_ms => {
                    Ok(known.timed.definition)
                }
                _ => entry.text_at(now_ms).map(|text| T::parse(&key, text)).transpose(),
            };

            match parsed {
                Ok(definition) => {
                    self.versions.insert(
                        key,
                        ParsedVersion { entry: Arc::clone(entry), timed: TimedVersion { at_ms, definition } },
                    );
                }
                Err(error) => {
                    self.unreadable.insert(key, error);
                }
            }
        }
    }
}
