//! Public addresses and egress rules in the records and the state file of releases up to 0.3.0.

use std::collections::BTreeMap;

use overlay_routing::definitions::ImportedVersion;
use overlay_routing::gossip::{MemberView, MirrorScope};
use overlay_services::edge::{DefinitionKey, LegacyEdgeStore};
use overlay_wire::definition::{DefinitionKind, VersionAuthor};
use overlay_wire::edge::{EdgeDefinition, EdgePurpose};
use overlay_wire::gossip::edge::{EdgeDefinitions, TimedEdgeDefinition};

use super::ExchangeContext;
use super::timed::{is_update, to_import, versions_for_older};
use crate::stored::{ParsedDefinitions, edge_key};

/// Returns the imports for the state file of the host `owner`.
#[must_use]
pub fn edge_imports(legacy: &LegacyEdgeStore, owner: &VersionAuthor) -> Vec<ImportedVersion> {
    let versions = legacy.all().into_iter();
    versions.map(|((purpose, name), version)| to_import(edge_key(purpose, &name), &version, owner.clone())).collect()
}

/// Imports the updates in a member's records, if it is an older author. Returns whether some are from a fast clock, and have to be
/// tried again.
pub fn import(
    here: &mut ExchangeContext<'_>,
    known: &ParsedDefinitions<EdgeDefinition>,
    member: &MemberView,
    versions: &BTreeMap<DefinitionKey, TimedEdgeDefinition>,
) -> bool {
    if !here.gossip.is_older_author(member.host) {
        return false;
    }

    let mut imports = Vec::new();
    for ((purpose, name), version) in versions {
        let key = edge_key(*purpose, name);
        if is_update(known, &key, version) {
            imports.push(to_import(key, version, VersionAuthor { host: member.host, name: member.name.clone() }));
        }
    }

    let has_early = imports.iter().any(|import| import.is_early(here.unix_ms));
    if !imports.is_empty() {
        here.gossip.import_definitions(imports, here.unix_ms, here.now);
    }
    has_early
}

/// Publishes the active definitions in the older formats, and returns the contents of the state file.
pub fn export(here: &mut ExchangeContext<'_>, known: &ParsedDefinitions<EdgeDefinition>) -> LegacyEdgeStore {
    let mut versions = BTreeMap::new();
    for version in versions_for_older(known, here.unix_ms) {
        let key = version.entry.key();
        let purpose = if key.kind == DefinitionKind::EGRESS { EdgePurpose::Egress } else { EdgePurpose::Public };
        versions.insert((purpose, key.name.clone()), version.timed.clone());
    }
    let legacy = LegacyEdgeStore::from_versions(versions, |(purpose, name)| {
        known.versions[&edge_key(*purpose, name)].entry.version().author.host == here.gossip.host_id()
    });

    let published = match here.gossip.mirror() {
        MirrorScope::Nothing => BTreeMap::new(),
        MirrorScope::Own => legacy.own(),
        MirrorScope::All => legacy.all(),
    };
    here.gossip.publish_table::<EdgeDefinitions>(&published, &[], here.now);

    legacy
}
