//! The back-off after failed orders. It is saved, so that a restart does not hurry the next order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::storage::Storage;

const FILE: &str = "failures";
/// The delays after consecutive failures. Let's Encrypt allows five failures an hour.
const DELAYS_S: [u64; 6] = [10, 60, 240, 900, 3600, 10_800];
/// With at most this many failures, a changed definition is tried at once.
const MAX_FREE_FAILURES: u32 = 2;
/// With more, a changed definition only shortens the delay to this.
const DELAY_AFTER_CHANGE_S: u64 = 900;
/// The longest cause that is kept. It may quote the authority.
const MAX_CAUSE_CHARS: usize = 600;

/// A hash of a site's definition and the authority's settings. A change of either may have removed a failure's cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct DefinitionsHash(pub(super) u64);

/// The last failure for a name. Times are Unix times.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    /// The number of consecutive failures.
    pub(super) count: u32,
    until_ms: u64,
    pub(super) why: String,
    at_ms: u64,
    definitions: DefinitionsHash,
}

pub(super) struct Backoff {
    storage: Storage,
    failures: BTreeMap<String, Failure>,
}

impl Backoff {
    pub(super) fn load(storage: Storage) -> Self {
        let failures = storage.load(FILE).unwrap_or_default();
        Self { storage, failures }
    }

    pub(super) fn failure(&self, name: &str) -> Option<&Failure> {
        self.failures.get(name)
    }

    pub(super) fn allows_order(&self, name: &str, now_ms: u64) -> bool {
        self.failure(name).is_none_or(|failure| now_ms >= failure.until_ms)
    }

    pub(super) fn record(&mut self, name: String, definitions: DefinitionsHash, error: &anyhow::Error, now_ms: u64) {
        let earlier_failures = self.failure(&name).map_or(0, |failure| failure.count);
        let step = (earlier_failures as usize).min(DELAYS_S.len() - 1);

        let failure = Failure {
            count: earlier_failures + 1,
            until_ms: now_ms + 1000 * DELAYS_S[step],
            why: format!("{error:#}").chars().take(MAX_CAUSE_CHARS).collect(),
            at_ms: now_ms,
            definitions,
        };
        self.failures.insert(name, failure);
        self.save();
    }

    pub(super) fn reset(&mut self, name: &str) {
        if self.failures.remove(name).is_some() {
            self.save();
        }
    }

    /// Shortens the delays of names whose definitions have changed, and forgets names that are no longer required.
    pub(super) fn update(&mut self, required: &BTreeMap<String, DefinitionsHash>, now_ms: u64) {
        for (name, failure) in &mut self.failures {
            if required.get(name).is_some_and(|definitions| *definitions != failure.definitions) {
                let delay_s = if failure.count <= MAX_FREE_FAILURES { 0 } else { DELAY_AFTER_CHANGE_S };
                failure.until_ms = failure.until_ms.min(failure.at_ms + 1000 * delay_s);
            }
        }

        // Removing a site and adding it again must not end its delay.
        self.failures.retain(|name, failure| required.contains_key(name) || now_ms < failure.until_ms);
    }

    fn save(&self) {
        // Without the file, the delays still hold until the next restart.
        let _ = self.storage.save(FILE, &self.failures);
    }
}
