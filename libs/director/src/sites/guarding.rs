//! Records the guards (settings that keep clients out) in the labels of running containers, and adds the
//! [kept guards](super::kept_guards), which outlast those containers, to whatever serves their names.

use std::collections::BTreeMap;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routes::names::HostNameMap;
use overlay_routing::definitions::Definitions as Store;
use overlay_wire::service::claim::ClaimOptions;

use super::SiteContext;
use super::claims::{ClaimedName, SiteClaims, conflicting_site};
use super::definitions::{SiteDefinitions, SiteOutline};
use super::kept_guards::{KeptGuard, KeptGuards, last_forget_rank};
use super::name_owners::{ClaimingInstance, ClaimsByName, ClaimsByService};
use super::paths::ClaimedPath;
use super::pools::TrustScope;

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
        let is_guarded = |it: &SiteOutline| it.has_guards || it.base.settings.iter().any(|set| self.is_guard(set));
        self.has_wider_site(name) && self.delegation(name).is_some_and(|(_, delegation)| is_guarded(delegation))
    }

    /// Whether a set keeps clients out. One that cannot be used closes its paths.
    fn is_guard(&self, set: &str) -> bool {
        !matches!(self.definitions.sets.get(set), Some(Ok(set)) if !set.is_guard())
    }

    fn guards_of(&self, claimants: &[&ClaimingInstance<'_>]) -> ClaimOptions {
        let mut guards = ClaimOptions::default();
        claimants.iter().for_each(|claimant| guards.add_guards(&claimant.claim.options));
        guards.settings.retain(|set| self.is_guard(set));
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
            guards.iter_mut().for_each(|guard| guard.is_in_use = false);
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
                guard.is_in_use = is_applied && guards_of(&claimants).has_guards_of(&guard.options);
            }
        }

        self.0.retain(|name, guards| {
            guards.retain(|guard| guard.options != ClaimOptions::default() || owners.needs_its_delegation(name));
            !guards.is_empty()
        });
        for (name, guards) in &self.0 {
            add_to_claims(name, guards, claims, &owners);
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
fn add_to_claims(name: &str, guards: &[KeptGuard], claims: &mut SiteClaims, owners: &DefinitionsByName<'_>) {
    let mut kept = ClaimOptions::default();
    guards.iter().for_each(|guard| kept.add_guards(&guard.options));
    let mut left_behind: Vec<&KeptGuard> = guards.iter().filter(|guard| !guard.is_in_use).collect();

    if let Some((pattern, _)) = owners.delegation(name) {
        if !claims.held.contains_key(name) && owners.has_wider_site(name) {
            let starting = claims.starting.remove(name);
            claims.held.insert(
                name.to_owned(),
                starting.unwrap_or(ClaimedName { paths: Vec::new(), delegation: pattern.clone() }),
            );
        }
        let Some(claim) = claims.held.get_mut(name).or(claims.starting.get_mut(name)) else { return };

        // Nobody needs to hear of a guard that the name has anyway, as during a restart.
        let has_anyway = |guard: &KeptGuard| {
            claim.paths.iter().any(|it| it.path == guard.path && it.options.has_guards_of(&guard.options))
        };
        left_behind.retain(|guard| !has_anyway(guard));
        keep_paths(claim, guards);
        kept.settings.clear();
    } else if let Some(site) = owners.defined.find(name) {
        claims.displaced.insert(name.to_owned(), (*site).clone());
    } else {
        return;
    }

    claims.kept_guards.insert(name.to_owned(), kept);
    if !left_behind.is_empty() {
        let problem = Problem {
            code: ProblemCode::SiteGuardKept.into(),
            what: format!("{name} keeps {}", first_names(left_behind.into_iter().map(KeptGuard::describe))),
            why: "a label's guard stays when its container stops or loses the name".to_owned(),
            next: format!("if the name no longer needs it, run `overlayctl site forget {name}`"),
        };
        claims.kept_warnings.insert(name.to_owned(), problem);
    }
}

/// Keeps each set on its path. Without a service, that path stays without instances, so no shorter prefix gets its requests.
fn keep_paths(claim: &mut ClaimedName, guards: &[KeptGuard]) {
    let is_unclaimed = claim.paths.is_empty();
    for guard in guards {
        if let Some(claimed) = claim.paths.iter_mut().find(|claimed| claimed.path == guard.path) {
            claimed.options.settings.extend(guard.options.settings.iter().cloned());
        } else if is_unclaimed || !guard.options.settings.is_empty() {
            let options = ClaimOptions { settings: guard.options.settings.clone(), ..ClaimOptions::default() };
            claim.paths.push(ClaimedPath {
                path: guard.path.clone(),
                service: guard.service.clone(),
                options,
                ..ClaimedPath::default()
            });
        }
    }
}
