//! Chooses the flows of a recording.
//!
//! Not every flow that the recorder meets is a working one: some are only set up, and the kernel's table keeps others for minutes after
//! a rule has begun to refuse them. So a finding of the shadow policy must pass the active one. Both are asked in the same way, and an
//! equal shadow policy therefore finds nothing.

use overlay_dataplane::history::DescribeOutcome;

use crate::flow_watch::describe::FlowDescriber;

pub(super) struct FlowSelector<'a> {
    /// Describes all flows, or only those that the shadow policy refuses.
    pub(super) describer: FlowDescriber<'a>,
    /// Describes only the flows that the active policy refuses.
    pub(super) refusals: FlowDescriber<'a>,
}

impl FlowSelector<'_> {
    /// Describes a flow, unless it is no finding because the active policy refuses it too.
    pub(super) fn describe(&self, describe: impl Fn(&FlowDescriber<'_>) -> DescribeOutcome) -> DescribeOutcome {
        match describe(&self.describer) {
            DescribeOutcome::Known(_) if self.is_for_findings() && self.is_refused(&describe) => {
                DescribeOutcome::Exempt
            }
            described => described,
        }
    }

    /// The same for the descriptions that are optional.
    pub(super) fn find<T>(&self, describe: impl Fn(&FlowDescriber<'_>) -> Option<T>) -> Option<T> {
        describe(&self.describer).filter(|_| !self.is_for_findings() || describe(&self.refusals).is_none())
    }

    /// Whether the active policy refuses a flow.
    pub(super) fn is_refused(&self, describe: impl Fn(&FlowDescriber<'_>) -> DescribeOutcome) -> bool {
        matches!(describe(&self.refusals), DescribeOutcome::Known(_))
    }

    pub(super) fn is_for_findings(&self) -> bool {
        self.describer.shadow.is_some()
    }
}
