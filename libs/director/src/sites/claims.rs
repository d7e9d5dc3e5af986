//! The names that containers claim with a label, and the service that owns each.
//!
//! A claim counts only under a delegation (an administrator's permission) that names its host, and never against a defined site.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::KeptGuardInfo;
use overlay_routes::compose::RetainedGuards;
use overlay_routes::names::{HostNameMap, is_host_name};
use overlay_routes::site::ALL_HOSTS;
use overlay_services::Catalogue;
use overlay_services::catalogue::ServiceMember;
use overlay_wire::ShellWord;
use overlay_wire::service::HOSTS_META;
use overlay_wire::service::claim::{ClaimOptions, SITE_META, SiteClaim};

use super::SiteContext;
use super::definitions::{SiteDefinitions, SiteOutline};
use super::name_owners::{ClaimingInstance, ClaimsByName, ClaimsByService, MAX_CLAIMED, NameOwner, NameOwners};
use super::paths::{ClaimedPath, MAX_PATHS, NameClaims};
use super::proxies::PlannedProxy;

/// The most names of one instance, and the most refusals that are explained.
const MAX_NAMES: usize = 32;
const MAX_REFUSED: usize = 1024;

/// A name with the services that have its paths.
#[derive(Debug)]
pub(super) struct ClaimedName {
    pub(super) paths: Vec<ClaimedPath>,
    pub(super) delegation: String,
}

/// A claim that does not count.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RefusedSiteClaim {
    pub(super) name: String,
    pub(super) path: String,
    pub(super) service: String,
    pub(super) host: String,
    pub(super) why: String,
    pub(super) next: String,
}

#[derive(Debug, Default)]
pub(super) struct SiteClaims {
    pub(super) held: BTreeMap<String, ClaimedName>,
    /// The claims whose instances are not healthy yet.
    pub(super) starting: BTreeMap<String, ClaimedName>,
    pub(super) refused: Vec<RefusedSiteClaim>,
    /// The guards that labels have put on names, now or earlier.
    pub(super) kept_guards: BTreeMap<String, RetainedGuards>,
    /// Those of these names that a defined site has, each with that site.
    pub(super) displaced: BTreeMap<String, String>,
    /// The names that keep a guard which no running label asks for.
    pub(super) left_behind: BTreeMap<String, KeptGuardInfo>,
    pub(super) lacks_capacity_for_guards: bool,
    /// The kept guards that do not fit into the document for other hosts.
    pub(super) unpublished_guards: usize,
}

/// Whether any instance claims a name.
#[must_use]
pub(crate) fn has_claims(catalogue: &Catalogue) -> bool {
    catalogue.services.values().flat_map(|service| &service.members).any(|member| names_of(member).next().is_some())
}

/// The names that an instance claims.
pub(super) fn names_of(member: &ServiceMember) -> impl Iterator<Item = &str> {
    let meta = &member.instance.meta;
    let claims = meta.get(SITE_META).into_iter().flat_map(|claim| claim.split_whitespace());
    let lists = claims.filter_map(|word| word.strip_prefix("host=")).chain(meta.get(HOSTS_META).map(String::as_str));
    lists.flat_map(|names| names.split(',')).take(MAX_NAMES + 1)
}

/// Whether a list of hosts allows one.
pub(super) fn is_listed(hosts: &[String], host: &str, withheld: &BTreeSet<String>) -> bool {
    hosts.iter().any(|listed| listed == host && !withheld.contains(host) || listed == ALL_HOSTS)
}

/// The defined site that beats a claim under a delegation. A wildcard does so unless the delegation is at least as narrow.
pub(super) fn conflicting_site<'a>(defined: &HostNameMap<&'a String>, name: &str, pattern: &str) -> Option<&'a String> {
    defined.find(name).copied().filter(|site| *site == name || site.len() > pattern.len())
}

/// Judges all claims, and updates the owners. `add_guards` also gets the claims that a defined site has displaced.
pub(super) fn assign(
    owners: &mut NameOwners,
    definitions: &SiteDefinitions,
    proxies: &[PlannedProxy],
    here: &SiteContext<'_>,
    add_guards: impl FnOnce(&ClaimsByName<'_>, &mut SiteClaims),
) -> SiteClaims {
    let delegated = definitions.delegated();
    let defined = definitions.defined();
    let conflicting_site = |name: &str, pattern: &str| conflicting_site(&defined, name, pattern);
    let mut claims = SiteClaims::default();

    let members = here.catalogue.services.values().flat_map(|service| &service.members);
    let claimants =
        members.filter_map(|member| Some(ClaimingInstance { member, claim: SiteClaim::parse(&member.instance.meta)? }));
    let claimants: Vec<ClaimingInstance<'_>> = claimants.collect();
    let named = claimants.iter().flat_map(|claimant| {
        (0..=MAX_NAMES).zip(&claimant.claim.names).map(move |(at, name)| (claimant, at, name.as_str()))
    });

    let mut valid = ClaimsByName::new();
    let mut displaced = ClaimsByName::new();
    for (claimant, at, name) in named {
        let member = claimant.member;
        let (service, host) = (member.instance.service.as_str(), &*member.node);
        let allow = |pattern: &str, hosts: &[String]| {
            format!(
                "if it may have the name: `overlayctl site allow {} --hosts {}`",
                ShellWord(&pattern),
                ShellWord([hosts, &[host.to_owned()]].concat().join(","))
            )
        };
        let mut is_defined = |site: &String| {
            displaced.entry(name.to_owned()).or_default().entry(service).or_default().push(claimant);
            let mut next = "remove the label, or that site".to_owned();
            if !ClaimOptions::default().has_guards_of(&claimant.claim.options) {
                next = format!("give the label's guards to that site, and then {next}");
            }
            (format!("the site {site} is defined"), next)
        };
        let (why, next) = match delegated.find(name) {
            _ if at == MAX_NAMES => {
                (format!("an instance can claim {MAX_NAMES} names"), "define a wildcard site".to_owned())
            }
            _ if !is_host_name(name) => {
                ("it is not a host name in lower case".to_owned(), "correct the label".to_owned())
            }
            None => match defined.find(name) {
                Some(site) if *site == name => is_defined(site),
                Some(site) => (
                    format!("the site {site} has it, and no delegation does"),
                    "delegate the name with `site allow`; it keeps the guards of that site".to_owned(),
                ),
                None => ("labels may claim only names that `site allow` has delegated".to_owned(), allow(name, &[])),
            },
            Some((pattern, SiteOutline { settings, .. })) => match conflicting_site(name, pattern) {
                Some(site) => is_defined(site),
                None if !is_listed(&settings.hosts, host, &BTreeSet::new()) => {
                    (format!("the delegation {pattern} does not name {host}"), allow(pattern, &settings.hosts))
                }
                None if !is_listed(&settings.hosts, host, &here.view.withheld) => (
                    format!("{host} has not been granted its name"),
                    format!("if it is the machine that you mean: `overlayctl node grant {}`", ShellWord(&host)),
                ),
                None => {
                    valid.entry(name.to_owned()).or_default().entry(service).or_default().push(claimant);
                    continue;
                }
            },
        };
        claims.refuse(name, claimant, why, next);
    }

    owners
        .0
        .retain(|name, _| delegated.find(name).is_some_and(|(pattern, _)| conflicting_site(name, pattern).is_none()));
    if here.has_heard_members {
        owners.update(&valid, proxies, here);
    }

    let nobody = ClaimsByService::new();
    let is_full = owners.0.len() >= MAX_CLAIMED;
    for name in owners.0.keys().chain(valid.keys()).cloned().collect::<BTreeSet<_>>() {
        let Some((pattern, delegation)) = delegated.find(&name) else { continue };
        let services = valid.get(&name).unwrap_or(&nobody);
        let name_claims = NameClaims { name: &name, services, is_shared: delegation.base.is_shared };
        let claim = |owner: &NameOwner| ClaimedName { paths: name_claims.paths(owner), delegation: (*pattern).clone() };

        if let Some(owner) = owners.0.get_mut(&name) {
            if here.has_heard_members {
                name_claims.update_owners(owner, proxies, here);
            }
            let claim = claim(owner);
            claims.refuse_losers(&name_claims, owner, &claim.paths);
            claims.held.insert(name.clone(), claim);
        } else if is_full {
            for claimant in services.values().flatten() {
                let why = format!("labels have claimed {MAX_CLAIMED} names");
                claims.refuse(&name, claimant, why, "use a wildcard site".to_owned());
            }
        } else if let Some(service) = services.keys().next() {
            claims.starting.insert(name.clone(), claim(&NameOwner::new(service)));
        }
    }

    valid.append(&mut displaced);
    add_guards(&valid, &mut claims);
    claims
}

impl SiteClaims {
    fn refuse_losers(&mut self, name_claims: &NameClaims<'_>, owner: &NameOwner, paths: &[ClaimedPath]) {
        let guests = name_claims.invited_by(owner);
        let owner = &owner.service;

        for claimant in name_claims.services.values().flatten() {
            let service = &claimant.member.instance.service;
            let (why, next) = match paths.iter().find(|claimed| claimed.path == claimant.claim.path) {
                Some(claimed) if claimed.service == *service => continue,
                Some(claimed) if !name_claims.services.contains_key(claimed.service.as_str()) => (
                    format!("the service {} has stopped, and its name waits for it to restart", claimed.service),
                    "nothing; the name is free 30 seconds after the stop".to_owned(),
                ),
                Some(claimed) => (
                    format!("the service {} has it", claimed.service),
                    "give one of them another name or path, or define a site with a rule for each".to_owned(),
                ),
                None if name_claims.admits(owner, &guests, service) => {
                    (format!("a name has at most {MAX_PATHS} paths"), "define a site".to_owned())
                }
                None => (
                    format!("the service {owner} has the name, and the two do not name each other"),
                    format!("to share it, give both the label overlay.service.share={owner},{service}"),
                ),
            };
            self.refuse(name_claims.name, claimant, why, next);
        }
    }

    fn refuse(&mut self, name: &str, claimant: &ClaimingInstance<'_>, why: String, next: String) {
        let ClaimingInstance { member, claim } = claimant;
        let refusal = RefusedSiteClaim {
            name: name.to_owned(),
            path: claim.path.clone(),
            service: member.instance.service.clone(),
            host: member.node.to_string(),
            why,
            next,
        };
        if self.refused.len() < MAX_REFUSED && !self.refused.contains(&refusal) {
            self.refused.push(refusal);
        }
    }
}
