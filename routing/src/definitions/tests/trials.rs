//! Trials that meet other changes, and each other.

use overlay_wire::definition::{DefinitionVersion, VersionBranch};

use super::*;

const END_MS: u64 = 1000;

impl Host {
    fn try_out(&mut self, text: &str, until_ms: u64, now_ms: u64) -> Arc<DefinitionEntry> {
        let current = self.replica.definitions().current(&site());
        let before = current.and_then(|entry| entry.text_at(u64::MAX)).map(str::to_owned);
        self.put(site(), Content { trial: Some(EntryTrial { until_ms, before }), ..content(text) }, now_ms)
    }

    fn end(&mut self, tried: &DefinitionEntry, verdict: TrialVerdict, now_ms: u64) -> Arc<DefinitionEntry> {
        let text = tried.text_at(if verdict == TrialVerdict::Confirm { 0 } else { u64::MAX }).map(str::to_owned);
        let edit = DefinitionEdit::EndTrial {
            key: site(),
            version: tried.id(),
            verdict,
            content: Content { text, trial: None },
        };
        let mut entries = self.sign(edit, now_ms).unwrap();
        self.replica.merge(entries.clone());
        entries.remove(0)
    }

    fn lapse(&mut self, until_ms: u64) {
        self.replica.set_trial_ends(&[(until_ms, LAPSED)].into());
    }

    fn state(&self) -> (Option<&str>, Vec<&str>) {
        (self.text(), self.lost())
    }
}

/// Two hosts that have the same definition, and the removal that the second has made of it since.
fn partition() -> (Host, Arc<DefinitionEntry>) {
    let [mut first, mut second] = [0, 1].map(Host::new);
    second.replica.merge([first.write("phone", 1)]);
    (first, second.put(site(), Content { text: None, trial: None }, 2))
}

#[test]
fn lapsed_trials_do_not_bring_back_what_was_removed_meanwhile() {
    let (mut host, removal) = partition();
    for number in 0..100 {
        host.try_out("changed", END_MS + number, 3 + number);
        host.lapse(END_MS + number);
    }

    host.replica.merge([removal]);
    assert_eq!(host.state(), (None, vec![]));
}

#[test]
fn rollback_does_not_either() {
    let (mut host, removal) = partition();
    let tried = host.try_out("changed", END_MS, 3);
    host.end(&tried, TrialVerdict::Rollback, 4);
    assert_eq!(host.text(), Some("phone"));

    host.replica.merge([removal]);
    assert_eq!(host.state(), (None, vec![]));
}

#[test]
fn nor_does_a_trial_without_a_rank_mark() {
    let (mut host, removal) = partition();
    let base = host.replica.definitions().current(&site()).unwrap().version().clone();
    let version = DefinitionVersion {
        rank: 3,
        content: Content {
            trial: Some(EntryTrial { until_ms: END_MS, before: base.content.text.clone() }),
            ..content("x")
        },
        history: vec![VersionBranch { length: 2, ..base.history[0] }],
        ..base
    };
    host.replica.merge([Arc::new(signing_key(&host.identity).sign(version, 3)), removal]);
    assert_eq!(host.text(), Some("x"));

    host.lapse(END_MS);
    assert_eq!(host.state(), (None, vec![]));
}

#[test]
fn base_of_a_lapsed_trial_competes_at_its_own_rank() {
    for (competing_ms, expected) in [(5, (Some("own"), vec!["rival"])), (15, (Some("rival"), vec!["own"]))] {
        let mut host = Host::new(0);
        host.write("own", 10);
        host.try_out("tried", END_MS, 20);
        host.lapse(END_MS);

        host.replica.merge([Host::new(1).write("rival", competing_ms)]);
        assert_eq!(host.state(), expected);
    }
}

#[test]
fn earlier_trial_returns_when_a_later_one_ends() {
    for is_rolled_back in [false, true] {
        let mut host = Host::new(0);
        host.write("base", 1);
        host.try_out("first", END_MS, 2);
        let second = host.try_out("second", 500, 3);
        assert_eq!(host.state(), (Some("second"), vec![]));

        if is_rolled_back {
            host.end(&second, TrialVerdict::Rollback, 4);
        } else {
            host.lapse(500);
        }
        assert_eq!(host.state(), (Some("first"), vec![]));

        host.lapse(END_MS);
        assert_eq!(host.state(), (Some("base"), vec![]));
    }
}

#[test]
fn trial_is_confirmed_beneath_another_that_runs_on() {
    let mut host = Host::new(0);
    host.write("base", 1);
    let first = host.try_out("first", 500, 2);
    host.try_out("second", END_MS, 3);
    host.end(&first, TrialVerdict::Confirm, 4);
    assert_eq!(host.state(), (Some("second"), vec![]));

    host.lapse(END_MS);
    assert_eq!(host.state(), (Some("first"), vec![]));
}

#[test]
fn lost_base_of_two_trials_is_named_once_and_outlasts_a_change() {
    let mut host = Host::new(0);
    host.write("own", 1);
    host.try_out("first", 500, 2);
    host.try_out("second", END_MS, 3);
    host.lapse(500);
    host.lapse(END_MS);

    host.replica.merge([Host::new(1).write("rival", 4)]);
    host.write("later", 5);
    assert_eq!(host.state(), (Some("later"), vec!["own"]));
}

#[test]
fn base_of_a_trial_that_covered_a_confirmation_stays_named_after_a_later_change() {
    let [mut host, mut other] = [0, 1].map(Host::new);
    host.write("own", 1);
    let own = host.try_out("tried", END_MS, 3);
    other.write("theirs", 2);
    host.replica.merge([other.try_out("covering", 500, 4)]);

    host.end(&own, TrialVerdict::Confirm, 5);
    host.lapse(500);
    host.write("later", 6);
    assert_eq!(host.state(), (Some("later"), vec!["theirs"]));
}

#[test]
fn trial_that_is_taken_back_wins_a_tie_only_if_its_base_would() {
    for (own, competing) in [("a", "b"), ("b", "a")] {
        let mut host = Host::new(0);
        host.write(own, 1);
        host.try_out("tried", END_MS, 2);
        host.lapse(END_MS);
        host.replica.merge([Host::new(1).write(competing, 1)]);
        assert_eq!(host.state(), (Some("b"), vec!["a"]));
    }
}

#[test]
fn so_does_a_trial_of_the_policy_and_its_rollback() {
    let key = DefinitionId::new(DefinitionKind::POLICY, "");
    let policy = |hash: &str, rest| content(&format!("{}\noverlay policy 1\nmade apply\n{rest}", hash.repeat(64)));
    let lasting = |hash| policy(hash, "rules 0\n\n");

    for (own, competing, is_rolled_back) in [("3", "5", false), ("5", "3", false), ("3", "5", true), ("5", "3", true)] {
        let mut host = Host::new(0);
        host.put(key.clone(), lasting(own), 1);
        let tried = host.put(key.clone(), policy("4", "rules 0\ntrial 1 0 1 0\n\n"), 2);
        assert_eq!(tried.trial_id(), Some(END_MS));
        if is_rolled_back {
            let content = lasting("4");
            let edit = DefinitionEdit::EndTrial {
                key: key.clone(),
                version: tried.id(),
                verdict: TrialVerdict::Rollback,
                content,
            };
            let rollback = host.sign(edit, 3).unwrap();
            host.replica.merge(rollback);
        }
        host.lapse(END_MS);

        let theirs = Host::new(1).put(key.clone(), lasting(competing), 1);
        host.replica.merge([theirs.clone()]);
        assert_eq!(host.replica.definitions().current(&key) == Some(&theirs), competing > own);
    }
}

#[test]
fn accepted_loss_of_a_trial_still_names_its_base() {
    let mut host = Host::new(0);
    let base = host.write("own", 1);
    let tried = host.try_out("tried", END_MS, 2);
    host.lapse(END_MS);
    host.replica.merge([Host::new(1).write("rival", 3)]);

    let dismissal = host.sign(DefinitionEdit::Dismiss { key: site(), version: tried.id() }, 4).unwrap();
    assert_eq!(dismissal[0].lasting_branch(), base.lasting_branch());
}
