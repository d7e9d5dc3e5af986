//! Compares two texts or two versions of a definition line by line, and prints the result.

use std::collections::BTreeMap;

use overlay_definitions::{Definition, file};
use overlay_wire::definition::DefinitionId;
use serde::Serialize;

use crate::output::{CliError, Output};
use crate::terminal::TextStyle;

/// The unchanged lines that are printed on each side of a change, as with `diff -u`.
const CONTEXT_LINES: usize = 3;
/// The most cells of a table of common subsequences, which take 8 MiB. Longer texts are compared in parts.
const MAX_CELLS: usize = 4 << 20;

/// One line of a comparison.
#[derive(Debug, Serialize)]
pub(crate) struct DiffLine {
    pub(crate) sign: DiffSign,
    pub(crate) line: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "char")]
pub(crate) enum DiffSign {
    Same,
    Removed,
    Added,
}

impl From<DiffSign> for char {
    fn from(sign: DiffSign) -> Self {
        match sign {
            DiffSign::Same => ' ',
            DiffSign::Removed => '-',
            DiffSign::Added => '+',
        }
    }
}

impl std::fmt::Display for DiffLine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", char::from(self.sign), self.line)
    }
}

/// Compares two versions of a definition as TOML, without their secrets.
pub(crate) fn of_definition(key: &DefinitionId, old: Option<&Definition>, new: Option<&Definition>) -> Vec<DiffLine> {
    let show = |version: Option<&Definition>| version.map(|definition| file::show(key, definition)).unwrap_or_default();
    let mut lines = of_texts(&show(old), &show(new));

    if let Some((old, new)) = old.zip(new) {
        for variable in file::changed_secrets(key, old, new) {
            lines.push(DiffLine { sign: DiffSign::Added, line: format!("# {variable} has another value") });
        }
    }
    lines
}

/// Compares two texts. The order of lines matters, so one that has moved shows as removed and added.
pub(crate) fn of_texts(old: &str, new: &str) -> Vec<DiffLine> {
    let old: Vec<&str> = old.lines().collect();
    let new: Vec<&str> = new.lines().collect();

    let mut lines = Vec::new();
    compare(&old, &new, &mut lines);
    lines
}

/// Prints the first line, and the changed lines with those around them.
pub(crate) fn print(output: &mut Output, lines: &[DiffLine]) -> Result<(), CliError> {
    let mut was_shown = true;

    for (index, line) in lines.iter().enumerate() {
        let around = &lines[index.saturating_sub(CONTEXT_LINES)..lines.len().min(index + CONTEXT_LINES + 1)];
        let is_shown = index == 0 || around.iter().any(|line| line.sign != DiffSign::Same);
        let style = match line.sign {
            DiffSign::Same => TextStyle::Plain,
            DiffSign::Removed => TextStyle::Bad,
            DiffSign::Added => TextStyle::Good,
        };

        if is_shown {
            output.styled(&[(style, &line.to_string())])?;
        } else if was_shown {
            output.line("  ...")?;
        }
        was_shown = is_shown;
    }
    Ok(())
}

fn compare(old: &[&str], new: &[&str], lines: &mut Vec<DiffLine>) {
    let head = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(|(old, new)| old == new).count();
    let old_middle = &old[head..old.len() - tail];
    let new_middle = &new[head..new.len() - tail];

    push(lines, DiffSign::Same, &old[..head]);
    if old_middle.len().saturating_mul(new_middle.len()) <= MAX_CELLS {
        compare_exactly(old_middle, new_middle, lines);
    } else if let Some((in_old, in_new)) = anchor(old_middle, new_middle) {
        compare(&old_middle[..in_old], &new_middle[..in_new], lines);
        compare(&old_middle[in_old..], &new_middle[in_new..], lines);
    } else {
        push(lines, DiffSign::Removed, old_middle);
        push(lines, DiffSign::Added, new_middle);
    }
    push(lines, DiffSign::Same, &old[old.len() - tail..]);
}

/// Finds a line in the middle third of `old` that `new` has exactly once, and returns its positions.
fn anchor(old: &[&str], new: &[&str]) -> Option<(usize, usize)> {
    let mut only_position = BTreeMap::new();
    for (index, line) in new.iter().enumerate() {
        only_position.entry(*line).and_modify(|position| *position = None).or_insert(Some(index));
    }

    let mut middle = old.len().div_ceil(3)..old.len() * 2 / 3;
    middle.find_map(|index| Some((index, (*only_position.get(old[index])?)?)))
}

/// Compares by the longest common subsequence.
fn compare_exactly(old: &[&str], new: &[&str], lines: &mut Vec<DiffLine>) {
    // Each cell has the number of common lines from there to the end.
    let mut common = vec![vec![0_u16; new.len() + 1]; old.len() + 1];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            common[i][j] =
                if old[i] == new[j] { common[i + 1][j + 1] + 1 } else { common[i + 1][j].max(common[i][j + 1]) };
        }
    }

    let mut i = 0;
    let mut j = 0;
    while i < old.len() && j < new.len() {
        if old[i] == new[j] {
            push(lines, DiffSign::Same, &[old[i]]);
            i += 1;
            j += 1;
        } else if common[i + 1][j] >= common[i][j + 1] {
            push(lines, DiffSign::Removed, &[old[i]]);
            i += 1;
        } else {
            push(lines, DiffSign::Added, &[new[j]]);
            j += 1;
        }
    }
    push(lines, DiffSign::Removed, &old[i..]);
    push(lines, DiffSign::Added, &new[j..]);
}

fn push(lines: &mut Vec<DiffLine>, sign: DiffSign, texts: &[&str]) {
    lines.extend(texts.iter().map(|text| DiffLine { sign, line: (*text).to_owned() }));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(old: &str, new: &str) -> String {
        let lines = of_texts(&old.replace(' ', "\n"), &new.replace(' ', "\n"));
        lines.iter().map(|line| line.to_string().replace(' ', "")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn common_lines_are_kept_in_order() {
        assert_eq!(shown("a b c", "a b c"), "a b c");
        assert_eq!(shown("", "a"), "+a");
        assert_eq!(shown("a", ""), "-a");
        assert_eq!(shown("a b c d", "a c x d"), "a -b c +x d");
        assert_eq!(shown("a b c", "c a b"), "+c a b -c");
        assert_eq!(shown("a a", "a"), "a -a");
    }

    #[test]
    fn long_texts_that_differ_at_both_ends_show_only_those() {
        let middle: String = (0..30_000).map(|number| format!("{number}\n")).collect();
        let lines = of_texts(&format!("a\n{middle}b"), &format!("c\n{middle}d"));
        assert_eq!(lines.iter().filter(|line| line.sign != DiffSign::Same).count(), 4);
    }
}
