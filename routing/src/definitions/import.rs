//! Versions that come from outside the store: from a host's configuration, from its saved policy, or from migrated state.
//!
//! They carry only a timestamp or a revision, so the newer replaces the older.

use std::sync::Arc;

use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, DefinitionVersion, VersionAuthor};
use overlay_wire::gossip::services::takes_effect_in;

use super::Definitions;
use super::entry::DefinitionEntry;

/// A version without a history or a signature. The caller has checked its author's right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedVersion {
    /// The definition.
    pub key: DefinitionId,
    /// The policy's revision, or else the version's timestamp in Unix milliseconds.
    pub rank: u64,
    /// The text, and its trial.
    pub content: Content,
    /// Its author, or else the host that had it.
    pub author: VersionAuthor,
}

impl ImportedVersion {
    /// Whether it is dated so far ahead that it does not count yet. It has to be imported again later.
    #[must_use]
    pub fn is_early(&self, now_ms: u64) -> bool {
        self.key.kind != DefinitionKind::POLICY && !takes_effect_in(self.rank, now_ms).is_zero()
    }

    /// Returns the entry to store, unless the store knows better.
    pub(super) fn into_entry(self, known: &Definitions, now_ms: u64) -> Option<DefinitionEntry> {
        let Self { key, rank, content, author } = self;
        let at_ms = if key.kind == DefinitionKind::POLICY { now_ms } else { rank };

        let is_new = match known.register(&key).map(|register| register.newest().version()) {
            Some(newest) => (rank, &content) > (newest.rank, &newest.content),
            // Its removal may have been forgotten.
            None => at_ms >= known.horizon_ms(),
        };

        let version = DefinitionVersion {
            key,
            rank,
            content,
            history: Vec::new(),
            imported_rank: rank,
            is_dismissed: false,
            at_ms,
            author,
        };
        (is_new && version.is_well_formed()).then(|| DefinitionEntry::new(version, None))
    }
}

impl Definitions {
    /// Adds the versions that outrank the known ones.
    pub fn import(&mut self, imports: impl IntoIterator<Item = ImportedVersion>, now_ms: u64) {
        for import in imports {
            // A copy of the active version may lack some of its settings.
            if self.register(&import.key).is_some_and(|register| import.rank <= register.newest().version().rank) {
                continue;
            }

            let entry = import.into_entry(self, now_ms);
            self.extend(entry.map(Arc::new));
        }
    }
}
