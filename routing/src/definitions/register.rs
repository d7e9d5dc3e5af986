//! The versions of one key: a multi-value register whose greatest version is in force.

use std::sync::Arc;

use super::entry::Entry;

/// The most versions of one key. Beyond that the oldest go, beginning with those whose loss was accepted.
const MAX_VERSIONS: usize = 32;

/// The versions of one key, the greatest first. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Register(Vec<Arc<Entry>>);

impl Register {
    /// Returns the version in force, which may be a removal.
    #[must_use]
    pub fn current(&self) -> &Arc<Entry> {
        &self.0[0]
    }

    /// Returns the versions that were overwritten unknowingly, and that nobody has accepted or restored.
    pub fn lost(&self, now_ms: u64) -> impl Iterator<Item = &Arc<Entry>> {
        self.0[1..].iter().filter(move |entry| {
            !entry.version().is_dismissed
                && entry.text_at(now_ms) != self.current().text_at(now_ms)
                && !self.0.iter().any(|other| other.supersedes(entry))
        })
    }

    /// Returns all versions, the greatest first.
    #[must_use]
    pub fn entries(&self) -> &[Arc<Entry>] {
        &self.0
    }

    /// Keeps the candidates that no other supersedes.
    ///
    /// A version without a valid signature cannot be passed on. So it does not push out a signed one, which the other members go on
    /// offering.
    pub(super) fn merge(mut candidates: Vec<Arc<Entry>>, is_signed: impl Fn(&Entry) -> bool) -> Option<Self> {
        let signed_at = |entry: &Entry| (is_signed(entry), entry.signature().map(|signature| signature.at_ms));
        candidates.sort_by(|a, b| b.precedence().cmp(&a.precedence()).then_with(|| signed_at(b).cmp(&signed_at(a))));
        candidates.dedup_by_key(|entry| entry.id());

        // Only a version that stays pushes others out. The imported echo of a version claims to replace more than the version does.
        let mut entries: Vec<Arc<Entry>> = Vec::new();
        for candidate in candidates {
            let is_obsolete =
                entries.iter().any(|kept| kept.supersedes(&candidate) && (is_signed(kept) || !is_signed(&candidate)));
            if !is_obsolete {
                entries.push(candidate);
            }
        }

        while entries.len() > MAX_VERSIONS {
            let dismissed = (1..entries.len()).rfind(|&index| entries[index].version().is_dismissed);
            entries.remove(dismissed.unwrap_or(entries.len() - 1));
        }
        (!entries.is_empty()).then_some(Self(entries))
    }
}
