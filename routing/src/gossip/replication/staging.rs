//! Versions that have arrived, and wait for the end of a pull so that the changes of one command come into force together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::HostId;
use overlay_wire::definition::VersionId;

use crate::definitions::{Entry, Replica};

#[derive(Default)]
pub(super) struct Staging {
    entries: BTreeMap<VersionId, Arc<Entry>>,
    bytes: usize,
    /// The members whose running pull has met a staged version.
    suppliers: BTreeSet<HostId>,
    /// The trials of staged versions whose time left no member has told yet.
    pub(super) untimed: BTreeSet<u64>,
}

impl Staging {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn insert(&mut self, supplier: HostId, entry: Entry) {
        self.suppliers.insert(supplier);
        self.untimed.extend(entry.trial_id());
        self.bytes += entry.bytes();
        if let Some(duplicate) = self.entries.insert(entry.id(), Arc::new(entry)) {
            self.bytes -= duplicate.bytes();
        }
    }

    /// Notes that a member has a version, and returns whether it is staged already.
    pub(super) fn note_listed(&mut self, host: HostId, id: VersionId) -> bool {
        let is_staged = self.entries.contains_key(&id);
        if is_staged {
            self.suppliers.insert(host);
        }
        is_staged
    }

    pub(super) fn handle_pull_failed(&mut self, host: HostId) {
        self.suppliers.remove(&host);
    }

    /// Merges the versions, unless they belong to other pulls that are still running.
    pub(super) fn handle_pull_finished(&mut self, replica: &mut Replica, host: HostId) {
        if self.suppliers.is_empty() || self.suppliers.contains(&host) {
            self.merge_into(replica);
        }
    }

    pub(super) fn merge_into(&mut self, replica: &mut Replica) {
        if !self.is_empty() {
            replica.merge(std::mem::take(self).entries.into_values());
        }
    }
}
