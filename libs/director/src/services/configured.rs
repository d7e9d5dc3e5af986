//! Puts the services of this host's `overlayd.toml` into the store of definitions.
//!
//! Each is ranked by the time of its last change in the file, so a restart overrides nobody. Hosts that share one file write without
//! the lock, and without a conflict: such a version has no history, and the newest wins.

use std::collections::BTreeMap;

use overlay_definitions::stored::{configured_text, is_configured};
use overlay_routing::definitions::{Definitions, ImportedVersion};
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, VersionAuthor};
use overlay_wire::gossip::services::TimedDefinition;

use crate::step_context::StepContext;

/// Stores the configured services and removals that are new, and returns all that count.
pub(super) fn import(context: &mut StepContext<'_>) -> BTreeMap<String, TimedDefinition> {
    let host = context.gossip.host_id();
    if !context.gossip.may_define_services(host) {
        return BTreeMap::new();
    }

    let configured = context.host.configured_services();
    let mut imports = Vec::new();
    for (name, version) in &configured {
        let key = DefinitionId::new(DefinitionKind::SERVICE, name);
        if may_be_new(context.gossip.definitions(), &key, version) {
            imports.push(ImportedVersion {
                key,
                rank: version.at_ms,
                content: Content { text: version.definition.as_ref().map(configured_text), trial: None },
                author: VersionAuthor { host, name: context.host_info.config.node.name.clone() },
            });
        }
    }

    if !imports.is_empty() {
        context.gossip.import_definitions(imports, context.unix_ms, context.now);
    }
    configured
}

/// Whether the store has nothing as new, or only a copy that is not marked as configured.
fn may_be_new(store: &Definitions, key: &DefinitionId, version: &TimedDefinition) -> bool {
    let Some(newest) = store.register(key).map(|register| register.newest().version()) else { return true };
    let lacks_mark = version.definition.is_some() && !newest.content.text.as_deref().is_some_and(is_configured);
    version.at_ms > newest.rank || version.at_ms == newest.rank && lacks_mark
}
