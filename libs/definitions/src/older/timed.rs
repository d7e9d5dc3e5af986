//! Converts between stored versions and those of releases up to 0.3.0, which have only a timestamp.

use std::cmp::Reverse;

use overlay_routing::definitions::ImportedVersion;
use overlay_wire::definition::{Content, DefinitionId, VersionAuthor};
use overlay_wire::gossip::services::TimedVersion;
use overlay_wire::service::is_service_name;

use crate::stored::{ParsedDefinitions, ParsedVersion, StoredText};

/// The most removals in the older formats, whose capacity is limited. Older releases keep as many.
const MAX_REMOVALS: usize = 1024;

/// Whether an older release's version may be an update, rather than outdated or an echo of the active version.
pub(super) fn is_update<T: StoredText>(
    known: &ParsedDefinitions<T>,
    key: &DefinitionId,
    version: &TimedVersion<T>,
) -> bool {
    match known.versions.get(key) {
        Some(current) => version.at_ms >= current.entry.version().rank && *version != current.timed,
        None => known.source.current(key).is_none_or(|unreadable| version.at_ms > unreadable.version().rank),
    }
}

pub(super) fn to_import<T: StoredText>(
    key: DefinitionId,
    version: &TimedVersion<T>,
    author: VersionAuthor,
) -> ImportedVersion {
    let content = Content { text: version.definition.as_ref().map(T::to_text), trial: None };
    ImportedVersion { key, rank: version.at_ms, content, author }
}

/// Returns the versions for the older formats: all definitions, and the newest removals.
pub(super) fn versions_for_older<T>(known: &ParsedDefinitions<T>, now_ms: u64) -> Vec<&ParsedVersion<T>> {
    let (mut versions, mut removals): (Vec<_>, Vec<_>) =
        known.versions.values().partition(|version| version.timed.definition.is_some());

    // An invalid name would make older hosts refuse the whole record.
    removals.retain(|removal| !removal.timed.is_expired(now_ms) && is_service_name(&removal.entry.key().name));
    removals.sort_by_key(|removal| Reverse(removal.timed.at_ms));
    versions.extend(removals.into_iter().take(MAX_REMOVALS));
    versions
}
