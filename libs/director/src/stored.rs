//! Services, public addresses and egress rules in the cluster's store: their texts, and the parsed versions in force.

mod older_releases;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routing::definitions::{Definitions, Entry};
use overlay_wire::definition::Key;
use overlay_wire::gossip::services::Timed;
use overlay_wire::service::SpecError;

pub(crate) use self::older_releases::{import_of, is_news, plain_versions};
use crate::Step;
use crate::turn::Turn;
pub use overlay_definitions::stored::{StoredText, edge_key, is_configured};
pub(crate) use overlay_definitions::stored::{configured_text, invalid, malformed};

/// The longest sleep during a trial. The wall clock may be set meanwhile.
const MAX_SLEEP: Duration = Duration::from_secs(10);

/// A version in force, with its parsed text.
#[derive(Debug)]
pub(crate) struct ParsedVersion<T> {
    pub(crate) entry: Arc<Entry>,
    /// Its time is the one that older releases see, so that all hosts settle conflicts over addresses alike.
    pub(crate) timed: Timed<T>,
}

/// The versions in force of one type. A text is parsed only when it changes.
#[derive(Debug)]
pub(crate) struct ParsedDefinitions<T> {
    pub(crate) versions: BTreeMap<Key, ParsedVersion<T>>,
    pub(crate) unreadable: BTreeMap<Key, SpecError>,
    source: Definitions,
    next_trial_end_ms: Option<u64>,
}

impl<T> Default for ParsedDefinitions<T> {
    fn default() -> Self {
        Self {
            versions: BTreeMap::new(),
            unreadable: BTreeMap::new(),
            source: Definitions::default(),
            next_trial_end_ms: None,
        }
    }
}

impl<T: StoredText> ParsedDefinitions<T> {
    /// Whether the store has other versions, or a trial has ended.
    pub(crate) fn is_outdated(&self, store: &Definitions, now_ms: u64) -> bool {
        self.next_trial_end_ms.is_some_and(|end_ms| end_ms <= now_ms)
            || T::KINDS.iter().any(|kind| !store.has_same(&self.source, *kind))
    }

    /// Follows the store, and has `step` run again when a trial ends. Returns whether anything has changed.
    pub(crate) fn refresh(&mut self, turn: &mut Turn<'_>, step: Step) -> bool {
        let is_outdated = self.is_outdated(turn.gossip.definitions(), turn.unix_ms);
        self.source = turn.gossip.definitions().clone();
        if is_outdated {
            self.parse(turn.unix_ms);
        }

        if let Some(end_ms) = self.next_trial_end_ms {
            let remaining = Duration::from_millis(end_ms.saturating_sub(turn.unix_ms));
            turn.agenda.mark_at(step, turn.now + remaining.min(MAX_SLEEP));
        }
        is_outdated
    }

    /// Returns the problem that names the unreadable definitions.
    pub(crate) fn problem(&self, code: ProblemCode) -> Option<Problem> {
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
        self.next_trial_end_ms = T::KINDS.iter().filter_map(|kind| self.source.next_trial_end(*kind, now_ms)).min();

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
                    self.versions
                        .insert(key, ParsedVersion { entry: Arc::clone(entry), timed: Timed { at_ms, definition } });
                }
                Err(error) => {
                    self.unreadable.insert(key, error);
                }
            }
        }
    }
}
