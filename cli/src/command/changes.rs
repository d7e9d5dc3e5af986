//! `overlayctl changes`: shows and ends trials, and shows, accepts or restores the versions that the cluster has lost.

mod choice;

use overlay_control::api::{Done, LostVersion, VersionSummary, call};
use overlay_control::codes::exit;
use overlay_control::{Call, first_names};
use overlay_definitions::Definition;
use overlay_wire::ShellWord;
use serde_json::{Value, json};

use self::choice::{check_restorable, choose, short_id};
use super::{Context, definition};
use crate::args::{ChangesCommand, LostVersionArgs};
use crate::difference::{self, DiffLine};
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: ChangesCommand) -> CliResult {
    match verb {
        ChangesCommand::List => list_trials(context),
        ChangesCommand::Lost => list(context),
        ChangesCommand::Accept(choice) => accept(context, &choice),
        ChangesCommand::Restore(choice) => restore(context, &choice),
        ChangesCommand::Confirm(choice) => match choice.id {
            Some(id) => end_trials(context, call::definition::ConfirmTrial { id }, "confirmed"),
            None => end_trials(context, call::definition::Confirm, "confirmed"),
        },
        ChangesCommand::Rollback(choice) => match choice.id {
            Some(id) => end_trials(context, call::definition::RollbackTrial { id }, "rolled back"),
            None => end_trials(context, call::definition::Rollback, "rolled back"),
        },
    }
}

/// Sends a verdict on trials. If there was nothing to do, the daemon says why.
pub(super) fn end_trials(context: &mut Context<'_>, verdict: impl Call<Answer = Done>, done: &str) -> CliResult {
    let answer = context.call(verdict)?;
    if !answer.changed && !context.output.json {
        answer.notes.iter().for_each(|note| context.output.remark(note));
    }
    context.print_change(answer, done)
}

fn list_trials(context: &mut Context<'_>) -> CliResult {
    let mut table = TextTable::new(&["ON TRIAL", "FROM", "UNTIL", "ID"]);
    let mut trials = Vec::new();
    for trial in context.call(call::definition::Trials)? {
        let id = trial.id.map(|id| id.to_string());
        for key in &trial.keys {
            let until = trial.until.to_short_string();
            table.row(vec![key.to_string(), trial.author.clone(), until, units::or_dash(id.as_ref())]);
            trials.push(json!({
                "kind": key.kind.name(), "name": key.name, "author": trial.author, "until": trial.until, "id": id,
            }));
        }
    }

    if context.output.json {
        context.output.object("changes-list", &json!({ "trials": trials }))?;
    } else {
        context.output.table(&table, "no change is on trial")?;
    }
    Ok(exit::OK)
}

fn list(context: &mut Context<'_>) -> CliResult {
    let lost = context.call(call::definition::Lost)?;
    let output = &mut *context.output;

    if output.json {
        let versions: Vec<_> = lost.iter().map(to_json).collect();
        output.object("changes-lost", &json!({ "versions": versions }))?;
        return Ok(exit::OK);
    }

    if lost.is_empty() {
        output.note("no change was lost")?;
    }
    for (index, version) in lost.iter().enumerate() {
        if index > 0 {
            output.line("")?;
        }
        print_lost_version(output, version)?;
        print_advice(output, version)?;
    }
    Ok(exit::OK)
}

fn accept(context: &mut Context<'_>, choice: &LostVersionArgs) -> CliResult {
    let lost = context.call(call::definition::Lost)?;
    let chosen = choose(&lost, choice)?;

    let versions = chosen.iter().map(|version| version.lost.id).collect();
    let answer = context.call(call::definition::Accept { versions })?;
    definition::print_with_notes(context, answer, &format!("the loss is accepted for {}", names(&chosen)))
}

fn restore(context: &mut Context<'_>, choice: &LostVersionArgs) -> CliResult {
    let lost = context.call(call::definition::Lost)?;
    let chosen = choose(&lost, choice)?;
    check_restorable(&chosen)?;

    // The cluster keeps no copy of the replaced versions, so they are printed first, in case the answer is lost.
    if !context.output.json && !context.output.quiet {
        for version in &chosen {
            print_lost_version(context.output, version)?;
        }
    }

    let versions = chosen.iter().map(|version| version.lost.id).collect();
    let replaces = chosen.iter().flat_map(|version| &version.overwritten_by).map(|active| active.id).collect();
    let answer = context.call(call::definition::Restore { versions, replaces })?;

    if context.output.json {
        let Done { changed, notes } = answer;
        let versions: Vec<_> = chosen.into_iter().map(to_json).collect();
        context.output.object("change", &json!({ "changed": changed, "notes": notes, "versions": versions }))?;
        return Ok(exit::OK);
    }

    let done = format!("restored {}; the lines with - are no longer active", names(&chosen));
    definition::print_with_notes(context, answer, &done)
}

/// Prints a lost version as the difference that restoring it makes.
fn print_lost_version(output: &mut Output, version: &LostVersion) -> Result<(), CliError> {
    let LostVersion { key, lost, overwritten_by } = version;
    let fields = match overwritten_by {
        Some(active) => vec![("active (-)", origin(active)), ("lost (+)", origin(lost))],
        None => vec![("only on this host (+)", origin(lost))],
    };
    output.fields(&key.to_string(), &fields)?;
    output.line("")?;

    difference::print(output, &difference_of(version))?;
    output.line("")
}

fn print_advice(output: &mut Output, version: &LostVersion) -> Result<(), CliError> {
    let id = short_id(version.lost.id);
    if version.overwritten_by.is_none() {
        output.note("to keep it: define it again, on a host with the `policy` permission")?;
        return output.note(&format!("to drop it: overlayctl changes accept {}", ShellWord(&id)));
    }

    output.note(&format!("to put the lost version back: overlayctl changes restore {}", ShellWord(&id)))?;
    output.note(&format!("to keep the active version: overlayctl changes accept {}", ShellWord(&id)))
}

fn difference_of(version: &LostVersion) -> Vec<DiffLine> {
    let LostVersion { key, lost, overwritten_by } = version;
    let parse = |summary: Option<&VersionSummary>| {
        summary.and_then(|summary| summary.text.as_deref()).map(|text| Definition::parse(key, text)).transpose()
    };

    match (parse(overwritten_by.as_ref()), parse(Some(lost))) {
        (Ok(active), Ok(lost)) => difference::of_definition(key, active.as_ref(), lost.as_ref()),
        _ => difference::of_texts("", &format!("# This release cannot read {key}.")),
    }
}

fn origin(version: &VersionSummary) -> String {
    let verb = if version.text.is_some() { "written" } else { "removed" };
    format!("{}, {verb} on {} at {}", short_id(version.id), version.author, version.written.to_short_string())
}

fn names(versions: &[&LostVersion]) -> String {
    first_names(versions.iter().map(|version| version.key.to_string()))
}

fn to_json(version: &LostVersion) -> Value {
    // The texts may hold secrets, which the difference hides.
    let summary = |VersionSummary { id, author, written, text }: &VersionSummary| json!({ "id": id.to_string(), "author": author, "written": written, "is_removal": text.is_none() });
    json!({
        "kind": version.key.kind.name(),
        "name": version.key.name,
        "lost": summary(&version.lost),
        "overwritten_by": version.overwritten_by.as_ref().map(summary),
        "difference": difference_of(version),
    })
}
