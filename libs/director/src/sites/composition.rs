//! Composes a site from its *recipe* (definition, container labels and shared settings), and finds the instances of its targets.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use overlay_routes::admission::NameScope;
use overlay_routes::compose::{ClaimedPart, ForeignGuard, Protection, RetainedGuards, SiteRecipe};
use overlay_routes::names::is_below;
use overlay_routes::site;
use overlay_routes::values::RuleTarget;
use overlay_services::catalogue::ServiceMember;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::service::claim::{ClaimOptions, FOREIGN_GUARDS_META, FOREIGN_LIMITS_META, SITE_META};

use super::SiteContext;
use super::claims::{ClaimedName, SiteClaims};
use super::definitions::{SiteDefinitions, SiteOutline};
use super::effective::covering_patterns;
use super::paths::ClaimedPath;
use super::pools::{SitePool, TrustScope};

/// Brings [`SiteDefinitions::composed`] up to date. A site is composed again only if its recipe has changed.
pub(super) fn update(definitions: &mut SiteDefinitions, claims: &SiteClaims, domain: &str, here: &SiteContext<'_>) {
    let mut known = std::mem::take(&mut definitions.composed);
    let proxies = definitions.proxies.iter().map(|(name, parsed)| (name.as_str(), &parsed.1));
    let foreign = ForeignGuards::new(here);

    let mut composed = BTreeMap::new();
    for (name, (key, definition)) in serving_definitions(definitions, claims) {
        let scope = if is_below(name, domain) { NameScope::Inner } else { NameScope::Outer };
        let outer = definitions.guards_around(name, &key, definition.base.stands_alone);
        let claim = claims.held.get(name).or(claims.starting.get(name));
        let kept = claims.kept_guards.get(name).filter(|kept| **kept != RetainedGuards::default());
        let foreign_guards = foreign.of_site(definition, claim, here);

        let is_own_name = key.kind == DefinitionKind::SITE && key.name == *name;
        let has_sets = !definition.base.settings.is_empty() || proxies.clone().any(|(_, it)| !it.settings.is_empty());
        let has_labels = kept.is_some() || !foreign_guards.is_empty();
        if is_own_name && !has_sets && !has_labels && outer.is_empty() {
            continue;
        }
        let base = definition.base.clone().surrounded_by(proxies.clone(), outer, scope, &definitions.sets);
        if is_own_name && !has_labels && !base.needs_composing() {
            continue;
        }

        let parts = claim.map(|claim| claimed_parts(claim, definition)).unwrap_or_default();
        let mut recipe = SiteRecipe::new(name, base, parts, &definitions.sets);
        recipe.is_inner = scope == NameScope::Inner;
        recipe.foreign_guards = foreign_guards;
        if let Some(kept) = kept {
            recipe.keep(kept, &definitions.sets);
        }

        let outline = known.remove(name).filter(|known| known.recipe == recipe).unwrap_or_else(|| {
            let outline =
                plain_outline(&recipe).filter(|_| !has_labels).unwrap_or_else(|| SiteOutline::compose(&recipe));
            Arc::new(SiteOutline { recipe, own_targets: definition.targets.clone(), ..outline })
        });
        composed.insert(name.clone(), outline);
    }
    definitions.composed = composed;
}

/// Every name that needs a site, with the definition that it is made from.
fn serving_definitions<'a>(
    definitions: &'a SiteDefinitions,
    claims: &'a SiteClaims,
) -> BTreeMap<&'a String, (DefinitionId, &'a SiteOutline)> {
    let site = |name: &String| Some((DefinitionId::new(DefinitionKind::SITE, name), &**definitions.sites.get(name)?));
    let mut serving = BTreeMap::new();

    // A wider site gets the names of a delegation that nobody has claimed, and their requests still have to pass its guards.
    for (pattern, _) in definitions.delegations.iter().filter(|(_, it)| definitions.has_guards(it)) {
        let wider = covering_patterns(pattern).find_map(|name| site(&name));
        serving.extend(wider.filter(|(_, site)| !site.targets.is_empty()).map(|wider| (pattern, wider)));
    }

    serving.extend(definitions.sites.keys().filter_map(|name| Some((name, site(name)?))));
    serving.extend(claims.displaced.iter().filter_map(|(name, wider)| Some((name, site(wider)?))));
    for (name, claim) in claims.held.iter().chain(&claims.starting) {
        let key = DefinitionId::new(DefinitionKind::DELEGATION, &claim.delegation);
        serving.extend(definitions.delegations.get(&claim.delegation).map(|delegation| (name, (key, &**delegation))));
    }
    serving
}

/// The instances whose containers have labels that would guard them behind another proxy, by service.
struct ForeignGuards<'a> {
    by_service: BTreeMap<&'a str, Vec<(&'a ServiceMember, ForeignGuard)>>,
    definers: BTreeSet<&'a str>,
}

impl<'a> ForeignGuards<'a> {
    fn new(here: &'a SiteContext<'a>) -> Self {
        let mut by_service: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for member in here.catalogue.services.values().flat_map(|service| &service.members) {
            for (key, needs) in [(FOREIGN_GUARDS_META, Protection::Guarded), (FOREIGN_LIMITS_META, Protection::Limited)]
            {
                if let Some(labels) = member.instance.meta.get(key).cloned() {
                    by_service
                        .entry(&member.instance.service)
                        .or_default()
                        .push((member, ForeignGuard { needs, labels }));
                }
            }
        }
        Self { by_service, definers: here.definer_names() }
    }

    /// The strictest guard for each target of a site. Only instances that would get its requests count, so no other host can close it.
    fn of_site(
        &self,
        definition: &SiteOutline,
        claim: Option<&ClaimedName>,
        here: &SiteContext<'_>,
    ) -> BTreeMap<RuleTarget, ForeignGuard> {
        let mut found = BTreeMap::new();
        if self.by_service.is_empty() {
            return found;
        }
        let mut add = |target: RuleTarget, serves: &dyn Fn(&ServiceMember) -> bool| {
            let instances = self.by_service.get(target.service.as_str()).into_iter().flatten();
            let strictest = instances.filter(|(member, _)| serves(member)).map(|(_, guard)| guard).max();
            found.extend(strictest.map(|guard| (target, guard.clone())));
        };

        let hosts = &definition.settings.hosts;
        let scope = TrustScope { hosts, definers: &self.definers, withheld: &here.view.withheld, claim: None };
        for target in &definition.targets {
            add(target.clone(), &|member| scope.trusts(&member.node));
        }
        if let Some(claim) = claim {
            for claimed in &claim.paths {
                add(target_of(claim, claimed), &|member| claimed.is_served_by(member));
            }
        }
        found
    }
}

/// A claim of nothing but a name keeps the delegation's rules as they were written.
fn plain_outline(recipe: &SiteRecipe) -> Option<SiteOutline> {
    let [part] = &recipe.parts[..] else { return None };
    if !part.path.is_empty() || part.options != ClaimOptions::default() || recipe.base.needs_composing() {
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
