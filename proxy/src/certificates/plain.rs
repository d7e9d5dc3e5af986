//! Remembers the sites that this host has served over plain HTTP, so that they stay up until their first certificate.
//!
//! Only this record lets a site with a source of certificates speak plain HTTP. If it is lost, the site redirects.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_routes::names::certificate_names;
use overlay_routes::site::CertificateSource;

use super::store::CertificateStore;
use crate::storage::StateDirectory;
use crate::tables::{ActiveTables, CompiledSite};

const FILE: &str = "plain";

pub(super) fn load(store: &CertificateStore, storage: &StateDirectory) {
    store.plain_http_sites.store(Arc::new(storage.load(FILE).unwrap_or_default()));
}

/// Brings the record up to date. Returns the sites that speak plain HTTP only because they wait.
pub(super) fn update<'a>(store: &CertificateStore, storage: &StateDirectory, tables: &'a ActiveTables) -> Vec<&'a str> {
    let offers = tables.peers.iter().flat_map(|peer| &peer.certificates);
    let offered: BTreeSet<&String> = offers.map(|offer| &offer.name).collect();
    let is_certified_elsewhere = |site: &CompiledSite| {
        tables.certified_elsewhere.contains(&site.name)
            || certificate_names(&site.name).any(|name| offered.contains(&name))
    };

    let mut plain = BTreeSet::new();
    let mut waiting = Vec::new();
    for site in tables.sites.values().filter(|site| !site.site.settings.passthrough) {
        if store.source(site, &site.name, tables) == CertificateSource::None {
            plain.insert(site.name.clone());
        } else if store.stays_plain(site, &site.name, tables) && !is_certified_elsewhere(site) {
            plain.insert(site.name.clone());
            waiting.push(site.name.as_str());
        }
    }

    if plain != **store.plain_http_sites.load() {
        if let Err(error) = storage.save(FILE, &plain) {
            tracing::warn!(%error, "the list of plain sites is not saved");
            // The old list may name a site that has a certificate now.
            storage.remove(FILE);
        }
        store.plain_http_sites.store(Arc::new(plain));
    }
    waiting
}
