//! Finds all errors in a definition with a check that stops at the first.
//!
//! The search removes the faulty value, or supplies the missing one, and checks again. It does not report faults that these
//! repairs cause. Rules are checked one at a time, so that the work grows in step with their number.

use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::{Value, json};

use super::document::{ClusterFileError, FaultLocation, PathSegment, TomlNode, TomlValue};
use crate::Definition;
use overlay_routes::values::ValidationError;

/// The bytes that a search may check, as a multiple of the definition's size.
const BUDGET_FACTOR: usize = 128;
const RULE_KEY: &str = "rule";
const FIRST_RULE_PATH: &str = "rule 1";

/// Returns the errors of a table whose check has failed with `first`.
pub(super) fn all_errors(key: &DefinitionId, table: &TomlNode, first: ValidationError) -> Vec<ClusterFileError> {
    let budget_bytes = BUDGET_FACTOR * table.json_bytes();
    let mut search = ErrorSearch { key, table: table.clone(), removed: Vec::new(), budget_bytes, errors: Vec::new() };

    let has_rules = matches!(
        key.kind,
        DefinitionKind::SITE | DefinitionKind::DELEGATION | DefinitionKind::SERVICE_RULES | DefinitionKind::SETTINGS
    );
    match table.get(RULE_KEY).and_then(TomlNode::as_list) {
        // A fault of the list itself, such as its length, would be lost among the single rules.
        Some(rules) if has_rules && first.key != RULE_KEY && !first.key.is_empty() => search.check_rules(rules),
        _ => _ = search.repair(),
    }

    let mut errors = search.errors;
    if errors.is_empty() {
        errors.push(ClusterFileError::new(table.locate(&first.key).line, first.key, first.why));
    }
    if search.budget_bytes == 0 {
        errors.push(ClusterFileError::new(table.line, "", "this table may have more errors; correct these first"));
    }
    errors
}

struct ErrorSearch<'a> {
    key: &'a DefinitionId,
    table: TomlNode,
    /// The paths of the values that were taken out.
    removed: Vec<Vec<PathSegment>>,
    budget_bytes: usize,
    errors: Vec<ClusterFileError>,
}

impl ErrorSearch<'_> {
    fn check_rules(&mut self, rules: &[TomlNode]) {
        // The site's own keys come first. A valid rule replaces the others, since a site with rules needs no `to`.
        if let Some(first) = rules.first() {
            self.set_rule(TomlNode::new(first.line, json!({ "to": "any" })));
        }
        let is_valid = self.repair();
        self.errors.retain(|error| !error.fault.key.starts_with(FIRST_RULE_PATH));
        if !is_valid || self.table.get(RULE_KEY).is_none() {
            return;
        }

        let removed_from_site = self.removed.len();
        for (rule, number) in rules.iter().zip(1..) {
            if self.budget_bytes == 0 {
                return;
            }
            let known = self.errors.len();
            self.removed.truncate(removed_from_site);
            self.set_rule(rule.clone());
            self.repair();

            for error in &mut self.errors[known..] {
                error.fault.key = error.fault.key.replacen(FIRST_RULE_PATH, &format!("rule {number}"), 1);
            }
        }
    }

    fn set_rule(&mut self, mut rule: TomlNode) {
        // `false` is valid only while the site has the key that it switches off.
        if let TomlValue::Table(keys) = &mut rule.content {
            keys.retain(|key, value| {
                !matches!(value.content, TomlValue::Scalar(Value::Bool(false))) || !self.was_removed(&[], key)
            });
        }
        self.table.insert(RULE_KEY, TomlNode { line: rule.line, content: TomlValue::List(vec![rule]) });
    }

    /// Records and repairs faults for as long as it can. Returns whether the table has become valid.
    fn repair(&mut self) -> bool {
        while self.budget_bytes > 0 {
            let value = self.table.to_json();
            self.budget_bytes = self.budget_bytes.saturating_sub(value.to_string().len());
            let Err(fault) = Definition::from_table(self.key, value) else { return true };

            let (path, location) = self.locate(&fault.key);
            if !self.is_caused_by_repair(&location) {
                self.errors.push(ClusterFileError::new(location.line, without_indices(path), fault.why));
            }
            if !self.repair_at(location) {
                break;
            }
        }
        false
    }

    /// Returns a fault's path and location. A value that a rule has inherited is blamed on the site.
    fn locate<'p>(&self, path: &'p str) -> (&'p str, FaultLocation<'p>) {
        let location = self.table.locate(path);
        if matches!(&location.steps[..], [PathSegment::Key(key), PathSegment::Index(_)] if key == RULE_KEY) {
            let in_site = self.table.locate(location.missing);
            if !in_site.steps.is_empty() {
                return (location.missing, in_site);
            }
        }
        (path, location)
    }

    fn is_caused_by_repair(&self, location: &FaultLocation<'_>) -> bool {
        let steps = &location.steps;
        match location.missing {
            "" => self.removed.iter().any(|path| path.len() > steps.len() && path.starts_with(steps)),
            "to" => ["to", "redirect", "respond", RULE_KEY]
                .iter()
                .any(|key| self.was_removed(steps, key) || self.was_removed(&[], key)),
            key => self.was_removed(steps, key),
        }
    }

    fn was_removed(&self, parent: &[PathSegment], key: &str) -> bool {
        self.removed
            .iter()
            .any(|path| matches!(path.strip_prefix(parent), Some([PathSegment::Key(last)]) if last == key))
    }

    /// Returns whether anything could be changed.
    fn repair_at(&mut self, location: FaultLocation<'_>) -> bool {
        if let Some(value) = dummy_value(location.missing)
            && let Some(parent) = self.table.descend(&location.steps)
            && parent.as_table().is_some()
        {
            parent.insert(location.missing, TomlNode::new(location.line, value));
            return true;
        }

        // The next item of a list moves into the gap, and must not be taken for one that was repaired.
        self.removed.retain(|path| !path.starts_with(&location.steps));
        let is_removed = self.table.remove(&location.steps).is_some();
        let has_lost_last_rule =
            self.table.get(RULE_KEY).and_then(TomlNode::as_list).is_some_and(<[TomlNode]>::is_empty);
        self.removed.push(location.steps);
        is_removed && !has_lost_last_rule
    }
}

/// Returns a valid value for a required key.
fn dummy_value(key: &str) -> Option<Value> {
    match key {
        "to" | "host" | "hosts" | "via" => Some("any".into()),
        "address" | "addresses" => Some("192.0.2.1".into()),
        "prefix" => Some("192.0.2.0/24".into()),
        _ => None,
    }
}

/// Leaves out positions in lists, which removals have shifted.
fn without_indices(path: &str) -> String {
    path.split('[').map(|part| part.split_once(']').map_or(part, |(_, rest)| rest)).collect()
}
