//! Sends a cluster file to the daemon as one set of changes, made from the active definitions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use overlay_control::api::{
    BaseVersion, ChangeReport, ChangeSet, ChangeSource, DefinitionChange, DefinitionFault, DefinitionList,
    PruneRequest, call,
};
use overlay_control::first_names;
use overlay_definitions::file::{ClusterFile, ClusterFileError, SECRET_PREFIX, SecretSources};
use overlay_definitions::{Definition, DefinitionId, DefinitionKind, DefinitionSet};
use overlay_wire::definition::TrialId;

use crate::command::Context;
use crate::command::definition::{self, CurrentDefinitions};
use crate::command::retry::retry_if_stale;
use crate::output::CliError;

/// The options for submitting a file.
pub(crate) struct FileSubmission {
    pub(crate) action: SubmitMode,
    pub(crate) pruned: PruneScope,
    pub(crate) trial: Option<Duration>,
    pub(crate) source: ChangeSource,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubmitMode {
    Check,
    Write,
}

/// The kinds of which the cluster keeps only the definitions in the file.
pub(crate) enum PruneScope {
    All,
    Kinds(Vec<DefinitionKind>),
}

pub(super) enum SubmitOutcome {
    Accepted(Box<AcceptedFile>),
    RefusedFile(Vec<ClusterFileError>),
}

/// The outcome for a file without errors.
pub(super) struct AcceptedFile {
    pub(super) before: ActiveDefinitions,
    pub(super) desired: DefinitionSet,
    pub(super) effects: BTreeMap<DefinitionId, DefinitionEffect>,
    /// The definitions that stay although the file lacks them.
    pub(super) kept: Vec<DefinitionId>,
    pub(super) notes: Vec<String>,
    pub(super) trial: Option<TrialId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DefinitionEffect {
    Added,
    Changed,
    Removed,
    /// The text was active already, as during a trial, and now stays.
    Confirmed,
}

impl DefinitionEffect {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Changed => "changed",
            Self::Removed => "removed",
            Self::Confirmed => "confirmed",
        }
    }

    fn on(key: &DefinitionId, before: &DefinitionSet, desired: &DefinitionSet) -> Self {
        match (before.get(key), desired.get(key)) {
            (_, None) => Self::Removed,
            (None, Some(_)) => Self::Added,
            (Some(old), Some(new)) if old.is_same(new, key) => Self::Confirmed,
            (Some(_), Some(_)) => Self::Changed,
        }
    }
}

/// The definitions of the cluster that belong in its file.
pub(crate) struct ActiveDefinitions {
    /// Those that this release can read.
    pub(super) definitions: DefinitionSet,
    pub(super) on_trial: Vec<DefinitionId>,
    /// The members' rights, by their names.
    pub(super) rights: BTreeMap<String, Vec<String>>,
    /// Remarks about anything that is left out, or that may not last.
    pub(super) notes: Vec<String>,
    current: CurrentDefinitions,
}

impl ActiveDefinitions {
    pub(crate) fn read(context: &mut Context<'_>) -> Result<Self, CliError> {
        let DefinitionList { definitions, on_trial, rights, mut notes } =
            context.call(call::definition::Read { only: None })?;
        let current = CurrentDefinitions::new(definitions);

        let mut definitions = DefinitionSet::new();
        for found in current.all() {
            match Definition::parse(&found.key, &found.text) {
                Ok(definition) => _ = definitions.insert(found.key.clone(), definition),
                Err(fault) => {
                    notes.push(format!("{} is left out: {fault}; use the newest overlayctl of the cluster", found.key));
                }
            }
        }
        Ok(Self { definitions, on_trial, rights, notes, current })
    }

    /// Whether a key names a member, whose subnets and labels no file can change or remove.
    pub(super) fn is_member(&self, key: &DefinitionId) -> bool {
        key.kind == DefinitionKind::HOST
            && self.definitions.contains_key(key)
            && self.current.base(key) == BaseVersion::Absent
    }

    fn change(&self, key: &DefinitionId, desired: &Definition) -> DefinitionChange {
        // The daemon compares the kinds of sites by their texts, in which an export may have rounded a number.
        let is_same = key.kind.is_http() && self.definitions.get(key).is_some_and(|old| old.is_same(desired, key));
        let text = self.current.text(key).filter(|_| is_same).map_or_else(|| desired.to_text(), str::to_owned);
        self.current.change(key, Some(text))
    }

    fn missing_from<'a>(&'a self, file: &'a ClusterFile) -> impl Iterator<Item = &'a DefinitionId> {
        self.definitions.keys().filter(|key| !file.has(key) && !self.is_member(key))
    }
}

impl PruneScope {
    fn includes(&self, key: &DefinitionId) -> bool {
        match self {
            Self::All => true,
            Self::Kinds(kinds) => kinds.contains(&key.kind),
        }
    }
}

impl FileSubmission {
    /// Checks or applies a cluster file.
    pub(super) fn run(&self, context: &mut Context<'_>, path: &Path) -> Result<SubmitOutcome, CliError> {
        let text = definition::read_text(path)?;
        retry_if_stale(context, |context| self.attempt(context, &text))
    }

    /// Sends a file's valid definitions.
    pub(crate) fn send(
        &self,
        context: &mut Context<'_>,
        active: &ActiveDefinitions,
        file: &ClusterFile,
    ) -> Result<ChangeReport, CliError> {
        let changes = self.changes(active, file);
        let mut report = match self.action {
            SubmitMode::Check => context.call(call::definition::Check(changes))?,
            SubmitMode::Write => self.write(context, &active.current, changes)?,
        };

        let added = report.changed.iter().filter(|key| !active.definitions.contains_key(key));
        report.notes.extend(added.filter_map(|key| file.doubt(key)));
        Ok(report)
    }

    fn write(
        &self,
        context: &mut Context<'_>,
        current: &CurrentDefinitions,
        changes: ChangeSet,
    ) -> Result<ChangeReport, CliError> {
        let kinds = match &self.pruned {
            PruneScope::All => None,
            PruneScope::Kinds(kinds) if kinds.is_empty() => return definition::send(context, current, &changes),
            PruneScope::Kinds(kinds) => Some(kinds.clone()),
        };

        let named: BTreeSet<&DefinitionId> = changes.changes.iter().map(|change| &change.key).collect();
        let seen = current.all().map(|found| &found.key).filter(|key| self.pruned.includes(key));
        let kept = seen.filter(|key| !named.contains(key)).cloned().collect();
        context.call(call::definition::Prune(PruneRequest { changes, kinds, kept }))
    }

    fn attempt(&self, context: &mut Context<'_>, text: &str) -> Result<SubmitOutcome, CliError> {
        let active = ActiveDefinitions::read(context);
        // The daemon would close a connection that is idle while a large file is checked.
        context.disconnect();

        let known = active.as_ref().ok().map(|active| &active.definitions);
        let file = ClusterFile::parse(text, SecretSources { environment: &secret_variables(), in_force: known });
        if !file.mistakes.is_empty() {
            let faults = active.map(|active| self.further_faults(context, &active, &file)).unwrap_or_default();
            return Ok(refusal(&file, faults));
        }

        let active = active?;
        let mut report = self.send(context, &active, &file)?;
        if !report.faults.is_empty() {
            return Ok(refusal(&file, report.faults));
        }
        report.notes.extend(unrecorded_members(&active, &file));

        let effect =
            |key: &DefinitionId| (key.clone(), DefinitionEffect::on(key, &active.definitions, &file.definitions));
        Ok(SubmitOutcome::Accepted(Box::new(AcceptedFile {
            effects: report.changed.iter().map(effect).collect(),
            kept: active.missing_from(&file).filter(|key| !self.pruned.includes(key)).cloned().collect(),
            before: active,
            desired: file.definitions,
            notes: report.notes,
            trial: report.trial,
        })))
    }

    /// Asks the daemon about the valid part of a file that is refused anyway.
    fn further_faults(
        &self,
        context: &mut Context<'_>,
        active: &ActiveDefinitions,
        file: &ClusterFile,
    ) -> Vec<DefinitionFault> {
        if file.definitions.is_empty() {
            return Vec::new();
        }
        let report = context.call(call::definition::Check(self.changes(active, file)));
        context.output.drop_effects();
        report.map(|report| report.faults).unwrap_or_default()
    }

    fn changes(&self, active: &ActiveDefinitions, file: &ClusterFile) -> ChangeSet {
        let mut changes: Vec<_> = file.definitions.iter().map(|(key, desired)| active.change(key, desired)).collect();
        let pruned = active.missing_from(file).filter(|key| self.pruned.includes(key));
        changes.extend(pruned.map(|key| active.current.change(key, None)));

        ChangeSet {
            changes,
            trial_ms: self.trial.map(|trial| trial.as_millis() as u64),
            source: self.source,
            named_keys: None,
        }
    }
}

/// Returns the note for a file that records some hosts, but not all members.
fn unrecorded_members(active: &ActiveDefinitions, file: &ClusterFile) -> Option<String> {
    file.definitions.keys().find(|key| key.kind == DefinitionKind::HOST)?;
    let members = active.definitions.keys().filter(|key| active.is_member(key) && !file.has(key));

    let names = first_names(members.map(|key| &key.name));
    (!names.is_empty())
        .then(|| format!("the file lacks the subnets of {names}, which a rebuild needs; `overlayctl export` has them"))
}

/// Joins the daemon's faults to the file's own errors.
fn refusal(file: &ClusterFile, faults: Vec<DefinitionFault>) -> SubmitOutcome {
    let mut diagnostics = file.mistakes.clone();
    for DefinitionFault { key, field, error } in faults {
        // The cause may begin with the field, which the error names already.
        let cause = field.as_ref().and_then(|field| error.why.strip_prefix(&format!("{field}: ")));
        let why = format!("{}; {}", cause.unwrap_or(&error.why), error.next);
        diagnostics.push(file.locate(&key, field.as_deref(), why));
    }

    diagnostics.sort_by_key(|diagnostic| diagnostic.line);
    SubmitOutcome::RefusedFile(diagnostics)
}

fn secret_variables() -> BTreeMap<String, String> {
    let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    all.filter(|(name, _)| name.starts_with(SECRET_PREFIX)).collect()
}
