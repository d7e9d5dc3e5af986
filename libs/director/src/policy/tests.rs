//! Changes of the policy that come from the cluster's file.

use std::time::Instant;

use overlay_control::api::ChangeSource;
use overlay_definitions::trial::end_trials;
use overlay_routing::definitions::{DefinitionEdit, Definitions, ImportedVersion};
use overlay_routing::policy::{PolicyTracker, stored};
use overlay_wire::HostId;
use overlay_wire::definition::DefinitionKind;
use overlay_wire::definition::VersionAuthor;

use super::{plain_policy, review_policy};
use crate::definitions::{Proposal, ProposalReview, TrialVerdict};

const NOW_MS: u64 = 1_800_000_000_000;
const RULES: &str = "# ours\nallow tcp/80 from any to service:api http GET /items\ndefault deny\n";

fn review(current: &Definitions, text: Option<&str>, trial_ms: Option<u64>) -> ProposalReview {
    let changes = [(stored::key(), text.map(str::to_owned))].into();
    let proposal = Proposal {
        current: current.clone(),
        changes,
        trial_ms,
        source: ChangeSource::File,
        named_keys: None,
        now_ms: NOW_MS,
    };
    review_policy(&proposal, &PolicyTracker::default(), Instant::now())
}

fn commit(current: &mut Definitions, edits: impl IntoIterator<Item = DefinitionEdit>) {
    for edit in edits {
        let DefinitionEdit::Write { key, content, .. } = edit else { panic!("{edit:?}") };
        let rank = current.current(&key).map_or(1, |entry| entry.version().rank + 1);
        let author = VersionAuthor { host: HostId([1; 16]), name: "h1".to_owned() };
        current.import([ImportedVersion { key, rank, content, author }], NOW_MS);
    }
}

fn with_rules() -> Definitions {
    let mut current = Definitions::default();
    commit(&mut current, review(&Definitions::default(), Some(RULES), None).edits);
    current
}

fn exported(current: &Definitions, now_ms: u64) -> Option<String> {
    plain_policy(current.current(&stored::key())?, &PolicyTracker::default(), now_ms)
}

#[test]
fn same_rules_are_no_change_however_an_editor_saved_them() {
    let current = with_rules();
    assert_eq!(exported(&current, NOW_MS).as_deref(), Some(RULES));

    for text in [RULES, RULES.trim_end(), &RULES.replace('\n', "\r\n")] {
        let review = review(&current, Some(text), Some(60_000));
        assert!(review.edits.is_empty() && review.faults.is_empty(), "{review:?}");
    }
    assert!(review(&Definitions::default(), None, None).edits.is_empty());
}

#[test]
fn removal_on_trial_ends_by_verdict_or_by_time() {
    let mut on_trial = with_rules();
    commit(&mut on_trial, review(&with_rules(), None, Some(2000)).edits);
    assert_eq!(exported(&on_trial, NOW_MS), None);
    assert_eq!(exported(&on_trial, NOW_MS + 2000).as_deref(), Some(RULES));
    assert_eq!(review(&on_trial, None, None).edits.len(), 1, "the same text confirms");

    let end = |store: &Definitions, verdict| end_trials(store, &[DefinitionKind::POLICY], verdict, NOW_MS);
    for (verdict, expected) in [(TrialVerdict::Confirm, None), (TrialVerdict::Rollback, Some(RULES))] {
        let mut current = on_trial.clone();
        commit(&mut current, end(&on_trial, verdict));
        assert_eq!(exported(&current, NOW_MS + 2000).as_deref(), expected);
        assert_eq!(end(&current, verdict), []);
    }
}

#[test]
fn rule_that_cannot_work_is_refused_unless_it_is_stored_already() {
    let text = "deny 22 from any to role=db\n";
    let refused = review(&with_rules(), Some(text), None);
    assert!(refused.edits.is_empty() && format!("{:?}", refused.faults).contains("write tcp/22"), "{refused:?}");

    let (mut current, now) = (Definitions::default(), crate::ClockReading { instant: Instant::now(), unix_ms: NOW_MS });
    let change = super::PolicyChange::Apply(text.to_owned(), None);
    let made = super::policy_edit(change, &PolicyTracker::default(), &current, now).unwrap();
    commit(&mut current, [made.edit]);
    assert_eq!(exported(&current, NOW_MS).as_deref(), Some(text));
    assert!(review(&current, Some(text), None).faults.is_empty());
}

#[test]
fn several_wrong_lines_are_all_named() {
    let review = review(&with_rules(), Some("permit all\ndeny any from any to any\ndefault maybe\n"), None);
    let lines: Vec<&str> = review.faults.iter().map(|fault| &fault.error.why[..6]).collect();
    assert_eq!(lines, ["line 1", "line 3"]);
}
