//! Works out which shared certificates the sites need, and which sites have a fault that no order can mend.

use std::collections::BTreeMap;

use overlay_routes::site::Source;

use super::backoff::DefinitionsHash;
use super::expected::MissingFile;
use super::store::Store;
use crate::tables::{CompiledSite, Tables};
use crate::tls::certificate::{Expiry, INNER_AUTHORITY};
use crate::{digest, tls};

/// The most names with a certificate by ACME. Every member stores their state.
pub(super) const MAX_ORDERED: usize = 2048;

#[derive(Debug, Default)]
pub(super) struct Requirements<'a> {
    /// The names that need a shared certificate.
    pub(super) shared: BTreeMap<String, DefinitionsHash>,
    /// Each with the name of its site.
    pub(super) faults: Vec<(&'a str, SiteFault)>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum SiteFault {
    InvalidClientCa,
    OutsideInnerDomain,
    NoAcmeAuthority,
    TooManyOrders,
    NoFile,
    ExpectedFile(MissingFile),
    ExpiringFile(Expiry),
}

impl<'a> Requirements<'a> {
    pub(super) fn of(tables: &'a Tables, store: &Store, now_ms: u64) -> Self {
        let acme_hash = digest::short(&[&format!("{:?}", tables.settings.acme)]);
        let mut requirements = Self::default();

        for site in tables.sites.values().filter(|site| !site.site.settings.passthrough) {
            if has_invalid_client_ca(site, now_ms) {
                requirements.faults.push((&site.name, SiteFault::InvalidClientCa));
            }

            let outcome = match store.source(site, &site.name, tables) {
                Source::Inner => requirements.require_inner_authority(site),
                Source::Acme => requirements.require_order(site, tables, acme_hash),
                Source::Files => check_file(site, tables, store, now_ms),
                Source::None => Ok(()),
            };
            if let Err(fault) = outcome {
                requirements.faults.push((&site.name, fault));
            }
        }

        requirements
    }

    fn require_inner_authority(&mut self, site: &CompiledSite) -> Result<(), SiteFault> {
        if !site.is_inner {
            return Err(SiteFault::OutsideInnerDomain);
        }

        self.shared.insert(INNER_AUTHORITY.to_owned(), DefinitionsHash::default());
        Ok(())
    }

    fn require_order(&mut self, site: &CompiledSite, tables: &Tables, acme_hash: u64) -> Result<(), SiteFault> {
        if tables.settings.acme.is_none() {
            return Err(SiteFault::NoAcmeAuthority);
        }
        if self.shared.len() >= MAX_ORDERED {
            return Err(SiteFault::TooManyOrders);
        }

        self.shared.insert(site.name.clone(), DefinitionsHash(site.id ^ acme_hash));
        Ok(())
    }
}

fn has_invalid_client_ca(site: &CompiledSite, now_ms: u64) -> bool {
    let Some(authorities) = &site.site.settings.client_ca else { return false };
    authorities.0.iter().any(|der| !tls::is_current(der, now_ms / 1000))
}

fn check_file(site: &CompiledSite, tables: &Tables, store: &Store, now_ms: u64) -> Result<(), SiteFault> {
    let Some(certificate) = store.file_certificate(&site.name) else {
        let reason = store.expected.load().reason(site, &site.name, tables);
        return Err(reason.map_or(SiteFault::NoFile, SiteFault::ExpectedFile));
    };

    match certificate.expiry_warning(now_ms) {
        Some(expiry) => Err(SiteFault::ExpiringFile(expiry)),
        None => Ok(()),
    }
}
