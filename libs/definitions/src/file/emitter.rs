//! Writes definitions as TOML. The output depends on nothing but the definitions, and is safe to print on a terminal.

use std::collections::BTreeMap;

use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::Value;

use super::secrets;
use super::section::{FIRST_LINE, FORMAT, FORMAT_KEY, FileSection, LAST_LINE};
use crate::{Definition, DefinitionSet};
use overlay_routes::printable::steers_terminal;
use overlay_routes::site::KeyTable;

/// The most bytes of headers for each byte of a site's rules. Beyond that, rules are written inline to bound the file's size.
const MAX_HEADER_RATIO: usize = 5;

/// A cluster file, and the secrets that it leaves out.
#[derive(Debug, Default)]
pub struct ExportedFile {
    /// The file.
    pub text: String,
    /// The variables that stand for secrets, for each definition that has any.
    pub secrets: Vec<(DefinitionId, Vec<String>)>,
}

/// Writes a cluster file. Its comments name the definitions that are `on_trial`, since they may be gone before the file is used.
#[must_use]
pub fn export(definitions: &DefinitionSet, on_trial: &[DefinitionId]) -> ExportedFile {
    export_with_rights(definitions, on_trial, &BTreeMap::new())
}

/// The same, with a comment on each host that has `rights`. A file grants none, so whoever rebuilds the cluster has to.
#[must_use]
pub fn export_with_rights(
    definitions: &DefinitionSet,
    on_trial: &[DefinitionId],
    rights: &BTreeMap<String, Vec<String>>,
) -> ExportedFile {
    let mut export = ExportedFile::default();
    let mut paragraphs = vec![format!("{FIRST_LINE}\n{FORMAT_KEY} = {FORMAT}\n")];

    if !on_trial.is_empty() {
        let lines =
            on_trial.iter().map(|key| format!("# On trial, and not confirmed: {}\n", escaped(&key.to_string())));
        paragraphs.push(lines.collect());
    }

    let (hosts, others): (Vec<_>, Vec<_>) = definitions.iter().partition(|(key, _)| key.kind == DefinitionKind::HOST);
    for (key, written) in hosts.into_iter().chain(others) {
        let mut table = written.to_table(key);
        let variables = secrets::hide(key, &mut table);
        if !variables.is_empty() {
            export.secrets.push((key.clone(), variables));
        }

        let rights = rights.get(&key.name).filter(|_| key.kind == DefinitionKind::HOST);
        let comment =
            rights.map(|it| format!("# Permissions, which this file does not grant: {}\n", escaped(&it.join(", "))));
        paragraphs.push(definition(key, table) + &comment.unwrap_or_default());
    }

    paragraphs.push(format!("{LAST_LINE}\n"));
    export.text = paragraphs.join("\n");
    export
}

/// Writes one definition as [`export`] does.
#[must_use]
pub fn show(key: &DefinitionId, written: &Definition) -> String {
    let mut table = written.to_table(key);
    secrets::hide(key, &mut table);
    definition(key, table)
}

/// Writes the definitions of sites and the mesh as a site file. Unlike [`export`], it hides and rounds nothing.
#[must_use]
pub fn emit(definitions: &DefinitionSet) -> String {
    let tables = definitions.iter().filter_map(|(key, written)| Some(definition(key, written.keys()?.clone())));
    tables.collect::<Vec<_>>().join("\n")
}

/// Writes a definition's table, followed by those of its rules.
fn definition(key: &DefinitionId, mut table: KeyTable) -> String {
    let section = FileSection::of(key.kind).expect("only known kinds have tables");
    // Site files quote all names.
    let name = if key.kind.is_http() { one_line_string(&key.name) } else { key_text(&key.name) };
    let rule_header = format!("\n[[{}.rule]]\n", section.path(&name));

    let has_rule_tables = table.get("rule").is_some_and(|rules| suits_headers(rules, &rule_header));
    let rules = if has_rule_tables { table.remove("rule") } else { None };

    let mut text = format!("{}\n{}", section.header(&name), lines(&table));
    for rule in rules.iter().filter_map(Value::as_array).flatten().filter_map(Value::as_object) {
        text += &rule_header;
        text += &lines(rule);
    }
    text
}

fn suits_headers(rules: &Value, header: &str) -> bool {
    let Value::Array(list) = rules else { return false };
    let is_compact = list.len() * header.len() <= MAX_HEADER_RATIO * rules.to_string().len();
    is_compact && !list.is_empty() && list.iter().all(Value::is_object)
}

fn lines(table: &KeyTable) -> String {
    assignments(table).map(|assignment| assignment + "\n").collect()
}

fn assignments(table: &KeyTable) -> impl Iterator<Item = String> {
    table.iter().map(|(key, value)| format!("{} = {}", key_text(key), value_text(value)))
}

fn key_text(key: &str) -> String {
    let is_bare = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_bare { key.to_owned() } else { one_line_string(key) }
}

fn value_text(value: &Value) -> String {
    match value {
        // TOML has no null and JSON has no NaN, so each is read as the other.
        Value::Null => "nan".to_owned(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(text) => string(text),
        Value::Array(items) => format!("[{}]", items.iter().map(value_text).collect::<Vec<_>>().join(", ")),
        Value::Object(table) if table.is_empty() => "{}".to_owned(),
        Value::Object(table) => format!("{{ {} }}", assignments(table).collect::<Vec<_>>().join(", ")),
    }
}

fn string(text: &str) -> String {
    // A line inside a string must not look like a header, because the reader counts those before it parses.
    if text.contains('\n') && !text.lines().any(|line| line.starts_with('[')) {
        let lines: Vec<String> = text.split('\n').map(escaped).collect();
        return format!("\"\"\"\n{}\"\"\"", lines.join("\n"));
    }

    let suits_literal = text.contains(['"', '\\']) && !text.contains('\'') && !text.contains(steers_terminal);
    if suits_literal { format!("'{text}'") } else { one_line_string(text) }
}

fn one_line_string(text: &str) -> String {
    format!("\"{}\"", escaped(text))
}

fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '"' | '\\' | '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
            _ if steers_terminal(character) => escaped += &format!("\\u{:04X}", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped
}
