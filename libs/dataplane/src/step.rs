//! One check of the packet path and its outcome, as explanations and traces list them.

use crate::note::PacketStage;
use crate::policy::DecidedBy;
use crate::reason::DropReason;

/// How a check ends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum StepOutcome {
    /// The next check follows; after the last one the packet passes.
    Pass,
    /// The packet is dropped silently.
    Drop(DropReason),
    /// The packet is dropped, and the sender gets an error.
    Reject(DropReason),
}

impl StepOutcome {
    /// Why the packet is dropped, if it is.
    #[must_use]
    pub fn reason(self) -> Option<DropReason> {
        match self {
            Self::Pass => None,
            Self::Drop(reason) | Self::Reject(reason) => Some(reason),
        }
    }
}

/// One check with its outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PathStep {
    /// Which check.
    pub stage: PacketStage,
    /// How it ends.
    pub outcome: StepOutcome,
    /// The finding, as text.
    pub detail: String,
    /// The source of the decision, if the check is the packet filter.
    pub decided_by: Option<DecidedBy>,
}
