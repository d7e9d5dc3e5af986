//! Trials as administrators see them: those that are running, their verdict, and the changes that end one in passing.
//!
//! Gossip keeps their time, and takes them back by itself.

use std::collections::BTreeMap;

use overlay_control::api::{Problem, RunningTrial};
use overlay_control::{ApiError, Code, ProblemCode, Timestamp, first_names};
use overlay_routing::definitions::{Definitions, Edit, has_trial};
use overlay_wire::definition::{Content, Key, Kind};

use crate::older::meaning;

/// The end of all trials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The changes stay.
    Confirm,
    /// They are taken back.
    Rollback,
}

/// Returns the trials that are running, by their ends.
#[must_use]
pub fn running(store: &Definitions, now_ms: u64) -> Vec<RunningTrial> {
    let mut trials = BTreeMap::new();
    for entry in store.all() {
        let Some(end_ms) = entry.trial_end_ms(now_ms) else { continue };
        let author = &entry.version().author.name;

        let until = Timestamp::from_unix_ms(end_ms);
        let trial = trials.entry((end_ms, author));
        trial
            .or_insert_with(|| RunningTrial { author: author.clone(), until, keys: Vec::new() })
            .keys
            .push(entry.key().clone());
    }
    trials.into_values().collect()
}

/// Describes a trial in one sentence.
#[must_use]
pub fn describe(trial: &RunningTrial) -> String {
    let names = first_names(trial.keys.iter().map(Key::to_string));
    format!("the change of {names} from {} is on trial until {}", trial.author, trial.until.to_short_string())
}

/// Returns the warning in `status` about the trials that are running.
#[must_use]
pub fn warning(store: &Definitions, now_ms: u64) -> Option<Problem> {
    let trials = running(store, now_ms);
    let more = if trials.len() > 1 { format!(", and so are {} more", trials.len() - 1) } else { String::new() };

    Some(Problem {
        code: ProblemCode::OnTrial.into(),
        what: describe(trials.first()?) + &more,
        why: "it was made with --confirm, so every host takes it back then".to_owned(),
        next: "see `overlayctl changes list`; keep it with `overlayctl changes confirm`".to_owned(),
    })
}

/// Returns the edits that end the running trials of these kinds, apart from the policy's.
#[must_use]
pub fn end_trials(definitions: &Definitions, kinds: &[Kind], verdict: Verdict, now_ms: u64) -> Vec<Edit> {
    let mut edits = Vec::new();
    for entry in kinds.iter().flat_map(|kind| definitions.of_kind(*kind)) {
        let Some(trial) = entry.trial_at(now_ms) else { continue };
        let text = match verdict {
            Verdict::Confirm => &entry.version().content.text,
            Verdict::Rollback => &trial.before,
        };

        let text = text.as_deref().map(|text| meaning::explicit(definitions, entry, text, now_ms).into_owned());
        edits.push(Edit::Write {
            key: entry.key().clone(),
            base: Some(entry.id()),
            content: Content { text, trial: None },
        });
    }
    edits
}

/// Returns the note for edits that end a trial, so that its change is no longer taken back.
#[must_use]
pub fn permanence_note(store: &Definitions, edits: &[Edit], now_ms: u64) -> Option<String> {
    let mut names = Vec::new();
    for edit in edits {
        if let Edit::Write { key, content, .. } = edit
            && let Some(entry) = store.current(key).filter(|entry| entry.trial_end_ms(now_ms).is_some())
            && !has_trial(key, content)
        {
            names.push(format!("{key} from {}", entry.version().author.name));
        }
    }
    (!names.is_empty()).then(|| format!("this ends the trial of {}: it is no longer taken back", first_names(names)))
}

/// Judges a verdict that has found no running trial of these kinds.
///
/// `unchanged_at_ms` is the last time at which a command on this host asked for a trial, and had nothing to change. A script that then
/// confirms has nothing to do, which it must be able to tell from being too late.
///
/// # Errors
/// Unless that is the case.
pub fn check_idle(
    store: &Definitions,
    kinds: &[Kind],
    unchanged_at_ms: Option<u64>,
    now_ms: u64,
) -> Result<(), ApiError> {
    let lapsed = || kinds.iter().flat_map(|kind| store.of_kind(*kind)).filter(|entry| entry.has_lapsed(now_ms));
    let last_end_ms = lapsed().filter_map(|entry| entry.trial_id()).max();
    if unchanged_at_ms > last_end_ms {
        return Ok(());
    }

    let Some(end_ms) = last_end_ms else {
        let next = "see what is in force with `overlayctl export`";
        return Err(ApiError::new(Code::Conflict, "nothing was changed", "no change is on trial", next));
    };
    let names =
        first_names(lapsed().filter(|entry| entry.trial_id() == last_end_ms).map(|entry| entry.key().to_string()));
    let time = Timestamp::from_unix_ms(end_ms).to_short_string();
    let why = format!("no change is on trial any more: that of {names} was taken back at {time}");
    Err(ApiError::new(Code::Conflict, "it is too late", why, "make the change again, with a longer --confirm"))
}
