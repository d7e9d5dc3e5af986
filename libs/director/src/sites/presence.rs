//! The *presence* of each proxy's host: the state and addresses of its proxy, which it publishes through gossip in its SITES document.
//!
//! The last presence of a host stays active until the next arrives, also across a restart of either host.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::OnceLock;

use overlay_control::api::ProxyState;
use overlay_routing::gossip::MemberView;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::HostId;
use overlay_wire::gossip::services::TimedVersion;
use overlay_wire::gossip::sites::{EntryVersion, SitesEntries, SitesEntryKind};
use serde::{Deserialize, Serialize};

use super::SiteContext;
use super::kept_guards::KeptGuards;
use super::lookups::NameLookups;

/// An endpoint has one address of each family.
pub(super) const MAX_ADDRESSES: usize = 2;
/// The most bytes of a presence: the daemon's limit on its proxy's state, and room for the owners.
const MAX_PRESENCE_BYTES: usize = 1 << 20;
/// The most bytes of the lookups in a presence, which is enough for about 2,000 names.
const MAX_LOOKUP_BYTES: usize = 200_000;

/// The state of a host's proxy, as the host signs it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ProxyPresence {
    pub(super) state: ProxyState,
    /// The addresses of its endpoint.
    pub(super) addresses: Vec<IpAddr>,
    /// The host's addresses outside the overlay; absent from releases that keep the proxy's ports closed to containers.
    pub(super) host_addresses: Option<Vec<IpAddr>>,
    /// The service that had each contested name first, as this host has seen it.
    pub(super) holders: BTreeMap<String, String>,
    /// The addresses of the names in its sites' URLs, which other hosts only show.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) lookups: NameLookups,
    /// The guards of labels that no running instance shows. An administrator's host without a proxy publishes only these.
    #[serde(skip_serializing_if = "KeptGuards::is_empty")]
    pub(super) guards: KeptGuards,
}

impl ProxyPresence {
    /// Adds as many lookups as there is room for.
    pub(super) fn with_lookups(mut self, lookups: &NameLookups) -> Self {
        let mut bytes = 0;
        for (name, lookup) in lookups {
            bytes += name.len() + serde_json::to_vec(lookup).map_or(0, |json| json.len());
            if bytes > MAX_LOOKUP_BYTES {
                break;
            }
            self.lookups.insert(name.clone(), lookup.clone());
        }
        self
    }

    pub(super) fn add_to(&self, document: &mut SitesEntries) {
        let definition = Some(EntryVersion { text: serde_json::to_string(self).ok(), trial: None });
        document.insert((SitesEntryKind::Presence, String::new()), TimedVersion { at_ms: 0, definition });
    }
}

/// The presences of the members.
#[derive(Debug, Clone, Default)]
pub(super) struct ProxyPresences {
    /// A text is parsed only if a proxy names its host or that is an administrator's, because any member can publish one.
    published: BTreeMap<HostId, (String, OnceLock<Option<ProxyPresence>>)>,
    /// The presences in the last plan that was applied.
    pub(super) remembered: BTreeMap<HostId, ProxyPresence>,
}

impl ProxyPresences {
    /// Takes the presence out of a member's document.
    pub(super) fn handle_document(&mut self, host: HostId, document: &mut SitesEntries) {
        // An empty document says nothing: it may not have arrived yet.
        if document.is_empty() {
            self.published.remove(&host);
            return;
        }

        let text = document.remove(&(SitesEntryKind::Presence, String::new())).and_then(|timed| timed.definition?.text);
        let text = text.filter(|text| text.len() <= MAX_PRESENCE_BYTES).unwrap_or_default();
        self.published.insert(host, (text, OnceLock::new()));
    }

    pub(super) fn forget_revoked(&mut self, here: &SiteContext<'_>) {
        self.published.retain(|host, _| !here.revoked.contains(host));
    }

    /// Returns the guards that a member publishes.
    pub(super) fn guards_of(&self, member: HostId) -> Option<&KeptGuards> {
        let (text, parsed) = self.published.get(&member)?;
        Some(&parsed.get_or_init(|| serde_json::from_str(text).ok()).as_ref()?.guards)
    }

    /// Returns the newest presence of a member.
    pub(super) fn of(&self, member: &MemberView, here: &SiteContext<'_>) -> ProxyPresence {
        if here.revoked.contains(&member.host) {
            return ProxyPresence::default();
        }

        let remembered = self.remembered.get(&member.host);
        let mut presence = match (self.published.get(&member.host), remembered) {
            (Some((text, parsed)), _) => {
                parsed.get_or_init(|| serde_json::from_str(text).ok()).clone().unwrap_or_default()
            }
            (None, Some(remembered)) => remembered.clone(),
            (None, None) => ProxyPresence::default(),
        };

        // Rules are made for these addresses, so a host can name only its own. Its routes may not have arrived yet.
        presence.addresses.retain(|address| match here.view.rib.owner(*address) {
            Some(owner) => owner == PrefixOwner::Member(member.host),
            None => remembered.is_some_and(|remembered| remembered.addresses.contains(address)),
        });
        presence
    }
}
