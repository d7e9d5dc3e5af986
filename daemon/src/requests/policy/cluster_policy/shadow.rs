//! Starts, ends and enforces the shadow policy.
//!
//! A shadow policy is a whole file, so enforcing it would undo whatever was applied while it ran. It is therefore stored with its
//! *base*, the policy that was active at its start, and is enforced only while those rules still are. The check and the write share
//! the cluster's write lock.

use std::collections::BTreeSet;

use overlay_control::api::{BaseVersion, ChangeSet, ChangeSource, DefinitionChange, Response, ShadowPolicy};
use overlay_control::{ApiError, Code, check_default_line, first_names};
use overlay_director::definitions::ProposalReview;
use overlay_routing::definitions::{DefinitionEdit, Definitions};
use overlay_routing::policy::stored;
use overlay_wire::HostId;
use overlay_wire::definition::{Content, DefinitionId};
use overlay_wire::policy::{FilterAction, FilterRule, PolicyFile, PolicySet};
use serde::{Deserialize, Serialize};

use super::{ClusterPolicyRequests, check_trial};
use crate::requests::policy::policy_notes::lost_protection;
use crate::requests::writing::DefinitionWriter;

const NOT_ENFORCED: &str = "the shadow policy was not enforced";

/// The active policy, as one host sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct ActiveRules {
    text: String,
    /// The host whose own policy this is, while the cluster has none.
    own_of: Option<HostId>,
}

/// The stored base of a shadow policy.
#[derive(Debug, Serialize, Deserialize)]
struct ShadowBase {
    /// The hash of the shadow policy's text. A host that knows no bases may replace that text, and leave this behind.
    shadow_hash: [u8; 32],
    rules: ActiveRules,
}

impl ClusterPolicyRequests {
    /// The shadow policy, if one runs.
    pub(super) fn shadow_policy(&self, current: &Definitions) -> Option<ShadowPolicy> {
        let (revision, text) = stored::shadow(current)?;
        Some(ShadowPolicy { revision, text: text.to_owned(), refusal: self.check_base(current).err() })
    }

    /// Starts or replaces the shadow policy. The same text keeps its findings.
    pub(super) async fn start_shadow(&self, file: PolicyFile) -> Result<Response, ApiError> {
        let transaction = self.writer.begin().await?;
        let current = &transaction.current;
        let active = self.active_rules(current);
        // Otherwise the refusal would come only with `--enforce`.
        check_default_line(&file, self.active_default(current))?;

        // `policy suggest --missing` builds on the running shadow policy, so its successor may be just as outdated.
        let base = base_of(current);
        if let Some(undone) = base.as_ref().and_then(|base| undone_protection(base, &active, &file.policy)) {
            return Err(ApiError::new(
                Code::Conflict,
                "the shadow policy was not replaced",
                format!("the active policy has changed since the running one began, and {undone}"),
                "make the same change in the file; to undo it on purpose, run `overlayctl policy shadow --stop` first",
            ));
        }

        let mut notes = self.policy_requests.policy_warnings(&file.policy);
        let lost = lost_protection(&self.policy_state.active(&self.settings), &file.policy);
        notes.extend(lost.map(|lost| format!("once it is enforced, {lost}")));

        let is_running = stored::shadow(current).is_some_and(|(_, text)| text == file.text);
        if is_running && base.is_some_and(|base| describe_change(&base, &active).is_none()) {
            return Ok(Response::Done { changed: false, notes });
        }

        let base = ShadowBase { shadow_hash: stored::policy_hash(&file.text), rules: active };
        let base = serde_json::to_string(&base).expect("a base has no maps");
        let mut edits = vec![write(current, stored::shadow_base_key(), Some(base))];
        if !is_running {
            edits.push(write(current, stored::shadow_key(), Some(file.text)));
        }
        let review = ProposalReview { edits, notes, ..ProposalReview::default() };
        Ok(Response::Done { changed: true, notes: self.writer.commit(transaction, &[], review).await?.notes })
    }

    pub(super) async fn stop_shadow(&self) -> Result<Response, ApiError> {
        let transaction = self.writer.begin().await?;
        let changed = stored::shadow(&transaction.current).is_some();
        let review = ProposalReview { edits: removals(&transaction.current), ..ProposalReview::default() };
        Ok(Response::Done { changed, notes: self.writer.commit(transaction, &[], review).await?.notes })
    }

    /// Applies the shadow policy and ends it, in one change. `revision` is that of the one whose findings the caller has read.
    pub(super) async fn enforce_shadow(&self, revision: u64, confirm_s: Option<u32>) -> Result<Response, ApiError> {
        check_trial(confirm_s)?;
        self.check_right()?;

        let transaction = self.writer.begin().await?;
        let current = &transaction.current;
        let Some((_, text)) = stored::shadow(current).filter(|(running, _)| *running == revision) else {
            let why = "another command has just replaced or ended it";
            return Err(ApiError::new(Code::Conflict, NOT_ENFORCED, why, "see `overlayctl policy shadow`"));
        };
        self.check_base(current)?;

        let changes = ChangeSet {
            named_keys: None,
            changes: vec![DefinitionChange { key: stored::key(), base: BaseVersion::Any, text: Some(text.to_owned()) }],
            trial_ms: confirm_s.map(|seconds| u64::from(seconds) * 1000),
            source: ChangeSource::Command,
        };
        let mut review = DefinitionWriter::review(&[self], current, changes).await?;
        review.edits.extend(removals(current));
        self.written(self.writer.carry_out(transaction, &[self], review).await?)
    }

    /// Refuses a shadow policy that could undo a later change.
    fn check_base(&self, current: &Definitions) -> Result<(), ApiError> {
        let Some(base) = base_of(current) else {
            if stored::current(current).is_none() {
                return Ok(());
            }
            return Err(ApiError::new(
                Code::Conflict,
                NOT_ENFORCED,
                "the active policy may have changed since the shadow policy began: an older release started it, and did not note which one was active",
                "compare its file with `overlayctl policy diff FILE`, then run `overlayctl policy shadow FILE` again, which keeps its findings",
            ));
        };

        let Some(change) = describe_change(&base, &self.active_rules(current)) else { return Ok(()) };
        Err(ApiError::new(
            Code::Conflict,
            NOT_ENFORCED,
            format!("the active policy has changed since the shadow policy began: {change}"),
            "make the same change in its file, check that with `overlayctl policy diff FILE`, and run `overlayctl policy shadow FILE` again",
        ))
    }

    fn active_rules(&self, current: &Definitions) -> ActiveRules {
        match self.stored_rules(current) {
            Some(text) => {
                let text = text.parse::<PolicySet>().map_or(text, |policy| policy.to_string());
                ActiveRules { text, own_of: None }
            }
            None => {
                ActiveRules { text: self.settings.config.load().policy.to_string(), own_of: Some(self.host_info.id) }
            }
        }
    }
}

/// The base of the running shadow policy, if it has one.
fn base_of(current: &Definitions) -> Option<ActiveRules> {
    let (_, shadow) = stored::shadow(current)?;
    let base: ShadowBase = serde_json::from_str(text_of(current, &stored::shadow_base_key())?).ok()?;
    (base.shadow_hash == stored::policy_hash(shadow)).then_some(base.rules)
}

fn text_of<'a>(current: &'a Definitions, key: &DefinitionId) -> Option<&'a str> {
    current.current(key)?.version().content.text.as_deref()
}

fn write(current: &Definitions, key: DefinitionId, text: Option<String>) -> DefinitionEdit {
    let base = current.current(&key).map(|entry| entry.id());
    DefinitionEdit::Write { key, base, content: Content { text, trial: None } }
}

/// The edits that end the shadow policy.
fn removals(current: &Definitions) -> Vec<DefinitionEdit> {
    let keys = [stored::shadow_key(), stored::shadow_base_key()];
    keys.into_iter().filter(|key| text_of(current, key).is_some()).map(|key| write(current, key, None)).collect()
}

/// Says how the active rules differ from a base. Comments are no change, and neither is a trial that has lapsed.
fn describe_change(base: &ActiveRules, active: &ActiveRules) -> Option<String> {
    // The own policies of two hosts may have differed all along.
    let are_of_two_hosts = base.own_of.zip(active.own_of).is_some_and(|(one, other)| one != other);
    if are_of_two_hosts || base.text == active.text {
        return None;
    }

    let [before, now] = [base, active].map(|rules| rules.text.lines().collect::<BTreeSet<_>>());
    let only_in = |one: &BTreeSet<&str>, other: &BTreeSet<&str>| {
        first_names(one.iter().filter(|line| !other.contains(**line)).map(|line| format!("`{line}`")))
    };
    let (gained, lost) = (only_in(&now, &before), only_in(&before, &now));
    Some(match (gained.is_empty(), lost.is_empty()) {
        (false, false) => format!("it has gained {gained}, and lost {lost}"),
        (false, true) => format!("it has gained {gained}"),
        (true, false) => format!("it has lost {lost}"),
        (true, true) => "its rules have another order".to_owned(),
    })
}

/// Says how a file would undo the protection that the active rules have gained since a base.
fn undone_protection(base: &ActiveRules, active: &ActiveRules, file: &PolicySet) -> Option<String> {
    describe_change(base, active)?;
    let (before, now): (PolicySet, PolicySet) = (base.text.parse().ok()?, active.text.parse().ok()?);

    let gained = PolicySet {
        default: if now.default == before.default { file.default } else { now.default },
        rules: now.rules.iter().filter(|rule| !before.rules.contains(rule)).cloned().collect(),
    };
    lost_protection(&gained, file).or_else(|| {
        let is_withdrawn = |rule: &&FilterRule| {
            rule.action == FilterAction::Allow && before.rules.contains(rule) && !now.rules.contains(rule)
        };
        let withdrawn = first_names(file.rules.iter().filter(is_withdrawn).map(|rule| format!("`{rule}`")));
        (!withdrawn.is_empty()).then(|| format!("this brings back {withdrawn}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALLOW: &str = "allow any from role=web to role=db";
    const DENY: &str = "deny any from role=web to role=db";

    fn rules(lines: &[&str]) -> ActiveRules {
        ActiveRules { text: lines.join("\n").parse::<PolicySet>().unwrap().to_string(), own_of: None }
    }

    #[test]
    fn change_of_the_active_rules_is_named() {
        let change = |before: &[&str], now: &[&str]| describe_change(&rules(before), &rules(now));

        assert_eq!(change(&[ALLOW], &["# Why", ALLOW, "default members"]), None);
        assert_eq!(change(&[ALLOW], &[DENY, ALLOW]), Some(format!("it has gained `{DENY}`")));
        assert_eq!(change(&[ALLOW], &[]), Some(format!("it has lost `{ALLOW}`")));
        assert_eq!(change(&[ALLOW, DENY], &[DENY, ALLOW]).unwrap(), "its rules have another order");
        assert_eq!(change(&[], &["default deny"]).unwrap(), "it has gained `default deny`, and lost `default members`");
    }

    #[test]
    fn own_policy_is_compared_only_with_that_of_the_same_host_or_the_cluster() {
        let own = |host, lines: &[&str]| ActiveRules { own_of: Some(HostId([host; 16])), ..rules(lines) };

        assert!(describe_change(&own(1, &[]), &own(1, &[DENY])).is_some());
        assert!(describe_change(&own(1, &[]), &rules(&[DENY])).is_some());
        assert!(describe_change(&own(1, &[]), &own(2, &[DENY])).is_none());
    }

    #[test]
    fn file_that_undoes_newer_protection_is_noticed() {
        let undoes = |before: &[&str], now: &[&str], file: &[&str]| {
            undone_protection(&rules(before), &rules(now), &file.join("\n").parse().unwrap()).is_some()
        };

        assert!(undoes(&[], &[DENY], &[ALLOW, "default deny"]));
        assert!(undoes(&[], &["default deny"], &[ALLOW]));
        assert!(undoes(&[ALLOW, "default deny"], &["default deny"], &[ALLOW, "default deny"]));
        assert!(!undoes(&[], &[DENY], &[DENY, "default deny"]));
        assert!(!undoes(&[DENY], &[DENY, ALLOW], &["default deny"]), "its author has seen the older refusal");
    }
}
