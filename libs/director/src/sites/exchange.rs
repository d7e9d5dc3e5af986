//! The exchange of definitions and of the proxies' states through the members' documents.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::OnceLock;

use overlay_control::api::ProxyState;
use overlay_wire::HostId;
use overlay_wire::gossip::body::FEATURE_DOCUMENTS;
use overlay_wire::gossip::services::{Timed, takes_effect_in};
use overlay_wire::gossip::sites::{self, Entries, Parts, Subject, Version};
use serde::{Deserialize, Serialize};

use super::{SiteBook, Surroundings};

/// How many hosts publish all definitions, so that these outlive their authors.
const KEEPERS: usize = 3;
/// How often definitions that cannot be merged yet are looked at.
const RETRY_MS: u64 = 5000;
/// The most bytes of a presence: the daemon's limit on its proxy's state, and room for the holders.
const MAX_PRESENCE_BYTES: usize = 1 << 20;

/// The state of a host's proxy, as the host signs it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Presence {
    pub(super) state: ProxyState,
    /// The addresses of its endpoint.
    pub(super) addresses: Vec<IpAddr>,
    /// The host's addresses outside the overlay; absent from releases that keep the proxy's ports closed to containers.
    pub(super) host_addresses: Option<Vec<IpAddr>>,
    /// The service that had each contested name first, as this host has seen it.
    pub(super) holders: BTreeMap<String, String>,
}

#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// A text is parsed only once a proxy names its host, because any member can publish one.
    presences: BTreeMap<HostId, (String, OnceLock<Option<Presence>>)>,
    /// The definitions that are not merged, because they are dated in the future or their publisher lacks the right.
    pending: BTreeMap<HostId, Entries>,
}

impl Exchange {
    pub(super) fn handle_parts(&mut self, host: HostId, parts: &Parts) {
        let mut entries = sites::parse(parts);
        let text = entries.remove(&(Subject::Presence, String::new())).and_then(|timed| timed.definition?.text);
        match text.filter(|text| text.len() <= MAX_PRESENCE_BYTES) {
            Some(text) => self.presences.insert(host, (text, OnceLock::new())),
            None => self.presences.remove(&host),
        };
        self.pending.insert(host, entries);
    }

    pub(super) fn presence(&self, host: HostId) -> Option<&Presence> {
        let (text, parsed) = self.presences.get(&host)?;
        parsed.get_or_init(|| serde_json::from_str(text).ok()).as_ref()
    }

    pub(super) fn merge(&mut self, book: &mut SiteBook, here: &Surroundings<'_>) -> bool {
        let mut has_changed = false;
        for (_, entries) in self.pending.iter_mut().filter(|(host, _)| here.definers.contains(host)) {
            has_changed |= book.merge(entries, here.now_ms);
            entries.retain(|_, timed| !takes_effect_in(timed.at_ms, here.now_ms).is_zero());
        }
        self.pending.retain(|host, entries| !entries.is_empty() && !here.revoked.contains(host));
        self.presences.retain(|host, _| !here.revoked.contains(host));
        book.expire(here.now_ms);
        has_changed
    }

    pub(super) fn due_ms(&self, now_ms: u64) -> Option<u64> {
        (!self.pending.is_empty()).then_some(now_ms + RETRY_MS)
    }
}

/// This host's document.
pub(super) fn published(book: &SiteBook, presence: Option<&Presence>, here: &Surroundings<'_>) -> Parts {
    let could_keep = here.view.members.iter().filter(|member| {
        let reads_documents = member.host_record.as_ref().is_some_and(|it| it.features & FEATURE_DOCUMENTS != 0);
        member.host < here.own && member.state.is_reachable() && reads_documents && here.definers.contains(&member.host)
    });
    let mut entries = match here.definers.contains(&here.own) {
        false => Entries::new(),
        true if here.has_heard_members && could_keep.count() < KEEPERS => book.all(),
        true => book.own(),
    };
    if let Some(presence) = presence {
        let definition = Some(Version { text: serde_json::to_string(presence).ok(), trial: None });
        entries.insert((Subject::Presence, String::new()), Timed { at_ms: 0, definition });
    }
    sites::emit(&entries)
}
