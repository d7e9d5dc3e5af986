//! Receives the tables in numbered chunks and differences. The active tables are always ones that the sender had: a gap in the
//! numbers is refused, and chunks are collected apart until the last one arrives.

use std::collections::BTreeSet;

use overlay_wire::kubernetes::policy::PolicyChanges;
use overlay_wire::kubernetes::{SyncPosition, TableChanges};

use super::tables::{KubernetesTables, MAX_ENTRIES};

/// Why a message is refused. The active tables have not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// The message does not follow the one before it.
    #[error("message {} of session {:016x} does not follow the last one received", .0.number, .0.session)]
    OutOfSequence(SyncPosition),
    /// The tables would grow too large.
    #[error("the tables would hold more than {MAX_ENTRIES} objects, ports, endpoints, rules and labels")]
    TooLarge,
}

/// The active tables, and those that are arriving.
#[derive(Debug, Default)]
pub struct TableReceiver {
    tables: KubernetesTables,
    position: Option<SyncPosition>,
    arriving: Option<(SyncPosition, KubernetesTables)>,
    /// The keys of the Services that have changed since [`Self::poll_changed`].
    changed: BTreeSet<String>,
}

impl TableReceiver {
    /// Starts with the tables of an earlier run. They may be stale, so differences are refused.
    #[must_use]
    pub fn restored(tables: KubernetesTables) -> Self {
        Self { changed: tables.keys().map(str::to_owned).collect(), tables, ..Self::default() }
    }

    /// The active tables.
    #[must_use]
    pub fn tables(&self) -> &KubernetesTables {
        &self.tables
    }

    /// The last message that was applied.
    #[must_use]
    pub fn position(&self) -> Option<SyncPosition> {
        self.position
    }

    /// Collects a chunk of the whole tables. Number 0 starts over.
    ///
    /// # Errors
    /// When the chunk is out of sequence or the tables grow too large. The chunks before it are discarded.
    pub fn handle_chunk(&mut self, position: SyncPosition, changes: TableChanges) -> Result<(), ReceiveError> {
        let tables = self.collect(position, changes)?;
        self.arriving = Some((position, tables));
        Ok(())
    }

    /// Collects the last chunk and applies the tables.
    ///
    /// # Errors
    /// As [`Self::handle_chunk`].
    pub fn handle_last_chunk(&mut self, position: SyncPosition, changes: TableChanges) -> Result<(), ReceiveError> {
        let tables = self.collect(position, changes)?;
        self.changed.extend(self.tables.keys().chain(tables.keys()).map(str::to_owned));
        (self.tables, self.position) = (tables, Some(position));
        Ok(())
    }

    /// Applies a difference to the active tables. Its policies are ignored unless the whole tables had that part.
    ///
    /// # Errors
    /// When it is out of sequence or the tables would grow too large.
    pub fn handle_difference(&mut self, position: SyncPosition, mut changes: TableChanges) -> Result<(), ReceiveError> {
        if !self.position.is_some_and(|last| follows(last, position)) {
            return Err(ReceiveError::OutOfSequence(position));
        }
        changes.policy = changes.policy.filter(|it| self.tables.policy().is_some() && *it != PolicyChanges::default());
        if !self.tables.has_room_for(&changes) {
            return Err(ReceiveError::TooLarge);
        }
        self.changed.extend(self.tables.apply(changes));
        self.position = Some(position);
        Ok(())
    }

    /// Takes the keys of the Services that may have changed or gone since the last call.
    pub fn poll_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    fn collect(&mut self, position: SyncPosition, changes: TableChanges) -> Result<KubernetesTables, ReceiveError> {
        let mut tables = match self.arriving.take() {
            _ if position.number == 0 => KubernetesTables::default(),
            Some((last, tables)) if follows(last, position) => tables,
            _ => return Err(ReceiveError::OutOfSequence(position)),
        };
        if !tables.has_room_for(&changes) {
            return Err(ReceiveError::TooLarge);
        }
        tables.apply_beside(changes, &self.tables);
        Ok(tables)
    }
}

fn follows(last: SyncPosition, next: SyncPosition) -> bool {
    last.session == next.session && last.number.checked_add(1) == Some(next.number)
}
