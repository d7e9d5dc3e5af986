//! Prints the result of a dry run for people. Rows that differ only in a port or an address are folded when there are many.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use super::report::{ClusterDryRun, DryRunRow, HistoryCoverage, total};
use crate::command::kubernetes::objects::some_of;
use crate::output::{CliError, Output};
use crate::table::TextTable;
use crate::units;

/// The limit on similar rows before they are folded.
const MAX_SIMILAR_ROWS: usize = 4;
/// The most rows of one table.
const MAX_ROWS: usize = 200;
/// The length of the nodes' flow history.
const HOUR_SECONDS: u64 = 3600;

pub(super) fn print(output: &mut Output, report: &ClusterDryRun) -> Result<(), CliError> {
    for (title, rows) in [("would be forbidden:", &report.forbidden), ("would be newly allowed:", &report.allowed)] {
        if !rows.is_empty() {
            output.line(title)?;
            print_rows(output, rows)?;
            output.line("")?;
        }
    }
    output.line(&summary(report))?;
    gaps(report).iter().try_for_each(|gap| output.line(&format!("incomplete: {gap}")))?;
    report.warnings.iter().try_for_each(|warning| output.line(&format!("warning: {warning}")))?;
    notes(report).iter().try_for_each(|note| output.note(&format!("note: {note}")))
}

fn print_rows(output: &mut Output, rows: &[DryRunRow]) -> Result<(), CliError> {
    let is_address = |end: &str| end.parse::<IpAddr>().is_ok();
    let rows = fold(rows.to_vec(), |row| &mut row.port, |_| true);
    let rows = fold(rows, |row| &mut row.from, is_address);
    let rows = fold(rows, |row| &mut row.to, is_address);
    let mut table = TextTable::new(&["FROM", "TO", "PORT", "CONNECTIONS", "LAST SEEN", "WHY"]);
    for row in rows.iter().take(MAX_ROWS).cloned() {
        let to = row.names.first().map_or_else(|| row.to.clone(), |name| format!("{} ({name})", row.to));
        let seen = format!("{} ago", units::age(row.idle_seconds.saturating_mul(1000)));
        table.row(vec![row.from, to, row.port, row.connections.to_string(), seen, row.why]);
    }
    output.table(&table, "")?;
    if rows.len() > MAX_ROWS {
        output.line(&format!("and {} more rows, which --json shows", rows.len() - MAX_ROWS))?;
    }
    Ok(())
}

/// Folds the rows that differ only in one cell into the busiest of them.
fn fold(
    rows: Vec<DryRunRow>,
    cell: fn(&mut DryRunRow) -> &mut String,
    may_fold: impl Fn(&str) -> bool,
) -> Vec<DryRunRow> {
    let mut groups: BTreeMap<_, Vec<DryRunRow>> = BTreeMap::new();
    for row in rows {
        let mut rest = row.clone();
        if may_fold(cell(&mut rest)) {
            cell(&mut rest).clear();
        }
        groups.entry((rest.from, rest.to, rest.port, rest.why, rest.names)).or_default().push(row);
    }
    let fold_group = |mut group: Vec<DryRunRow>| {
        if group.len() > MAX_SIMILAR_ROWS {
            group.sort_by_key(|row| Reverse(row.connections));
            let others = group.split_off(1);
            let first = &mut group[0];
            first.connections = total(others.iter().map(|row| row.connections).chain([first.connections]));
            first.idle_seconds = others.iter().map(|row| row.idle_seconds).fold(first.idle_seconds, u64::min);
            cell(first).push_str(&format!(" and {} more", others.len()));
        }
        group
    };
    groups.into_values().flat_map(fold_group).collect()
}

fn summary(report: &ClusterDryRun) -> String {
    let connections = |rows: &[DryRunRow]| total(rows.iter().map(|row| row.connections));
    let (forbidden, allowed) = (connections(&report.forbidden), connections(&report.allowed));
    let unchanged = report.unchanged.saturating_add(report.decided_by_rules);
    let unjudged = report.unknown_pods;
    let all = counted(total([forbidden, allowed, unchanged, unjudged]), "connection");
    let nodes = counted(report.nodes.len() as u64, "node");
    let unjudged = if unjudged > 0 { format!(", {unjudged} not judged") } else { String::new() };
    format!(
        "of {all} on {nodes}, {forbidden} would be forbidden, {allowed} newly allowed, {unchanged} unchanged{unjudged}"
    )
}

/// The reasons why the result is incomplete.
fn gaps(report: &ClusterDryRun) -> Vec<String> {
    let mut silent: BTreeMap<_, Vec<_>> = BTreeMap::new();
    report.unanswered.iter().for_each(|(node, why)| silent.entry(why).or_default().push(node));
    let mut gaps: Vec<_> =
        silent.iter().map(|(why, nodes)| format!("{} did not answer: {why}", some_of(nodes))).collect();
    let mut add = |count: fn(&HistoryCoverage) -> u64, verb: &str| {
        let nodes: Vec<_> = report.nodes.iter().filter(|(_, watch)| count(watch) > 0).map(|(node, _)| node).collect();
        if !nodes.is_empty() {
            let connections = counted(total(report.nodes.values().map(count)), "more connection");
            gaps.push(format!("{} had no capacity to {verb} {connections} of the busiest sources", some_of(&nodes)));
        }
    };
    add(|watch| watch.not_remembered, "remember");
    add(|watch| watch.not_listed, "list");
    gaps
}

fn notes(report: &ClusterDryRun) -> Vec<String> {
    let mut notes = Vec::new();
    let young: Vec<_> = report.nodes.iter().filter(|(_, watch)| watch.watched_seconds < HOUR_SECONDS).collect();
    if let Some((node, watch)) = young.iter().min_by_key(|(_, watch)| watch.watched_seconds) {
        let age = units::age(watch.watched_seconds * 1000);
        let others = match young.len() as u64 - 1 {
            0 => String::new(),
            others => format!(", and {} for less than an hour", counted(others, "other node")),
        };
        notes.push(format!(
            "{node} has been watching for only {age} (since {}){others}",
            watch.watching_since.to_short_string()
        ));
    }
    if report.unknown_pods > 0 {
        let connections = counted(report.unknown_pods, "connection");
        notes.push(format!("{connections} went to addresses whose pods had ended or never became known"));
    }
    if report.decided_by_rules > 0 {
        let connections = counted(report.decided_by_rules, "connection");
        notes.push(format!("the overlay's own rules decide {connections}, whatever the policies say"));
    }
    if report.concerns_egress {
        notes.push("egress rules also apply to what a pod sends to its own node, which is not seen here".to_owned());
    }
    notes
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
