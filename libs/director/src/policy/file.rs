//! The policy as one definition among others: its plain text, the review of a new text, and the end of a trial.

use std::time::Instant;

use overlay_control::api::ChangeSource;
use overlay_control::{ApiError, Code, check_rules};
use overlay_routing::definitions::DefinitionEntry;
use overlay_routing::policy::{PolicyTracker, stored};
use overlay_wire::definition::DefinitionKind;
use overlay_wire::membership::PolicyDocument;
use overlay_wire::policy::{PolicyFile, PolicyFileError, PolicySet, PolicySetError, written_text};

use super::change::{PolicyChange, caught_up, policy_edit};
use crate::ClockReading;
use crate::definitions::{Proposal, ProposalReview};

const UNCHANGED: &str = "nothing was changed";
/// The most wrong lines that one review names.
const MAX_ERRORS: usize = 100;

/// Returns a version's rules as they were written. After a trial that has lapsed, these are the rules before it.
#[must_use]
pub fn plain_policy(entry: &DefinitionEntry, _: &PolicyTracker, now_ms: u64) -> Option<String> {
    let PolicyDocument { mut rules, trial, .. } = PolicyDocument::parse(&stored::read(entry).text).ok()?;
    if let Some(trial) = trial.filter(|_| entry.has_lapsed(now_ms)) {
        rules = trial.previous.map(|previous| previous.rules);
    }
    rules.as_deref().map(canonical)
}

/// Reviews a proposal's change of the policy.
///
/// A command always makes a revision. In a file, the active rules are not a change, unless they are only on trial.
#[must_use]
pub fn review_policy(proposal: &Proposal, tracker: &PolicyTracker, instant: Instant) -> ProposalReview {
    let now = ClockReading { instant, unix_ms: proposal.now_ms };
    let tracker = caught_up(tracker, &proposal.current, now);
    let mut review = ProposalReview::default();

    for (key, text) in proposal.of_kind(DefinitionKind::POLICY) {
        if *key != stored::key() {
            review.refuse(key, None, ApiError::new(Code::Invalid, UNCHANGED, "the policy has no name", "leave it out"));
            continue;
        }

        match change_to(text, proposal, &tracker) {
            Ok(None) => {}
            Ok(Some(change)) => {
                match check_new_rules(&change).and_then(|()| policy_edit(change, &tracker, &proposal.current, now)) {
                    Ok(made) => review.edits.push(made.edit),
                    Err(error) => review.refuse(key, None, error),
                }
            }
            Err(first) => {
                for why in errors(text.unwrap_or_default(), &first) {
                    review.refuse(key, None, ApiError::new(Code::Policy, UNCHANGED, why, "correct the policy's rules"));
                }
            }
        }
    }
    review
}

fn check_new_rules(change: &PolicyChange) -> Result<(), ApiError> {
    let PolicyChange::Apply(text, _) = change else { return Ok(()) };
    text.parse::<PolicySet>().map_or(Ok(()), |policy| check_rules(&policy.rules))
}

fn change_to(
    text: Option<&str>,
    proposal: &Proposal,
    tracker: &PolicyTracker,
) -> Result<Option<PolicyChange>, PolicyFileError> {
    let entry = proposal.current.current(&stored::key());
    let active = entry.and_then(|entry| plain_policy(entry, tracker, proposal.now_ms));
    let requested = text.map(canonical);
    if proposal.source == ChangeSource::File
        && requested.as_deref().map(str::trim_end) == active.as_deref().map(str::trim_end)
    {
        if tracker.deadline().is_none() {
            return Ok(None);
        }
        if proposal.trial_ms.is_none() {
            return Ok(Some(PolicyChange::Confirm));
        }
    }

    let trial_secs = proposal.trial_ms.map(|trial_ms| u32::try_from(trial_ms.div_ceil(1000)).unwrap_or(u32::MAX));
    Ok(Some(match text {
        Some(text) => PolicyChange::Apply(text.parse::<PolicyFile>()?.text, trial_secs),
        None => PolicyChange::Rollback(0, trial_secs),
    }))
}

/// Returns rules in the form in which a file's rules are stored. A signed text may have another form, or be empty.
fn canonical(rules: &str) -> String {
    match rules.parse::<PolicyFile>() {
        Ok(file) => file.text,
        Err(PolicyFileError::Empty) => PolicySet::default().to_string(),
        Err(PolicyFileError::Line(_)) => written_text(rules),
    }
}

/// Describes the first error of a text, and the wrong lines after it.
fn errors(text: &str, first: &PolicyFileError) -> Vec<String> {
    let error_in = |(line, line_text): (usize, &str)| match line_text.parse::<PolicyFile>() {
        Err(PolicyFileError::Line(PolicySetError::Rule { source, .. })) => Some(PolicySetError::Rule { line, source }),
        Err(PolicyFileError::Line(PolicySetError::Default { source, .. })) => {
            Some(PolicySetError::Default { line, source })
        }
        _ => None,
    };

    let others = (1..).zip(text.lines()).filter_map(error_in).map(PolicyFileError::Line).filter(|other| other != first);
    std::iter::once(first.clone()).chain(others).take(MAX_ERRORS).map(|error| error.to_string()).collect()
}
