//! Public addresses and egress rules in the records and the state file of releases up to 0.3.0.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_routing::definitions::Import;
use overlay_routing::gossip::{MemberView, Mirror};
use overlay_services::edge::{Book, DefinitionKey};
use overlay_wire::definition::{Author, Kind};
use overlay_wire::edge::{EdgeDefinition, Purpose};
use overlay_wire::gossip::edge::{EdgeDefinitions, TimedEdgeDefinition};

use crate::Step;
use crate::stored::{ParsedDefinitions, edge_key, import_of, is_news, plain_versions};
use crate::turn::Turn;

/// The interval at which a version from a fast clock is tried again.
const EARLY_RETRY: Duration = Duration::from_secs(1);

/// Returns the imports for the state file of the host `holder`.
#[must_use]
pub fn edge_imports(book: &Book, holder: &Author) -> Vec<Import> {
    let versions = book.all().into_iter();
    versions.map(|((purpose, name), version)| import_of(edge_key(purpose, &name), &version, holder.clone())).collect()
}

/// Imports the news in a member's records, if it is an older author.
pub(super) fn import(
    turn: &mut Turn<'_>,
    known: &ParsedDefinitions<EdgeDefinition>,
    member: &MemberView,
    versions: &BTreeMap<DefinitionKey, TimedEdgeDefinition>,
) {
    if !turn.gossip.is_older_author(member.host) {
        return;
    }

    let mut imports = Vec::new();
    for ((purpose, name), version) in versions {
        let key = edge_key(*purpose, name);
        if is_news(known, &key, version) {
            imports.push(import_of(key, version, Author { host: member.host, name: member.name.clone() }));
        }
    }

    if imports.iter().any(|import| import.is_early(turn.unix_ms)) {
        turn.agenda.mark_at(Step::Edge, turn.now + EARLY_RETRY);
    }
    if !imports.is_empty() {
        turn.gossip.import_definitions(imports, turn.unix_ms, turn.now);
    }
}

/// Publishes and saves the definitions in force in the older formats.
pub(super) fn export(turn: &mut Turn<'_>, known: &ParsedDefinitions<EdgeDefinition>) {
    let mut versions = BTreeMap::new();
    for version in plain_versions(known, turn.unix_ms) {
        let key = version.entry.key();
        let purpose = if key.kind == Kind::EGRESS { Purpose::Egress } else { Purpose::Public };
        versions.insert((purpose, key.name.clone()), version.timed.clone());
    }
    let book = Book::from_versions(versions, |(purpose, name)| {
        known.versions[&edge_key(*purpose, name)].entry.version().author.host == turn.gossip.host_id()
    });

    let published = match turn.gossip.mirror() {
        Mirror::Nothing => BTreeMap::new(),
        Mirror::Own => book.own(),
        Mirror::All => book.all(),
    };
    turn.gossip.publish_table::<EdgeDefinitions>(&published, &[], turn.now);

    let mut saved = turn.host.edge_book().lock();
    turn.out.has_new_edge_definitions |= saved.all() != book.all();
    *saved = book;
}
