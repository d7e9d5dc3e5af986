//! Warnings about hidden sites and the proxy's own authorities: what becomes public, whom a site shuts out, and what is lost in a move.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routes::public_names::{OrderedName, is_public_name, ordered_name, uses_certificate};
use overlay_routes::site::{CertificateSource, SiteSettings};
use overlay_routes::values::Range;
use overlay_routes::{ProxyDefinition, Site};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::service::visitor::VisitorEntry;

use super::SiteContext;
use super::definitions::SiteDefinitions;
use super::effective::DefinitionTexts;
use super::plan::SitesPlan;
use crate::definitions::Proposal;

/// The warnings about the proxies that every host shows.
pub(super) fn warnings(definitions: &SiteDefinitions, here: &SiteContext<'_>) -> Vec<Problem> {
    let mut warnings = Vec::new();

    // A proxy's settings make an inner name private on purpose.
    let sites = definitions.sites.iter().chain(&definitions.composed).filter(|(_, site)| !site.recipe.is_inner);
    let shut: BTreeSet<&String> =
        sites.filter(|(_, site)| shuts_out(&site.settings, &site.sources, here)).map(|it| it.0).collect();
    if !shut.is_empty() {
        warnings.push(Problem {
            code: ProblemCode::SitePrivacy.into(),
            what: format!("`private` shuts out clients that the `sources` or `visitors` of {} name", first_names(shut)),
            why: "a private site does not exist outside the overlay".to_owned(),
            next: "use `visitors` alone, with those ranges and `devices`".to_owned(),
        });
    }
    warnings
}

/// Whether a site is private although it names addresses outside the overlay.
fn shuts_out(settings: &SiteSettings, sources: &[Range], here: &SiteContext<'_>) -> bool {
    let is_outside = |range| !here.config.overlay.pool.iter().any(|pool| pool.overlaps(range));
    let has_only_outside_sources = !sources.is_empty() && sources.iter().all(|range| is_outside(&range.0));
    let lists_outside =
        settings.visitors.iter().any(|it| matches!(it, VisitorEntry::Range(range) if is_outside(range)));
    settings.private && (has_only_outside_sources || lists_outside)
}

/// The warnings for the author of a site or a delegation.
pub(super) fn site_notes(name: &str, site: &Site, here: &SiteContext<'_>) -> Vec<String> {
    let settings = &site.settings;
    let sources: Vec<Range> = site.rules.iter().flat_map(|rule| rule.sources.clone()).collect();
    let needs_rules =
        site.rules.iter().any(|rule| rule.forward_auth.is_some() || rule.to.0.iter().any(|(to, _)| to.is_url()));

    let mut notes = Vec::new();
    if shuts_out(settings, &sources, here) {
        notes.push(format!(
            "warning: {name} is private, so the addresses outside the overlay that it names get 404; \
             to serve them and your devices, use `visitors` in place of `private` and `sources`"
        ));
    } else if settings.private && needs_rules {
        notes.push(format!(
            "warning: a device or container can open {name} only if the policy lets it call each server and login itself; \
             with `visitors = \"devices\"` in place of `private`, it needs no rule"
        ));
    }

    let devices = &here.view.devices.by_name;
    let unknown = first_names(
        site.visitors()
            .filter(|visitor| match visitor {
                VisitorEntry::Device(device) => !devices.contains_key(device),
                VisitorEntry::Network(network) => here.view.networks.prefixes(network).is_none(),
                _ => false,
            })
            .map(ToString::to_string),
    );
    if !unknown.is_empty() {
        notes.push(format!("the `visitors` of {name} have {unknown}, which the cluster does not have yet"));
    }
    notes
}

/// The warning about new local domains that public authorities sign too.
pub(super) fn local_domain_note(old: Option<&ProxyDefinition>, new: &ProxyDefinition) -> Option<String> {
    let added =
        new.local_domains.iter().map(|domain| &domain.0).filter(|domain| !old.is_some_and(|old| old.is_local(domain)));
    let public = first_names(added.filter(|domain| is_public_name(&format!("a.{domain}"))));
    (!public.is_empty()).then(|| {
        format!(
            "warning: {public} is a public domain: its sites get certificates that only clients with the local authority trust, \
             and that authority can vouch for every name in it"
        )
    })
}

impl SitesPlan {
    /// The notes on a proposal that depend on the sites and keys in use.
    #[must_use]
    pub fn notes_on(&self, proposal: &Proposal) -> Vec<String> {
        let Proposal { current, changes, now_ms, .. } = proposal;
        let old = DefinitionTexts::active(current, *now_ms);
        let new = DefinitionTexts::changed(current, changes.iter().map(|(key, text)| (key, text.as_deref())), *now_ms);

        let mut notes = self.publication_notes(proposal, &old, &new);
        for proxy in self.list.proxies.iter().filter(|proxy| !proxy.authority_holders.is_empty()) {
            let Some((name, moved)) = new.proxies.iter().find(|(name, _)| *name == proxy.name) else { continue };
            if !proxy.authority_holders.iter().any(|owner| moved.hosts.contains(owner)) {
                let owners = first_names(&proxy.authority_holders);
                notes.push(format!(
                    "warning: only {owners} has the keys of the authorities of {name}, so clients that trust them will fail; \
                     to keep them, leave it among the hosts until another has fetched the keys, as `overlayctl proxy set` does"
                ));
            }
        }
        notes
    }

    /// Names what the certificates of hidden sites will put into public logs, or have put there.
    fn publication_notes(
        &self,
        proposal: &Proposal,
        old: &DefinitionTexts<'_>,
        new: &DefinitionTexts<'_>,
    ) -> Vec<String> {
        let ordered = |texts: &DefinitionTexts<'_>, name: &str, settings: &SiteSettings| -> BTreeSet<OrderedName> {
            let keys = |pattern: &str| {
                [DefinitionKind::SITE, DefinitionKind::DELEGATION].map(|kind| DefinitionId::new(kind, pattern))
            };
            let is_defined = |pattern: &str| texts.first_defined(keys(pattern).into_iter()).is_some();
            let serving = texts
                .proxies
                .iter()
                .filter(|(proxy, _)| settings.proxies.is_empty() || settings.proxies.iter().any(|it| it == proxy));
            let serving = serving.filter(|_| settings.is_hidden());
            let is_certified_site = |proxy: &str, pattern: &str| {
                let key = DefinitionId::new(DefinitionKind::SITE, pattern);
                let Some((own, Ok(Site { settings, .. }))) = texts.serving_definition(&key) else { return false };
                let is_served = settings.proxies.is_empty() || settings.proxies.iter().any(|it| it == proxy);
                own == key && is_served && uses_certificate(&settings)
            };
            serving
                .filter_map(|(proxy_name, proxy)| {
                    let is_certified_site = |pattern: &str| is_certified_site(proxy_name, pattern);
                    ordered_name(name, settings, proxy, &self.tables.domain, is_defined, is_certified_site)
                })
                .collect()
        };
        let ordered_for = |texts: &DefinitionTexts<'_>, key: &DefinitionId| match texts.serving_definition(key) {
            Some((own, Ok(site))) if own == *key => ordered(texts, &key.name, &site.settings),
            _ => BTreeSet::new(),
        };

        let mut keys: BTreeSet<DefinitionId> = proposal
            .changes
            .keys()
            .filter(|key| matches!(key.kind, DefinitionKind::SITE | DefinitionKind::DELEGATION))
            .cloned()
            .collect();
        let mut published: BTreeMap<OrderedName, BTreeSet<&str>> = BTreeMap::new();
        if proposal.changes.keys().any(|key| matches!(key.kind, DefinitionKind::PROXY | DefinitionKind::SETTINGS)) {
            keys.extend(self.list.delegations.keys().map(|name| DefinitionId::new(DefinitionKind::DELEGATION, name)));
            keys.extend(
                proposal
                    .outcome(DefinitionKind::SITE)
                    .into_keys()
                    .map(|name| DefinitionId::new(DefinitionKind::SITE, name)),
            );
            // Labels may have hidden these.
            for (info, outline) in self
                .settings()
                .filter(|(info, _)| info.certificate != CertificateSource::Files.name() || info.expires.is_none())
            {
                let name = info.name.as_str();
                for certified in &ordered(new, name, &outline.settings) - &ordered(old, name, &outline.settings) {
                    published.entry(certified).or_default().insert(name);
                }
            }
        }

        let mut notes = Vec::new();
        for key in &keys {
            let site = self.site(&key.name).filter(|site| site.info.name == key.name).unwrap_or_default();
            let has_file = site
                .certificates
                .values()
                .any(|it| it.source == CertificateSource::Files.name() && it.expires.is_some());
            let added = &ordered_for(new, key) - &ordered_for(old, key);
            if !added.is_empty()
                && site.certificates.values().any(|it| {
                    it.source == CertificateSource::Acme.name() && it.name == key.name && it.expires.is_some()
                })
            {
                notes.push(format!("{} has a certificate with its own name, which stays in the public logs", key.name));
            }
            for certified in added.into_iter().filter(|_| !has_file) {
                published.entry(certified).or_default().insert(&key.name);
            }
        }

        let note = |(certified, sites): (OrderedName, BTreeSet<&str>)| {
            format!("the certificate for {} puts {certified} into public logs", first_names(sites))
        };
        notes.extend(published.into_iter().map(note));
        notes
    }
}
