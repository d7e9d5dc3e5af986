//! Works out which shared certificates the sites need, and which sites have a fault that no order can fix.
//! A *shared* certificate is one that the hosts of a proxy copy from each other: one ordered by ACME, or one of the proxy's own CAs.

mod orders;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

use overlay_routes::names::certificate_names;
use overlay_routes::site::CertificateSource;

use self::orders::OrderPlanner;
use super::backoff::{DefinitionsHash, OrderBackoff};
use super::expected::MissingFile;
use super::inner::is_authority;
use super::journal::OrderStage;
use super::limits::{DelegationQuota, OrderPurpose, OrderSubject};
use super::store::CertificateStore;
use crate::tables::{ActiveTables, CompiledSite};
use crate::tls;
use crate::tls::certificate::{ExpiryWarning, INNER_AUTHORITY};

/// The most names with a certificate by ACME. Every member stores their state.
pub(super) const MAX_ORDERED: usize = 2048;

#[derive(Debug, Default)]
pub(super) struct CertificateRequirements<'a> {
    /// The names that need a shared certificate.
    pub(super) shared: BTreeMap<String, OrderRequirement>,
    /// The directory of the proxy's authority; empty if it has none.
    pub(super) directory: String,
    /// The names of all certificates that would cover a site. A peer may have ordered any of them.
    pub(super) covering: BTreeSet<String>,
    /// The names of the certificates that sites are served with.
    pub(super) in_use: BTreeSet<String>,
    /// The names that would cover a site which has no certificate.
    pub(super) awaited: BTreeSet<String>,
    /// Each with the name of its site.
    pub(super) faults: Vec<(&'a str, SiteFault)>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct OrderRequirement {
    pub(super) definitions: DefinitionsHash,
    /// Present if only labels ask for the name.
    pub(super) quota: Option<DelegationQuota>,
    /// The failing wildcard that the name stands in for.
    pub(super) instead_of: Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum SiteFault {
    InvalidClientCa,
    OutsideInnerDomain,
    NoAcmeAuthority,
    TooManyOrders,
    PrivateName,
    HiddenLacksFile,
    HiddenLacksWildcard,
    WildcardNeedsDns,
    WildcardTooWide,
    NoFile,
    ExpectedFile(MissingFile),
    ExpiringFile(ExpiryWarning),
}

impl<'a> CertificateRequirements<'a> {
    pub(super) fn of(tables: &'a ActiveTables, store: &CertificateStore, backoff: &OrderBackoff, now_ms: u64) -> Self {
        let mut by_acme = Vec::new();
        let mut requirements = Self::default();

        for site in tables.sites.values().filter(|site| !site.site.settings.passthrough) {
            if has_invalid_client_ca(site, now_ms) {
                requirements.faults.push((&site.name, SiteFault::InvalidClientCa));
            }

            let outcome = match store.source(site, &site.name, tables) {
                CertificateSource::Inner => requirements.require_inner_authority(site, tables),
                CertificateSource::Acme if tables.settings.acme.is_none() => Err(SiteFault::NoAcmeAuthority),
                CertificateSource::Acme => {
                    by_acme.push(site.as_ref());
                    Ok(())
                }
                CertificateSource::Files => check_file(site, tables, store, now_ms),
                CertificateSource::None => Ok(()),
            };
            if let Err(fault) = outcome {
                requirements.faults.push((&site.name, fault));
            }
        }

        // Clients can install it before the first site, and may still trust an old one after the last.
        if !tables.settings.local_domains.is_empty() || tables.settings.replace_old_authorities {
            requirements.shared.insert(INNER_AUTHORITY.to_owned(), OrderRequirement::default());
        }
        // Only the inner authority tells whether the old form is in use.
        if store.shared_certificate(INNER_AUTHORITY).is_some() && !store.has_old_local_authority.load(Relaxed) {
            requirements.shared.extend(
                tables.settings.local_authorities().into_iter().map(|name| (name, OrderRequirement::default())),
            );
        }

        if let Some(acme) = &tables.settings.acme {
            requirements.directory = acme.directory.0.to_string();
            OrderPlanner::new(acme, tables, store, backoff).plan(by_acme, &mut requirements);
        }
        requirements
    }

    /// Describes the next order for a name.
    pub(super) fn order_subject(&self, name: &str, store: &CertificateStore) -> OrderSubject {
        let directory = if is_authority(name) { "" } else { &self.directory };
        let current = store.issued_by(name, directory);

        let purpose = match store.journal.lock().unfinished(name, directory, current.as_deref()) {
            Some(order) if order.stage != OrderStage::Placed => OrderPurpose::Collection,
            _ if current.is_some() => OrderPurpose::Renewal,
            _ => OrderPurpose::FirstCertificate,
        };
        let quota = self.shared.get(name).and_then(|requirement| requirement.quota.clone());
        OrderSubject { directory: directory.to_owned(), name: name.to_owned(), purpose, quota }
    }

    fn require_inner_authority(&mut self, site: &CompiledSite, tables: &ActiveTables) -> Result<(), SiteFault> {
        if !tables.is_signed_by_own_ca(site) {
            return Err(SiteFault::OutsideInnerDomain);
        }

        self.shared.insert(INNER_AUTHORITY.to_owned(), OrderRequirement::default());
        Ok(())
    }

    fn add_served(&mut self, site: &str, store: &CertificateStore, tables: &ActiveTables) {
        self.covering.extend(certificate_names(site));

        match store.acme_certificate(site, tables) {
            Some(certificate) => {
                self.in_use.insert(certificate.bundle.name.clone());
            }
            None => self.awaited.extend(certificate_names(site)),
        }
    }
}

fn has_invalid_client_ca(site: &CompiledSite, now_ms: u64) -> bool {
    let Some(authorities) = &site.site.settings.client_ca else { return false };
    authorities.0.iter().any(|der| !tls::is_current(der, now_ms / 1000))
}

fn check_file(
    site: &CompiledSite,
    tables: &ActiveTables,
    store: &CertificateStore,
    now_ms: u64,
) -> Result<(), SiteFault> {
    let Some(certificate) = store.file_certificate(&site.name) else {
        let reason = store.expected.load().reason(site, &site.name, tables);
        return Err(reason.map_or(SiteFault::NoFile, SiteFault::ExpectedFile));
    };

    match certificate.expiry_warning(now_ms) {
        Some(expiry) => Err(SiteFault::ExpiringFile(expiry)),
        None => Ok(()),
    }
}
