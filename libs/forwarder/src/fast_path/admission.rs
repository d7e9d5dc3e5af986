//! Decides when offered flows go to the kernel.
//!
//! Handing a flow over costs as much as the daemon needs for some dozen packets, so a connection that ends soon afterwards is slower for
//! it. Nothing tells such a connection in advance, but the last ones are a good guide. While most of those were short, an offer waits
//! until its flow has lasted a little longer. A few still go at once, which shows when that changes.

use std::time::{Duration, Instant};

use overlay_dataplane::FlowTuple;

/// A flow that ended with fewer packets in the kernel has not paid for its hand-over.
const BREAK_EVEN_PACKETS: u64 = 32;
/// An offer waits between one and two such periods. That is short beside any transfer that would notice.
pub(super) const DELAY: Duration = Duration::from_millis(25);
/// The limit of [`AdmissionControl::short_flow_score`] in both directions, so that a few flows of the other kind reverse the decision.
const MAX_SCORE: i8 = 4;

#[derive(Debug, Default)]
pub(super) struct AdmissionControl {
    /// The number of recent short flows minus that of longer ones.
    short_flow_score: i8,
    /// The offers that wait, and since when.
    delayed: Option<(Vec<FlowTuple>, Instant)>,
}

impl AdmissionControl {
    /// Whether offers should wait.
    pub(super) fn should_delay(&self) -> bool {
        self.short_flow_score > 0
    }

    /// Notes the end of a flow that went to the kernel at once.
    pub(super) fn handle_end(&mut self, carried_packets: u64) {
        let step = if carried_packets < BREAK_EVEN_PACKETS { 1 } else { -1 };
        self.short_flow_score = (self.short_flow_score + step).clamp(-MAX_SCORE, MAX_SCORE);
    }

    /// Lets offers wait. The caller has taken the earlier ones, which are due after its pause of [`DELAY`].
    pub(super) fn delay(&mut self, offers: Vec<FlowTuple>, now: Instant) {
        self.delayed.get_or_insert_with(|| (Vec::new(), now)).0.extend(offers);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.delayed.as_ref().filter(|(offers, _)| !offers.is_empty()).map(|(_, since)| *since + DELAY)
    }

    /// The offers that have waited long enough.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<FlowTuple> {
        self.delayed.take_if(|(_, since)| now >= *since + DELAY).map(|(offers, _)| offers).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_flows_make_offers_wait_until_a_few_longer_ones_have_ended() {
        let mut admission = AdmissionControl::default();
        assert!(!admission.should_delay());

        (0..1000).for_each(|_| admission.handle_end(7));
        admission.handle_end(1_000_000);
        assert!(admission.should_delay(), "one download among them");

        (0..3).for_each(|_| admission.handle_end(90));
        assert!(!admission.should_delay());
    }
}
