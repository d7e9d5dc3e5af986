use super::*;

const NOW: u64 = 1_800_000_000;

fn policy(revision: u64, document: &PolicyDocument) -> ClusterPolicy {
    raw(revision, &document.emit().expect("short"))
}

fn raw(revision: u64, text: &str) -> ClusterPolicy {
    let hash = [text.bytes().fold(0, u8::wrapping_add); 32];
    ClusterPolicy { revision, hash, author: HostId([7; 16]), text: text.to_owned() }
}

fn rules(text: &str) -> Option<String> {
    Some(format!("{text}\n"))
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Applies the desired rules, like a host that is able to.
fn take(tracker: &mut PolicyTracker, now: Instant) {
    if let Some(rules) = tracker.poll_rules() {
        tracker.handle_outcome(rules, Ok(()), now);
    }
}

/// A tracker with revision 1, `default open`, not on trial.
fn with_first(now: Instant) -> PolicyTracker {
    let mut tracker = PolicyTracker::default();
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default open"), None, NOW);
    tracker.handle_policy(policy(1, &draft), NOW, now);
    take(&mut tracker, now);
    tracker
}

fn active(tracker: &PolicyTracker) -> (u64, Option<&str>) {
    tracker.active_rules().map_or((0, None), |rules| (rules.revision, rules.text.as_deref()))
}

fn outcome(tracker: &PolicyTracker) -> Option<PolicyOutcome> {
    tracker.status().map(|status| status.outcome)
}

#[test]
fn newest_counts_once_it_is_in_force() {
    let now = Instant::now();
    let mut tracker = PolicyTracker::default();
    assert_eq!((tracker.status(), tracker.poll_rules()), (None, None));
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default deny"), None, NOW);
    tracker.handle_policy(policy(4, &draft), NOW, now);
    assert_eq!(tracker.status(), None, "it is still being tried");
    take(&mut tracker, now);
    assert_eq!(active(&tracker), (4, Some("default deny\n")));
    assert_eq!(outcome(&tracker), Some(PolicyOutcome::Applied));
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default open"), None, NOW);
    tracker.handle_policy(policy(3, &draft), NOW, now);
    assert_eq!(tracker.poll_rules(), None, "older ones change nothing");
}

#[test]
fn trial_lapses_by_the_own_clock_and_a_confirmation_keeps_it() {
    let now = Instant::now();
    for confirmed in [false, true] {
        let mut tracker = with_first(now);
        let draft = tracker.draft(RevisionOrigin::Applied, rules("default deny"), Some(60), NOW);
        tracker.handle_policy(policy(2, &draft), NOW, now);
        take(&mut tracker, now);
        assert_eq!(active(&tracker), (2, Some("default deny\n")));
        assert_eq!(tracker.poll_timeout(), Some(now + seconds(60)));
        if confirmed {
            let draft = tracker.draft(RevisionOrigin::Confirmed(2), rules("default deny"), None, NOW);
            tracker.handle_policy(policy(3, &draft), NOW + 30, now + seconds(30));
            take(&mut tracker, now);
        }
        assert!(!tracker.handle_timeout(NOW + 59, now + seconds(59)));
        assert_eq!(tracker.handle_timeout(NOW + 60, now + seconds(60)), !confirmed);
        take(&mut tracker, now + seconds(60));
        if confirmed {
            assert_eq!(
                (active(&tracker), outcome(&tracker)),
                ((3, Some("default deny\n")), Some(PolicyOutcome::Applied))
            );
        } else {
            assert_eq!(
                (active(&tracker), outcome(&tracker)),
                ((1, Some("default open\n")), Some(PolicyOutcome::Lapsed))
            );
            assert_eq!(tracker.poll_timeout(), None);
        }
    }
}

#[test]
fn host_that_was_away_goes_back_to_rules_it_never_saw_and_tries_nothing_old() {
    let now = Instant::now();
    let draft = with_first(now).draft(RevisionOrigin::Applied, rules("default deny"), Some(60), NOW);
    // (how late, what is tried, what is active in the end)
    for (late, tried) in [(0, true), (59, true), (60, false), (100_000, false)] {
        let mut tracker = PolicyTracker::default();
        tracker.handle_policy(policy(2, &draft), NOW + late, now);
        assert_eq!(!tracker.has_lapsed(), tried, "{late} seconds late");
        assert!(tracker.poll_timeout().is_none_or(|at| at <= now + seconds(60)));
        tracker.handle_timeout(NOW + late + 60, now + seconds(60));
        take(&mut tracker, now);
        assert_eq!((active(&tracker), outcome(&tracker)), ((1, Some("default open\n")), Some(PolicyOutcome::Lapsed)));
    }
    // A clock that is behind does not make it longer.
    let mut tracker = PolicyTracker::default();
    tracker.handle_policy(policy(2, &draft), NOW - 1_000_000, now);
    assert_eq!(tracker.poll_timeout(), Some(now + seconds(60)));
}

#[test]
fn trial_of_the_first_policy_goes_back_to_none() {
    let now = Instant::now();
    let mut tracker = PolicyTracker::default();
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default deny"), Some(5), NOW);
    tracker.handle_policy(policy(1, &draft), NOW, now);
    take(&mut tracker, now);
    assert!(tracker.handle_timeout(NOW + 5, now + seconds(5)));
    take(&mut tracker, now);
    assert_eq!((active(&tracker), outcome(&tracker)), ((0, None), Some(PolicyOutcome::Lapsed)));
}

#[test]
fn trial_after_a_trial_goes_back_to_what_was_proven() {
    let now = Instant::now();
    let mut tracker = with_first(now);
    for revision in [2, 3] {
        let draft = tracker.draft(RevisionOrigin::Applied, rules(&format!("default deny # {revision}")), Some(10), NOW);
        tracker.handle_policy(policy(revision, &draft), NOW, now);
        take(&mut tracker, now);
        assert_eq!(active(&tracker).0, revision);
    }
    tracker.handle_timeout(NOW + 10, now + seconds(10));
    take(&mut tracker, now);
    assert_eq!(active(&tracker), (1, Some("default open\n")));
    // The same applies if the previous trial has already lapsed.
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default members"), Some(10), NOW);
    assert_eq!(draft.trial.and_then(|trial| trial.previous).map(|previous| previous.revision), Some(1));
}

#[test]
fn what_cannot_be_read_or_installed_leaves_the_old_one() {
    let now = Instant::now();
    for text in
        ["overlay policy 2\nzone dmz\n\n", "default open\n", "overlay policy 1\nmade apply\nrules 7\n\npermit\n"]
    {
        let mut tracker = with_first(now);
        tracker.handle_policy(raw(2, text), NOW, now);
        assert_eq!(tracker.poll_rules(), None, "{text:?}");
        let status = tracker.status().expect("it says so");
        assert_eq!((status.revision, status.outcome), (2, PolicyOutcome::Refused));
        assert!(!status.reason.is_empty());
        assert_eq!(active(&tracker), (1, Some("default open\n")));
        // The next good revision is applied.
        let draft = tracker.draft(RevisionOrigin::Applied, rules("default deny"), None, NOW);
        tracker.handle_policy(policy(3, &draft), NOW, now);
        take(&mut tracker, now);
        assert_eq!((active(&tracker).0, outcome(&tracker)), (3, Some(PolicyOutcome::Applied)));
    }
    let mut tracker = with_first(now);
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default deny"), None, NOW);
    tracker.handle_policy(policy(2, &draft), NOW, now);
    let desired = tracker.poll_rules().expect("readable");
    tracker.handle_outcome(desired.clone(), Err(PolicyRefusal::System("no memory".to_owned())), now);
    assert_eq!((tracker.poll_rules(), outcome(&tracker)), (None, Some(PolicyOutcome::Refused)));
    assert_eq!(active(&tracker).0, 1);
    tracker.handle_timeout(NOW + 30, now + seconds(30));
    assert_eq!(tracker.poll_rules(), Some(desired), "it is tried again");
    take(&mut tracker, now);
    assert_eq!((active(&tracker).0, outcome(&tracker)), (2, Some(PolicyOutcome::Applied)));
}

#[test]
fn trial_ends_in_time_where_the_revision_after_it_cannot_be_taken() {
    let now = Instant::now();
    let on_trial = || {
        let mut tracker = with_first(now);
        let draft = tracker.draft(RevisionOrigin::Applied, rules("default deny"), Some(60), NOW);
        tracker.handle_policy(policy(2, &draft), NOW, now);
        take(&mut tracker, now);
        assert_eq!(active(&tracker).0, 2);
        tracker
    };
    // It cannot be parsed here, even after a restart.
    let mut tracker = on_trial();
    tracker.handle_policy(raw(3, "overlay policy 2\nzone dmz\n\n"), NOW + 10, now + seconds(10));
    let restarted = PolicyTracker::restore(tracker.save(), NOW + 10, now + seconds(10));
    for (mut tracker, end) in [(tracker, 60), (restarted, 60 + ROUNDING_SECS)] {
        assert_eq!((tracker.poll_rules(), tracker.poll_timeout()), (None, Some(now + seconds(end))));
        assert!(!tracker.handle_timeout(NOW + 59, now + seconds(59)));
        assert!(tracker.handle_timeout(NOW + end, now + seconds(end)));
        take(&mut tracker, now + seconds(end));
        assert_eq!(active(&tracker), (1, Some("default open\n")));
        assert_eq!((outcome(&tracker), tracker.poll_rules()), (Some(PolicyOutcome::Refused), None));
    }
    // The system refuses it, and then refuses the rollback too.
    let mut tracker = on_trial();
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default members"), None, NOW);
    tracker.handle_policy(policy(3, &draft), NOW + 50, now + seconds(50));
    let refuse = |tracker: &mut PolicyTracker, revision, at| {
        let tried = tracker.poll_rules().expect("something to try");
        assert_eq!(tried.revision, revision);
        tracker.handle_outcome(tried, Err(PolicyRefusal::System("no memory".to_owned())), now + seconds(at));
    };
    refuse(&mut tracker, 3, 50);
    assert!(tracker.handle_timeout(NOW + 60, now + seconds(60)));
    refuse(&mut tracker, 1, 60);
    assert_eq!((tracker.poll_rules(), tracker.poll_timeout()), (None, Some(now + seconds(90))));
    tracker.handle_timeout(NOW + 90, now + seconds(90));
    refuse(&mut tracker, 3, 90);
    take(&mut tracker, now + seconds(90));
    assert_eq!(active(&tracker).0, 1);
    tracker.handle_timeout(NOW + 120, now + seconds(120));
    take(&mut tracker, now + seconds(120));
    assert_eq!((active(&tracker).0, tracker.poll_timeout()), (3, None));
    // The trial ends while the next revision is still being applied.
    let mut tracker = on_trial();
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default members"), None, NOW);
    tracker.handle_policy(policy(3, &draft), NOW + 59, now + seconds(59));
    let tried = tracker.poll_rules().expect("something to try");
    assert!(!tracker.handle_timeout(NOW + 60, now + seconds(60)), "nothing is given up if it is taken");
    tracker.handle_outcome(tried, Err(PolicyRefusal::System("no memory".to_owned())), now + seconds(61));
    let told = [61, 62].map(|at| tracker.handle_timeout(NOW + at, now + seconds(at)));
    assert_eq!((told, tracker.counters().lapsed), ([true, false], 1));
    take(&mut tracker, now + seconds(62));
    assert_eq!(active(&tracker).0, 1);
    // A confirmed trial stays active, whether or not the confirmation can be applied.
    let mut tracker = on_trial();
    let draft = tracker.draft(RevisionOrigin::Confirmed(2), rules("default deny"), None, NOW);
    tracker.handle_policy(policy(3, &draft), NOW + 50, now + seconds(50));
    refuse(&mut tracker, 3, 50);
    assert!(!tracker.handle_timeout(NOW + 60, now + seconds(60)));
    assert_eq!((tracker.poll_rules(), active(&tracker).0), (None, 2));
}

#[test]
fn lapse_into_rules_that_cannot_be_read_takes_the_own_last_ones() {
    let now = Instant::now();
    let mut tracker = with_first(now);
    let previous = Some(PreviousPolicy { revision: 2, rules: "zone dmz\n".to_owned() });
    let trial = Some(PolicyTrial { seconds: 10, written: NOW, previous });
    let document = PolicyDocument { made: RevisionOrigin::Applied, rules: rules("default deny"), trial };
    tracker.handle_policy(policy(3, &document), NOW, now);
    take(&mut tracker, now);
    assert_eq!(active(&tracker).0, 3);
    tracker.handle_timeout(NOW + 10, now + seconds(10));
    take(&mut tracker, now);
    assert_eq!((active(&tracker), outcome(&tracker)), ((1, Some("default open\n")), Some(PolicyOutcome::Refused)));
}

#[test]
fn restart_keeps_rules_history_and_what_is_left_of_a_trial() {
    let now = Instant::now();
    let mut tracker = with_first(now);
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default deny"), Some(60), NOW);
    tracker.handle_policy(policy(2, &draft), NOW, now);
    take(&mut tracker, now);
    let saved = tracker.save();
    let later = now + seconds(1000);
    // (how long it was down, what is left)
    for (down, left) in [(0, 60), (20, 40 + ROUNDING_SECS), (60 + ROUNDING_SECS, 0), (5000, 0)] {
        let mut again = PolicyTracker::restore(saved.clone(), NOW + down, later);
        assert_eq!(again.save().history, saved.history);
        assert_eq!(active(&again).0, 2, "before its clock is asked");
        assert_eq!(again.poll_timeout(), Some(later + seconds(left)));
        assert_eq!(again.handle_timeout(NOW + down, later), left == 0);
        take(&mut again, later);
        assert_eq!(active(&again).0, if left == 0 { 1 } else { 2 });
    }
    tracker.handle_timeout(NOW + 60, now + seconds(60));
    take(&mut tracker, now);
    let again = PolicyTracker::restore(tracker.save(), NOW, later);
    assert!(again.has_lapsed() && again.poll_rules().is_none());
    assert_eq!(outcome(&again), Some(PolicyOutcome::Lapsed));
}

#[test]
fn history_is_bounded_and_of_two_texts_of_one_revision_the_one_that_counts() {
    let now = Instant::now();
    let mut tracker = PolicyTracker::default();
    for revision in 1..=40 {
        let draft = tracker.draft(RevisionOrigin::Applied, rules(&format!("default deny # {revision}")), None, NOW);
        tracker.handle_policy(policy(revision, &draft), NOW, now);
    }
    let revisions: Vec<u64> = tracker.history().iter().map(|past| past.revision).collect();
    assert_eq!(revisions, (25..=40).collect::<Vec<u64>>());
    let draft = tracker.draft(RevisionOrigin::Applied, rules("default open"), None, NOW);
    let mut other = policy(40, &draft);
    other.hash = [255; 32];
    tracker.handle_policy(other, NOW, now);
    assert_eq!(tracker.history().len(), HISTORY);
    assert_eq!(tracker.history().last().and_then(|past| past.rules.as_deref()), Some("default open\n"));
}

#[test]
fn history_above_4_mib_loses_its_oldest_revision() {
    const DEFAULT: &str = "default deny\n";
    let longest = DEFAULT.to_owned() + &format!("#{:62}\n", "").repeat(8192);
    let kept = |extra: usize| {
        let (mut tracker, now) = (PolicyTracker::default(), Instant::now());
        let sizes = [512 * 1024; 7].into_iter().chain([512 * 1024 - DEFAULT.len() + extra, DEFAULT.len()]);
        for (revision, bytes) in (1..).zip(sizes) {
            let draft = tracker.draft(RevisionOrigin::Applied, Some(longest[..bytes].to_owned()), None, NOW);
            tracker.handle_policy(policy(revision, &draft), NOW, now);
        }
        (tracker.history()[0].revision, tracker.history().len())
    };
    assert_eq!([0, 1].map(kept), [(1, 9), (2, 8)]);
}

#[test]
fn revision_that_cannot_have_been_reached_gives_way_to_any_other() {
    let now = Instant::now();
    let mut tracker = PolicyTracker::default();
    let publish = |tracker: &mut PolicyTracker, revision: u64, word: &str, unix: u64| {
        let draft = tracker.draft(RevisionOrigin::Applied, rules(word), None, unix);
        tracker.handle_policy(policy(revision, &draft), unix, now);
        take(tracker, now);
        active(tracker).0
    };
    // Better than nothing: a host that knows no other policy uses these rules.
    assert_eq!(publish(&mut tracker, u64::MAX, "default open", NOW), u64::MAX);
    assert_eq!(publish(&mut tracker, 8, "default deny", NOW), 8);
    assert_eq!(publish(&mut tracker, u64::MAX, "default open", NOW), 8);
    // The highest valid revision leaves room for another one a second later.
    let highest = highest_revision(NOW);
    assert_eq!(publish(&mut tracker, highest + 1, "default open", NOW), 8);
    assert_eq!(publish(&mut tracker, highest, "default open", NOW), highest);
    assert_eq!(publish(&mut tracker, highest + 1, "default deny", NOW + 1), highest + 1);
    // A host whose clock starts at 1970 still accepts revisions that take others years to reach.
    assert_eq!(publish(&mut PolicyTracker::default(), 9, "default deny", 0), 9);
    assert!(highest_revision(0) > 100_000);
}
