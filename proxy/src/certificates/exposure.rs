//! Tells the administrator which hosts have had the private keys of the proxy's certificates, and when the revocation of a host
//! has caused their replacement.

use std::collections::BTreeSet;

use overlay_control::api::{Problem, ProxyState};
use overlay_control::{ProblemCode, Timestamp, first_names};
use serde::{Deserialize, Serialize};

use super::inner::is_authority;
use super::store::CertificateStore;
use crate::status::{SharedStatus, problem};
use crate::storage::StateDirectory;
use crate::tables::ActiveTables;

const FILE: &str = "replaced";
/// How long a finished replacement is shown.
const SHOWN_MS: u64 = 7 * 86_400_000;

#[derive(Debug)]
pub(super) struct KeyExposure {
    storage: StateDirectory,
    latest: KeyReplacement,
}

/// The replacement of the keys that revoked hosts have had.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KeyReplacement {
    /// The ids of those hosts; empty if there is nothing to show.
    hosts: BTreeSet<String>,
    includes_authority: bool,
    finished_ms: Option<u64>,
}

impl KeyExposure {
    pub(super) fn load(storage: StateDirectory) -> Self {
        Self { latest: storage.load(FILE).unwrap_or_default(), storage }
    }

    /// Looks at the shared certificates that are in use, and reports.
    pub(super) fn update<'a>(
        &mut self,
        names: impl Iterator<Item = &'a String>,
        store: &CertificateStore,
        tables: &ActiveTables,
        status: &SharedStatus,
        now_ms: u64,
    ) {
        let certificates: Vec<_> = names.filter_map(|name| store.shared_certificate(name)).collect();
        let bundles = certificates.iter().map(|certificate| &certificate.bundle);

        let exposed_to: BTreeSet<&String> = bundles.clone().flat_map(|bundle| &bundle.known_to).collect();
        let exposed_to = exposed_to.into_iter().filter_map(|id| id.parse().ok()).take(ProxyState::MAX_KEY_HOLDERS);
        status.change_state(|state| state.key_holders = exposed_to.collect());

        let mut latest = self.latest.clone();
        if latest.finished_ms.is_some_and(|finished_ms| now_ms.saturating_sub(finished_ms) >= SHOWN_MS) {
            latest = KeyReplacement::default();
        }

        let exposed: Vec<_> = bundles.filter(|bundle| !bundle.known_to.is_disjoint(&tables.revoked)).collect();
        for bundle in &exposed {
            latest.hosts.extend(bundle.known_to.intersection(&tables.revoked).cloned());
            latest.includes_authority |= is_authority(&bundle.name);
            latest.finished_ms = None;
        }
        if exposed.is_empty() && !latest.hosts.is_empty() {
            latest.finished_ms.get_or_insert(now_ms);
        }

        status.set_problems("exposure", latest.problem(&tables.name));
        if latest != self.latest {
            // The new certificates go to the same disk, and report its faults.
            let _ = self.storage.save(FILE, &latest);
            self.latest = latest;
        }
    }
}

impl KeyReplacement {
    fn problem(&self, proxy: &str) -> Option<Problem> {
        if self.hosts.is_empty() {
            return None;
        }

        let keys =
            if self.includes_authority { "its inner authority and its certificates" } else { "its certificates" };
        let what = match self.finished_ms.map(Timestamp::from_unix_ms) {
            Some(time) => format!("the proxy {proxy} replaced {keys} at {}", time.to_short_string()),
            None => format!("the proxy {proxy} is replacing {keys}"),
        };
        let why = format!("a revoked host had their keys: {}", first_names(&self.hosts));

        let mut next = "replace any certificate files and DNS credentials that the host had".to_owned();
        if self.includes_authority {
            next.insert_str(0, "let clients trust `overlayctl proxy ca` instead of the old authority, and ");
        }
        Some(problem(ProblemCode::SiteKeysReplaced, what, why, next))
    }
}
