//! The decisions that all kinds of definition share: from a request to edits of the [store](overlay_routing::definitions), and from
//! the store to notes and problems.

mod report;

pub use self::report::{DefinitionMonitor, delivery_notes};
pub use overlay_definitions::proposal::{Proposal, ProposalReview, base_of, no_right, refusal};
pub use overlay_definitions::trial::{TrialVerdict, end_trials};
