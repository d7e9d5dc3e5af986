//! Turns a change of the cluster's policy into an edit of the store.

use overlay_control::{ApiError, Code};
use overlay_routing::definitions::{DefinitionEdit, Definitions};
use overlay_routing::gossip::{CertificateStatus, MemberView};
use overlay_routing::policy::{HISTORY, PolicyTracker, stored};
use overlay_wire::membership::{MemberRights, PolicyDocument, RevisionOrigin};

use crate::ClockReading;

/// The number and the hash of a revision.
pub type RevisionId = (u64, [u8; 32]);

/// A change to the cluster's policy. With a number of seconds, it lapses after them unless it is confirmed.
#[derive(Debug)]
pub enum PolicyChange {
    /// Publish these rules, which have been checked.
    Apply(String, Option<u32>),
    /// Keep the rules on trial.
    Confirm,
    /// Apply this revision again; 0 stands for no policy of the cluster.
    Rollback(u64, Option<u32>),
}

/// An edit of the policy.
#[derive(Debug)]
pub struct PolicyEdit {
    /// The edit.
    pub edit: DefinitionEdit,
    /// The revision that it makes.
    pub revision: RevisionId,
}

/// Returns the edit that makes a change. The tracker supplies the history and the time of a trial; it may be behind the store.
///
/// # Errors
/// When the change does not fit the revisions that there are, or the rules are too long.
pub fn policy_edit(
    change: PolicyChange,
    tracker: &PolicyTracker,
    current: &Definitions,
    now: ClockReading,
) -> Result<PolicyEdit, ApiError> {
    let tracker = caught_up(tracker, current, now);
    let draft = |made, rules, trial_secs| tracker.draft(made, rules, trial_secs, now.unix_ms.div_ceil(1000));

    let document = match change {
        PolicyChange::Apply(text, secs) => draft(RevisionOrigin::Applied, Some(text), secs),
        PolicyChange::Rollback(to, secs) => draft(RevisionOrigin::RolledBack(to), past_rules(&tracker, to)?, secs),
        PolicyChange::Confirm => {
            let of = tracker.newest().map_or(0, |newest| newest.revision);
            draft(RevisionOrigin::Confirmed(of), rules_on_trial(&tracker)?, None)
        }
    };
    document_edit(&document, current)
}

/// Returns the refusal on a host that may not change the policy.
#[must_use]
pub fn no_policy_right(members: &[MemberView]) -> ApiError {
    let may_write =
        |member: &&MemberView| member.standing == CertificateStatus::Full && member.authority.has(MemberRights::POLICY);
    let writers: Vec<&str> = members.iter().filter(may_write).map(|member| &*member.name).collect();
    let next = if writers.is_empty() {
        "invite a host with `overlayctl invite --allow-policy` on an issuer, or import the authority's key here"
            .to_owned()
    } else {
        format!("run it on {}, or invite a host with `overlayctl invite --allow-policy`", writers.join(" or "))
    };
    ApiError::new(
        Code::Permission,
        "this host may not change the cluster's policy",
        "its certificate does not have the `policy` permission, or is outside its validity period",
        next,
    )
}

/// Returns a copy of the tracker that has seen the store's current version and the present time.
pub(super) fn caught_up(tracker: &PolicyTracker, current: &Definitions, now: ClockReading) -> PolicyTracker {
    let mut tracker = tracker.clone();
    if let Some(entry) = current.current(&stored::key()) {
        tracker.sync_from_entry(&stored::read(entry), entry, now.unix_ms, now.instant);
    }
    tracker.handle_timeout(now.unix_ms / 1000, now.instant);
    tracker
}

fn document_edit(document: &PolicyDocument, current: &Definitions) -> Result<PolicyEdit, ApiError> {
    let text = document.emit().map_err(|error| {
        let next = "shorten the rules: a prefix or a port list in one rule can replace many rules";
        ApiError::new(Code::Invalid, "the policy is too long for the whole cluster", error.to_string(), next)
    })?;

    let base = current.current(&stored::key());
    let edit = DefinitionEdit::Write {
        key: stored::key(),
        base: base.map(|entry| entry.id()),
        content: stored::content(&text),
    };
    Ok(PolicyEdit { edit, revision: (stored::next_revision(current), stored::policy_hash(&text)) })
}

fn rules_on_trial(tracker: &PolicyTracker) -> Result<Option<String>, ApiError> {
    let conflict = |what: &str, why: &str, next: &str| ApiError::new(Code::Conflict, what, why, next);
    let Some(document) = tracker.document().filter(|document| document.trial.is_some()) else {
        return Err(conflict(
            "nothing is waiting for confirmation",
            "the newest policy is permanently active",
            "see `overlayctl policy status`",
        ));
    };
    if tracker.has_lapsed() {
        return Err(conflict(
            "the confirmation comes too late",
            "the trial has expired and the previous policy is active again",
            "apply the file again, with a longer duration: `overlayctl policy apply FILE --confirm 5m`",
        ));
    }
    Ok(document.rules.clone())
}

fn past_rules(tracker: &PolicyTracker, revision: u64) -> Result<Option<String>, ApiError> {
    let past = tracker.history();
    match past.iter().find(|past| past.revision == revision) {
        Some(past) => Ok(past.rules.clone()),
        None if revision == 0 => Ok(None),
        None => {
            let known: Vec<String> = past.iter().map(|past| past.revision.to_string()).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            Err(ApiError::new(
                Code::NotFound,
                format!("revision {revision} of the policy is not known here"),
                format!(
                    "a host keeps the last {HISTORY} that it got, and fewer if they are very long; this one has: {known}"
                ),
                "roll back to one of these, to 0 for no policy of the cluster, or apply a file",
            ))
        }
    }
}
