//! Chooses the names to order for the sites that use ACME.
//!
//! With the DNS challenge a site gets the wildcard of its parent domain. The administrator's names come first, and the
//! delegations (permissions for containers' labels to claim names) then share the remaining capacity round-robin.
//!
//! An order publishes its name. So a hidden site gets one of its own only where no wildcard or file is meant to cover it.

use std::collections::{BTreeMap, BTreeSet};

use overlay_routes::names::{certificate_names, is_below};
use overlay_routes::proxy::{AcmeChallenge, AcmeSettings};
use overlay_routes::public_names::{is_public_name, ordered_wildcard, uses_certificate, wildcard_for};
use overlay_routes::site::CertificateSource;

use super::{CertificateRequirements, MAX_ORDERED, OrderRequirement, SiteFault};
use crate::certificates::backoff::{DefinitionsHash, OrderBackoff, WildcardFallback};
use crate::certificates::error::ErrorKind;
use crate::certificates::limits::DelegationQuota;
use crate::certificates::peers;
use crate::certificates::public_pki::{self, WEEKLY_CERTIFICATES, registered_domain};
use crate::certificates::store::CertificateStore;
use crate::clock::unix_ms;
use crate::digest;
use crate::tables::{ActiveTables, CompiledSite};

/// The part of a registered domain's weekly certificates that claims may use. The rest is for defined sites.
const WEEKLY_FOR_CLAIMS: usize = WEEKLY_CERTIFICATES * 4 / 5;

pub(super) struct OrderPlanner<'a> {
    tables: &'a ActiveTables,
    store: &'a CertificateStore,
    backoff: &'a OrderBackoff,
    /// The wildcards that other hosts have, and this one may not have fetched yet.
    offered_wildcards: BTreeSet<&'a str>,
    acme_hash: u64,
    has_wildcards: bool,
    is_public: bool,
    has_quotas: bool,
    allows_single_names: bool,
}

impl<'a> OrderPlanner<'a> {
    pub(super) fn new(
        acme: &AcmeSettings,
        tables: &'a ActiveTables,
        store: &'a CertificateStore,
        backoff: &'a OrderBackoff,
    ) -> Self {
        let directory = acme.directory.0.to_string();
        let has_wildcards = acme.challenge == AcmeChallenge::Dns;

        // The names may have led to a host that was missing.
        let running: Vec<&String> = peers::running(tables).map(|peer| &peer.id).collect();
        let offers = tables.other_peers().flat_map(|peer| &peer.certificates);

        Self {
            tables,
            store,
            backoff,
            offered_wildcards: offers.map(|offer| offer.name.as_str()).filter(|name| name.starts_with('*')).collect(),
            acme_hash: digest::short(&[&format!("{acme:?} {running:?}")]),
            allows_single_names: acme.single_names,
            has_wildcards,
            is_public: public_pki::is_public_authority(&directory),
            has_quotas: has_wildcards || public_pki::has_weekly_limit(&directory),
        }
    }

    pub(super) fn plan<'s>(&self, sites: Vec<&'s CompiledSite>, requirements: &mut CertificateRequirements<'s>) {
        for pattern in self.tables.delegations.keys().filter(|pattern| self.is_ordered_ahead(pattern)) {
            // Without capacity, its claims report the fault.
            let _ = require(requirements, pattern, self.wildcard_requirement(None));
        }

        for (site, quota) in self.by_precedence(sites) {
            if let Err(fault) = self.add_site(site, quota, requirements) {
                requirements.faults.push((&site.name, fault));
            }
            requirements.add_served(&site.name, self.store, self.tables);
        }
    }

    /// Whether a delegation gets its wildcard before the first claim.
    fn is_ordered_ahead(&self, pattern: &str) -> bool {
        self.has_wildcards
            && wildcard_for(pattern).is_some_and(|wildcard| wildcard == pattern)
            && !is_below(pattern, &self.tables.domain)
            && !self.tables.settings.is_local(pattern)
            && (!self.is_public || is_public_name(pattern))
            && self.store.file_certificate(pattern).is_none_or(|file| file.valid_ms.end <= unix_ms())
    }

    /// Puts defined sites first. The delegations follow in turns, each beginning with the names that it must renew.
    fn by_precedence<'s>(&self, mut sites: Vec<&'s CompiledSite>) -> Vec<(&'s CompiledSite, Option<DelegationQuota>)> {
        let mut quotas = BTreeMap::new();
        for (pattern, claimed) in self.wildcard_delegations() {
            let quota = self.quota(pattern);
            quotas.extend(claimed.iter().map(|name| (name, quota.clone())));
        }
        sites.sort_by_cached_key(|site| self.store.acme_certificate(&site.name, self.tables).is_none());

        let mut rounds: BTreeMap<String, usize> = BTreeMap::new();
        let mut queue = Vec::new();
        for site in sites {
            let quota = quotas.remove(&site.name);
            let round = quota.as_ref().map(|quota| {
                let round = rounds.entry(quota.delegation.clone()).or_default();
                *round += 1;
                *round
            });
            queue.push((round, site, quota));
        }

        queue.sort_by_key(|(round, ..)| *round);
        queue.into_iter().map(|(_, site, quota)| (site, quota)).collect()
    }

    /// The delegations under which claimants choose the names.
    fn wildcard_delegations(&self) -> impl Iterator<Item = (&String, &BTreeSet<String>)> {
        self.tables.delegations.iter().filter(|(pattern, _)| pattern.starts_with('*'))
    }

    fn quota(&self, pattern: &str) -> DelegationQuota {
        let domain = registered_domain(pattern);
        let delegation_count =
            self.wildcard_delegations().filter(|(other, _)| registered_domain(other) == domain).count();

        let per_week = (WEEKLY_FOR_CLAIMS / delegation_count).max(1);
        DelegationQuota { delegation: pattern.to_owned(), per_week: self.has_quotas.then_some(per_week) }
    }

    fn add_site(
        &self,
        site: &CompiledSite,
        quota: Option<DelegationQuota>,
        requirements: &mut CertificateRequirements<'_>,
    ) -> Result<(), SiteFault> {
        // The list of suffixes ages, so the administrator can overrule it.
        let is_forced = site.site.settings.certificate == Some(CertificateSource::Acme);
        if self.is_public && !is_forced && !is_public_name(&site.name) {
            return Err(SiteFault::PrivateName);
        }

        if site.name.starts_with('*') {
            return match wildcard_for(&site.name) {
                None => Err(SiteFault::WildcardTooWide),
                Some(_) if !self.has_wildcards => Err(SiteFault::WildcardNeedsDns),
                Some(_) => require(requirements, &site.name, self.wildcard_requirement(quota)),
            };
        }

        let is_hidden = site.site.settings.is_hidden();
        if is_hidden && !is_forced && !self.has_wildcards {
            self.check_no_other_source(site)?;
        }

        let is_defined =
            |pattern: &str| self.tables.delegations.contains_key(pattern) || self.tables.sites.get(pattern).is_some();
        let wildcard = ordered_wildcard(&site.name, is_defined).filter(|_| self.has_wildcards);
        let definitions = DefinitionsHash(site.id ^ self.acme_hash);
        if let Some(wildcard) = &wildcard {
            require(requirements, wildcard, self.wildcard_requirement(quota.clone()))?;
            if self.expires_before(&site.name, wildcard) {
                return require(requirements, &site.name, OrderRequirement { definitions, quota, instead_of: None });
            }
            if is_hidden || !self.may_fall_back_to_name(wildcard) {
                return Ok(());
            }
        }

        require(requirements, &site.name, OrderRequirement { definitions, quota, instead_of: wildcard })
    }

    /// Checks that neither a file nor a wildcard is meant to cover a hidden site, even one that is missing or has expired.
    fn check_no_other_source(&self, site: &CompiledSite) -> Result<(), SiteFault> {
        let expects_file = self.store.file_certificate(&site.name).is_some()
            || self.store.expected.load().reason(site, &site.name, self.tables).is_some()
            || self.tables.certified_elsewhere.contains(&site.name);
        if expects_file {
            return Err(SiteFault::HiddenLacksFile);
        }

        let is_site =
            |wildcard: String| self.tables.sites.get(&wildcard).is_some_and(|it| uses_certificate(&it.site.settings));
        let was_ordered = |wildcard: String| {
            self.store.shared_certificate(&wildcard).is_some() || self.offered_wildcards.contains(wildcard.as_str())
        };
        if wildcard_for(&site.name).is_some_and(is_site) || certificate_names(&site.name).skip(1).any(was_ordered) {
            return Err(SiteFault::HiddenLacksWildcard);
        }
        Ok(())
    }

    /// Whether a site's own certificate runs out while its wildcard still waits, perhaps for a limit that spares renewals.
    fn expires_before(&self, name: &str, wildcard: &str) -> bool {
        self.store.shared_certificate(wildcard).is_none()
            && self.store.shared_certificate(name).is_some_and(|own| own.expiry_warning(unix_ms()).is_some())
    }

    /// Whether a wildcard keeps failing, and a site may take a certificate that publishes its name instead.
    fn may_fall_back_to_name(&self, wildcard: &str) -> bool {
        let kind = self.backoff.failure(wildcard).map(|failure| failure.kind);
        let is_refused = matches!(kind, Some(ErrorKind::RejectedName | ErrorKind::Caa));

        (self.allows_single_names || is_refused)
            && self.backoff.fallback(wildcard) != WildcardFallback::Off
            && self.store.shared_certificate(wildcard).is_none_or(|held| held.expiry_warning(unix_ms()).is_some())
    }

    fn wildcard_requirement(&self, quota: Option<DelegationQuota>) -> OrderRequirement {
        OrderRequirement { definitions: DefinitionsHash(self.acme_hash), quota, instead_of: None }
    }
}

/// Adds a name, unless a site with higher precedence has asked for it.
fn require(
    requirements: &mut CertificateRequirements<'_>,
    name: &str,
    requirement: OrderRequirement,
) -> Result<(), SiteFault> {
    if requirements.shared.contains_key(name) {
        return Ok(());
    }
    if requirements.shared.len() >= MAX_ORDERED {
        return Err(SiteFault::TooManyOrders);
    }

    requirements.shared.insert(name.to_owned(), requirement);
    Ok(())
}
