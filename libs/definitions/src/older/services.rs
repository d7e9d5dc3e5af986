//! Service definitions in the records and the state file of releases up to 0.3.0.
//!
//! That file also has the services of this host's configuration, each with the time of its last change. They are imported with
//! that time, so a restart overrides nobody.

use std::collections::{BTreeMap, BTreeSet};

use overlay_routing::definitions::ImportedVersion;
use overlay_routing::definitions::VersionRegister;
use overlay_routing::gossip::{Gossip, MemberView, MirrorScope};
use overlay_wire::definition::{DefinitionId, DefinitionKind, VersionAuthor};
use overlay_wire::gossip::services::{HostZone, TimedDefinition};
use overlay_wire::service::ServiceDefinition;

use super::ExchangeContext;
use super::timed::{is_update, to_import, versions_for_older};
use crate::stored::{ParsedDefinitions, ParsedVersion, configured_text, is_configured};

/// Service definitions in the older formats.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PlainServices {
    /// The versions by name.
    pub definitions: BTreeMap<String, TimedDefinition>,
    /// The names of those that were written on other hosts.
    pub copies: BTreeSet<String>,
}

impl PlainServices {
    /// Takes over the selected versions of another set.
    fn copy_selected(&mut self, other: &Self, is_selected: impl Fn(&str, &TimedDefinition) -> bool) {
        for (name, version) in other.definitions.iter().filter(|(name, version)| is_selected(name, version)) {
            self.definitions.insert(name.clone(), version.clone());
            self.copies.remove(name);
            self.copies.extend(other.copies.get(name).cloned());
        }
    }
}

/// The mirror of the services: the copy that this host has published in the older format, for older members.
#[derive(Debug, Default)]
pub struct ServiceMirror {
    /// `None` before the first publication.
    mirror: Option<MirrorScope>,
    place: HostZone,
    published: PlainServices,
}

impl ServiceMirror {
    /// Whether this host has to publish more or less than before.
    #[must_use]
    pub fn is_outdated(&self, gossip: &Gossip) -> bool {
        self.mirror != Some(gossip.mirror())
    }

    /// Imports the updates from older members and from this host's state file.
    pub fn import(
        &self,
        context: &mut ExchangeContext<'_>,
        known: &ParsedDefinitions<ServiceDefinition>,
        saved: &PlainServices,
        members: &[MemberView],
    ) {
        let own = VersionAuthor { host: context.gossip.host_id(), name: context.config.node.name.clone() };
        let mut originals = configured_imports(context, known, saved, &own);
        let mut copies = Vec::new();

        let records = context.gossip.services();
        for member in members {
            let Some(records) = records.get(&member.host) else { continue };
            let is_older = context.gossip.is_older_author(member.host);
            // After a take-over from an older release, the records of newer members are all that this host has of their services.
            if !is_older && self.mirror.is_some() {
                continue;
            }

            let author = VersionAuthor { host: member.host, name: member.name.clone() };
            for import in updates(known, &records.definitions, &author) {
                if is_older || context.gossip.definitions().current(&import.key).is_none() {
                    let list = if records.copies.contains(&import.key.name) { &mut copies } else { &mut originals };
                    list.push(import);
                }
            }
        }

        for import in updates(known, &saved.definitions, &own) {
            if !saved.copies.contains(&import.key.name) {
                originals.push(import);
            } else if import.content.text.is_none()
                || context.has_heard_members
                || known.versions.contains_key(&import.key)
            {
                copies.push(import);
            }
        }

        // A copy does not name its author, so the original gets the first chance.
        if !originals.is_empty() || !copies.is_empty() {
            context.gossip.import_definitions(originals.into_iter().chain(copies), context.unix_ms, context.now);
        }
    }

    /// Publishes the active definitions in the older formats. Returns the contents of the state file, if those have changed.
    pub fn export(
        &mut self,
        context: &mut ExchangeContext<'_>,
        known: &ParsedDefinitions<ServiceDefinition>,
        saved: &PlainServices,
        place: HostZone,
    ) -> Option<PlainServices> {
        let own = context.gossip.host_id();
        let mut all = PlainServices::default();
        let mut changed_file = None;

        if context.gossip.may_define_services(own) {
            for version in
                versions_for_older(known, context.unix_ms).into_iter().chain(contested_versions(context, known))
            {
                let name = &version.entry.key().name;
                all.definitions.insert(name.clone(), version.timed.clone());
                if version.entry.version().author.host != own {
                    all.copies.insert(name.clone());
                }
            }
            all.copy_selected(saved, |name, version| awaits_import(context, name, version));

            let mut file = all.clone();
            file.copy_selected(saved, |name, _| context.config.services.definitions.contains_key(name));
            changed_file = (file != *saved).then_some(file);
        }

        self.publish(context, &all, place);
        changed_file
    }

    fn publish(&mut self, context: &mut ExchangeContext<'_>, all: &PlainServices, place: HostZone) {
        let mirror = context.gossip.mirror();
        let mut published = PlainServices::default();
        published.copy_selected(all, |name, _| match mirror {
            // A member that goes back to an older release has no services in its file, and needs these records at once.
            MirrorScope::Nothing | MirrorScope::Own => !all.copies.contains(name),
            MirrorScope::All => true,
        });

        if self.mirror.is_none() || published != self.published || place != self.place {
            context.gossip.publish_definitions(&place, &published.definitions, &published.copies, context.now);
        }
        *self = Self { mirror: Some(mirror), place, published };
    }
}

/// Returns the saved versions that do not merely repeat the store: those of the configuration, and those not imported yet.
#[must_use]
pub fn own_versions(context: &ExchangeContext<'_>, saved: &PlainServices) -> PlainServices {
    let configured = &context.config.services.definitions;
    let mut own = PlainServices::default();
    own.copy_selected(saved, |name, version| configured.contains_key(name) || awaits_import(context, name, version));
    own
}

/// Returns the versions of the services that older authors still define. Their removals must not expire until those hosts go.
fn contested_versions<'a>(
    context: &mut ExchangeContext<'_>,
    known: &'a ParsedDefinitions<ServiceDefinition>,
) -> Vec<&'a ParsedVersion<ServiceDefinition>> {
    let mut versions = Vec::new();
    for (host, records) in context.gossip.services() {
        if context.gossip.is_older_author(host) {
            let defined = records.definitions.iter().filter(|(_, version)| version.definition.is_some());
            versions.extend(
                defined.filter_map(|(name, _)| known.versions.get(&DefinitionId::new(DefinitionKind::SERVICE, name))),
            );
        }
    }
    versions
}

fn awaits_import(context: &ExchangeContext<'_>, name: &str, version: &TimedDefinition) -> bool {
    match context
        .gossip
        .definitions()
        .register(&DefinitionId::new(DefinitionKind::SERVICE, name))
        .map(VersionRegister::newest)
    {
        Some(entry) => version.at_ms > entry.version().rank.max(entry.plain_timestamp(u64::MAX)),
        None => !version.is_expired(context.unix_ms),
    }
}

fn updates(
    known: &ParsedDefinitions<ServiceDefinition>,
    versions: &BTreeMap<String, TimedDefinition>,
    author: &VersionAuthor,
) -> Vec<ImportedVersion> {
    let keyed = versions.iter().map(|(name, version)| (DefinitionId::new(DefinitionKind::SERVICE, name), version));
    let updates = keyed.filter(|(key, version)| is_update(known, key, version));
    updates.map(|(key, version)| to_import(key, version, author.clone())).collect()
}

/// Returns the services of the configuration that the store lacks, or has not marked as such.
fn configured_imports(
    context: &ExchangeContext<'_>,
    known: &ParsedDefinitions<ServiceDefinition>,
    saved: &PlainServices,
    own: &VersionAuthor,
) -> Vec<ImportedVersion> {
    let mut imports = Vec::new();
    for name in context.config.services.definitions.keys() {
        let Some(version) = saved.definitions.get(name) else { continue };
        let key = DefinitionId::new(DefinitionKind::SERVICE, name);
        let is_marked = context.gossip.definitions().text(&key, context.unix_ms).is_some_and(is_configured);

        if !is_marked || is_update(known, &key, version) {
            let mut import = to_import(key, version, own.clone());
            import.content.text = version.definition.as_ref().map(configured_text);
            imports.push(import);
        }
    }
    imports
}
