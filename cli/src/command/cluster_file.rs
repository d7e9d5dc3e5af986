//! `overlayctl export`, `diff` and `apply`: all definitions of the cluster as one file.

mod diagnostics;
pub(super) mod submission;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use overlay_control::api::{ApiError, ChangeSource};
use overlay_control::codes::{Code, exit};
use overlay_control::first_names;
use overlay_definitions::definition::{Definition, HostDefinition, is_covered_grant};
use overlay_definitions::file::{self, ClusterFile, SecretSources};
use overlay_routes::ValidationError;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::{Value, json};

use self::submission::{
    AcceptedFile, ActiveDefinitions, DefinitionEffect, FileSubmission, PruneScope, SubmitMode, SubmitOutcome,
};
use super::{Context, definition, mesh};
use crate::args::{ApplyArgs, DiffArgs};
use crate::difference;
use crate::output::{CliError, CliResult, Output};
use crate::terminal::TextStyle;

/// The exit code of `diff` for a difference, as in diff(1).
const DIFFERENT: u8 = 1;

pub(super) fn export(context: &mut Context<'_>) -> CliResult {
    let ActiveDefinitions { mut definitions, on_trial, rights, mut notes, .. } = ActiveDefinitions::read(context)?;
    notes.extend(definition::add_kept_guards(context, &mut definitions)?);
    let export = file::export_with_rights(&definitions, &on_trial, &rights);

    for (key, variables) in &export.secrets {
        notes.push(format!("the secrets of {key} are left out; another cluster needs {}", variables.join(", ")));
    }

    // A later release may have written keys that this one refuses.
    let secrets = SecretSources { environment: &BTreeMap::new(), in_force: Some(&definitions) };
    for diagnostic in ClusterFile::parse(&export.text, secrets).mistakes {
        notes.push(format!("this release cannot apply the file: {}", ValidationError::from(diagnostic)));
    }

    let output = &mut *context.output;
    if output.json {
        output.object("export", &json!({ "text": export.text, "notes": notes }))?;
    } else {
        output.text(&export.text)?;
        output.flush()?;
        for note in &notes {
            output.warn(note);
        }
        output
            .remark("each host keeps its own forwards, instances, foreign peers, routes and limits; the file has none");
    }
    Ok(exit::OK)
}

pub(super) fn diff(context: &mut Context<'_>, args: &DiffArgs) -> CliResult {
    compare(context, args).or_else(|failure| match failure.report(context.output) {
        DIFFERENT => Ok(exit::USAGE),
        code => Ok(code),
    })
}

pub(super) fn apply(context: &mut Context<'_>, args: &ApplyArgs) -> CliResult {
    let pruned = if args.prune { PruneScope::All } else { PruneScope::Kinds(Vec::new()) };
    let submission =
        FileSubmission { action: SubmitMode::Write, pruned, trial: args.confirm, source: ChangeSource::File };
    let accepted = match submission.run(context, &args.file)? {
        SubmitOutcome::Accepted(accepted) => accepted,
        SubmitOutcome::RefusedFile(diagnostics) => {
            return Ok(diagnostics::report(context.output, &args.file, &diagnostics));
        }
    };

    let mut notes = accepted.notes.clone();
    notes.extend(mesh_warnings(context, &accepted));

    print_applied(context.output, &accepted, &notes)?;
    Ok(exit::OK)
}

/// Reads a host's subnets and labels from a cluster file.
pub(super) fn read_host(path: &Path, name: &str) -> Result<HostDefinition, ApiError> {
    let text = definition::read_text(path)?;
    let mut file = ClusterFile::parse(&text, SecretSources { environment: &BTreeMap::new(), in_force: None });
    let refused = |why: String, next: &str| {
        ApiError::new(Code::Invalid, format!("{} was refused, and nothing was changed", path.display()), why, next)
    };

    if let Some(diagnostic) = file.mistakes.into_iter().next() {
        return Err(refused(
            ValidationError::from(diagnostic).to_string(),
            "correct it; `overlayctl diff` lists all its errors",
        ));
    }
    if let Some(Definition::Host(host)) = file.definitions.remove(&DefinitionId::new(DefinitionKind::HOST, name)) {
        return Ok(host);
    }

    let hosts =
        first_names(file.definitions.keys().filter(|key| key.kind == DefinitionKind::HOST).map(|key| &key.name));
    if hosts.is_empty() {
        return Err(refused("it records no host".to_owned(), "leave --file out, and give this host's --subnet"));
    }
    Err(refused(format!("it has no table [host.{name}]"), &format!("give --name one of {hosts}")))
}

fn compare(context: &mut Context<'_>, args: &DiffArgs) -> CliResult {
    let pruned = if args.prune { PruneScope::All } else { PruneScope::Kinds(Vec::new()) };
    let submission = FileSubmission { action: SubmitMode::Check, pruned, trial: None, source: ChangeSource::File };
    let mut accepted = match submission.run(context, &args.file)? {
        SubmitOutcome::Accepted(accepted) => accepted,
        SubmitOutcome::RefusedFile(diagnostics) => {
            return Ok(diagnostics::report(context.output, &args.file, &diagnostics));
        }
    };

    let ended = first_names(
        accepted.before.on_trial.iter().filter(|key| accepted.effects.contains_key(key)).map(DefinitionId::to_string),
    );
    accepted
        .notes
        .extend((!ended.is_empty()).then(|| format!("`apply` without --confirm would end the trial of {ended}")));

    // The cluster equals the file only once no trial can take it elsewhere.
    let AcceptedFile { before, desired, effects, .. } = &mut *accepted;
    effects.retain(|_, effect| *effect != DefinitionEffect::Confirmed);
    for key in before.on_trial.iter().filter(|key| desired.contains_key(key) == before.definitions.contains_key(key)) {
        effects.entry(key.clone()).or_insert(DefinitionEffect::Confirmed);
    }

    accepted.effects.extend(accepted.kept.drain(..).map(|key| (key, DefinitionEffect::Removed)));
    let remaining = remaining_differences(&accepted);
    accepted.effects.extend(remaining);

    let code = if accepted.effects.is_empty() { exit::OK } else { DIFFERENT };

    match print_differences(context.output, &accepted).and_then(|()| context.output.flush()) {
        // The exit code is the answer, also if the reader has seen enough.
        Err(CliError::Output(error)) if error.kind() == ErrorKind::BrokenPipe => context.output.discard(),
        printed => printed?,
    }
    Ok(code)
}

/// Returns the differences that `apply` would leave as they are, and only mention.
fn remaining_differences(AcceptedFile { before, desired, .. }: &AcceptedFile) -> Vec<(DefinitionId, DefinitionEffect)> {
    let effect = |key: &DefinitionId, definition: &Definition| match (before.definitions.get(key), definition) {
        (Some(Definition::Host(member)), Definition::Host(host)) => {
            (!member.satisfies(host)).then_some(DefinitionEffect::Changed)
        }
        // An export may have left a member out.
        (Some(_), _) | (None, Definition::Host(_)) => None,
        // This cannot be added yet, like a grant to a host that is missing.
        (None, _) => (!is_covered_grant(key, desired)).then_some(DefinitionEffect::Added),
    };
    desired.iter().filter_map(|(key, definition)| Some((key.clone(), effect(key, definition)?))).collect()
}

fn print_differences(output: &mut Output, accepted: &AcceptedFile) -> Result<(), CliError> {
    let lines = |key: &DefinitionId| match accepted.effects[key] {
        DefinitionEffect::Confirmed => Vec::new(),
        _ => difference::of_definition(key, accepted.before.definitions.get(key), accepted.desired.get(key)),
    };

    if output.json {
        let mut changes = Vec::new();
        for (key, effect) in &accepted.effects {
            let mut change = change_json(key, *effect);
            change["lines"] = json!(lines(key));
            changes.push(change);
        }
        return output
            .object("diff", &json!({ "differs": !changes.is_empty(), "changes": changes, "notes": accepted.notes }));
    }

    if accepted.effects.is_empty() {
        output.note("no difference")?;
    }
    for (key, effect) in &accepted.effects {
        let heading = match effect {
            DefinitionEffect::Added => format!("{key} is only in the file"),
            DefinitionEffect::Removed => format!("{key} is only in the cluster; `apply --prune` removes it"),
            DefinitionEffect::Changed => format!("{key} differs"),
            DefinitionEffect::Confirmed => {
                format!("{key} matches the file only while its trial runs; `apply --prune` makes that permanent")
            }
        };
        output.styled(&[(TextStyle::Heading, &heading)])?;
        difference::print(output, &lines(key))?;
        output.line("")?;
    }

    output.flush()?;
    for note in &accepted.notes {
        output.remark(note);
    }
    Ok(())
}

fn print_applied(output: &mut Output, accepted: &AcceptedFile, notes: &[String]) -> Result<(), CliError> {
    if output.json {
        let changes: Vec<Value> = accepted.effects.iter().map(|(key, effect)| change_json(key, *effect)).collect();
        let kept: Vec<Value> = accepted.kept.iter().map(key_json).collect();
        let mut answer = json!({ "changed": !changes.is_empty(), "changes": changes, "kept": kept, "notes": notes });
        if let Some(id) = accepted.trial {
            answer["trial"] = id.to_string().into();
        }
        return output.object("apply", &answer);
    }

    if accepted.effects.is_empty() {
        output.note("unchanged")?;
    }
    for (key, effect) in &accepted.effects {
        output.note(&format!("{} {key}", effect.name()))?;
    }
    for note in notes {
        output.note(note)?;
    }

    output.flush()?;
    if !accepted.kept.is_empty() {
        let kept = first_names(accepted.kept.iter().map(DefinitionId::to_string));
        output.remark(&format!("the file lacks {kept}, which --prune would remove"));
    }
    Ok(())
}

/// Returns the warnings about services whose rules for requests have changed.
fn mesh_warnings(context: &mut Context<'_>, accepted: &AcceptedFile) -> Vec<String> {
    let changed = accepted.effects.keys().filter(|key| key.kind == DefinitionKind::SERVICE_RULES);
    let rules = changed.filter_map(|key| Some((key.clone(), accepted.desired.get(key)?.clone())));

    // The change is active, so a failed lookup must not fail the command.
    mesh::warnings_for_file(context, &rules.collect()).unwrap_or_default()
}

fn key_json(key: &DefinitionId) -> Value {
    json!({ "kind": key.kind.name(), "name": key.name })
}

fn change_json(key: &DefinitionId, effect: DefinitionEffect) -> Value {
    json!({ "kind": key.kind.name(), "name": key.name, "effect": effect.name() })
}
