//! The pacing of reports about rules with `log` or `audit`: at once while they are rare, otherwise once a second. In between, the
//! filter collects them in fixed memory and counts those that do not fit.

use std::time::{Duration, Instant};

use overlay_dataplane::RuleEvent;

/// The least time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct DecisionPacer {
    /// Set after a report: when the next one may be sent.
    next_report: Option<Instant>,
    /// Decisions in reports that did not arrive.
    lost: u64,
}

impl DecisionPacer {
    /// The report that is due, if any: events, and how many more there were. `take` moves what the filter has to the vector.
    pub(super) fn take_due_report(
        &mut self,
        now: Instant,
        take: impl FnOnce(&mut Vec<RuleEvent>) -> u64,
    ) -> Option<(Vec<RuleEvent>, u64)> {
        if self.next_report.is_some_and(|next_report| now < next_report) {
            return None;
        }
        let mut events = Vec::new();
        let more = take(&mut events) + std::mem::take(&mut self.lost);
        let is_any = !events.is_empty() || more > 0;
        self.next_report = is_any.then(|| now + REPORT_INTERVAL);
        is_any.then_some((events, more))
    }

    /// Records that a report of this many decisions was lost; the next report counts them.
    pub(super) fn note_lost(&mut self, decisions: u64) {
        self.lost += decisions;
    }

    /// How long the worker may sleep, so that the last report is sent even if no more packets come.
    pub(super) fn timeout(&self, now: Instant) -> Option<Duration> {
        // Sleeps end with a whole millisecond, and not before the time.
        self.next_report.map(|next_report| next_report.saturating_duration_since(now) + Duration::from_millis(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_decision_is_told_at_once_and_a_flood_once_a_second_to_its_end() {
        let (mut decisions, start) = (DecisionPacer::default(), Instant::now());
        assert_eq!((decisions.take_due_report(start, |_| 0), decisions.timeout(start)), (None, None));
        let (mut waiting, mut told) = (0, Vec::new());
        for ms in 0..2500 {
            waiting += 1;
            let now = start + Duration::from_millis(ms);
            told.extend(decisions.take_due_report(now, |_| std::mem::take(&mut waiting)).map(|(_, more)| more));
        }
        assert_eq!(told, [1, 1000, 1000]);
        // No packet comes any more: the worker wakes for the rest, and then sleeps on.
        let end = start + Duration::from_millis(2500);
        let woken = end + decisions.timeout(end).expect("something may wait");
        assert_eq!(decisions.take_due_report(woken, |_| std::mem::take(&mut waiting)), Some((Vec::new(), 499)));
        let woken = woken + decisions.timeout(woken).expect("something may wait");
        assert_eq!((decisions.take_due_report(woken, |_| 0), decisions.timeout(woken)), (None, None));
    }

    #[test]
    fn report_that_did_not_arrive_is_counted_in_the_next() {
        let (mut decisions, start) = (DecisionPacer::default(), Instant::now());
        assert!(decisions.take_due_report(start, |_| 3).is_some());
        decisions.note_lost(3);
        assert_eq!(decisions.take_due_report(start + REPORT_INTERVAL, |_| 0), Some((Vec::new(), 3)));
    }
}
