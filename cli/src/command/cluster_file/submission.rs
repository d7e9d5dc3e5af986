//! Sends a cluster file to the daemon as one set of changes, made from the definitions in force.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use overlay_control::api::{Base, ChangeSet, ChangeSource, DefinitionChange, DefinitionFault, call};
use overlay_control::{ApiError, Code};
use overlay_definitions::file::{self, ClusterFile, Mistake, PlainTexts, SECRET_PREFIX, Secrets};
use overlay_wire::definition::Key;

use crate::command::retry::{Backoff, CHANGE_PATIENCE};
use crate::command::{Context, definition};
use crate::output::Failure;

/// A file, and the way to treat it.
pub(super) struct Submission<'a> {
    pub(super) path: &'a Path,
    pub(super) action: Action,
    pub(super) extras: Extras,
    pub(super) trial: Option<Duration>,
}

#[derive(Clone, Copy)]
pub(super) enum Action {
    Check,
    Write,
}

/// The treatment of definitions that only the cluster has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extras {
    Keep,
    Remove,
}

pub(super) enum Verdict {
    Accepted(Accepted),
    Refused(Vec<Mistake>),
}

/// The outcome for a file without mistakes.
pub(super) struct Accepted {
    pub(super) before: PlainTexts,
    pub(super) wanted: PlainTexts,
    pub(super) effects: BTreeMap<Key, Effect>,
    /// The definitions that stay although the file lacks them.
    pub(super) kept: Vec<Key>,
    pub(super) notes: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Added,
    Changed,
    Removed,
    /// The text was in force already, as during a trial, and now stays.
    Confirmed,
}

impl Effect {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Changed => "changed",
            Self::Removed => "removed",
            Self::Confirmed => "confirmed",
        }
    }

    fn on(key: &Key, before: &PlainTexts, wanted: &PlainTexts) -> Self {
        match (before.get(key), wanted.get(key)) {
            (_, None) => Self::Removed,
            (None, Some(_)) => Self::Added,
            (Some(old), Some(new)) if file::is_same(key, old, new) => Self::Confirmed,
            (Some(_), Some(_)) => Self::Changed,
        }
    }
}

/// All definitions of the cluster that belong in its file.
#[derive(Default)]
pub(super) struct InForce {
    pub(super) texts: PlainTexts,
    /// Remarks about anything that is left out.
    pub(super) notes: Vec<String>,
    bases: BTreeMap<Key, Base>,
}

impl InForce {
    pub(super) fn read(context: &mut Context<'_>) -> Result<Self, Failure> {
        let list = match context.call(call::definition::Read { only: None }) {
            Err(Failure::Api(error)) if error.code == Code::BadFrame.name() => return Err(older_daemon().into()),
            list => list?,
        };

        let mut in_force = Self { notes: list.notes, ..Self::default() };
        for definition in list.definitions {
            in_force.bases.insert(definition.key.clone(), definition.base);
            in_force.texts.insert(definition.key, definition.text);
        }
        Ok(in_force)
    }

    fn change(&self, key: &Key, text: Option<&String>) -> DefinitionChange {
        let base = self.bases.get(key).copied().unwrap_or(Base::Absent);

        // The daemon compares the kinds of sites by their texts, in which an export may have rounded a number.
        let text = match (self.texts.get(key), text) {
            (Some(old), Some(new)) if key.kind.subject().is_some() && file::is_same(key, old, new) => Some(old),
            _ => text,
        };
        DefinitionChange { key: key.clone(), base, text: text.cloned() }
    }

    /// Returns the definitions that a file lacks, apart from those that `export` leaves out too.
    fn missing_from(&self, file: &ClusterFile) -> Vec<Key> {
        let missing = self.texts.iter().filter(|(key, text)| !file.has(key) && file::is_exportable(key, text));
        missing.map(|(key, _)| key.clone()).collect()
    }
}

impl Submission<'_> {
    /// Checks or applies the file, and starts again if another change comes first.
    pub(super) fn run(&self, context: &mut Context<'_>) -> Result<Verdict, Failure> {
        let text = definition::read_text(self.path)?;
        let mut backoff = Backoff::new(CHANGE_PATIENCE);

        loop {
            match self.attempt(context, &text) {
                Err(Failure::Api(error)) if error.code == Code::Stale.name() => backoff.pause(context, error)?,
                verdict => return verdict,
            }
        }
    }

    fn attempt(&self, context: &mut Context<'_>, text: &str) -> Result<Verdict, Failure> {
        let in_force = InForce::read(context);
        // The daemon would close a connection that is idle while a large file is checked.
        context.disconnect();

        let texts = in_force.as_ref().ok().map(|in_force| &in_force.texts);
        let file = ClusterFile::parse(text, Secrets { environment: &secret_variables(), in_force: texts });
        if !file.mistakes.is_empty() {
            let faults = in_force.map(|in_force| self.further_faults(context, &in_force, &file)).unwrap_or_default();
            return Ok(refusal(&file, faults));
        }

        let in_force = in_force?;
        let changes = self.changes(&in_force, &file);
        let report = match self.action {
            Action::Check => context.call(call::definition::Check(changes))?,
            Action::Write => context.call(call::definition::Write(changes))?,
        };
        if !report.faults.is_empty() {
            return Ok(refusal(&file, report.faults));
        }

        let effect = |key: &Key| (key.clone(), Effect::on(key, &in_force.texts, &file.definitions));
        Ok(Verdict::Accepted(Accepted {
            effects: report.changed.iter().map(effect).collect(),
            kept: if self.extras == Extras::Keep { in_force.missing_from(&file) } else { Vec::new() },
            before: in_force.texts,
            wanted: file.definitions,
            notes: report.notes,
        }))
    }

    /// Asks the daemon about the valid part of a file that is refused anyway.
    fn further_faults(
        &self,
        context: &mut Context<'_>,
        in_force: &InForce,
        file: &ClusterFile,
    ) -> Vec<DefinitionFault> {
        if file.definitions.is_empty() {
            return Vec::new();
        }
        let report = context.call(call::definition::Check(self.changes(in_force, file)));
        report.map(|report| report.faults).unwrap_or_default()
    }

    fn changes(&self, in_force: &InForce, file: &ClusterFile) -> ChangeSet {
        let mut changes: Vec<_> = file.definitions.iter().map(|(key, text)| in_force.change(key, Some(text))).collect();
        if self.extras == Extras::Remove {
            changes.extend(in_force.missing_from(file).iter().map(|key| in_force.change(key, None)));
        }

        let trial_ms = self.trial.map(|trial| trial.as_millis() as u64);
        ChangeSet { changes, trial_ms, source: ChangeSource::File }
    }
}

/// Joins the daemon's faults to the file's own mistakes.
fn refusal(file: &ClusterFile, faults: Vec<DefinitionFault>) -> Verdict {
    let mut mistakes = file.mistakes.clone();
    for DefinitionFault { key, field, error } in faults {
        // The cause may begin with the field, which the mistake names already.
        let cause = field.as_ref().and_then(|field| error.why.strip_prefix(&format!("{field}: ")));
        let why = format!("{}; {}", cause.unwrap_or(&error.why), error.next);
        mistakes.push(file.locate(&key, field.as_deref(), why));
    }

    mistakes.sort_by_key(|mistake| mistake.line);
    Verdict::Refused(mistakes)
}

fn secret_variables() -> BTreeMap<String, String> {
    let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    all.filter(|(name, _)| name.starts_with(SECRET_PREFIX)).collect()
}

fn older_daemon() -> ApiError {
    ApiError::new(
        Code::VersionSkew,
        "the daemon does not know cluster files",
        "`export`, `diff` and `apply` need a daemon of release 0.4.0 or later",
        "run `overlayctl upgrade`, or use a host that has been upgraded",
    )
}
