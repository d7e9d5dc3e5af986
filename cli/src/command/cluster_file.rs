//! `overlayctl export`, `diff` and `apply`: all definitions of the cluster as one file.

mod mistakes;
mod submission;

use std::collections::BTreeMap;
use std::io::ErrorKind;

use overlay_control::codes::exit;
use overlay_definitions::file::{self, ClusterFile, Secrets};
use overlay_routes::Invalid;
use overlay_wire::definition::{Key, Kind};
use serde_json::{Value, json};

use self::submission::{Accepted, Action, Effect, Extras, InForce, Submission, Verdict};
use super::{Context, mesh};
use crate::args::{Apply, Diff};
use crate::difference;
use crate::output::{Failure, Outcome, Output};
use crate::terminal::Style;

/// The exit code of `diff` for a difference, as in diff(1).
const DIFFERENT: u8 = 1;

pub(super) fn export(context: &mut Context<'_>) -> Outcome {
    let InForce { texts, mut notes, .. } = InForce::read(context)?;
    let export = file::export(&texts);

    for (key, fault) in &export.unreadable {
        notes.push(format!("{key} is left out: {fault}; use the newest overlayctl of the cluster"));
    }
    for (key, variables) in &export.secrets {
        notes.push(format!("the secrets of {key} are left out; another cluster needs {}", variables.join(", ")));
    }

    // A later release may have written keys that this one refuses.
    let secrets = Secrets { environment: &BTreeMap::new(), in_force: Some(&texts) };
    for mistake in ClusterFile::parse(&export.text, secrets).mistakes {
        notes.push(format!("this release cannot apply the file: {}", Invalid::from(mistake)));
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
    }
    Ok(exit::OK)
}

pub(super) fn diff(context: &mut Context<'_>, words: &Diff) -> Outcome {
    compare(context, words).or_else(|failure| match failure.report(context.output) {
        DIFFERENT => Ok(exit::USAGE),
        code => Ok(code),
    })
}

pub(super) fn apply(context: &mut Context<'_>, words: &Apply) -> Outcome {
    let extras = if words.prune { Extras::Remove } else { Extras::Keep };
    let submission = Submission { path: &words.file, action: Action::Write, extras, trial: words.confirm };
    let accepted = match submission.run(context)? {
        Verdict::Accepted(accepted) => accepted,
        Verdict::Refused(mistakes) => return Ok(mistakes::report(context.output, &words.file, &mistakes)),
    };

    let mut notes = accepted.notes.clone();
    notes.extend(mesh_warnings(context, &accepted));
    if let Some(trial) = words.confirm
        && !accepted.effects.is_empty()
    {
        notes.push(format!(
            "this is taken back after {} s unless you run `overlayctl changes confirm`",
            trial.as_secs()
        ));
    }

    print_applied(context.output, &accepted, &notes)?;
    Ok(exit::OK)
}

fn compare(context: &mut Context<'_>, words: &Diff) -> Outcome {
    let extras = if words.prune { Extras::Remove } else { Extras::Keep };
    let submission = Submission { path: &words.file, action: Action::Check, extras, trial: None };
    let mut accepted = match submission.run(context)? {
        Verdict::Accepted(accepted) => accepted,
        Verdict::Refused(mistakes) => return Ok(mistakes::report(context.output, &words.file, &mistakes)),
    };

    accepted.effects.retain(|_, effect| *effect != Effect::Confirmed);
    accepted.effects.extend(accepted.kept.drain(..).map(|key| (key, Effect::Removed)));
    // The daemon only notes a definition that it cannot add yet, such as a grant to a host that is missing.
    let absent = accepted.wanted.keys().filter(|key| !accepted.before.contains_key(key));
    accepted.effects.extend(absent.map(|key| (key.clone(), Effect::Added)));

    let code = if accepted.effects.is_empty() { exit::OK } else { DIFFERENT };

    match print_differences(context.output, &accepted).and_then(|()| context.output.flush()) {
        // The exit code is the answer, also if the reader has seen enough.
        Err(Failure::Output(error)) if error.kind() == ErrorKind::BrokenPipe => context.output.discard(),
        printed => printed?,
    }
    Ok(code)
}

fn print_differences(output: &mut Output, accepted: &Accepted) -> Result<(), Failure> {
    let lines = |key: &Key| {
        let old = accepted.before.get(key).map(String::as_str);
        let new = accepted.wanted.get(key).map(String::as_str);
        difference::of_definition(key, old, new)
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
            Effect::Added => format!("{key} is only in the file"),
            Effect::Removed => format!("{key} is only in the cluster; `apply --prune` removes it"),
            Effect::Changed | Effect::Confirmed => format!("{key} differs"),
        };
        output.styled(&[(Style::Heading, &heading)])?;
        difference::print(output, &lines(key))?;
        output.line("")?;
    }

    output.flush()?;
    for note in &accepted.notes {
        output.remark(note);
    }
    Ok(())
}

fn print_applied(output: &mut Output, accepted: &Accepted, notes: &[String]) -> Result<(), Failure> {
    if output.json {
        let changes: Vec<Value> = accepted.effects.iter().map(|(key, effect)| change_json(key, *effect)).collect();
        let kept: Vec<Value> = accepted.kept.iter().map(key_json).collect();
        let answer = json!({ "changed": !changes.is_empty(), "changes": changes, "kept": kept, "notes": notes });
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
        let kept = overlay_control::first_names(accepted.kept.iter().map(Key::to_string));
        output.remark(&format!("the file lacks {kept}, which --prune would remove"));
    }
    Ok(())
}

/// Returns the warnings about services whose rules for requests have changed.
fn mesh_warnings(context: &mut Context<'_>, accepted: &Accepted) -> Vec<String> {
    let changed = accepted.effects.keys().filter(|key| key.kind == Kind::SERVICE_RULES);
    let rules =
        changed.filter_map(|key| Some(((key.kind.subject()?, key.name.clone()), accepted.wanted.get(key)?.clone())));
    // The change is in force, so a failed lookup must not fail the command.
    mesh::warnings_for_file(context, &rules.collect()).unwrap_or_default()
}

fn key_json(key: &Key) -> Value {
    json!({ "kind": key.kind.name(), "name": key.name })
}

fn change_json(key: &Key, effect: Effect) -> Value {
    json!({ "kind": key.kind.name(), "name": key.name, "effect": effect.name() })
}
