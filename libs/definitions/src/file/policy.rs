//! The table `[policy]`, whose one key holds the text of a policy file.

use overlay_wire::membership::document::MAX_RULES_BYTES;
use overlay_wire::policy::{PolicyFile, PolicyFileError, PolicySetError};

use super::document::{Content, Mistake, Node};
use crate::definition::POLICY_RULES as RULES;

/// Returns the policy's text, or every mistake in its table.
pub(super) fn read(table: &Node) -> Result<String, Vec<Mistake>> {
    let mut mistakes = Vec::new();
    for (key, value) in table.as_table().into_iter().flatten() {
        if key != RULES {
            mistakes.push(Mistake::new(value.line, key, "the only key is `rules`, which also has the `default` line"));
        }
    }

    match read_rules(table.get(RULES).unwrap_or(table)) {
        Ok(text) if mistakes.is_empty() => return Ok(text),
        Ok(_) => {}
        Err(in_rules) => mistakes.extend(in_rules),
    }
    Err(mistakes)
}

/// Returns a mistake in one line of the rules, counted from 1.
fn mistake_in_line(rules: &Node, number: usize, why: String) -> Mistake {
    match rules.content {
        Content::Lines { first_line, .. } => Mistake::new(first_line + number - 1, RULES, why),
        _ => Mistake::new(rules.line, RULES, format!("line {number} of the text: {why}")),
    }
}

fn read_rules(rules: &Node) -> Result<String, Vec<Mistake>> {
    let refuse = |why: &str| vec![Mistake::new(rules.line, RULES, why)];

    let Some(text) = rules.as_str() else {
        return Err(refuse("give one rule on each line, between \"\"\" and \"\"\""));
    };
    if text.len() > MAX_RULES_BYTES {
        return Err(refuse(&format!("they take {} bytes, and {MAX_RULES_BYTES} are allowed", text.len())));
    }

    text.parse::<PolicyFile>().map(|file| file.text).map_err(|error| {
        let mistakes = faulty_lines(rules, text);
        if mistakes.is_empty() { refuse(&error.to_string()) } else { mistakes }
    })
}

fn faulty_lines(rules: &Node, text: &str) -> Vec<Mistake> {
    const DEFAULT_TWICE: &str = "`default` is given twice";

    let mut mistakes = Vec::new();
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
        mistakes.push(mistake_in_line(rules, number, why));
    }
    mistakes
}
