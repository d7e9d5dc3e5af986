//! The table `[policy]`, whose one key holds the text of a policy file.

use overlay_wire::membership::document::MAX_RULES_BYTES;
use overlay_wire::policy::{PolicyFile, PolicyFileError, PolicySetError};

use super::document::{ClusterFileError, TomlNode, TomlValue};
use crate::definition::POLICY_RULES as RULES;

/// Returns the policy's text, or every error in its table.
pub(super) fn read(table: &TomlNode) -> Result<String, Vec<ClusterFileError>> {
    let mut errors = Vec::new();
    for (key, value) in table.as_table().into_iter().flatten() {
        if key != RULES {
            errors.push(ClusterFileError::new(
                value.line,
                key,
                "the only key is `rules`, which also has the `default` line",
            ));
        }
    }

    match read_rules(table.get(RULES).unwrap_or(table)) {
        Ok(text) if errors.is_empty() => return Ok(text),
        Ok(_) => {}
        Err(in_rules) => errors.extend(in_rules),
    }
    Err(errors)
}

/// Returns an error in one line of the rules, counted from 1.
fn error_in_line(rules: &TomlNode, number: usize, why: String) -> ClusterFileError {
    match rules.content {
        TomlValue::Lines { first_line, .. } => ClusterFileError::new(first_line + number - 1, RULES, why),
        _ => ClusterFileError::new(rules.line, RULES, format!("line {number} of the text: {why}")),
    }
}

fn read_rules(rules: &TomlNode) -> Result<String, Vec<ClusterFileError>> {
    let refuse = |why: &str| vec![ClusterFileError::new(rules.line, RULES, why)];

    let Some(text) = rules.as_str() else {
        return Err(refuse("give one rule on each line, between \"\"\" and \"\"\""));
    };
    if text.len() > MAX_RULES_BYTES {
        return Err(refuse(&format!("they take {} bytes, and {MAX_RULES_BYTES} are allowed", text.len())));
    }

    text.parse::<PolicyFile>().map(|file| file.text).map_err(|error| {
        let errors = faulty_lines(rules, text);
        if errors.is_empty() { refuse(&error.to_string()) } else { errors }
    })
}

fn faulty_lines(rules: &TomlNode, text: &str) -> Vec<ClusterFileError> {
    const DEFAULT_TWICE: &str = "`default` is given twice";

    let mut errors = Vec::new();
    let mut has_default = false;

    for (line, number) in text.lines().zip(1..) {
        let why = match line.parse::<PolicyFile>() {
            Ok(parsed) if parsed.has_default && has_default => DEFAULT_TWICE.to_owned(),
            Ok(parsed) => {
                has_default |= parsed.has_default;
                continue;
            }
            Err(PolicyFileError::Empty) => continue,
            Err(PolicyFileError::Line(PolicySetError::Rule { source, .. })) => source.to_string(),
            Err(PolicyFileError::Line(PolicySetError::Default { source, .. })) => source.to_string(),
            Err(PolicyFileError::Line(PolicySetError::DefaultTwice { .. })) => DEFAULT_TWICE.to_owned(),
        };
        errors.push(error_in_line(rules, number, why));
    }
    errors
}
