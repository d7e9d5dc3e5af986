//! Records the guards (settings that keep clients out) in the labels of running containers, and adds the
//! [kept guards](super::kept_guards), which outlast those containers, to whatever serves their names.

use std::collections::BTreeMap;

use overlay_routes::admission::NameScope;
use overlay_routes::compose::{RetainedGuards, is_guard};
use overlay_routes::names::{HostNameMap, is_below};
use overlay_routing::definitions::Definitions as Store;
use overlay_wire::gossip::sites::SitesEntryKind;
use overlay_wire::service::claim::ClaimOptions;

use super::claims::{ClaimedName, SiteClaims, conflicting_site};
use super::definitions::{SiteDefinitions, SiteOutline};
use super::kept_guards::{KeptGuard, KeptGuards, last_forget_rank};
use super::name_owners::{ClaimingInstance, ClaimsByName, ClaimsByService};
use super::paths::ClaimedPath;
use super::pools::TrustScope;
use super::{SiteContext, kept_export};

/// The definitions, by the names that they cover.
struct DefinitionsByName<'a> {
    definitions: &'a SiteDefinitions,
    defined: HostNameMap<&'a String>,
    delegated: HostNameMap<(&'a String, &'a SiteOutline)>,
}

impl<'a> DefinitionsByName<'a> {
    /// The delegation under which labels can have a name.
    fn delegation(&self, name: &str) -> Option<(&'a String, &'a SiteOutline)> {
        self.delegated
            .find(name)
            .copied()
            .filter(|(pattern, _)| conflicting_site(&self.defined, name, pattern).is_none())
    }

    /// Whether a wider site would lead the name's requests to some server, if no label had the name.
    fn has_wider_site(&self, name: &str) -> bool {
        self.defined.covering(name).any(|site| !self.definitions.sites[*site].targets.is_empty())
    }

    fn needs_its_delegation(&self, name: &str) -> bool {
        let is_guarded = |(_, delegation)| self.definitions.has_guards(delegation);
        self.has_wider_site(name) && self.delegation(name).is_some_and(is_guarded)
    }

    /// Whether a label's guards would hide a whole name, if they were not confined to its path.
    fn can_hide_name(&self, options: &ClaimOptions) -> bool {
        let hides = |set: &String| !matches!(self.definitions.sets.get(set), Some(Ok(set)) if !set.can_hide_name());
        options.is_private || options.visitors.is_some() || options.settings.iter().any(hides)
    }

    fn guards_of(&self, claimants: &[&ClaimingInstance<'_>]) -> ClaimOptions {
        let mut guards = ClaimOptions::default();
        claimants.iter().for_each(|claimant| guards.add_guards(&claimant.claim.options));
        guards.settings.retain(|set| is_guard(&self.definitions.sets, set));
        guards
    }
}

impl KeptGuards {
    /// Follows the labels of the running instances, and then adds the guards to the `claims`. `labelled` has the claims that are
    /// valid, and those to names that a defined site has.
    pub(super) fn apply(
        &mut self,
        labelled: &ClaimsByName<'_>,
        claims: &mut SiteClaims,
        definitions: &SiteDefinitions,
        store: &Store,
        here: &SiteContext<'_>,
    ) {
        let owners =
            DefinitionsByName { definitions, defined: definitions.defined(), delegated: definitions.delegated() };
        for (name, guards) in &mut self.0 {
            let rank = last_forget_rank(store, name);
            guards.retain(|guard| guard.since_rank >= rank);
            for guard in guards {
                guard.is_in_use = false;
                guard.is_path_only |= !guard.path.is_empty() && !owners.can_hide_name(&guard.options);
            }
        }

        let mut capacity = self.free_capacity();
        let definers = here.definer_names();
        for (name, services) in labelled {
            let held = claims.held.get(name).map_or(&[][..], |claim| &claim.paths);
            for (owner @ [service, host, path], claimants) in by_owner(services) {
                let holds_path = held.iter().any(|claimed| claimed.path == path && claimed.service == service);
                let serves_site = definitions.sites.get(name).is_some_and(|site| {
                    let scope = TrustScope {
                        hosts: &site.settings.hosts,
                        definers: &definers,
                        withheld: &here.view.withheld,
                        claim: None,
                    };
                    scope.trusts(host) && site.targets.iter().any(|target| target.service == service)
                });

                let guards = self.0.entry(name.clone()).or_default();
                let needs_record =
                    owners.guards_of(&claimants) != ClaimOptions::default() || owners.needs_its_delegation(name);
                if needs_record
                    && (holds_path || serves_site)
                    && capacity > 0
                    && guards.iter().all(|guard| guard.owner() != owner)
                {
                    capacity -= 1;
                    let [service, host, path] = owner.map(str::to_owned);
                    guards.push(KeptGuard {
                        is_path_only: !path.is_empty(),
                        service,
                        host,
                        path,
                        since_rank: last_forget_rank(store, name),
                        ..KeptGuard::default()
                    });
                }
                let Some(guard) = guards.iter_mut().find(|guard| guard.owner() == owner) else { continue };

                // A set can add destinations and conflicts, so a defined site only keeps those that the name had.
                let sets_before = owners.delegation(name).is_none().then(|| guard.options.settings.clone());
                let guards_of = |claimants: &[&ClaimingInstance<'_>]| {
                    let mut guards = owners.guards_of(claimants);
                    guards.settings.retain(|set| sets_before.as_ref().is_none_or(|before| before.contains(set)));
                    guards
                };
                guard.update(&claimants, guards_of);
                let is_applied = holds_path || serves_site && guard.options.settings.is_empty();
                let is_as_asked = guard.is_path_only || guard.path.is_empty();
                guard.is_in_use = is_applied && is_as_asked && guards_of(&claimants).has_guards_of(&guard.options);
            }
        }

        self.0.retain(|name, guards| {
            guards.retain(|guard| guard.options != ClaimOptions::default() || owners.needs_its_delegation(name));
            !guards.is_empty()
        });
        let domain = &here.config.dns.domain.trim_end_matches('.').to_ascii_lowercase();
        for (name, guards) in &self.0 {
            let scope = if is_below(name, domain) { NameScope::Inner } else { NameScope::Outer };
            add_to_claims((name, scope), guards, claims, &owners);
        }
        claims.lacks_capacity_for_guards = capacity == 0;
        claims.unpublished_guards = self.unpublished();
    }
}

impl KeptGuard {
    /// Takes the guards that its service's instances ask for now.
    fn update(
        &mut self,
        claimants: &[&ClaimingInstance<'_>],
        guards_of: impl Fn(&[&ClaimingInstance<'_>]) -> ClaimOptions,
    ) {
        let staying: Vec<_> = claimants.iter().copied().filter(|it| !it.member.instance.draining).collect();
        let asked = guards_of(&staying);
        self.strips = claimants.iter().any(|claimant| claimant.claim.options.strips);

        if staying.is_empty() || self.is_partial && !asked.has_guards_of(&self.options) {
            self.options.add_guards(&guards_of(claimants));
        } else {
            self.is_partial = staying.iter().any(|claimant| !guards_of(&[claimant]).has_guards_of(&asked));
            self.options = asked;
        }
    }
}

/// Groups the claims to a name by service, host and path. One that cannot be read may be meant as a guard, so it changes none.
fn by_owner<'a>(services: &ClaimsByService<'a>) -> BTreeMap<[&'a str; 3], Vec<&'a ClaimingInstance<'a>>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for claimant in services.values().flatten().copied().filter(|claimant| claimant.claim.options.fault.is_none()) {
        let ClaimingInstance { member, claim } = claimant;
        groups.entry([&*member.instance.service, &*member.node, &*claim.path]).or_default().push(claimant);
    }
    groups
}

/// Adds a name's guards to whatever serves it now.
fn add_to_claims(
    (name, scope): (&str, NameScope),
    guards: &[KeptGuard],
    claims: &mut SiteClaims,
    owners: &DefinitionsByName<'_>,
) {
    let mut left_behind: Vec<&KeptGuard> = guards.iter().filter(|guard| !guard.is_in_use).collect();

    let (retained, owner) = if let Some((pattern, delegation)) = owners.delegation(name) {
        // The name stays with its delegation, so that no wider site gets its requests.
        if !claims.held.contains_key(name) && owners.has_wider_site(name) {
            let starting = claims.starting.remove(name);
            claims.held.insert(
                name.to_owned(),
                starting.unwrap_or(ClaimedName { paths: Vec::new(), delegation: pattern.clone() }),
            );
        }
        if let Some(claim) = claims.held.get_mut(name).or(claims.starting.get_mut(name)) {
            // Nobody needs to hear of a guard that the name has anyway, as during a restart.
            let has_anyway = |guard: &KeptGuard| {
                let is_same = |it: &ClaimedPath| it.path == guard.path && it.options.has_guards_of(&guard.options);
                (guard.is_path_only || guard.path.is_empty()) && claim.paths.iter().any(is_same)
            };
            left_behind.retain(|guard| !has_anyway(guard));
            keep_paths(claim, guards);
        }
        (retained_under_delegation(guards), (SitesEntryKind::Delegation, delegation))
    } else if let Some(site) = owners.defined.find(name) {
        claims.displaced.insert(name.to_owned(), (*site).clone());
        (retained_by_site(guards), (SitesEntryKind::Site, &*owners.definitions.sites[*site]))
    } else {
        return;
    };

    if !left_behind.is_empty() {
        let info = kept_export::describe((name, scope), &left_behind, &retained, owner, owners.definitions);
        claims.left_behind.insert(name.to_owned(), info);
    }
    claims.kept_guards.insert(name.to_owned(), retained);
}

/// The guards that hide the whole of a claimed name. All others stay on their paths.
fn retained_under_delegation(guards: &[KeptGuard]) -> RetainedGuards {
    let mut retained = RetainedGuards::default();
    for guard in guards.iter().filter(|guard| !guard.is_path_only) {
        retained.everywhere.add_guards(&guard.options);
        retained.name_sets.extend(guard.options.settings.iter().filter(|_| !guard.path.is_empty()).cloned());
    }
    retained.everywhere.settings.clear();
    retained
}

/// A defined site may lead any path to the guarded service, so it gets the guards everywhere. Only `visitors` can stay on its path.
fn retained_by_site(guards: &[KeptGuard]) -> RetainedGuards {
    let mut retained = RetainedGuards::default();
    for guard in guards {
        let mut options = guard.options.clone();
        if guard.is_path_only && !guard.strips {
            retained.paths.extend(options.visitors.take().map(|list| (guard.path.clone(), list)));
        }
        retained.everywhere.add_guards(&options);
    }
    retained
}

/// Keeps each guard on its path. Without a service, that path stays without instances, so no shorter prefix gets its requests.
fn keep_paths(claim: &mut ClaimedName, guards: &[KeptGuard]) {
    let is_unclaimed = claim.paths.is_empty();
    for guard in guards {
        let options = match guard.is_path_only {
            true => guard.options.clone(),
            false => ClaimOptions { settings: guard.options.settings.clone(), ..ClaimOptions::default() },
        };
        if let Some(claimed) = claim.paths.iter_mut().find(|claimed| claimed.path == guard.path) {
            claimed.options.add_guards(&options);
        } else if is_unclaimed || options != ClaimOptions::default() {
            claim.paths.push(ClaimedPath {
                path: guard.path.clone(),
                service: guard.service.clone(),
                options,
                ..ClaimedPath::default()
            });
        }
    }
}
