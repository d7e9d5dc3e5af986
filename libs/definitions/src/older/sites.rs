//! Definitions in the formats of 0.3.0: the members' SITES documents, the list in the state file, and a proxy's sites.
//!
//! Each has a placeholder for a definition that 0.3.0 cannot read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::{ProxyTables, SiteText};
use overlay_routes::closed::is_closed;
use overlay_routing::definitions::{DefinitionEntry, Definitions, ImportedVersion};
use overlay_routing::gossip::MirrorScope;
use overlay_services::legacy_store::{LegacyDefinition, LegacyStore};
use overlay_wire::HostId;
use overlay_wire::definition::{Content, DefinitionId, VersionAuthor};
use overlay_wire::gossip::services::TimedVersion;
use overlay_wire::gossip::sites::{EntryKey, SitesEntries, SitesEntryKind};
use serde::{Deserialize, Serialize};

use super::placeholder;
use super::requests::key_of;

/// How often versions that cannot be imported yet are looked at.
const RETRY_MS: u64 = 5000;
/// The definitions of sites, proxies and delegations, as 0.3.0 keeps them.
pub type LegacySiteStore = LegacyStore<EntryKey, Content>;

/// The file does not say which other host wrote a version.
const UNKNOWN_HOST: HostId = HostId([0; 16]);
const REMOVAL: Content = Content { text: None, trial: None };

/// A version as an older release keeps it.
#[derive(Debug, Serialize, Deserialize)]
pub struct OlderEntry {
    key: EntryKey,
    timed: TimedVersion<Content>,
    /// Whether it was written on this host.
    is_own: bool,
}

impl OlderEntry {
    /// Converts it on the host `own`, unless it is invalid.
    #[must_use]
    pub fn into_import(self, own: &VersionAuthor) -> Option<ImportedVersion> {
        let host = if self.is_own { own.host } else { UNKNOWN_HOST };
        import(&self.key, self.timed, VersionAuthor { host, name: own.name.clone() })
    }
}

/// The versions in members' documents that the store lacks. They wait while they are dated in the future, or while their
/// publisher is not known as an older author.
#[derive(Debug, Default)]
pub struct SiteImporter(BTreeMap<HostId, Vec<ImportedVersion>>);

impl SiteImporter {
    /// Takes the entries of a member's document.
    pub fn handle_entries(&mut self, host: HostId, entries: SitesEntries) {
        let author = VersionAuthor { host, name: String::new() };
        let imports = entries.into_iter().filter_map(|(key, timed)| import(&key, timed, author.clone()));
        self.0.insert(host, imports.take(Content::MAX_ENTRIES).collect());
    }

    /// Takes the versions that can be imported now.
    pub fn poll_imports(
        &mut self,
        store: &Definitions,
        older_authors: &BTreeSet<HostId>,
        revoked: &BTreeSet<HostId>,
        name_of: impl Fn(HostId) -> String,
        now_ms: u64,
    ) -> Vec<ImportedVersion> {
        let mut ready = Vec::new();
        for (host, pending) in &mut self.0 {
            pending.retain(|import| is_newer(import, store));
            if !older_authors.contains(host) {
                continue;
            }

            let name = name_of(*host);
            for mut import in pending.extract_if(.., |import| !import.is_early(now_ms)) {
                import.author.name.clone_from(&name);
                ready.push(import);
            }
        }

        self.0.retain(|host, pending| !pending.is_empty() && !revoked.contains(host));
        ready
    }

    /// Returns the time at which to look again.
    #[must_use]
    pub fn due_ms(&self, now_ms: u64) -> Option<u64> {
        (!self.0.is_empty()).then_some(now_ms + RETRY_MS)
    }
}

/// Returns the definitions for this host's document.
#[must_use]
pub fn mirrored(store: &Definitions, mirror: MirrorScope, own: HostId, now_ms: u64) -> SitesEntries {
    if mirror == MirrorScope::Nothing {
        return SitesEntries::new();
    }

    let published = copies(store, own, now_ms).into_iter().filter(|entry| entry.is_own || mirror == MirrorScope::All);
    published.map(|entry| (entry.key, entry.timed)).collect()
}

/// Returns the definitions, and as many of the latest removals as an older release has room for.
#[must_use]
pub fn copies(store: &Definitions, own: HostId, now_ms: u64) -> Vec<OlderEntry> {
    let entries = crate::http_entries(store).filter(|entry| !is_expired_removal(entry, now_ms));
    let mut entries: Vec<_> = entries.filter_map(|entry| Some((entry.key().kind.subject()?, entry))).collect();
    // An older release could not open a file with a subject that it lacks.
    entries.retain(|(subject, _)| *subject != SitesEntryKind::Settings);
    if entries.len() > Content::MAX_ENTRIES {
        entries.sort_by_key(|(_, entry)| (is_removed(entry, now_ms), Reverse(entry.version().rank)));
        entries.truncate(Content::MAX_ENTRIES);
    }

    let copies = entries.into_iter().map(|(subject, entry)| {
        let version = entry.version();
        let definition = (version.content != REMOVAL).then(|| for_older(subject, &version.key.name, &version.content));
        OlderEntry {
            key: (subject, version.key.name.clone()),
            timed: TimedVersion { at_ms: version.rank, definition },
            is_own: version.author.host == own,
        }
    });
    copies.collect()
}

/// Makes a proxy's tables fit both releases. Of two sites with one name, 0.3.0 takes the last, and others the first.
pub fn add_placeholders(tables: &mut ProxyTables) {
    if let Some((name, text)) = &mut tables.proxy
        && let Some(placeholder) = placeholder::for_older(SitesEntryKind::Proxy, name, text)
        && placeholder::original(SitesEntryKind::Proxy, &placeholder).is_some()
    {
        *text = placeholder;
    }

    let Some(sites) = &mut tables.sites else { return };
    let mut placeholders = Vec::new();
    for SiteText { name, text, scope } in &*sites {
        if let Some(text) = placeholder::for_older(SitesEntryKind::Site, name, text) {
            placeholders.push(SiteText { name: name.clone(), text, scope: scope.clone() });
        }
    }
    sites.extend(placeholders);
}

/// Returns the bytes that a version takes in the document, which may exceed its own.
#[must_use]
pub fn published_bytes(key: &DefinitionId, content: &Content) -> usize {
    key.kind.subject().map_or(0, |subject| for_older(subject, &key.name, content).bytes())
}

/// Returns a version as older hosts get it.
fn for_older(subject: SitesEntryKind, name: &str, content: &Content) -> Content {
    let mut content = content.clone();
    for text in texts(&mut content) {
        if let Some(placeholder) = placeholder::for_older(subject, name, text) {
            *text = placeholder;
        }
    }
    content
}

pub(crate) fn texts(content: &mut Content) -> impl Iterator<Item = &mut String> {
    let before_trial = content.trial.as_mut().and_then(|trial| trial.before.as_mut());
    content.text.iter_mut().chain(before_trial)
}

fn import(key: &EntryKey, timed: TimedVersion<Content>, author: VersionAuthor) -> Option<ImportedVersion> {
    if !Content::is_valid(key, &timed) {
        return None;
    }

    let mut content = timed.definition.unwrap_or(REMOVAL);
    for text in texts(&mut content) {
        match placeholder::original(key.0, text) {
            Some(original) => *text = original.to_owned(),
            // An older host has edited the placeholder. That must not replace the definition.
            None if is_closed(text) => return None,
            None => {}
        }
    }
    Some(ImportedVersion { key: key_of(key.0, &key.1)?, rank: timed.at_ms, content, author })
}

fn is_newer(import: &ImportedVersion, store: &Definitions) -> bool {
    let newest = store.register(&import.key).map(|register| register.newest().version());
    newest.is_none_or(|newest| (import.rank, &import.content) > (newest.rank, &newest.content))
}

fn is_removed(entry: &DefinitionEntry, now_ms: u64) -> bool {
    entry.text_at(now_ms).is_none() && entry.trial_at(now_ms).is_none()
}

fn is_expired_removal(entry: &DefinitionEntry, now_ms: u64) -> bool {
    let removal: TimedVersion<Content> = TimedVersion { at_ms: entry.version().rank, definition: None };
    is_removed(entry, now_ms) && removal.is_expired(now_ms)
}
