//! Versions that have arrived, and wait for the end of a pull so that the changes of one command come into force together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::HostId;
use overlay_wire::definition::VersionId;

use crate::definitions::{DefinitionEntry, DefinitionReplica};

#[derive(Default)]
pub(super) struct StagedVersions {
    entries: BTreeMap<VersionId, Arc<DefinitionEntry>>,
    bytes: usize,
    /// The members whose running pull has met a staged version.
    suppliers: BTreeSet<HostId>,
    /// The trials of staged versions whose time left no member has told yet, each with the member that supplied it.
    pub(super) untimed: BTreeMap<u64, HostId>,
}

impl StagedVersions {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_version_by(&self, author: HostId) -> bool {
        self.entries.values().any(|entry| entry.version().author.host == author)
    }

    pub(super) fn insert(&mut self, supplier: HostId, entry: DefinitionEntry) {
        self.suppliers.insert(supplier);
        self.untimed.extend(entry.trial_id().map(|id| (id, supplier)));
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
    ///
    /// This member may not know a trial that another has supplied. Such versions wait for that one to report the time left, because the
    /// wall clock alone could bring a lapsed trial back.
    pub(super) fn handle_pull_finished(&mut self, replica: &mut DefinitionReplica, host: HostId) {
        if !self.suppliers.is_empty() && !self.suppliers.remove(&host) {
            return;
        }

        let Self { entries, suppliers, untimed, .. } = std::mem::take(self);
        let mut complete = Vec::new();
        for entry in entries.into_values() {
            match entry.trial_id().and_then(|id| untimed.get(&id)).filter(|supplier| suppliers.contains(supplier)) {
                Some(supplier) => self.insert(*supplier, Arc::unwrap_or_clone(entry)),
                None => complete.push(entry),
            }
        }
        replica.merge(complete);
    }

    pub(super) fn merge_into(&mut self, replica: &mut DefinitionReplica) {
        if !self.is_empty() {
            replica.merge(std::mem::take(self).entries.into_values());
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::definition::{
        Content, DefinitionId, DefinitionKind, DefinitionVersion, EntryTrial, VersionAuthor,
    };

    use super::*;

    fn version(name: &str, trial: Option<EntryTrial>) -> DefinitionEntry {
        let version = DefinitionVersion {
            key: DefinitionId::new(DefinitionKind::SITE, name),
            rank: 1,
            content: Content { text: Some("{}".to_owned()), trial },
            history: Vec::new(),
            imported_rank: 1,
            is_dismissed: false,
            at_ms: 1,
            author: VersionAuthor { host: HostId([1; 16]), name: "h1".to_owned() },
        };
        DefinitionEntry::new(version, None)
    }

    #[test]
    fn trial_waits_for_the_member_that_supplied_it() {
        let [knowing, unknowing] = [HostId([1; 16]), HostId([2; 16])];
        let mut staging = StagedVersions::default();
        let mut replica = DefinitionReplica::default();
        staging.insert(knowing, version("tried.test", Some(EntryTrial { until_ms: 9, before: None })));
        staging.insert(unknowing, version("lasting.test", None));

        staging.handle_pull_finished(&mut replica, unknowing);
        let names: Vec<_> = replica.definitions().all().map(|entry| entry.key().name.as_str()).collect();
        assert_eq!(names, ["lasting.test"]);
        assert!(staging.has_version_by(knowing) && !staging.has_version_by(unknowing));

        staging.handle_pull_finished(&mut replica, knowing);
        assert_eq!(replica.definitions().all().count(), 2);
    }
}
