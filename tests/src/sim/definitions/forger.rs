//! A member without rights that replays old versions and forges new ones.
//!
//! It edits its own state file and restarts. A host trusts that file, so real gossip then offers whatever is in it.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::{Content, DefinitionVersion};

use super::cluster::{DefinitionCluster, FORGER, Snapshot};
use super::texts::{MODULUS, text_of};
use crate::sim::link::below;
use crate::sim::violation::Violation;

/// A forgery outranks the changes of the next hour.
const RANK_LEAD: u64 = 3_600_000;

/// Makes the forger offer an old or a forged version of each definition.
pub(crate) fn attack(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    let mut acknowledged = BTreeMap::<_, Vec<_>>::new();
    for change in cluster.model.changes.values().filter(|change| !change.confirmed_by.is_empty()) {
        acknowledged.entry(change.entry.key()).or_default().push(&change.entry);
    }

    let mut planted = Definitions::default();
    for versions in acknowledged.values() {
        let original = versions[below(&mut cluster.rng, versions.len())];
        let entry = match below(&mut cluster.rng, 6) {
            0 => forge(original),
            1 => with_signature_of(original, DefinitionVersion { is_dismissed: true, ..original.version().clone() }),
            _ => Arc::clone(original),
        };
        planted.extend([entry]);
    }

    cluster.crash(FORGER)?;
    let destroyed = cluster.disk(FORGER).saved_definitions();
    cluster.hosts[FORGER].destroyed.push(destroyed);
    cluster.hosts[FORGER].is_hostile = true;

    cluster.disk(FORGER).is_disk_full = false;
    cluster.disk(FORGER).save_definitions(&planted);
    cluster.boot(FORGER)
}

/// Makes the forger an honest member again, with an empty disk.
pub(crate) fn reinstall_forger(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    cluster.hosts[FORGER].is_hostile = false;
    cluster.go_back(FORGER, Snapshot::default())
}

/// Returns a version with another text that claims to replace the original.
pub(super) fn forge(original: &DefinitionEntry) -> Arc<DefinitionEntry> {
    let version = original.version();
    let content = Content { text: Some(text_of(version.key.kind, MODULUS - 1)), trial: None };
    with_signature_of(original, DefinitionVersion { rank: version.rank + RANK_LEAD, content, ..version.clone() })
}

fn with_signature_of(original: &DefinitionEntry, version: DefinitionVersion) -> Arc<DefinitionEntry> {
    Arc::new(DefinitionEntry::new(version, original.signature().copied()))
}
