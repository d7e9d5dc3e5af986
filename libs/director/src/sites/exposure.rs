//! Warnings about definitions that protect less than they seem to, and about changes that remove a protection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_control::api::{ChangeSource, Problem, ProxyRunState};
use overlay_control::{ApiError, Code, ProblemCode, first_names};
use overlay_routes::compose::{BaseDefinition, ClosedReason, SETTINGS_KEY};
use overlay_routes::proxy::AcmeChallenge;
use overlay_routes::site::ALL_HOSTS;
use overlay_routes::values::Range;
use overlay_routes::{ProxyDefinition, Site, guards};
use overlay_routing::definitions::{DefinitionEdit, Definitions as Store};
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::definitions::SiteDefinitions;
use super::effective::{DefinitionTexts, NAME_KINDS, covering_patterns, title};
use super::listeners::takes_containers;
use super::proxies::PlannedProxy;
use super::{SiteContext, privacy};
use crate::definitions::{Proposal, ProposalReview};

const LIST_BALANCERS_ADVICE: &str = "list only the addresses of your load balancers";

/// The ways around `sources` and `deny_sources` at this host's proxy.
pub(super) fn problems(
    definitions: &SiteDefinitions,
    proxies: &[PlannedProxy],
    here: &SiteContext<'_>,
) -> Vec<Problem> {
    let mut hosts = proxies.iter().flat_map(|proxy| proxy.hosts.iter().map(move |host| (proxy, host)));
    let Some((proxy, host)) = hosts.find(|(_, host)| host.id == Some(here.own)) else { return Vec::new() };
    let name = &proxy.name;
    let problem = |why: String, next: String| Problem {
        code: ProblemCode::SourcesUnsure.into(),
        what: format!("containers can hide their address from the proxy {name}"),
        why,
        next,
    };
    let wide = overly_wide_trusted_ranges(&proxy.definition, here).into_iter();
    let mut problems: Vec<Problem> = wide.map(|why| problem(why, LIST_BALANCERS_ADVICE.to_owned())).collect();

    let mut sites = definitions.sites.values().chain(definitions.composed.values());
    if host.run == ProxyRunState::Running
        && !takes_containers(proxy, host)
        && sites.any(|site| site.checks_sources && proxy.serves(&site.settings))
    {
        let [http, https] = here.proxy.ports;
        problems.push(if here.proxy.ports == proxy.definition.ports {
            problem(
                "it does not listen on all addresses of this host".to_owned(),
                "let it listen at [::], and restart it".to_owned(),
            )
        } else {
            problem(
                format!("it listens at {http} and {https}, which are not its `ports`"),
                format!("`overlayctl proxy set {} --set 'ports=[{http}, {https}]'`", ShellWord(&name)),
            )
        });
    }
    problems
}

/// Describes the ranges of load balancers that also cover containers or members.
fn overly_wide_trusted_ranges(proxy: &ProxyDefinition, here: &SiteContext<'_>) -> Vec<String> {
    let others = here.view.members.iter().flat_map(|member| member.candidates.iter().map(|at| (at.ip(), &member.name)));
    let own = here.view.observed.iter().map(|at| (at.ip(), &here.config.node.name));
    let members: Vec<(IpAddr, &String)> = others.chain(own).filter(|(address, _)| !address.is_loopback()).collect();
    let covered = |Range(range): &Range| {
        // A single container is named on purpose.
        let is_one = *range == overlay_wire::Prefix::host(range.addr());
        if !is_one && here.config.overlay.pool.iter().any(|pool| pool.overlaps(range)) {
            return Some(format!("{range} covers containers of the pool"));
        }
        members
            .iter()
            .find(|(address, _)| range.contains(*address))
            .map(|(_, name)| format!("{range} covers the member {name}"))
    };

    let keys = [("trusted", &proxy.trusted), ("proxy_protocol", &proxy.proxy_protocol)];
    let warning = |(key, ranges): (&str, &Vec<Range>)| {
        Some(format!("in `{key}`, {}, which can then claim any client's address", ranges.iter().find_map(covered)?))
    };
    keys.into_iter().filter_map(warning).collect()
}

/// Names the hosts that newly need credentials for the DNS challenge.
fn dns_challenge_notes(old: Option<&ProxyDefinition>, new: &ProxyDefinition) -> Vec<String> {
    let hosts_by_dns = |proxy: &ProxyDefinition| match &proxy.acme {
        Some(acme) if acme.challenge == AcmeChallenge::Dns => proxy.hosts.iter().cloned().collect(),
        _ => BTreeSet::new(),
    };
    let hosts = hosts_by_dns(new);
    let mut notes = Vec::new();

    let added = &hosts - &old.map(hosts_by_dns).unwrap_or_default();
    if !added.is_empty() {
        let added = first_names(&added);
        notes.push(format!("the DNS provider's credentials belong in /etc/overlay-proxy/acme.env on {added}"));
    }

    notes
}

/// The warnings for the author of these edits.
pub(super) fn notes(store: &Store, edits: &[DefinitionEdit], here: &SiteContext<'_>) -> Vec<String> {
    let mut written = BTreeMap::new();
    let mut on_trial = BTreeSet::new();
    for edit in edits {
        let key = edit.key();
        if let Some(content) = edit.content()
            && key.kind.is_http()
        {
            written.insert(key.clone(), content.text.as_deref());
            on_trial.extend(content.trial.as_ref().map(|_| key));
        }
    }

    let old_texts = DefinitionTexts::active(store, here.now_ms);
    let new_texts = DefinitionTexts::changed(store, written.iter().map(|(key, text)| (key, *text)), here.now_ms);
    let before = |key: &DefinitionId| old_texts.text(key);
    let after = |key: &DefinitionId| new_texts.text(key);

    let mut notes = Vec::new();
    for key in written.keys() {
        let name = &key.name;
        if key.kind == DefinitionKind::PROXY {
            let [old, new] = [before(key), after(key)].map(|text| ProxyDefinition::parse(text?).ok());
            let Some(new) = new else { continue };
            notes.extend(
                overly_wide_trusted_ranges(&new, here)
                    .into_iter()
                    .map(|why| format!("warning: {why}; {LIST_BALANCERS_ADVICE}")),
            );
            notes.extend(dns_challenge_notes(old.as_ref(), &new));
            notes.extend(privacy::local_domain_note(old.as_ref(), &new));
            let added = new.settings.iter().filter(|set| old.as_ref().is_some_and(|old| !old.settings.contains(set)));
            let added = first_names(added.filter(|_| on_trial.contains(key)));
            if !added.is_empty() {
                notes.push(format!("warning: unless you confirm it, the sites of {name} lose the set {added} again"));
            }
            let dropped = old.iter().flat_map(|old| &old.settings).filter(|set| !new.settings.contains(set));
            notes.extend(dropped.map(|set| format!("warning: the sites of {name} no longer get the set {set}")));
            if old.is_some_and(|old| old.acme.is_some()) && new.acme.is_none() {
                notes.push(
                    "warning: this removes protection: without `acme`, sites that have no file speak plain HTTP"
                        .to_owned(),
                );
            }
            continue;
        }

        notes.extend(sharing_warning(key, before(key), after(key)));

        let (new_key, new) = match new_texts.serving_definition(key) {
            Some((new_key, Ok(new))) => (new_key, new),
            Some((_, Err(closure))) => {
                notes.push(format!("warning: requests for {name} are refused: {closure}"));
                continue;
            }
            None => continue,
        };
        if new_key == *key {
            notes.extend(inheritance_note(key, &old_texts, &new_texts));
            notes.extend(variable_warning(name, &new));
            notes.extend(privacy::site_notes(name, &new, here));
        }

        let Some((old_key, old)) = old_texts.serving_definition(key) else { continue };
        let Ok(old) = old else {
            notes.push(format!("warning: {name} was closed, and now serves requests; check its guards"));
            continue;
        };
        let cause = if old_key == new_key {
            String::new()
        } else {
            format!(
                ", because the {} {} takes the place of the {} {}",
                new_key.kind.noun(),
                new_key.name,
                old_key.kind.noun(),
                old_key.name
            )
        };
        let lost = guards::lost(&old, &new);
        if !lost.is_empty() {
            notes.push(format!(
                "warning: this removes protection from {name}{cause}: {}",
                first_names(lost.iter().map(ToString::to_string))
            ));
        }
        let gained = guards::lost(&new, &old);
        if on_trial.contains(key) && !gained.is_empty() {
            notes.push(format!(
                "warning: unless you confirm it, {name} loses this protection again: {}",
                first_names(gained.iter().map(ToString::to_string))
            ));
        }
        let is_kept = |host: &String| new.settings.hosts.iter().any(|kept| kept == host || kept == ALL_HOSTS);
        let dropped = first_names(old.settings.hosts.iter().filter(|host| !is_kept(host)));
        if !dropped.is_empty()
            && old_key.kind == DefinitionKind::DELEGATION
            && new_key.kind == DefinitionKind::DELEGATION
        {
            notes.push(format!("warning: {dropped} may no longer serve {name}{cause}"));
        }
    }
    notes
}

/// Tells the author of a new definition which guards it gets from around it.
fn inheritance_note(key: &DefinitionId, before: &DefinitionTexts<'_>, after: &DefinitionTexts<'_>) -> Option<String> {
    if !NAME_KINDS.contains(&key.kind) || before.text(key).is_some() {
        return None;
    }
    let outer = first_names(after.base(&key.name, key)?.outer.iter().map(|guards| &guards.title));
    (!outer.is_empty()).then(|| format!("{} has the guards of {outer} too, unless you set `inherit=false`", key.name))
}

/// Refuses the changes after which a defined site or a delegation would not go with its sets, or with the definitions around it.
pub(super) fn check_closed_rules(proposal: &Proposal, review: &mut ProposalReview) {
    let Proposal { current, changes, now_ms, .. } = proposal;
    let old_texts = DefinitionTexts::active(current, *now_ms);
    let new_texts =
        DefinitionTexts::changed(current, changes.iter().map(|(key, text)| (key, text.as_deref())), *now_ms);
    let shared = changes.keys().find(|key| matches!(key.kind, DefinitionKind::PROXY | DefinitionKind::SETTINGS));

    for (key, _) in NAME_KINDS.into_iter().flat_map(|kind| new_texts.of_kind(kind)) {
        let name = &key.name;
        let covering = covering_patterns(name).flat_map(|name| NAME_KINDS.map(|kind| DefinitionId::new(kind, &name)));
        let mut ingredients = [key.clone()].into_iter().chain(covering).chain(shared.cloned());
        let Some(changed) = ingredients.find(|key| changes.contains_key(key)) else { continue };
        if !new_texts.base(name, key).is_some_and(|base| base.needs_composing()) {
            continue;
        }
        let Some(Err(closure)) = new_texts.site(name, key) else { continue };

        // An export has to restore, and removing a set is a way to close its sites.
        let is_restored = proposal.source == ChangeSource::File && old_texts.text(key).is_none();
        let was_closed = old_texts.text(key).is_some() && matches!(old_texts.site(name, key), Some(Err(_)));
        if !is_restored && !was_closed && !matches!(closure, ClosedReason::MissingSet(_)) {
            let what = format!("{changed} was refused, and nothing was changed");
            let why = format!("{SETTINGS_KEY}: {name} would refuse its requests, because {closure}");
            let next = format!(
                "docs/reference/sites.md says how guards add up; `inherit = false` in {} declines those around it",
                title(key)
            );
            review.refuse(&changed, None, ApiError::new(Code::Invalid, what, why, next));
        }
    }
}

fn sharing_warning(key: &DefinitionId, before: Option<&str>, after: Option<&str>) -> Option<String> {
    let is_shared = |text: &str| BaseDefinition::of_delegation(text).is_ok_and(|base| base.is_shared);
    let name = &key.name;
    match (key.kind, before?, after) {
        (DefinitionKind::SETTINGS, _, None) => {
            Some(format!("warning: sites that name the set {name} now refuse all requests"))
        }
        (DefinitionKind::DELEGATION, before, Some(after)) if is_shared(after) && !is_shared(before) => {
            Some(format!("warning: with `share`, any container on its hosts can take a free path of {name}"))
        }
        _ => None,
    }
}

fn variable_warning(name: &str, site: &Site) -> Option<String> {
    let changes = site.rules.iter().flat_map(|rule| rule.request_headers.iter().chain(&rule.response_headers));
    let fields = changes.flat_map(|changes| changes.with_variables());
    let headers: BTreeSet<String> = fields.map(|field| field.0.to_string()).collect();
    if headers.is_empty() {
        return None;
    }

    Some(format!(
        "warning: headers have no variables, so {name} sends {} as written; \
         a site's instances already get X-Real-IP and X-Forwarded-For, -Host, -Port and -Proto",
        first_names(headers)
    ))
}
