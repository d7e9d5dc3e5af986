//! Composes a site from its *recipe* (definition, container labels and shared settings), and finds the instances of its targets.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use overlay_routes::compose::{ClaimedPart, SiteRecipe};
use overlay_routes::names::is_below;
use overlay_routes::site;
use overlay_routes::values::RuleTarget;
use overlay_services::catalogue::ServiceMember;
use overlay_wire::service::claim::{ClaimOptions, SITE_META};

use super::SiteContext;
use super::claims::{ClaimedName, SiteClaims};
use super::definitions::{SiteDefinitions, SiteOutline};
use super::paths::ClaimedPath;
use super::pools::{SitePool, TrustScope};

/// Brings [`SiteDefinitions::composed`] up to date. A site is composed again only if its recipe has changed.
pub(super) fn update(definitions: &mut SiteDefinitions, claims: &SiteClaims, domain: &str) {
    let proxies = definitions.proxies.iter().map(|(name, parsed)| (name.as_str(), &parsed.1));
    let has_proxy_sets = proxies.clone().any(|(_, proxy)| !proxy.settings.is_empty());

    let defined = definitions.sites.iter().filter(|(_, site)| has_proxy_sets || !site.base.settings.is_empty());
    let defined = defined.filter(|(name, _)| !claims.displaced.contains_key(*name));
    let displaced = claims.displaced.iter().filter_map(|(name, site)| Some((name, definitions.sites.get(site)?)));
    let defined = defined.chain(displaced).map(|(name, site)| (name, site, Vec::new()));
    let claimed = claims.held.iter().chain(&claims.starting).filter_map(|(name, claim)| {
        let delegation = definitions.delegations.get(&claim.delegation)?;
        Some((name, delegation, claimed_parts(claim, delegation)))
    });

    let mut composed = BTreeMap::new();
    for (name, definition, claimed_parts) in claimed.chain(defined) {
        let is_inner = is_below(name, domain);
        let base = definition.base.clone().with_sets_of(proxies.clone(), is_inner, &definitions.sets);
        let kept = claims.kept_guards.get(name).filter(|kept| **kept != ClaimOptions::default());
        if claimed_parts.is_empty()
            && base.settings.is_empty()
            && kept.is_none()
            && definitions.sites.contains_key(name)
        {
            continue;
        }

        let mut recipe = SiteRecipe::new(name, base, claimed_parts, &definitions.sets);
        recipe.is_inner = is_inner;
        if let Some(kept) = kept {
            recipe.keep(kept, &definitions.sets);
        }

        let known = definitions.composed.remove(name).filter(|known| known.recipe == recipe);
        let outline = known.unwrap_or_else(|| {
            let outline =
                plain_outline(&recipe).filter(|_| kept.is_none()).unwrap_or_else(|| SiteOutline::compose(&recipe));
            Arc::new(SiteOutline { recipe, own_targets: definition.targets.clone(), ..outline })
        });
        composed.insert(name.clone(), outline);
    }
    definitions.composed = composed;
}

/// A claim of nothing but a name keeps the delegation's rules as they were written.
fn plain_outline(recipe: &SiteRecipe) -> Option<SiteOutline> {
    let [part] = &recipe.parts[..] else { return None };
    if !part.path.is_empty() || part.options != ClaimOptions::default() || !recipe.base.settings.is_empty() {
        return None;
    }

    let text = site::claimed(&recipe.base.text, &part.to.service, part.speaks_http2.then_some("http2")).ok()?;
    SiteOutline::parse(&recipe.name, &text).ok()
}

fn claimed_parts(claim: &ClaimedName, delegation: &SiteOutline) -> Vec<ClaimedPart> {
    let part = |claimed: &ClaimedPath| ClaimedPart {
        path: claimed.path.clone(),
        to: target_of(claim, claimed),
        speaks_http2: claimed.speaks_http2 && !delegation.settings.passthrough,
        options: claimed.options.clone(),
    };
    claim.paths.iter().map(part).collect()
}

/// A service with several paths has other instances for each. A made-up name of a port tells their pools apart.
fn target_of(claim: &ClaimedName, claimed: &ClaimedPath) -> RuleTarget {
    let mut target = RuleTarget { service: claimed.service.clone(), port: None };
    let has_several = claim.paths.iter().filter(|other| other.service == claimed.service).count() > 1;
    if has_several && !claimed.path.is_empty() {
        let mut hasher = DefaultHasher::new();
        claimed.path.hash(&mut hasher);
        target.port = Some(format!("path-{:x}", hasher.finish()));
    }
    target
}

/// Returns the instances of one of a site's targets. Each definition that names the target has to trust them.
pub(super) fn pool(
    outline: &SiteOutline,
    claim: Option<&ClaimedName>,
    target: &RuleTarget,
    scope: TrustScope<'_>,
    here: &SiteContext<'_>,
) -> SitePool {
    let paths = claim.map_or(&[][..], |claim| &claim.paths);
    let claimed = claim.and_then(|claim| paths.iter().find(|claimed| target_of(claim, claimed) == *target));
    let any_name = TrustScope { claim: None, ..scope };
    let of_sets: Vec<TrustScope<'_>> =
        outline.sets_naming(target).map(|(_, set)| TrustScope { hosts: set.hosts(), ..any_name }).collect();
    let among = |target: &RuleTarget, scope, is_selected: &dyn Fn(&ServiceMember) -> bool| {
        let is_trusted = |member: &ServiceMember| of_sets.iter().skip(1).all(|other| other.trusts(&member.node));
        let scope = of_sets.first().copied().unwrap_or(scope);
        SitePool::from_subset(here.catalogue, target, scope, &here.config.node.name, |member| {
            is_selected(member) && is_trusted(member)
        })
    };

    if let Some(claimed) = claimed {
        return among(&RuleTarget { port: None, ..target.clone() }, any_name, &|member| claimed.is_served_by(member));
    }
    if !of_sets.is_empty() {
        return among(target, any_name, &|member| !outline.own_targets.contains(target) || scope.trusts(&member.node));
    }
    // The instances that supply keys claim no name.
    if claim.is_none() || !outline.targets.contains(target) {
        return among(target, any_name, &|_| true);
    }

    // A rule of the delegation must not lead to an instance whose own settings were refused with its claim.
    let has_path = |member: &ServiceMember| paths.iter().any(|claimed| claimed.is_served_by(member));
    let claiming = among(target, scope, &|member| has_path(member) || !member.instance.meta.contains_key(SITE_META));
    if !claiming.has_trusted && outline.login_services.contains(&target.service) {
        return among(target, any_name, &|_| true);
    }
    claiming
}
