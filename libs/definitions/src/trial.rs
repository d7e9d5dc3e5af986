//! Lists, describes and ends trials. A *trial* is a change made with `--confirm`, which is rolled back unless it is confirmed in time.
//!
//! Gossip tracks their deadlines, and rolls them back by itself. A trial that ends this way has *lapsed*.

mod end_request;

use std::collections::BTreeMap;

use overlay_control::api::{Problem, RunningTrial};
use overlay_control::{ApiError, Code, ProblemCode, Timestamp, first_names};
pub use overlay_routing::definitions::TrialVerdict;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, has_trial};
use overlay_routing::policy::stored as policy;
use overlay_wire::ShellWord;
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, TrialId};

pub use self::end_request::{EndTrialOutcome, EndTrialRequest, OwnTrials};
use crate::imported;

/// Returns the trials that are running, by their ends.
#[must_use]
pub fn running(store: &Definitions, now_ms: u64) -> Vec<RunningTrial> {
    let mut trials = BTreeMap::new();
    for entry in store.entries() {
        let Some(end_ms) = entry.trial_end_ms(now_ms) else { continue };
        let id = entry.trial_name();
        let author = entry.version().author.name.clone();

        let until = Timestamp::from_unix_ms(end_ms);
        let trial = trials.entry((end_ms, id)).or_insert(RunningTrial { id, author, until, keys: Vec::new() });
        trial.keys.push(entry.key().clone());
    }
    trials.into_values().collect()
}

/// Describes a trial in one sentence.
#[must_use]
pub fn describe(trial: &RunningTrial) -> String {
    let names = first_names(trial.keys.iter().map(DefinitionId::to_string));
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
        why: "it was made with --confirm, so every host rolls it back then".to_owned(),
        next: "see `overlayctl changes list`; keep it with `overlayctl changes confirm`".to_owned(),
    })
}

/// Returns plain writes that end the trials in effect, for callers that know no [`DefinitionEdit::EndTrial`].
/// The daemon uses an [`EndTrialRequest`].
#[must_use]
pub fn end_trials(
    definitions: &Definitions,
    kinds: &[DefinitionKind],
    verdict: TrialVerdict,
    now_ms: u64,
) -> Vec<DefinitionEdit> {
    let write = |entry: &DefinitionEntry| {
        let content = end_trial(definitions, entry, verdict, now_ms)?.content()?.clone();
        Some(DefinitionEdit::Write { key: entry.key().clone(), base: Some(entry.id()), content })
    };
    let current = kinds.iter().flat_map(|kind| definitions.of_kind(*kind));
    current.filter(|entry| entry.is_running(now_ms)).filter_map(|entry| write(entry)).collect()
}

/// Returns the edit that ends a version's trial.
fn end_trial(
    store: &Definitions,
    entry: &DefinitionEntry,
    verdict: TrialVerdict,
    now_ms: u64,
) -> Option<DefinitionEdit> {
    let content = if entry.key().kind == DefinitionKind::POLICY {
        policy::verdict_content(entry, verdict)?
    } else {
        let text = entry.text_at(if verdict == TrialVerdict::Confirm { now_ms } else { u64::MAX });
        Content {
            text: text.map(|text| imported::with_old_defaults(store, entry, text, now_ms).into_owned()),
            trial: None,
        }
    };
    Some(DefinitionEdit::EndTrial { key: entry.key().clone(), version: entry.id(), verdict, content })
}

/// Whether an edit only puts a text on trial that is already active through another trial.
///
/// That changes nothing now, but keeps the text if this trial is confirmed and the other one lapses.
#[must_use]
pub fn is_repetition(store: &Definitions, edit: &DefinitionEdit, now_ms: u64) -> bool {
    let DefinitionEdit::Write { key, content, .. } = edit else { return false };
    let Some(tried) = store.current(key).filter(|entry| entry.is_running(now_ms) && has_trial(key, content)) else {
        return false;
    };

    let tried = &tried.version().content;
    if key.kind == DefinitionKind::POLICY {
        policy::rules(content) == policy::rules(tried)
    } else {
        content.text == tried.text
    }
}

/// Returns a definition's text in effect, and those to which its trials may go back.
pub fn possible_texts<'a>(
    store: &'a Definitions,
    key: &DefinitionId,
    now_ms: u64,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let versions = store.entries_of(key);
    let is_on_trial = versions.first().is_some_and(|current| current.is_running(now_ms));
    let possible = versions.iter().take(if is_on_trial { usize::MAX } else { 1 });
    possible.flat_map(move |entry| [entry.text_at(now_ms), entry.text_at(u64::MAX)]).flatten()
}

/// Returns the definitions that only a running trial keeps away. Pruning has to remove them again, or they would return when it lapses.
pub fn removed_on_trial<'a>(
    store: &'a Definitions,
    is_removal: impl Fn(&DefinitionEntry) -> bool + 'a,
    now_ms: u64,
) -> impl Iterator<Item = &'a DefinitionId> {
    store.all().filter(move |entry| entry.is_running(now_ms) && is_removal(entry)).map(|entry| entry.key())
}

/// Returns the note that tells the author of a trial how to keep it.
#[must_use]
pub fn reminder(id: TrialId, end_ms: u64) -> String {
    let until = Timestamp::from_unix_ms(end_ms).to_short_string();
    format!("this is rolled back at {until} unless you run `overlayctl changes confirm {}`", ShellWord(&id))
}

/// Returns the note for edits that begin a trial on top of others.
#[must_use]
pub fn overlap_note(store: &Definitions, edits: &[DefinitionEdit], now_ms: u64) -> Option<String> {
    let tried = edits.iter().filter(|edit| edit.content().is_some_and(|content| has_trial(edit.key(), content)));
    let covered = tried.filter_map(|edit| store.current(edit.key())).filter(|entry| entry.is_running(now_ms));

    let names = first_names(covered.map(|entry| format!("{} from {}", entry.key(), entry.version().author.name)));
    (!names.is_empty())
        .then(|| format!("the trial of {names} continues beneath this one, and applies again if this one expires"))
}

/// Returns the note for edits that end a trial, so that its change is no longer rolled back.
#[must_use]
pub fn permanence_note(store: &Definitions, edits: &[DefinitionEdit], now_ms: u64) -> Option<String> {
    let mut names = Vec::new();
    for edit in edits {
        if let DefinitionEdit::Write { key, content, .. } = edit
            && let Some(entry) = store.current(key).filter(|entry| entry.is_running(now_ms))
            && !has_trial(key, content)
        {
            names.push(format!("{key} from {}", entry.version().author.name));
        }
    }
    (!names.is_empty()).then(|| format!("this ends the trial of {}: it is no longer rolled back", first_names(names)))
}

/// Checks a confirmation or rollback that has found no running trial of these kinds.
///
/// `unchanged_at_ms` is the last time at which a command on this host asked for a trial, and had nothing to change. A script that then
/// confirms has nothing to do, which it must be able to tell from being too late.
///
/// # Errors
/// Unless that is the case.
pub(crate) fn check_idle(
    store: &Definitions,
    kinds: &[DefinitionKind],
    unchanged_at_ms: Option<u64>,
    now_ms: u64,
) -> Result<(), ApiError> {
    let lapsed = || store.entries().filter(|entry| kinds.contains(&entry.key().kind) && entry.has_lapsed(now_ms));
    let last_end_ms = lapsed().filter_map(|entry| entry.trial_id()).max();
    if unchanged_at_ms > last_end_ms {
        return Ok(());
    }

    let Some(end_ms) = last_end_ms else {
        if kinds == [DefinitionKind::POLICY] {
            let why = "the newest policy is permanently active";
            let next = "see `overlayctl policy status`";
            return Err(ApiError::new(Code::Conflict, "nothing is waiting for confirmation", why, next));
        }
        let next = "see what is active with `overlayctl export`";
        return Err(ApiError::new(Code::Conflict, "nothing was changed", "no change is on trial", next));
    };
    let names =
        first_names(lapsed().filter(|entry| entry.trial_id() == last_end_ms).map(|entry| entry.key().to_string()));
    let time = Timestamp::from_unix_ms(end_ms).to_short_string();
    let why = format!("no change is on trial now: the change of {names} was rolled back at {time}");
    Err(ApiError::new(Code::Conflict, "it is too late", why, "make the change again, with a longer --confirm"))
}
