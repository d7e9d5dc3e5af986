//! The interface between the shared handling of definitions and the code that knows what some kinds of them mean.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::Pin;

use overlay_control::ApiError;
use overlay_director::definitions::{Proposal, ProposalReview};
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions};
use overlay_wire::definition::{DefinitionId, DefinitionKind};

/// The future of an asynchronous method of [`DefinitionArea`].
pub(crate) type AreaFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, ApiError>> + Send + 'a>>;

/// The code that is responsible for some kinds of definition.
pub(crate) trait DefinitionArea: Debug + Send + Sync {
    fn kinds(&self) -> &'static [DefinitionKind];

    /// Checks the proposal's changes of its kinds against the state after the whole proposal, and names every error.
    /// It changes nothing.
    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview>;

    /// Waits until committed changes of its kinds are active on this host, and returns notes about them.
    fn settle<'a>(&'a self, _changed: &'a [DefinitionId]) -> AreaFuture<'a, Vec<String>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns warnings about edits that end trials.
    fn verdict_notes<'a>(
        &'a self,
        _current: &'a Definitions,
        _edits: &'a [DefinitionEdit],
    ) -> AreaFuture<'a, Vec<String>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns a version's text in the plain form that requests use, or `None` for a removal.
    fn plain_text(&self, entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
        entry.text_at(now_ms).map(str::to_owned)
    }

    /// Returns the plain texts of all its definitions that belong in the cluster's file.
    fn export(&self, current: &Definitions, now_ms: u64) -> BTreeMap<DefinitionId, String> {
        let entries = self.kinds().iter().flat_map(|kind| current.of_kind(*kind));
        entries.filter_map(|entry| Some((entry.key().clone(), self.plain_text(entry, now_ms)?))).collect()
    }

    /// Whether [`Self::export`] has a version.
    fn is_exported(&self, entry: &DefinitionEntry, now_ms: u64) -> bool {
        self.plain_text(entry, now_ms).is_some()
    }

    /// Returns remarks about anything that [`Self::export`] leaves out.
    fn export_notes(&self, _current: &Definitions, _now_ms: u64) -> Vec<String> {
        Vec::new()
    }
}
