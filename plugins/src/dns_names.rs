//! Sorts a container's names into those that DNS can carry and the others.

use std::collections::BTreeSet;

use overlay_wire::gossip::names::is_domain_name;

/// The most names that a container gets.
const MAX_NAMES: usize = 16;

/// Returns the names that DNS can carry, in order and once each, and the reason for each of the others. An engine may give
/// a container any name.
pub(crate) fn partition<'a>(all: impl IntoIterator<Item = &'a str>) -> (Vec<String>, Vec<String>) {
    let (mut names, mut left_out, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
    for name in all.into_iter().map(str::to_lowercase).filter(|name| !name.is_empty() && seen.insert(name.clone())) {
        let shown: String = name.chars().take(80).collect();
        match is_domain_name(&name) {
            true if names.len() < MAX_NAMES => names.push(name),
            true => left_out.push(format!("{shown:?} comes after the {MAX_NAMES} names that a container can have")),
            false => left_out.push(format!(
                "{shown:?} has a part that is not 1 to 63 letters and digits, with `-` and `_` only inside"
            )),
        }
    }
    (names, left_out)
}
