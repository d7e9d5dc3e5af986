//! The signed versions by id, with the digests by which two members find their differences.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_wire::definition::VersionId;
use overlay_wire::definition::message::{IdSubtree, MAX_LISTED, SyncResponse, VersionDigest};

use super::entry::DefinitionEntry;

#[derive(Debug, Default)]
pub(crate) struct VersionIndex {
    entries: BTreeMap<VersionId, Arc<DefinitionEntry>>,
    /// The digests by the first byte of the ids, so that no request makes this host visit all entries.
    digests: BTreeMap<u8, u128>,
}

impl VersionIndex {
    pub(crate) fn get(&self, id: VersionId) -> Option<&Arc<DefinitionEntry>> {
        self.entries.get(&id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn digest(&self, subtree: IdSubtree) -> VersionDigest {
        let ids = subtree.ids();
        let digest = if subtree.depth() <= 2 {
            self.digests.range(ids.start().0[0]..=ids.end().0[0]).fold(0, |sum, (_, digest)| sum ^ digest)
        } else {
            self.entries.range(ids).fold(0, |sum, (id, _)| sum ^ u128::from_be_bytes(id.0))
        };
        digest.to_be_bytes()
    }

    /// Describes a subtree to a member.
    pub(crate) fn list(&self, subtree: IdSubtree) -> SyncResponse {
        let ids: Vec<VersionId> = self.entries.range(subtree.ids()).map(|(id, _)| *id).take(MAX_LISTED + 1).collect();
        if ids.len() <= MAX_LISTED {
            return SyncResponse::Ids(ids);
        }

        let mut digests = Box::<[VersionDigest; 16]>::default();
        for (digest, child) in digests.iter_mut().zip(subtree.children()) {
            *digest = self.digest(child);
        }
        SyncResponse::Digests(digests)
    }

    pub(super) fn insert(&mut self, entry: Arc<DefinitionEntry>) {
        let id = entry.id();
        if self.entries.insert(id, entry).is_none() {
            self.toggle(id);
        }
    }

    pub(super) fn remove(&mut self, id: VersionId) {
        if self.entries.remove(&id).is_some() {
            self.toggle(id);
        }
    }

    fn toggle(&mut self, id: VersionId) {
        *self.digests.entry(id.0[0]).or_default() ^= u128::from_be_bytes(id.0);
    }
}
