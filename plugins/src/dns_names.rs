//! Sorts a container's names into those that DNS can carry and the others.

use std::collections::BTreeSet;

/// The most names that a container gets.
const MAX_NAMES: usize = 16;

/// Returns the names that DNS can carry, in order and once each, and the reason for each of the others. An engine may give
/// a container any name.
pub(crate) fn sort_out<'a>(all: impl IntoIterator<Item = &'a str>) -> (Vec<String>, Vec<String>) {
    let (mut names, mut left_out, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    for name in all.into_iter().map(str::to_lowercase).filter(|name| !name.is_empty() && seen.insert(name.clone())) {
        let shown: String = name.chars().take(80).collect();
        match is_label(&name) {
            true if names.len() < MAX_NAMES => names.push(name),
            true => left_out.push(format!("{shown:?} comes after the {MAX_NAMES} names that a container can have")),
            false => left_out.push(format!("{shown:?} is not one word of at most 63 letters, digits, `-` and `_`")),
        }
    }
    (names, left_out)
}

fn is_label(name: &str) -> bool {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '_');
    let ends = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    (1..=63).contains(&name.len()) && name.chars().all(inner) && name.starts_with(ends) && name.ends_with(ends)
}
