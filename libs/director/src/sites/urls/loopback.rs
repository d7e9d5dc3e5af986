//! The host that a URL on loopback means: the only one in the `hosts` of the site or set that has the URL.
//!
//! A command never writes a definition without that host. A stored one or a file may lack it, and then each proxy calls its own host.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::{ChangeSource, Problem};
use overlay_control::{ProblemCode, first_names};
use overlay_routes::ValidationError;
use overlay_routes::backend_url::BackendUrl;
use overlay_routes::site::{self, ALL_HOSTS, KeyTable};
use overlay_routes::site_urls::{services_of, urls_of};
use overlay_routing::definitions::Definitions;
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::Value;

use crate::definitions::Proposal;
use crate::sites::SiteContext;
use crate::sites::effective::key_of_layer;

const HOSTS_KEY: &str = "hosts";

/// The URLs on loopback in one definition.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LoopbackUrls {
    pub(super) urls: Vec<BackendUrl>,
    /// Their host, if the definition says it.
    pub(super) host: Option<String>,
}

impl LoopbackUrls {
    pub(super) fn of(kind: DefinitionKind, definition: &KeyTable) -> Self {
        let urls = Vec::from_iter(urls_of(definition).into_iter().map(|(_, url)| url).filter(BackendUrl::is_loopback));
        let host = sole_host(definition).filter(|_| can_name_host(kind) && !urls.is_empty());
        Self { urls, host: host.map(str::to_owned) }
    }

    /// Reads the active version of a definition that a proposal changes.
    pub(super) fn before(proposal: &Proposal, key: &DefinitionId) -> Self {
        let table = proposal.current.text(key, proposal.now_ms).and_then(|text| site::table(text).ok());
        table.map(|table| Self::of(key.kind, &table)).unwrap_or_default()
    }

    /// Whether an earlier version has led to all of these servers.
    pub(super) fn is_part_of(&self, before: &Self) -> bool {
        self.urls.iter().all(|url| self.host == before.host && before.urls.contains(url))
    }
}

/// The stored definitions that have URLs on loopback.
#[derive(Debug)]
pub(super) struct LoopbackDefinitions(pub(super) BTreeMap<DefinitionId, LoopbackUrls>);

impl LoopbackDefinitions {
    pub(super) fn read(store: &Definitions, now_ms: u64) -> Self {
        let mut found = BTreeMap::new();
        for entry in overlay_definitions::http_entries(store) {
            let text = entry.text_at(now_ms).filter(|text| text.contains("://"));
            let Some(Ok(table)) = text.map(site::table) else { continue };

            let loopback = LoopbackUrls::of(entry.key().kind, &table);
            if !loopback.urls.is_empty() {
                found.insert(entry.key().clone(), loopback);
            }
        }
        Self(found)
    }

    /// Returns the hosts that a URL means in a site with these sets. `None` stands for each proxy's own.
    pub(super) fn hosts_of(&self, url: &BackendUrl, site: &str, sets: &[&str]) -> BTreeSet<Option<&str>> {
        let host_in = |kind, name: &str| {
            let loopback = self.0.get(&DefinitionId::new(kind, name))?;
            loopback.urls.contains(url).then_some(loopback.host.as_deref())
        };

        let in_sets = sets.iter().filter_map(|set| {
            let key = key_of_layer(set);
            host_in(key.kind, &key.name)
        });
        let hosts: BTreeSet<_> = in_sets.chain(host_in(DefinitionKind::SITE, site)).collect();
        if !hosts.is_empty() {
            return hosts;
        }

        // The site has inherited the URL.
        let wildcards = site.match_indices('.').map(|(at, _)| format!("*{}", &site[at..])).chain(["*".to_owned()]);
        wildcards.filter_map(|wildcard| host_in(DefinitionKind::SITE, &wildcard)).take(1).collect()
    }
}

/// Gives a definition that a command writes the host of its URLs on loopback, and returns a note that names it.
///
/// # Errors
/// When a command would add such a URL, or change its hosts, without leaving exactly one.
pub(in crate::sites) fn record_loopback_host(
    proposal: &Proposal,
    key: &DefinitionId,
    definition: &mut KeyTable,
    here: &SiteContext<'_>,
) -> Result<Option<String>, ValidationError> {
    let before = LoopbackUrls::before(proposal, key);
    let mut after = LoopbackUrls::of(key.kind, definition);
    let Some(url) = after.urls.first().cloned() else { return Ok(None) };

    let lacks_hosts = proposal.source == ChangeSource::Command && !definition.contains_key(HOSTS_KEY);
    if lacks_hosts {
        after.host.clone_from(&before.host);
    }
    if after.is_part_of(&before) {
        return Ok(None);
    }

    if lacks_hosts && after.host.is_none() && can_name_host(key.kind) {
        let own = &here.config.node.name;
        check_instances(definition, &url, here)?;
        definition.insert(HOSTS_KEY.to_owned(), vec![own.as_str()].into());
        after.host = Some(own.clone());
    }

    match (after.host, proposal.source) {
        (Some(host), _) => Ok(Some(format!("{url} in {} means {host}; change that with --hosts", key.name))),
        (None, ChangeSource::File) => {
            let Problem { what, next, .. } = missing_host_problem(key, &url);
            Ok(Some(format!("warning: {what}; {next}")))
        }
        (None, ChangeSource::Command) if can_name_host(key.kind) => {
            let why =
                format!("{url} is on one host, so name exactly that one, as in `--hosts {}`", here.config.node.name);
            Err(ValidationError::new(HOSTS_KEY, why))
        }
        (None, ChangeSource::Command) => Err(ValidationError::new(
            "",
            format!("{url} is on one host, so put it into a set whose `hosts` names that one"),
        )),
    }
}

/// Asks for the host that a definition does not name.
pub(super) fn missing_host_problem(key: &DefinitionId, url: &BackendUrl) -> Problem {
    let name = &key.name;
    let next = match key.kind {
        DefinitionKind::SITE => {
            format!("name the server's host: `overlayctl site set {} --hosts HOST`", ShellWord(&name))
        }
        DefinitionKind::SETTINGS => {
            format!("name the server's host: `overlayctl site settings set {} --hosts HOST`", ShellWord(&name))
        }
        _ => "move the URL into a set whose `hosts` names the server's host".to_owned(),
    };
    Problem {
        code: ProblemCode::SiteHostUnclear.into(),
        what: format!("the {} {name} does not say which host {url} means", key.kind.noun()),
        why: "each proxy calls its own host, and publishes whatever listens there".to_owned(),
        next,
    }
}

/// Checks that naming this host alone would not cut a definition off from the instances of its services.
fn check_instances(definition: &KeyTable, url: &BackendUrl, here: &SiteContext<'_>) -> Result<(), ValidationError> {
    let services = services_of(definition).into_iter().filter_map(|name| here.catalogue.services.get(name));
    let hosts = services.flat_map(|service| &service.members).map(|member| &*member.node);
    let others: BTreeSet<&str> = hosts.filter(|host| *host != here.config.node.name).collect();
    if others.is_empty() {
        return Ok(());
    }

    let why = format!(
        "it must name only the host of {url}, but the services run on {}; put the URL into a site or set of its own, or have \
         its server listen at its host's overlay address",
        first_names(others)
    );
    Err(ValidationError::new(HOSTS_KEY, why))
}

/// The `hosts` of a delegation are its claimants, which must not get to answer for its login.
fn can_name_host(kind: DefinitionKind) -> bool {
    matches!(kind, DefinitionKind::SITE | DefinitionKind::SETTINGS)
}

fn sole_host(definition: &KeyTable) -> Option<&str> {
    let host = match definition.get(HOSTS_KEY)? {
        Value::Array(hosts) if hosts.len() == 1 => hosts.first()?,
        other => other,
    };
    host.as_str().filter(|host| *host != ALL_HOSTS)
}
