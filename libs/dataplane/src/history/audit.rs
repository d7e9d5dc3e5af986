//! Finds the flows that pass only because a policy is in audit mode (it logs instead of dropping), and formats them for the log.
//!
//! A flow is logged once a minute. Each source has a share of the lines, and suppressed lines are counted in a line of its own.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::bucket::{Rate, TokenBucket};
use overlay_wire::kubernetes::policy::PolicyDirection;

use super::ends::describe_traffic;
use crate::policy::FlowTuple;
use crate::policy::pod_policy::{CompiledPodPolicy, EndOwner, FlowAge, PodVerdict};

/// The log rate of a node.
const LINE_RATE: Rate = Rate { per_second: 10, burst: 200 };
/// The same flow is logged again after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// The most lines per source within `REPEAT_AFTER`.
pub(super) const MAX_LINES_PER_SOURCE: usize = 30;
/// How long a line waits for the name of another node's pod.
const NAME_WAIT: Duration = Duration::from_secs(2);
/// The minimum interval between two summaries of suppressed lines.
const SUMMARY_EVERY: Duration = Duration::from_secs(10);
/// The least time between two reviews of the live connections. Each is a pass over the flow table.
const REVIEW_EVERY: Duration = Duration::from_secs(2);
/// How often a review is repeated for connections whose pods were not known.
const MAX_REVIEW_REPEATS: u8 = 2;
/// The most addresses that are asked for at once.
const MAX_UNKNOWN: usize = 512;

/// One line for the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuditLine {
    /// A flow that would be dropped.
    Flow {
        /// Its ends and port.
        subject: String,
        /// The policy and the rule.
        cause: String,
    },
    /// This many connections were not logged.
    LeftOut(u64),
}

#[derive(Debug)]
pub(super) struct AuditLog {
    /// New connections that were audited, by direction.
    pub(super) counts: [u64; 2],
    bucket: TokenBucket,
    /// Recent lines, by source. The bucket bounds their number.
    recent: BTreeMap<IpAddr, Vec<LoggedLine>>,
    waiting: Vec<PendingLine>,
    suppressed: u64,
    next_summary: Instant,
    /// The pod policy whose findings about live connections have been logged.
    reviewed: Arc<CompiledPodPolicy>,
    /// The pod policy before the last review, and how often that review was repeated.
    review: Option<(Arc<CompiledPodPolicy>, u8)>,
    is_review_incomplete: bool,
    next_review: Instant,
    unknown: Vec<IpAddr>,
    /// New flows that have passed before the other pod was known, each with its count and deadline.
    undecided: Vec<(FlowTuple, u32, Instant)>,
}

#[derive(Debug)]
struct LoggedLine {
    at: Instant,
    /// Without the source port.
    tuple: FlowTuple,
    why: String,
}

#[derive(Debug)]
struct PendingLine {
    until: Instant,
    tuple: FlowTuple,
    /// Source and destination as text, once they are known.
    ends: [Option<String>; 2],
    cause: String,
}

impl AuditLog {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            counts: [0; 2],
            bucket: TokenBucket::full(LINE_RATE, now),
            recent: BTreeMap::new(),
            waiting: Vec::new(),
            suppressed: 0,
            next_summary: now,
            reviewed: Arc::default(),
            review: None,
            is_review_incomplete: false,
            next_review: now,
            unknown: Vec::new(),
            undecided: Vec::new(),
        }
    }

    pub(super) fn handle_new_flows(
        &mut self,
        pod_policy: &CompiledPodPolicy,
        tuple: &FlowTuple,
        count: u32,
        now: Instant,
    ) {
        if is_undecided(pod_policy, tuple, FlowAge::New) && self.undecided.len() < MAX_UNKNOWN {
            self.undecided.push((*tuple, count, now + NAME_WAIT));
            self.want_ends(pod_policy, tuple);
        } else {
            self.judge_new_flows(pod_policy, tuple, count, now);
        }
    }

    fn judge_new_flows(&mut self, pod_policy: &CompiledPodPolicy, tuple: &FlowTuple, count: u32, now: Instant) {
        for (direction, why) in findings(pod_policy, tuple, FlowAge::New) {
            self.counts[direction as usize] += u64::from(count);
            if !self.log(pod_policy, tuple, "would be dropped", why, now) {
                self.suppressed += u64::from(count);
            }
        }
    }

    /// Says whether the live connections are to be reviewed now, and if so returns the pod policy to compare with.
    pub(super) fn poll_review(
        &mut self,
        pod_policy: &Arc<CompiledPodPolicy>,
        now: Instant,
    ) -> Option<Arc<CompiledPodPolicy>> {
        if now < self.next_review {
            return None;
        }
        let before = std::mem::replace(&mut self.reviewed, Arc::clone(pod_policy));
        let is_incomplete = std::mem::take(&mut self.is_review_incomplete);
        self.review = match self.review.take() {
            Some((earlier, repeats)) if is_incomplete && repeats < MAX_REVIEW_REPEATS => Some((earlier, repeats + 1)),
            _ if Arc::ptr_eq(before.policies(), pod_policy.policies()) => None,
            _ => {
                let all = pod_policy.policies().all();
                (all.iter().any(|(_, policy)| policy.audit) && all != before.policies().all()).then_some((before, 0))
            }
        };
        let (before, _) = self.review.as_ref()?;
        self.next_review = now + REVIEW_EVERY;
        Some(Arc::clone(before))
    }

    /// Logs the findings about a live connection that are new since the previous pod policy.
    pub(super) fn handle_live_flow(
        &mut self,
        [pod_policy, before]: [&CompiledPodPolicy; 2],
        tuple: &FlowTuple,
        now: Instant,
    ) {
        if is_undecided(pod_policy, tuple, FlowAge::Established) {
            self.is_review_incomplete = true;
            self.want_ends(pod_policy, tuple);
        }
        for finding in findings(pod_policy, tuple, FlowAge::Established) {
            if !findings(before, tuple, FlowAge::Established).contains(&finding)
                && !self.log(pod_policy, tuple, "is open and would be cut", finding.1, now)
            {
                self.suppressed += 1;
            }
        }
    }

    pub(super) fn take_unknown(&mut self) -> Vec<IpAddr> {
        std::mem::take(&mut self.unknown)
    }

    pub(super) fn poll_lines(&mut self, pod_policy: &CompiledPodPolicy, now: Instant) -> Vec<AuditLine> {
        for (tuple, count, deadline) in std::mem::take(&mut self.undecided) {
            if now < deadline && is_undecided(pod_policy, &tuple, FlowAge::New) {
                self.undecided.push((tuple, count, deadline));
            } else {
                self.judge_new_flows(pod_policy, &tuple, count, now);
            }
        }
        self.recent.retain(|_, logged| {
            logged.retain(|line| now.saturating_duration_since(line.at) < REPEAT_AFTER);
            !logged.is_empty()
        });
        let mut lines = Vec::new();
        self.waiting.retain_mut(|PendingLine { until, tuple, ends, cause }| {
            for (end, address) in ends.iter_mut().zip([tuple.src, tuple.dst]) {
                *end = end.take().or_else(|| describe_end(pod_policy, address));
            }
            if ends.contains(&None) && now < *until {
                return true;
            }
            let from = ends[0].take().unwrap_or_else(|| tuple.src.to_string());
            let to = ends[1].take().unwrap_or_else(|| tuple.dst.to_string());
            let subject = format!("{from} -> {to} {}", describe_traffic(tuple.protocol, tuple.dst_port));
            lines.push(AuditLine::Flow { subject, cause: std::mem::take(cause) });
            false
        });
        if self.suppressed > 0 && now >= self.next_summary {
            self.next_summary = now + SUMMARY_EVERY;
            lines.push(AuditLine::LeftOut(std::mem::take(&mut self.suppressed)));
        }
        lines
    }

    /// Queues a line unless it repeats a recent one. Returns false if there is no room for it.
    fn log(
        &mut self,
        pod_policy: &CompiledPodPolicy,
        tuple: &FlowTuple,
        outcome: &str,
        why: String,
        now: Instant,
    ) -> bool {
        let tuple = FlowTuple { src_port: 0, ..*tuple };
        let recent = self.recent.get(&tuple.src).map_or(&[][..], Vec::as_slice);
        if recent.iter().any(|line| line.tuple == tuple && line.why == why) {
            return true;
        }
        if recent.len() >= MAX_LINES_PER_SOURCE || !self.bucket.take(LINE_RATE, 1, now) {
            return false;
        }
        self.want_ends(pod_policy, &tuple);
        let ends = [tuple.src, tuple.dst].map(|address| describe_end(pod_policy, address));
        self.waiting.push(PendingLine { until: now + NAME_WAIT, tuple, ends, cause: format!("{outcome}: {why}") });
        self.recent.entry(tuple.src).or_default().push(LoggedLine { at: now, tuple, why });
        true
    }

    fn want_ends(&mut self, pod_policy: &CompiledPodPolicy, tuple: &FlowTuple) {
        for address in [tuple.src, tuple.dst] {
            let is_unknown = matches!(pod_policy.owner(address), EndOwner::Unknown);
            if is_unknown && self.unknown.len() < MAX_UNKNOWN && !self.unknown.contains(&address) {
                self.unknown.push(address);
            }
        }
    }
}

/// The directions in which a flow passes only thanks to audit, and why. There are none if an enforced policy drops it anyway.
fn findings(pod_policy: &CompiledPodPolicy, tuple: &FlowTuple, age: FlowAge) -> Vec<(PolicyDirection, String)> {
    let verdicts = pod_policy.judge(tuple, age);
    let audited = verdicts.by_direction().filter_map(|(direction, verdict)| match verdict {
        PodVerdict::Audited(source) if verdicts.obstacle().is_none() => {
            Some((direction, pod_policy.policies().describe_denial(direction, source)))
        }
        _ => None,
    });
    audited.collect()
}

/// Describes one end of a flow; `None` for a pod that is not known.
fn describe_end(pod_policy: &CompiledPodPolicy, address: IpAddr) -> Option<String> {
    match pod_policy.owner(address) {
        EndOwner::OwnPod(pod, _) | EndOwner::OtherPod(pod, _) => {
            Some(format!("{}/{} ({address})", pod.namespace, pod.name))
        }
        EndOwner::Address | EndOwner::Exempt => Some(address.to_string()),
        EndOwner::Unknown => None,
    }
}

/// Whether a verdict depends on the unknown labels of a remote pod.
fn is_undecided(pod_policy: &CompiledPodPolicy, tuple: &FlowTuple, age: FlowAge) -> bool {
    let needs_labels = |(_, verdict)| matches!(verdict, PodVerdict::AwaitsCounterpart(_) | PodVerdict::Undecided(_));
    pod_policy.judge(tuple, age).by_direction().any(needs_labels)
}
