//! `overlayctl exposure`: every entry point of the cluster, or all that one source can reach.

use std::collections::BTreeMap;

use overlay_control::api::{EntryPoint, ExposureReport, Openness, call};
use overlay_control::codes::exit;
use overlay_control::first_names;
use serde_json::json;

use super::Context;
use crate::args::ExposureArgs;
use crate::output::{CliResult, Output};
use crate::table::TextTable;
use crate::terminal::TextStyle;

const OTHER_FIREWALLS: &str = "other firewalls may close more, and the ports of other programs are not listed";

pub(super) fn run(context: &mut Context<'_>, args: &ExposureArgs) -> CliResult {
    let exposure = match args.from.clone() {
        Some(from) => context.call(call::exposure::Reach { from })?,
        None => context.call(call::exposure::List)?,
    };
    print(context.output, exposure)
}

/// Prints a list, and returns the exit code.
pub(super) fn print(output: &mut Output, ExposureReport { ways, unanswered, mut notes }: ExposureReport) -> CliResult {
    let code = if unanswered.is_empty() { exit::OK } else { exit::DEGRADED };
    if !notes.iter().any(|note| note == OTHER_FIREWALLS) {
        notes.push(OTHER_FIREWALLS.to_owned());
    }
    if output.json {
        let complete = unanswered.is_empty();
        output.object(
            "exposure",
            &json!({ "complete": complete, "ways": ways, "unanswered": unanswered, "notes": notes }),
        )?;
        return Ok(code);
    }

    if ways.is_empty() {
        output.note("nothing is open")?;
    } else {
        let is_open = |who: &str| {
            ways.iter().any(|entry_point| entry_point.openness == Openness::Anybody && entry_point.who == who)
        };
        let style = |column: &str, cell: &str| {
            if column == "WHO" && is_open(cell) { TextStyle::Warning } else { TextStyle::Plain }
        };
        output.styled_table(&table(&ways), style)?;
    }

    let mut hosts_by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for silent in &unanswered {
        hosts_by_reason.entry(&silent.why).or_default().push(&silent.host);
    }
    for (why, hosts) in hosts_by_reason {
        output.line(&format!("incomplete for {}: {why}", hosts.join(", ")))?;
    }
    notes.iter().try_for_each(|note| output.note(&format!("note: {note}")))?;
    Ok(code)
}

fn table(entry_points: &[EntryPoint]) -> TextTable {
    let mut table =
        TextTable::new(&["WHO", "ENTRY POINT", "HOSTS", "LEADS TO", "DECIDED BY"]).with_optional(&["HOSTS"]);
    for entry_point in entry_points {
        let name = if entry_point.name == entry_point.who { String::new() } else { format!(" {}", entry_point.name) };
        table.row(vec![
            entry_point.who.clone(),
            format!("{}{name}", entry_point.kind.name()),
            first_names(&entry_point.hosts),
            entry_point.destination(),
            entry_point.decided_by.join("; "),
        ]);
    }
    table
}
