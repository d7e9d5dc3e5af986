//! Decides which policy is active on this host: the newest cluster policy that it could apply, or the previous one.
//!
//! A *document* here is one revision of the policy: its rules, and its trial if it has one.
//! The store of definitions determines the newest; this module decides what to do with it. A document's rules may not be in
//! effect for three reasons: it cannot be parsed or applied here (the last good rules stay), its trial ended without
//! confirmation (the previous rules return), or it is still being applied.
//!
//! The store also decides when a trial ends. This module keeps a copy of that deadline, because the rules of a trial can stay active
//! after the store has replaced their version.

pub mod stored;

use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::membership::{
    PolicyDocument, PolicyOutcome, PolicyStatus, PolicyTrial, PreviousPolicy, RevisionOrigin,
};
use overlay_wire::policy::PolicySet;
use serde::{Deserialize, Serialize};

use crate::definitions::DefinitionEntry;

/// How far a host's clock may be ahead of the author's before it no longer takes part in a trial.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(300);
/// How many revisions are available for rollback.
pub const HISTORY: usize = 16;
/// The most bytes of rules in those revisions together; the oldest make room.
pub(crate) const HISTORY_BYTES: usize = 4 << 20;
/// How long to wait before retrying rules that the kernel refused.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The time by which the store ends a trial first. It may then have another version than the one that the trial goes back to.
const STORE_HEAD_START_MS: u64 = 20;
/// The margin on the saved end of a trial.
const ROUNDING_SECS: u64 = 2;
/// How many revisions are allowed per second of wall-clock time.
const MAX_REVISIONS_PER_SECOND: u64 = 1000;

/// The highest revision that honest increments could have reached by the given Unix time. Without this limit,
/// publishing the maximum revision number would block all further changes.
#[must_use]
pub(crate) fn highest_revision(unix_now: u64) -> u64 {
    unix_now.saturating_add(CLOCK_TOLERANCE.as_secs()).saturating_mul(MAX_REVISIONS_PER_SECOND)
}

/// The sort key for revisions; the greater wins. An impossibly high revision wins only if there is no other.
#[must_use]
pub fn rank(policy: &ClusterPolicy, unix_now: u64) -> (bool, u64, [u8; 32]) {
    (policy.revision <= highest_revision(unix_now), policy.revision, policy.hash)
}

/// The policy of the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterPolicy {
    /// Its revision; the greater (revision, hash) wins.
    pub revision: u64,
    /// The hash of the text.
    pub hash: [u8; 32],
    /// The host that published it.
    pub author: HostId,
    /// The text.
    pub text: String,
}

/// Rules and their revision. If there are no rules, each host's own policy applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyRules {
    /// The revision; 0 if there has never been a cluster-wide policy.
    pub revision: u64,
    /// The rules as they were written.
    pub text: Option<String>,
}

/// An earlier revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PastPolicy {
    /// The revision.
    pub revision: u64,
    /// The host that published it.
    pub author: HostId,
    /// How it was created.
    pub made: RevisionOrigin,
    /// When this host got it, in seconds since 1970.
    pub seen: u64,
    /// The rules; `None` means no cluster-wide policy.
    pub rules: Option<String>,
}

/// The state that is saved across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedPolicy {
    /// The newest document.
    pub newest: Option<ClusterPolicy>,
    /// When its trial ends, in seconds since 1970 by this host's clock.
    pub deadline: Option<u64>,
    /// Whether the trial ended without a confirmation.
    pub has_lapsed: bool,
    /// The rules most recently in effect.
    pub in_force: Option<PolicyRules>,
    /// The active rules before the newest document.
    pub before: Option<PolicyRules>,
    /// Earlier revisions, oldest first.
    pub history: Vec<PastPolicy>,
    /// Trials that a newer revision replaced but whose rules may still be active.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<ReplacedTrial>,
}

/// A trial that a newer revision replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplacedTrial {
    /// The document.
    pub policy: ClusterPolicy,
    /// When the trial ends, in seconds since 1970 by this host's clock.
    pub deadline: Option<u64>,
}

/// Why rules are not active here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyRefusal {
    /// The rules or the document use syntax that this release does not understand.
    #[error("{0}")]
    Unreadable(String),
    /// The system rejected them. They will be retried.
    #[error("{0}")]
    System(String),
}

/// Policy counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PolicyCounters {
    /// Rules applied.
    pub applied: u64,
    /// Rules that this host could not apply.
    pub refused: u64,
    /// Trials that ended without a confirmation.
    pub lapsed: u64,
}

/// A document that this host got.
#[derive(Debug, Clone)]
struct TrackedRevision {
    policy: ClusterPolicy,
    document: Result<PolicyDocument, PolicyRefusal>,
    deadline: Option<Instant>,
    /// The same deadline in wall-clock time, saved for the next start.
    ends: Option<u64>,
    has_lapsed: bool,
    is_reported: bool,
}

impl TrackedRevision {
    /// Restores saved state. The time left in a running trial is taken from the wall clock.
    fn restore(policy: ClusterPolicy, ends: Option<u64>, has_lapsed: bool, unix_now: u64, now: Instant) -> Self {
        let document = read(&policy);
        let trial = document.as_ref().ok().and_then(|document| document.trial.as_ref());
        let deadline = trial.map(|trial| now + time_left(trial, ends.unwrap_or(0), unix_now));
        Self { policy, document, deadline, ends, has_lapsed, is_reported: has_lapsed }
    }

    fn trial(&self) -> Option<&PolicyTrial> {
        self.document.as_ref().ok()?.trial.as_ref()
    }

    /// Whether these are the rules that it publishes.
    fn has_rules(&self, rules: &PolicyRules) -> bool {
        let published = self.document.as_ref().map(|document| &document.rules);
        self.policy.revision == rules.revision && published.is_ok_and(|published| *published == rules.text)
    }

    /// Ends its trial if the time is over.
    fn lapse_if_due(&mut self, unix_now: u64, now: Instant) {
        if self.trial().is_none() {
            return;
        }

        // The second test covers a host that was suspended while its monotonic clock stood still.
        let is_over =
            self.deadline.is_none_or(|deadline| deadline <= now) || self.ends.is_none_or(|end| end <= unix_now);
        self.has_lapsed |= is_over;
    }

    /// Whether its trial has ended and that has yet to be reported. Returns true only once.
    fn take_lapse(&mut self) -> bool {
        self.has_lapsed && !std::mem::replace(&mut self.is_reported, true)
    }

    /// The rules that this revision calls for; `before` is what was active here before it.
    fn rules(&self, before: Option<&PolicyRules>) -> Option<PolicyRules> {
        let document = self.document.as_ref().ok()?;
        let Some(trial) = document.trial.as_ref().filter(|_| self.has_lapsed) else {
            return Some(PolicyRules { revision: self.policy.revision, text: document.rules.clone() });
        };
        Some(match &trial.previous {
            Some(previous) if read_rules(&previous.rules).is_err() => {
                before.cloned().unwrap_or(PolicyRules { revision: 0, text: None })
            }
            Some(previous) => PolicyRules { revision: previous.revision, text: Some(previous.rules.clone()) },
            None => PolicyRules { revision: 0, text: None },
        })
    }
}

/// The state machine that decides which revision's rules this host should apply.
#[derive(Debug, Clone, Default)]
pub struct PolicyTracker {
    newest: Option<TrackedRevision>,
    /// Trials replaced by a newer revision. Their timers keep running until it is active, which may never happen on
    /// this host.
    replaced: Vec<TrackedRevision>,
    active: Option<PolicyRules>,
    before: Option<PolicyRules>,
    refusal: Option<PolicyRefusal>,
    retry: Option<Instant>,
    /// Whether rolling back a replaced trial was also refused. Cleared at the next retry.
    is_rollback_refused: bool,
    history: Vec<PastPolicy>,
    counters: PolicyCounters,
}

/// Parses rules.
///
/// # Errors
/// When a line is not in the rule language.
pub fn read_rules(text: &str) -> Result<PolicySet, PolicyRefusal> {
    text.parse::<PolicySet>().map_err(|error| PolicyRefusal::Unreadable(error.to_string()))
}

fn read(policy: &ClusterPolicy) -> Result<PolicyDocument, PolicyRefusal> {
    let document = PolicyDocument::parse(&policy.text).map_err(|error| PolicyRefusal::Unreadable(error.to_string()))?;
    if let Some(rules) = &document.rules {
        read_rules(rules)?;
    }
    Ok(document)
}

/// The time until a trial's end by the wall clock, and at most its whole length.
fn time_left(trial: &PolicyTrial, end: u64, unix_now: u64) -> Duration {
    Duration::from_secs(end.saturating_sub(unix_now).min(trial.seconds.into()))
}

impl PolicyTracker {
    /// Restores saved state. The time left in a running trial is taken from the wall clock.
    #[must_use]
    pub fn restore(saved: SavedPolicy, unix_now: u64, now: Instant) -> Self {
        let newest = saved
            .newest
            .map(|policy| TrackedRevision::restore(policy, saved.deadline, saved.has_lapsed, unix_now, now));
        let replaced = saved.replaced.into_iter();
        let replaced = replaced
            .map(|trial| TrackedRevision::restore(trial.policy, trial.deadline, false, unix_now, now))
            .collect();
        let refusal = newest.as_ref().and_then(|newest| newest.document.as_ref().err().cloned());
        let mut history = saved.history;
        history.drain(..history.len().saturating_sub(HISTORY));
        let (active, before) = (saved.in_force, saved.before);
        Self { newest, replaced, active, before, refusal, history, ..Self::default() }
    }

    /// The state to save.
    #[must_use]
    pub fn save(&self) -> SavedPolicy {
        let kept = |trial: &TrackedRevision| ReplacedTrial { policy: trial.policy.clone(), deadline: trial.ends };
        SavedPolicy {
            newest: self.newest.as_ref().map(|newest| newest.policy.clone()),
            deadline: self.newest.as_ref().and_then(|newest| newest.ends),
            has_lapsed: self.has_lapsed(),
            in_force: self.active.clone(),
            before: self.before.clone(),
            history: self.history.clone(),
            replaced: self.replaced.iter().map(kept).collect(),
        }
    }

    /// Handles the newest document.
    #[cfg(test)]
    pub(crate) fn handle_policy(&mut self, policy: ClusterPolicy, unix_now: u64, now: Instant) {
        let newest = self.newest.as_ref();
        let is_newer = newest.is_none_or(|newest| rank(&newest.policy, unix_now) < rank(&policy, unix_now));
        if is_newer {
            self.replace_newest(policy, None, unix_now, now);
        }
    }

    /// Takes the store's current version as the newest document, whatever its revision. Returns whether that is a change.
    pub fn sync_from(&mut self, policy: &ClusterPolicy, unix_now: u64, now: Instant) -> bool {
        self.adopt_current(policy, None, unix_now, now)
    }

    /// The same, with the end that the store has for its trial. `entry` is the version of `policy`.
    pub fn sync_from_entry(
        &mut self,
        policy: &ClusterPolicy,
        entry: &DefinitionEntry,
        now_ms: u64,
        now: Instant,
    ) -> bool {
        let left_ms =
            entry.trial_end_ms(now_ms).map_or(0, |end_ms| (end_ms - now_ms).saturating_add(STORE_HEAD_START_MS));
        self.adopt_current(policy, Some(Duration::from_millis(left_ms)), now_ms / 1000, now)
    }

    fn adopt_current(&mut self, policy: &ClusterPolicy, left: Option<Duration>, unix_now: u64, now: Instant) -> bool {
        if let Some(newest) = &mut self.newest
            && newest.policy.revision == policy.revision
            && newest.policy.hash == policy.hash
        {
            newest.deadline = newest.deadline.map(|deadline| left.map_or(deadline, |left| deadline.min(now + left)));
            return false;
        }

        self.history.retain(|past| past.revision < policy.revision);
        self.replace_newest(policy.clone(), left, unix_now, now);
        true
    }

    /// Without the time that is `left`, a trial ends as its document says.
    fn replace_newest(&mut self, policy: ClusterPolicy, left: Option<Duration>, unix_now: u64, now: Instant) {
        let document = read(&policy);
        let active = self.active.as_ref();
        let is_active = |trial: &TrackedRevision| active.is_some_and(|rules| trial.has_rules(rules));
        self.replaced.retain(is_active);
        // Its rules may be on their way into the kernel.
        self.replaced.extend(self.newest.take().filter(|newest| newest.trial().is_some()));
        // Never roll back to rules that were only on trial.
        if !self.replaced.iter().any(is_active) {
            self.before = self.active.clone();
        }
        if let Ok(document) = &document {
            if document.trial.is_none() {
                // A confirmation applies even if its own revision cannot be applied.
                let tries =
                    |trial: &TrackedRevision| trial.document.as_ref().is_ok_and(|tried| tried.rules == document.rules);
                self.replaced.retain(|trial| !tries(trial));
            }
            self.history.retain(|past| past.revision != policy.revision);
            self.history.push(PastPolicy {
                revision: policy.revision,
                author: policy.author,
                made: document.made,
                seen: unix_now,
                rules: document.rules.clone(),
            });
            self.history.sort_by_key(|past| past.revision);
            let mut bytes = 0;
            let fitting = self.history.iter().rev().take(HISTORY).take_while(|past| {
                bytes += past.rules.as_ref().map_or(0, String::len);
                bytes <= HISTORY_BYTES
            });
            let surplus = self.history.len() - fitting.count();
            self.history.drain(..surplus);
        }
        let trial = document.as_ref().ok().and_then(|document| document.trial.as_ref());
        let as_stated =
            |trial: &PolicyTrial| time_left(trial, trial.written.saturating_add(trial.seconds.into()), unix_now);
        let left = trial.map(|trial| left.unwrap_or_else(|| as_stated(trial)));
        (self.refusal, self.retry, self.is_rollback_refused) = (document.as_ref().err().cloned(), None, false);
        self.counters.refused += u64::from(document.is_err());
        let deadline = left.map(|left| now + left);
        // Both times have lost their fractions of a second, and the store ends the trial on time anyway.
        let ends = left.map(|left| unix_now.saturating_add(left.as_secs() + ROUNDING_SECS));
        self.newest = Some(TrackedRevision { policy, document, deadline, ends, has_lapsed: false, is_reported: false });
        self.handle_timeout(unix_now, now);
    }

    /// Ends a trial that has run out. Returns whether one must be rolled back now.
    pub fn handle_timeout(&mut self, unix_now: u64, now: Instant) -> bool {
        if self.retry.is_some_and(|at| at <= now) {
            let unreadable = self.newest.as_ref().and_then(|newest| newest.document.as_ref().err().cloned());
            (self.refusal, self.retry, self.is_rollback_refused) = (unreadable, None, false);
        }
        for trial in self.replaced.iter_mut().chain(&mut self.newest) {
            trial.lapse_if_due(unix_now, now);
        }
        // Its trial may have ended while the newest revision was still being applied.
        let overdue_trial = self.overdue_trial().map(|trial| trial.policy.revision);
        let mut replaced = self.replaced.iter_mut();
        let is_overdue = replaced.any(|trial| Some(trial.policy.revision) == overdue_trial && trial.take_lapse());
        let has_lapsed = self.newest.as_mut().is_some_and(TrackedRevision::take_lapse);
        if has_lapsed {
            let trial = self.newest.as_ref().and_then(TrackedRevision::trial);
            let previous = trial.and_then(|trial| trial.previous.as_ref()).map(|previous| read_rules(&previous.rules));
            (self.refusal, self.retry) = (previous.and_then(Result::err), None);
        }
        self.counters.lapsed += u64::from(has_lapsed || is_overdue);
        has_lapsed || is_overdue
    }

    /// When [`Self::handle_timeout`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let replaced = self.replaced.iter().filter(|trial| !trial.has_lapsed).filter_map(|trial| trial.deadline);
        [self.deadline(), self.retry].into_iter().flatten().chain(replaced).min()
    }

    /// The rules that should be active but are not. The caller should apply them and report the result.
    #[must_use]
    pub fn poll_rules(&self) -> Option<PolicyRules> {
        let desired = self.desired()?;
        let is_due = match self.overdue_trial() {
            // This does not wait for the newest revision to be retried.
            Some(_) => !self.is_rollback_refused,
            // If a trial's fallback rules cannot be parsed here, return to the rules that were active here before it.
            None => self.retry.is_none() && (self.refusal.is_none() || self.has_lapsed()),
        };
        (is_due && self.active.as_ref() != Some(&desired)).then_some(desired)
    }

    /// Handles the result of applying rules. An attempt that has since been superseded still determines what is in
    /// effect.
    pub fn handle_outcome(&mut self, rules: PolicyRules, outcome: Result<(), PolicyRefusal>, now: Instant) {
        let is_desired = self.desired().as_ref() == Some(&rules);
        match outcome {
            Ok(()) => {
                self.counters.applied += 1;
                self.replaced.retain(|trial| trial.has_rules(&rules));
                self.active = Some(rules);
            }
            Err(refusal) if is_desired => {
                self.counters.refused += 1;
                self.is_rollback_refused = self.overdue_trial().is_some();
                self.retry = matches!(refusal, PolicyRefusal::System(_)).then(|| now + RETRY_DELAY);
                self.refusal = Some(refusal);
            }
            Err(_) => {}
        }
    }

    /// The rules that should be active.
    fn desired(&self) -> Option<PolicyRules> {
        self.overdue_trial().or(self.newest.as_ref())?.rules(self.before.as_ref())
    }

    /// The expired trial whose rules are still active because this host cannot apply the newest revision.
    fn overdue_trial(&self) -> Option<&TrackedRevision> {
        let active = self.active.as_ref().filter(|_| self.refusal.is_some())?;
        self.replaced.iter().find(|trial| trial.has_lapsed && trial.has_rules(active))
    }

    /// The status to report to other members; `None` while an attempt is running or if there is no cluster-wide policy.
    #[must_use]
    pub fn status(&self) -> Option<PolicyStatus> {
        let ClusterPolicy { revision, hash, .. } = self.newest.as_ref()?.policy;
        let (outcome, reason) = match &self.refusal {
            Some(refusal) => (PolicyOutcome::Refused, refusal.to_string()),
            None if self.active != self.desired() => return None,
            None if self.has_lapsed() => (PolicyOutcome::Lapsed, String::new()),
            None => (PolicyOutcome::Applied, String::new()),
        };
        Some(PolicyStatus { revision, hash, outcome, reason })
    }

    /// Builds the document that publishes rules now, either on trial or permanently.
    #[must_use]
    pub fn draft(
        &self,
        made: RevisionOrigin,
        rules: Option<String>,
        trial_secs: Option<u32>,
        unix_now: u64,
    ) -> PolicyDocument {
        let trial =
            trial_secs.map(|seconds| PolicyTrial { seconds, written: unix_now, previous: self.last_confirmed() });
        PolicyDocument { made, rules, trial }
    }

    /// The newest rules that are not on trial.
    fn last_confirmed(&self) -> Option<PreviousPolicy> {
        let newest = self.newest.as_ref()?;
        match &newest.document {
            Ok(PolicyDocument { trial: Some(trial), .. }) => trial.previous.clone(),
            Ok(PolicyDocument { rules, .. }) => {
                rules.clone().map(|rules| PreviousPolicy { revision: newest.policy.revision, rules })
            }
            Err(_) => {
                let rules = self.active.clone()?;
                rules.text.map(|text| PreviousPolicy { revision: rules.revision, rules: text })
            }
        }
    }

    /// The newest document.
    #[must_use]
    pub fn newest(&self) -> Option<&ClusterPolicy> {
        self.newest.as_ref().map(|newest| &newest.policy)
    }

    /// The newest document, if it can be parsed.
    #[must_use]
    pub fn document(&self) -> Option<&PolicyDocument> {
        self.newest.as_ref()?.document.as_ref().ok()
    }

    /// When the current trial ends, if there is one.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.newest.as_ref().filter(|newest| !newest.has_lapsed)?.deadline
    }

    /// Whether the newest document's trial ended without confirmation.
    #[must_use]
    pub fn has_lapsed(&self) -> bool {
        self.newest.as_ref().is_some_and(|newest| newest.has_lapsed)
    }

    /// The active rules. If there are none, this host's own policy applies.
    #[must_use]
    pub fn active_rules(&self) -> Option<&PolicyRules> {
        self.active.as_ref()
    }

    /// Why the desired rules are not active.
    #[must_use]
    pub fn refusal(&self) -> Option<&PolicyRefusal> {
        self.refusal.as_ref()
    }

    /// Earlier revisions and the newest, oldest first.
    #[must_use]
    pub fn history(&self) -> &[PastPolicy] {
        &self.history
    }

    /// The counters so far.
    #[must_use]
    pub fn counters(&self) -> PolicyCounters {
        self.counters
    }
}

#[cfg(test)]
mod tests;
