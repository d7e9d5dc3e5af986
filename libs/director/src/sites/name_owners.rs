//! Decides which service owns a site's name, or one path of it, when containers' labels claim it for several.
//!
//! Of two services the current owner stays. Nothing that a claimant says decides that: hosts go by what they have seen, and where
//! that differs, by the first proxy.

use std::collections::BTreeMap;

use overlay_control::api::ProxyRunState;
use overlay_services::catalogue::ServiceMember;
use overlay_wire::service::HTTP2_META;
use overlay_wire::service::claim::{ClaimOptions, SiteClaim};
use serde::{Deserialize, Serialize};

use super::SiteContext;
use super::proxies::PlannedProxy;

/// How long a name stays with its owner after the last claim, so that a restart does not lose it.
const GRACE_MS: u64 = 30_000;
/// How long a proxy waits for another to vouch for an owner, before it vouches for its own choice.
const WITNESS_WAIT_MS: u64 = 30_000;
/// The most claimed names.
pub(super) const MAX_CLAIMED: usize = 8192;

/// An instance with its claim.
pub(super) struct ClaimingInstance<'a> {
    pub(super) member: &'a ServiceMember,
    pub(super) claim: SiteClaim,
}

pub(super) type ClaimsByService<'a> = BTreeMap<&'a str, Vec<&'a ClaimingInstance<'a>>>;
/// The valid claims to each name or path.
pub(super) type ClaimsByName<'a> = BTreeMap<String, ClaimsByService<'a>>;

/// The owners of claimed names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameOwners(pub(super) BTreeMap<String, NameOwner>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NameOwner {
    pub(super) service: String,
    pub(super) speaks_http2: bool,
    /// Whether some host saw it have the name alone, or a proxy has vouched for it. Otherwise it is only the first in the alphabet.
    is_witnessed: bool,
    is_contested: bool,
    /// When its last claim ended.
    gone_ms: Option<u64>,
    /// When this host's proxy stops waiting for a witness.
    #[serde(skip)]
    vouch_at_ms: Option<u64>,
    /// For a name, the owners of its paths.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) paths: NameOwners,
    /// For a path, the options of its last claims.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) options: ClaimOptions,
}

impl NameOwner {
    /// An owner that nobody has witnessed.
    pub(super) fn new(service: &str) -> Self {
        Self { service: service.to_owned(), ..Self::default() }
    }
}

impl NameOwners {
    pub(super) fn update(&mut self, valid: &ClaimsByName<'_>, proxies: &[PlannedProxy], here: &SiteContext<'_>) {
        self.0.retain(|name, owner| {
            let services = valid.get(name.as_str());
            let is_claiming = services.is_some_and(|services| services.contains_key(owner.service.as_str()));
            owner.gone_ms = (!is_claiming).then(|| owner.gone_ms.unwrap_or(here.now_ms).min(here.now_ms));
            if !is_claiming {
                owner.vouch_at_ms = None;
            }
            owner.is_contested = services.is_some_and(|services| services.len() > usize::from(is_claiming));
            if owner.gone_ms.is_none_or(|gone_ms| here.now_ms < gone_ms + GRACE_MS) {
                return true;
            }

            // A name passes to a service that has one of its paths, rather than to a stranger.
            let mut partners = owner.paths.0.values().map(|partner| &partner.service);
            let heir =
                partners.find(|partner| services.is_some_and(|services| services.contains_key(partner.as_str())));
            let Some(heir) = heir else { return false };
            owner.service.clone_from(heir);
            true
        });
        let hosts =
            || proxies.iter().flat_map(|proxy| &proxy.hosts).filter(|host| host.run != ProxyRunState::Unreachable);
        // An unreachable proxy may know who was first, so nobody vouches in its place.
        let mut members = proxies.iter().flat_map(|proxy| &proxy.hosts).filter(|host| host.id.is_some());
        let are_all_reachable = members.all(|host| host.run != ProxyRunState::Unreachable);
        let may_vouch = are_all_reachable && hosts().any(|host| host.id == Some(here.own));

        for (name, services) in valid {
            let known = self.0.get(name);
            let witnessed = known.filter(|owner| owner.is_witnessed).map(|owner| &owner.service);
            let mut said = hosts().filter_map(|host| match host.id == Some(here.own) {
                true => witnessed,
                false => host.presence.holders.get(name).filter(|service| services.contains_key(service.as_str())),
            });
            let said = said.next().filter(|_| services.len() > 1).or(witnessed);
            // A new name waits for a healthy instance, so that its first answer after 404 is not an error.
            let mut healthy =
                services.iter().filter(|(_, members)| members.iter().any(|claimant| claimant.member.is_usable()));
            let (first, has_competitor) = (healthy.next().map(|(service, _)| *service), healthy.next().is_some());
            let service = said.or(known.map(|owner| &owner.service)).map(String::as_str).or(first);
            let Some((service, members)) = service.and_then(|service| services.get_key_value(service)) else {
                continue;
            };
            let speaks_http2 = speak_http2(members);
            let is_contested = services.len() > 1;
            let mut is_witnessed = said.is_some() || known.is_none() && !has_competitor || !is_contested;

            // Without a word from a proxy, each other host would keep the owner that it saw first.
            let mut vouch_at_ms = None;
            if may_vouch && !is_witnessed {
                let deadline_ms = known.and_then(|owner| owner.vouch_at_ms).unwrap_or(here.now_ms + WITNESS_WAIT_MS);
                if here.now_ms < deadline_ms {
                    vouch_at_ms = Some(deadline_ms);
                } else {
                    is_witnessed = true;
                }
            }

            if known.is_some() || self.0.len() < MAX_CLAIMED {
                let owner = NameOwner {
                    service: service.to_string(),
                    speaks_http2,
                    is_witnessed,
                    is_contested,
                    gone_ms: None,
                    vouch_at_ms,
                    ..self.0.remove(name).unwrap_or_default()
                };
                self.0.insert(name.to_string(), owner);
            }
        }
    }

    /// The contested names and paths whose first owner this host knows.
    pub(super) fn contested(&self) -> BTreeMap<String, String> {
        let known = self.with_paths().filter(|(_, owner)| owner.is_contested && owner.is_witnessed);
        known.map(|(name, owner)| (name.clone(), owner.service.clone())).collect()
    }

    fn with_paths(&self) -> impl Iterator<Item = (&String, &NameOwner)> {
        self.0.iter().chain(self.0.values().flat_map(|owner| &owner.paths.0))
    }

    pub(super) fn due_ms(&self) -> Option<u64> {
        let releases = self.with_paths().filter_map(|(_, owner)| owner.gone_ms).map(|gone_ms| gone_ms + GRACE_MS);
        releases.chain(self.with_paths().filter_map(|(_, owner)| owner.vouch_at_ms)).min()
    }
}

pub(super) fn speak_http2(claimants: &[&ClaimingInstance<'_>]) -> bool {
    let (key, expected) = HTTP2_META;
    claimants.iter().all(|claimant| claimant.member.instance.meta.get(key).is_some_and(|value| value == expected))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
