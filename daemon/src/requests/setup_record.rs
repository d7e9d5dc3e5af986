//! The record that `overlayctl setup` and `node add` keep in the store of definitions. It has no effect on a daemon.

use std::collections::BTreeMap;

use overlay_control::api::SETUP_RECORD;
use overlay_control::{ApiError, Code};
use overlay_director::definitions::{Proposal, ProposalReview};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::Value;

use crate::requests::writing::{AreaFuture, DefinitionArea};

#[derive(Debug)]
pub(crate) struct SetupRecordArea;

impl DefinitionArea for SetupRecordArea {
    fn kinds(&self) -> &'static [DefinitionKind] {
        &[SETUP_RECORD]
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        let mut review = ProposalReview::default();
        for (key, text) in proposal.of_kind(SETUP_RECORD) {
            if text.is_none_or(|text| serde_json::from_str(text).is_ok_and(|value: Value| value.is_object())) {
                review.edits.extend(proposal.edit(key, text.map(str::to_owned)));
            } else {
                let why = "the record of `setup` must be a JSON object";
                let next = "let `overlayctl` write it";
                review.refuse(key, None, ApiError::new(Code::Invalid, "nothing was changed", why, next));
            }
        }
        Box::pin(async { Ok(review) })
    }

    // No administrator has written it, so it is not part of the cluster's file.
    fn export(&self, _current: &Definitions, _now_ms: u64) -> BTreeMap<DefinitionId, String> {
        BTreeMap::new()
    }

    fn is_exported(&self, _entry: &DefinitionEntry, _now_ms: u64) -> bool {
        false
    }
}
