//! Reads and writes definitions with the requests of releases up to 0.3.0.
//!
//! Each of those requests is about one kind, and names no version. So concurrent changes can overwrite each other.

use std::collections::BTreeSet;

use overlay_control::Call;
use overlay_control::api::{ApiError, BaseVersion, ChangeReport, ChangeSet, DefinitionInfo, Done, Request, call};
use overlay_control::client::answer;
use overlay_control::codes::Code;
use overlay_control::frame::MAX_REQUEST_BYTES;
use overlay_definitions::older::requests;
use overlay_definitions::{Definition, DefinitionSet};
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::current::{CurrentDefinitions, DaemonRelease, to_json};
use crate::command::Context;
use crate::output::CliError;

/// The space that a request needs beside its changes.
const ENVELOPE_BYTES: usize = 1024;

/// Sends a request, and returns `None` if the daemon does not know it.
pub(crate) fn call_if_known<C: Call>(context: &mut Context<'_>, request: C) -> Result<Option<C::Answer>, CliError> {
    match context.call(request) {
        Err(CliError::Api(error)) if error.code == Code::BadFrame.name() => {
            context.disconnect();
            Ok(None)
        }
        answer => answer.map(Some),
    }
}

/// Reads the definitions of sites and the mesh, or only one. Every daemon that has them knows this request.
pub(crate) fn read_http(context: &mut Context<'_>, only: Option<&DefinitionId>) -> Result<DefinitionSet, CliError> {
    let mut definitions = DefinitionSet::new();
    for (key, text) in requests::texts(context.call(call::site::Read { only: only.and_then(requests::entry_key) })?) {
        let definition = Definition::parse(&key, &text).map_err(|fault| super::usage(key.kind, fault))?;
        definitions.insert(key, definition);
    }
    Ok(definitions)
}

/// Reads at least these definitions. Egress rules are left out, because no command edits one.
pub(super) fn read(context: &mut Context<'_>, keys: &[DefinitionId]) -> Result<CurrentDefinitions, CliError> {
    let mut definitions = Vec::new();
    let mut found = |kind, name: &str, text| {
        definitions.push(DefinitionInfo { key: DefinitionId::new(kind, name), text, base: BaseVersion::Any })
    };

    if keys.iter().any(|key| key.kind.is_http()) {
        for (key, text) in requests::texts(call_if_known(context, call::site::Read { only: None })?.unwrap_or_default())
        {
            found(key.kind, &key.name, text);
        }
    }

    for key in keys.iter().filter(|key| key.kind == DefinitionKind::SERVICE) {
        let Some(service) = super::find_service(context, &key.name)? else { continue };
        if service.defined_by.is_some() {
            found(DefinitionKind::SERVICE, &key.name, to_json(&service.definition));
        }
        if let Some(public) = &service.public {
            found(DefinitionKind::PUBLIC_ADDRESS, &key.name, to_json(public));
        }
    }
    Ok(CurrentDefinitions::new(DaemonRelease::Older, definitions))
}

/// Makes changes in their order. If one is refused, those before it are taken back.
pub(super) fn write(
    context: &mut Context<'_>,
    before: &CurrentDefinitions,
    request: &ChangeSet,
) -> Result<ChangeReport, CliError> {
    let mut changes = request.changes.clone();
    // An equal text confirms a trial, so it is left out only to make a large file fit.
    if to_json(&changes).len() + ENVELOPE_BYTES > MAX_REQUEST_BYTES {
        changes.retain(|change| before.text(&change.key) != change.text.as_deref());
    }

    let mut report = ChangeReport::default();
    for batch in changes.chunk_by(|one, next| one.key.kind.is_http() && next.key.kind.is_http()) {
        let done: Done = match context.call(requests::request_for(batch, request.trial_ms)?) {
            Ok(response) => answer(response)?,
            Err(failure) => {
                // Only the commands of a service need several requests.
                let undo = requests_to_restore(before, &report.changed)?;
                return Err(context.roll_back("service", &batch[0].key.name, undo, failure));
            }
        };

        if done.changed {
            report.changed.extend(batch.iter().map(|change| change.key.clone()));
        }
        report.notes.extend(done.notes);
    }
    Ok(report)
}

fn requests_to_restore(before: &CurrentDefinitions, changed: &[DefinitionId]) -> Result<Vec<Request>, ApiError> {
    let mut keys: BTreeSet<DefinitionId> = changed.iter().cloned().collect();
    // Removing a service removes its public address too.
    for service in changed.iter().filter(|key| key.kind == DefinitionKind::SERVICE && before.text(key).is_none()) {
        let public = DefinitionId::new(DefinitionKind::PUBLIC_ADDRESS, &service.name);
        if before.text(&public).is_some() {
            keys.insert(public);
        }
    }

    keys.iter()
        .map(|key| requests::request_for(&[before.change(key, before.text(key).map(str::to_owned))], None))
        .collect()
}
