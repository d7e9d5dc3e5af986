//! The SITES document, in which a host publishes the state of its own proxy. A host on 0.6.0 may repeat definitions there, which are skipped.
//!
//! A text is JSON that gossip does not read. An entry is encoded
//! with `postcard` and cut into parts, which are filed under the hash of its key. A document takes effect whole, so its parts always fit.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::edge::PublishedTable;
use super::record::RecordKind;
use super::services::TimedVersion;

/// The most bytes of one definition.
pub const MAX_TEXT_BYTES: usize = 512 * 1024;
/// Bytes of an entry in one part. Three parts fill a chunk.
const PART_BYTES: usize = 320;

/// The kind of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SitesEntryKind {
    /// The definition of a proxy.
    Proxy,
    /// The definition of a site.
    Site,
    /// The permission for labels to claim names.
    Delegation,
    /// The state of the publisher's own proxy. Other hosts never republish it.
    Presence,
    /// The rules for requests to a service. They put it into the mesh.
    Service,
    /// The settings of the mesh's proxies.
    Mesh,
    /// A named set of keys that sites share.
    Settings,
}

impl SitesEntryKind {
    /// The word for it in messages.
    #[must_use]
    pub fn noun(self) -> &'static str {
        match self {
            Self::Proxy | Self::Presence => "proxy",
            Self::Site => "site",
            Self::Delegation => "delegation",
            Self::Service => "service",
            Self::Mesh => "mesh",
            Self::Settings => "set of settings",
        }
    }
}

/// An entry's kind and name.
pub type EntryKey = (SitesEntryKind, String);
/// Entries by key.
pub type SitesEntries = BTreeMap<EntryKey, TimedVersion<EntryVersion>>;
/// Parts of entries, by the hash of their key and their number.
pub type EntryParts = BTreeMap<(u64, u16), Vec<u8>>;

/// One version of a definition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryVersion {
    /// Its text; `None` for a removal on trial.
    pub text: Option<String>,
    /// Its trial, until it is confirmed.
    pub trial: Option<EntryTrial>,
}

/// The end of an unconfirmed change. Every host goes back by its own clock, so the author need not be there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryTrial {
    /// When it ends, Unix time in milliseconds.
    pub until_ms: u64,
    /// The text that is active after that.
    pub before: Option<String>,
}

impl EntryVersion {
    /// The active text at a time.
    #[must_use]
    pub fn text_at(&self, now_ms: u64) -> Option<&str> {
        match &self.trial {
            Some(trial) if now_ms >= trial.until_ms => trial.before.as_deref(),
            _ => self.text.as_deref(),
        }
    }

    /// Its trial, if that has not ended.
    #[must_use]
    pub fn trial_at(&self, now_ms: u64) -> Option<&EntryTrial> {
        self.trial.as_ref().filter(|trial| now_ms < trial.until_ms)
    }

    /// The bytes of its texts.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.text.iter().chain(self.trial.iter().flat_map(|trial| &trial.before)).map(String::len).sum()
    }
}

/// The table of a host's [`EntryParts`].
#[derive(Debug)]
pub struct SitesTable;

impl PublishedTable for SitesTable {
    const KIND: RecordKind = RecordKind::SITES;
    type Key = (u64, u16);
    type Value = Vec<u8>;

    fn is_valid(_: &Self::Key, part: &Self::Value) -> bool {
        part.len() <= PART_BYTES
    }
}

/// Cuts entries into parts.
#[must_use]
pub fn emit(entries: &SitesEntries) -> EntryParts {
    let mut parts = EntryParts::new();
    for entry @ ((subject, name), _) in entries {
        let mut hasher = SipHasher13::new();
        hasher.write(&[*subject as u8]);
        hasher.write(name.as_bytes());
        let mut hash = hasher.finish();
        while parts.contains_key(&(hash, 0)) {
            hash = hash.wrapping_add(1);
        }
        let bytes = postcard::to_vec(&entry).unwrap_or_default();
        parts.extend((0..=u16::MAX).zip(bytes.chunks(PART_BYTES)).map(|(at, part)| ((hash, at), part.to_vec())));
    }
    parts
}

/// Joins parts into entries. Those that are incomplete, or of a later release's kind, are left out.
#[must_use]
pub fn parse(parts: &EntryParts) -> SitesEntries {
    let entry = |hash: u64| {
        let numbered = parts.range((hash, 0)..=(hash, u16::MAX)).zip(0..=u16::MAX);
        let whole = numbered.take_while(|(((_, number), _), expected)| number == expected);
        postcard::from_bytes(&whole.map(|((_, part), _)| part.as_slice()).collect::<Vec<_>>().concat()).ok()
    };
    parts.keys().filter(|(_, number)| *number == 0).filter_map(|(hash, _)| entry(*hash)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(count: usize, bytes: usize) -> SitesEntries {
        let timed =
            TimedVersion { at_ms: 7, definition: Some(EntryVersion { text: Some("x".repeat(bytes)), trial: None }) };
        (0..count).map(|n| ((SitesEntryKind::Site, format!("site-{n}.example.com")), timed.clone())).collect()
    }

    #[test]
    fn small_and_large_entries_come_back_through_a_document() {
        for desired in [entries(500, 40), entries(1, MAX_TEXT_BYTES)] {
            let placed = SitesTable::bodies(Vec::new(), &emit(&desired));
            let parts: EntryParts = placed.pieces.iter().flat_map(|body| SitesTable::decode(body).unwrap()).collect();
            assert_eq!((placed.left_out, parse(&parts) == desired), (0, true));
        }
    }

    #[test]
    fn entry_with_a_missing_part_is_left_out_and_the_others_stay() {
        let mut parts = emit(&entries(2, 1000));
        let middle = *parts.keys().find(|(_, number)| *number == 1).unwrap();
        parts.remove(&middle);
        assert_eq!(parse(&parts).len(), 1);
    }

    #[test]
    fn unconfirmed_text_gives_way_to_the_one_before() {
        let trial = Some(EntryTrial { until_ms: 10, before: Some("old".into()) });
        let version = EntryVersion { text: Some("new".into()), trial };
        assert_eq!([version.text_at(9), version.text_at(10)], [Some("new"), Some("old")]);
    }
}
