//! The one way in which commands change definitions: read, edit, write, and start again if another change came first.

use std::time::Duration;

use overlay_control::api::{ChangeReport, ChangeSet, ChangeSource, DefinitionChange, Done, NamedKeys, call};
use overlay_control::codes::Code;
use overlay_wire::definition::{DefinitionId, DefinitionKind, TrialId};

use super::current::CurrentDefinitions;
use crate::command::Context;
use crate::command::retry::retry_if_stale;
use crate::output::CliError;

/// The result of the attempt that succeeded.
pub(crate) struct UpdateOutcome {
    /// The definitions that it was made from.
    pub(crate) before: CurrentDefinitions,
    /// The changes that it asked for.
    pub(crate) requested: Vec<DefinitionChange>,
    /// The definitions that have changed.
    pub(crate) changed: Vec<DefinitionId>,
    /// The daemon's notes, such as the hosts that it did not reach.
    pub(crate) notes: Vec<String>,
}

impl UpdateOutcome {
    /// Returns the new text that was asked for, if any.
    pub(crate) fn requested_text(&self, key: &DefinitionId) -> Option<&str> {
        self.requested.iter().find(|change| change.key == *key)?.text.as_deref()
    }

    /// Converts it to a command's answer. If anything has changed, `done` is the first note.
    pub(crate) fn into_done(mut self, done: &str) -> Done {
        let changed = !self.changed.is_empty();
        if changed {
            self.notes.insert(0, done.to_owned());
        }
        Done { changed, notes: self.notes }
    }
}

/// Reads the definitions with these keys, and makes all changes that `edit` returns, or none.
///
/// `edit` runs once for each attempt, so it must neither read files nor print.
pub(crate) fn update(
    context: &mut Context<'_>,
    keys: &[DefinitionId],
    trial: Option<Duration>,
    edit: impl Fn(&mut Context<'_>, &CurrentDefinitions) -> Result<Vec<DefinitionChange>, CliError>,
) -> Result<UpdateOutcome, CliError> {
    update_naming(context, keys, trial, None, edit)
}

/// The same for a command that may remove no guard of a site other than those in `named_keys`.
pub(crate) fn update_naming(
    context: &mut Context<'_>,
    keys: &[DefinitionId],
    trial: Option<Duration>,
    named_keys: Option<&NamedKeys>,
    edit: impl Fn(&mut Context<'_>, &CurrentDefinitions) -> Result<Vec<DefinitionChange>, CliError>,
) -> Result<UpdateOutcome, CliError> {
    let trial_ms = trial.map(|time| time.as_millis() as u64);
    retry_if_stale(context, |context| {
        let before = read_current(context, keys)?;
        let request = ChangeSet {
            changes: edit(context, &before)?,
            trial_ms,
            source: ChangeSource::Command,
            named_keys: named_keys.cloned(),
        };

        let ChangeReport { changed, faults, notes, .. } = send(context, &before, &request)?;
        match faults.into_iter().next() {
            Some(fault) => Err(fault.error.into()),
            None => Ok(UpdateOutcome { before, requested: request.changes, changed, notes }),
        }
    })
}

/// Reads the definitions with these keys.
pub(crate) fn read_current(context: &mut Context<'_>, keys: &[DefinitionId]) -> Result<CurrentDefinitions, CliError> {
    let list = context.call(call::definition::Read { only: Some(keys.to_vec()) })?;
    Ok(CurrentDefinitions::new(list.definitions))
}

/// Sends changes that were made from `before`.
pub(crate) fn send(
    context: &mut Context<'_>,
    before: &CurrentDefinitions,
    request: &ChangeSet,
) -> Result<ChangeReport, CliError> {
    if request.changes.is_empty() {
        return Ok(ChangeReport { trial: request.trial_ms.map(|_| TrialId::NONE), ..ChangeReport::default() });
    }

    match context.call(call::definition::Write(request.clone())) {
        // Any host may repeat an edge address. A check needs no permission, and also says where the address is.
        Err(CliError::Api(refusal)) if refusal.code == Code::Permission.name() && repeats_edge(before, request) => {
            let report = context.call(call::definition::Check(request.clone()))?;
            if report.changed.is_empty() { Ok(report) } else { Err(refusal.into()) }
        }
        report => report,
    }
}

/// Whether a command only asks for public addresses and egress rules as they already are.
fn repeats_edge(before: &CurrentDefinitions, request: &ChangeSet) -> bool {
    let is_repeated = |change: &DefinitionChange| {
        matches!(change.key.kind, DefinitionKind::PUBLIC_ADDRESS | DefinitionKind::EGRESS)
            && before.text(&change.key) == change.text.as_deref()
    };
    request.source == ChangeSource::Command && request.changes.iter().all(is_repeated)
}
