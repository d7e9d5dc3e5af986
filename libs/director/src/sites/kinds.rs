//! The kinds of definition that belong to sites and the mesh.

use overlay_control::api::SiteDefinition;
use overlay_routing::definitions::{Definitions, Entry};
use overlay_wire::definition::{Content, Key, Kind};
use overlay_wire::gossip::sites::{EntryKey, Subject};

/// The kinds, in the order of their subjects.
pub const KINDS: [Kind; 6] =
    [Kind::PROXY, Kind::SITE, Kind::DELEGATION, Kind::SERVICE_RULES, Kind::MESH, Kind::SETTINGS];

/// Returns the definitions in force, or only one of them.
#[must_use]
pub fn in_force(store: &Definitions, only: Option<&EntryKey>, now_ms: u64) -> Vec<SiteDefinition> {
    let mut found = Vec::new();
    for (subject, entry) in entries(store) {
        let name = &entry.key().name;
        let is_wanted = only.is_none_or(|(only_subject, only_name)| *only_subject == subject && only_name == name);
        if is_wanted && let Some(text) = entry.text_at(now_ms) {
            found.push(SiteDefinition { subject, name: name.clone(), text: Some(text.to_owned()) });
        }
    }
    found
}

/// Whether two snapshots agree on these kinds. This is quick unless they differ.
pub(crate) fn has_same_sites(store: &Definitions, other: &Definitions) -> bool {
    KINDS.into_iter().all(|kind| store.has_same(other, kind))
}

/// Returns the current versions, including removals.
pub(super) fn entries(store: &Definitions) -> impl Iterator<Item = (Subject, &Entry)> {
    let all = KINDS.into_iter().flat_map(|kind| store.of_kind(kind));
    all.filter_map(|entry| Some((entry.key().kind.subject()?, &**entry)))
}

pub(super) fn store_key(key: &EntryKey) -> Option<Key> {
    let (subject, name) = key;
    Some(Key::new(Kind::of_subject(*subject)?, name))
}

/// Whether a version has no text now, and gets none back at the end of a trial.
pub(super) fn is_void(content: &Content, now_ms: u64) -> bool {
    content.text_at(now_ms).is_none() && content.trial_at(now_ms).is_none()
}
