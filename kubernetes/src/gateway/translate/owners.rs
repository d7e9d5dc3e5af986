//! The owners of host names, as one controller passes them to another.
//!
//! They are the only input of a translation that depends on the order of past changes, which each controller may see differently.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use overlay_routes::claims::HostClaims;
use overlay_routes::kubernetes::ObjectKey;
use serde::{Deserialize, Serialize};

use super::pass::TranslationCache;

/// The namespace of each host name, by the set of proxies that serves it.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::gateway) struct HostnameOwners(BTreeMap<String, BTreeMap<String, String>>);

impl HostnameOwners {
    pub(in crate::gateway) fn of(cache: &TranslationCache) -> Self {
        let of_ingresses = cache.ingresses.iter().filter_map(|(proxies, cache)| Some((proxies, cache.claims()?)));
        let all = cache.claims.iter().chain(of_ingresses);
        Self(all.map(|(proxies, claims)| (proxies.to_string(), claims.owners())).collect())
    }

    /// Another release may hash differently, which costs only a needless copy.
    pub(in crate::gateway) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.0.hash(&mut hasher);
        hasher.finish()
    }

    /// Makes the next translation start from these owners.
    pub(in crate::gateway) fn restore(&self, cache: &mut TranslationCache) {
        for (proxies, own) in &mut cache.claims {
            if let Some(claims) = self.claims(proxies) {
                *own = claims;
            }
        }

        for (proxies, own) in &mut cache.ingresses {
            if let Some(claims) = self.claims(proxies) {
                own.set_claims(claims);
            }
        }
    }

    /// Guests are left out, because each translation reads them from the annotations.
    fn claims(&self, proxies: &ObjectKey) -> Option<HostClaims> {
        let mut claims = HostClaims::default();
        for (name, namespace) in self.0.get(&proxies.to_string())? {
            claims.insert(name, namespace, "");
        }
        Some(claims)
    }
}
