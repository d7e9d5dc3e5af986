//! Closes the connections that are older than a rule about their requests, as soon as each is idle.
//!
//! Such a connection does not pass the proxy, so its next request would be refused. A client that finds it closed opens another.
//! It gets a reset and no FIN, so that a response which had only paused is not taken for complete.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::NatContext;
use super::translator::NatTranslator;
use crate::conntrack::ConnectionResets;

/// The pause after a pass over the flow table.
const PASS_PAUSE: Duration = Duration::from_millis(100);
/// The pause for each connection that was looked at. It keeps the sweep of a large table to a small part of a worker's time.
const CONNECTION_PAUSE: Duration = Duration::from_micros(4);

/// The search for such connections. It looks at all shards when the tables change, and again at those where some remain.
#[derive(Debug, Default)]
pub struct UncheckedSweep {
    /// The revision of the tables at the start of the last pass.
    revision: Option<u64>,
    /// The shards that this pass has yet to visit.
    remaining: VecDeque<usize>,
    /// The shards for the next pass.
    unfinished: VecDeque<usize>,
    next_step: Option<Instant>,
}

/// The result of sweeping one shard.
#[derive(Debug, Default)]
pub struct SweepResult {
    /// The connections to close.
    pub resets: Vec<ConnectionResets>,
    /// The addresses whose labels are needed to decide whether a rule covers their connections.
    pub wanted_labels: Vec<IpAddr>,
}

impl UncheckedSweep {
    /// Sweeps the next shard, if that is due.
    #[inline]
    pub fn step(&mut self, translator: &NatTranslator, context: NatContext<'_>, now: Instant) -> Option<SweepResult> {
        if self.next_step.is_some_and(|next_step| now < next_step) {
            return None;
        }
        self.next_step = None;
        if !context.tables.policy.has_request_rules() {
            return None;
        }

        if self.remaining.is_empty() {
            self.begin_pass(context);
        }
        let shard = self.remaining.pop_front()?;
        Some(self.sweep(shard, translator, context, now))
    }

    /// Returns the time of the next step. Without one, only new tables call for another.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.next_step
    }

    fn begin_pass(&mut self, context: NatContext<'_>) {
        std::mem::swap(&mut self.remaining, &mut self.unfinished);

        if self.revision != Some(context.tables.revision) {
            self.revision = Some(context.tables.revision);
            self.remaining = (0..context.conntrack.shard_count()).collect();
        }
    }

    #[cold]
    fn sweep(
        &mut self,
        shard: usize,
        translator: &NatTranslator,
        context: NatContext<'_>,
        now: Instant,
    ) -> SweepResult {
        let connections = context.conntrack.steady_connections(shard);
        let mut result = SweepResult::default();
        let mut has_busy = false;

        for tuple in connections.iter().filter(|tuple| translator.bypasses_proxy(context, tuple, now)) {
            let decision = context.tables.decide_again(tuple);
            if let Some(end) = decision.missing() {
                result.wanted_labels.push(end.address_in(tuple));
            } else if decision.allows() {
                match context.conntrack.resets_if_idle(tuple, now) {
                    Some(resets) => result.resets.push(resets),
                    None => has_busy = true,
                }
            }
        }
        result.wanted_labels.sort_unstable();
        result.wanted_labels.dedup();

        if has_busy {
            self.unfinished.push_back(shard);
        }
        let pause = if self.remaining.is_empty() { PASS_PAUSE } else { CONNECTION_PAUSE * connections.len() as u32 };
        self.next_step = Some(now + pause);
        result
    }
}
