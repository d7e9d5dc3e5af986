//! The warnings for a host that is upgraded from before 0.4.0, about the changes that cannot be undone without harming 0.4.0's users.

use std::collections::BTreeSet;

use overlay_control::first_names;
use overlay_routes::site::KeyTable;
use overlay_wire::Prefix;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::service::LocalityMode;

use crate::{Definition, DefinitionSet};

/// The properties of an upgraded host that decide which warnings concern it.
#[derive(Debug, Default)]
pub struct UpgradedHost {
    /// The cluster's definitions.
    pub definitions: DefinitionSet,
    /// The prefixes that the host announces.
    pub announced: Vec<Prefix>,
    /// Its foreign peers, each with its prefixes.
    pub foreign_peers: Vec<(String, Vec<Prefix>)>,
    /// Whether Docker's plugin is installed.
    pub has_docker: bool,
}

/// Whether there are warnings for a host that has run this release.
#[must_use]
pub fn has_warnings(release: &str) -> bool {
    ["0.1.", "0.2.", "0.3."].iter().any(|series| release.starts_with(series))
}

/// Whether a daemon of this release would keep short-lived hosts for ever.
#[must_use]
pub fn lacks_ephemeral_hosts(release: &str) -> bool {
    has_warnings(release) || release.starts_with("0.4.")
}

/// Returns the warnings that concern a host.
#[must_use]
pub fn warnings(host: &UpgradedHost) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut warn = |names: String, text: &str| {
        if !names.is_empty() {
            warnings.push(text.replace("NAMES", &names));
        }
    };

    let is_announced = |prefix: &Prefix| host.announced.iter().any(|announced| announced.overlaps(prefix));
    let reaching = host.foreign_peers.iter().filter(|(_, prefixes)| prefixes.iter().any(is_announced));
    warn(
        first_names(reaching.map(|(name, _)| name)),
        "this host announces the addresses of NAMES, which now reach other hosts where the policy allows it; \
         check `default open` and rules with `to any`",
    );

    warn(
        if host.has_docker { "Docker".to_owned() } else { String::new() },
        "NAMES keeps its settings here, but on a new host `plugin docker install` leaves daemon.json alone; \
         add --dns to your scripts if containers on a bridge use the overlay's names",
    );

    let uncapped = |kinds: &[DefinitionKind], cap: &str| {
        let tables = tables(&host.definitions, kinds).filter(|(_, table)| !table.contains_key(cap));
        first_names(tables.map(|(key, _)| &key.name))
    };
    warn(
        uncapped(&[DefinitionKind::PROXY], "max_client_connections"),
        "the proxy NAMES no longer limits a client to 256 connections; set `max_client_connections` if you relied on that",
    );
    warn(
        uncapped(&[DefinitionKind::SITE, DefinitionKind::DELEGATION, DefinitionKind::SERVICE_RULES], "max_requests"),
        "requests for NAMES are no longer limited to 4,096 at once; set `max_requests` if you relied on that",
    );

    let has_proxies =
        tables(&host.definitions, &[DefinitionKind::PROXY, DefinitionKind::SERVICE_RULES]).next().is_some();
    let near = host.definitions.iter().filter_map(|(key, definition)| match definition {
        Definition::Service(service) if has_proxies && service.locality.mode != LocalityMode::Off => Some(&key.name),
        _ => None,
    });
    warn(
        first_names(near.collect::<BTreeSet<_>>()),
        "sites and the mesh now honour the `locality` of NAMES, so requests move to near instances",
    );
    warnings
}

fn tables<'a>(
    definitions: &'a DefinitionSet,
    kinds: &[DefinitionKind],
) -> impl Iterator<Item = (&'a DefinitionId, &'a KeyTable)> {
    let of_kinds = definitions.iter().filter(|(key, _)| kinds.contains(&key.kind));
    of_kinds.filter_map(|(key, definition)| Some((key, definition.keys()?)))
}
