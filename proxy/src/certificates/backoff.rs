//! The back-off after failed orders. It is saved, so that a restart does not hurry the next order.

use std::collections::BTreeMap;

use overlay_routes::names::covers;
use serde::{Deserialize, Serialize};

use super::error::{ErrorKind, OrderError};
use crate::storage::StateDirectory;

const FILE: &str = "failures";
/// The delays after consecutive failures. Let's Encrypt allows five failures an hour.
const DELAYS_S: [u64; 6] = [10, 60, 240, 900, 3600, 10_800];
/// With at most this many failures, a changed definition is tried at once.
const MAX_FREE_FAILURES: u32 = 2;
/// With more, a changed definition only shortens the delay to this.
const DELAY_AFTER_CHANGE_S: u64 = 900;
/// The failures of a wildcard from which its names are tried singly.
const FALLBACK_AFTER_FAILURES: u32 = 2;
/// The single names that may fail after each failure of their wildcard, as long as none has succeeded.
const MAX_PROBES: usize = 3;

/// A hash of a site's definition and the authority's settings. A change of either may have removed a failure's cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct DefinitionsHash(pub(super) u64);

/// The inputs of an order that the administrator can change.
#[derive(Debug, Default, Serialize)]
pub(super) struct OrderInputs {
    pub(super) definitions: DefinitionsHash,
    /// Empty for the inner authority, and if it is not known.
    pub(super) directory: String,
    pub(super) credentials: u64,
}

/// The steps from a failing wildcard to a certificate for each name.
///
/// A passing fault of the DNS provider must not end in hundreds of certificates. So the wildcard has to fail once more
/// after a single name has succeeded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum WildcardFallback {
    #[default]
    Off,
    /// One name at a time is tried.
    Probing,
    /// One has succeeded, and the wildcard is tried again.
    Rechecking,
    On,
}

/// The last failure for a name. Times are Unix times.
#[derive(Debug, Serialize)]
pub(super) struct OrderFailure {
    /// The number of consecutive failures.
    pub(super) count: u32,
    pub(super) until_ms: u64,
    pub(super) why: String,
    at_ms: u64,
    #[serde(flatten)]
    circumstances: OrderInputs,
    pub(super) kind: ErrorKind,
    pub(super) advice: Option<String>,
    fallback: WildcardFallback,
}

/// An [`OrderFailure`] as the file has it. An old file may lack the fields that have a default.
#[derive(Deserialize)]
struct SavedFailure {
    count: u32,
    until_ms: u64,
    why: String,
    at_ms: u64,
    #[serde(default)]
    definitions: DefinitionsHash,
    #[serde(default)]
    directory: String,
    #[serde(default)]
    credentials: u64,
    #[serde(default)]
    kind: ErrorKind,
    advice: Option<String>,
    #[serde(default)]
    fallback: WildcardFallback,
}

impl From<SavedFailure> for OrderFailure {
    fn from(saved: SavedFailure) -> Self {
        let SavedFailure { count, until_ms, why, at_ms, definitions, directory, credentials, kind, advice, fallback } =
            saved;
        let circumstances = OrderInputs { definitions, directory, credentials };
        Self { count, until_ms, why, at_ms, circumstances, kind, advice, fallback }
    }
}

pub(super) struct OrderBackoff {
    storage: StateDirectory,
    failures: BTreeMap<String, OrderFailure>,
}

impl OrderBackoff {
    pub(super) fn load(storage: StateDirectory) -> Self {
        let saved: BTreeMap<String, SavedFailure> = storage.load(FILE).unwrap_or_default();
        let failures = saved.into_iter().map(|(name, failure)| (name, failure.into())).collect();
        Self { storage, failures }
    }

    pub(super) fn failure(&self, name: &str) -> Option<&OrderFailure> {
        self.failures.get(name)
    }

    pub(super) fn allows_order(&self, name: &str, now_ms: u64) -> bool {
        self.failure(name).is_none_or(|failure| now_ms >= failure.until_ms)
    }

    pub(super) fn record(&mut self, name: String, circumstances: OrderInputs, error: OrderError, now_ms: u64) {
        let earlier_failures = self.failure(&name).map_or(0, |failure| failure.count);
        let step = (earlier_failures as usize).min(DELAYS_S.len() - 1);

        let fallback = match self.fallback(&name) {
            unchanged if !name.starts_with('*') || !error.kind.depends_on_name() => unchanged,
            WildcardFallback::Off if earlier_failures + 1 >= FALLBACK_AFTER_FAILURES => WildcardFallback::Probing,
            WildcardFallback::Rechecking => WildcardFallback::On,
            unchanged => unchanged,
        };

        let failure = OrderFailure {
            count: earlier_failures + 1,
            until_ms: now_ms + 1000 * DELAYS_S[step],
            why: error.why,
            at_ms: now_ms,
            circumstances,
            kind: error.kind,
            advice: error.advice.map(str::to_owned),
            fallback,
        };
        self.failures.insert(name, failure);
        self.save();
    }

    pub(super) fn fallback(&self, wildcard: &str) -> WildcardFallback {
        self.failure(wildcard).map_or(WildcardFallback::Off, |failure| failure.fallback)
    }

    /// Whether another name below a failing wildcard may be tried before the wildcard's next order.
    pub(super) fn allows_probe(&self, wildcard: &str) -> bool {
        let since_ms = self.failure(wildcard).map_or(0, |failure| failure.at_ms);
        let below = self.failures.iter().filter(|(name, _)| *name != wildcard && covers(wildcard, name));
        below.filter(|(_, failure)| failure.at_ms >= since_ms).count() < MAX_PROBES
    }

    /// Notes that a name below a failing wildcard has got a certificate.
    pub(super) fn recheck(&mut self, wildcard: &str) {
        if let Some(failure) = self.failures.get_mut(wildcard)
            && failure.fallback == WildcardFallback::Probing
        {
            failure.fallback = WildcardFallback::Rechecking;
            failure.until_ms = 0;
            self.save();
        }
    }

    pub(super) fn reset(&mut self, name: &str) {
        if self.failures.remove(name).is_some() {
            self.save();
        }
    }

    /// Shortens the delays of names whose inputs have changed, and forgets names that are no longer required.
    pub(super) fn update(&mut self, required: impl Fn(&str) -> Option<OrderInputs>, now_ms: u64) {
        self.failures.retain(|name, failure| {
            // Removing a site and adding it again must not end its delay.
            let Some(present) = required(name) else { return now_ms < failure.until_ms };
            let past = &failure.circumstances;

            if present.definitions != past.definitions || present.credentials != past.credentials {
                // Authorities count only failed validations.
                let is_free = failure.count <= MAX_FREE_FAILURES
                    || matches!(failure.kind, ErrorKind::DnsProvider | ErrorKind::Account | ErrorKind::Unreachable);
                let delay_s = if is_free { 0 } else { DELAY_AFTER_CHANGE_S };
                failure.until_ms = failure.until_ms.min(failure.at_ms + 1000 * delay_s);
            }
            past.directory.is_empty() || past.directory == present.directory
        });
    }

    fn save(&self) {
        // Without the file, the delays still hold until the next restart.
        let _ = self.storage.save(FILE, &self.failures);
    }
}
