//! The difference between two scripts where only elements of sets differ.
//!
//! A container that comes or goes changes a few elements. Applying those is much faster than replacing whole tables,
//! for which the kernel waits until no packet uses the old ones.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use crate::nft::script::common_ends;

/// The commands that turn the tables of one script into those of another; `None` where more than elements differ.
pub(crate) fn difference(old: &str, new: &str) -> Option<String> {
    let mut text = String::new();
    let mut table = "";
    let (mut old_lines, mut new_lines) = (old.lines(), new.lines());
    loop {
        let (before, after) = match (old_lines.next(), new_lines.next()) {
            (None, None) => return Some(text),
            (Some(before), Some(after)) => (before, after),
            _ => return None,
        };
        if let Some(name) = after.strip_prefix("table ").and_then(|rest| rest.strip_suffix(" {")) {
            table = name;
        }
        if before != after {
            change_set(&mut text, table, before, after)?;
        }
    }
}

/// Writes the commands that turn one set into another; `None` if more than elements differ, or the set has flags.
pub(crate) fn change_set(text: &mut String, table: &str, before: &str, after: &str) -> Option<()> {
    let (had, desired) = (NftSet::parse(before)?, NftSet::parse(after)?);
    if (had.name, had.kind) != (desired.name, desired.kind) || had.kind.contains("flags") {
        return None;
    }
    let [old, new] = exclusive(&had.elements, &desired.elements);
    for (verb, moved) in [("delete", old), ("add", new)] {
        if !moved.is_empty() {
            writeln!(text, "{verb} element {table} {} {{ {} }}", had.name, moved.join(", ")).ok()?;
        }
    }
    Some(())
}

/// The elements that only one list has, and those that only the other has. It is quick where both begin and end alike.
fn exclusive<'a>(one: &[&'a str], other: &[&'a str]) -> [Vec<&'a str>; 2] {
    let (start, end) = common_ends(one, other);
    [(one, other), (other, one)].map(|(list, without)| {
        let mut found: BTreeSet<&str> = list[start..list.len() - end].iter().copied().collect();
        // An element may be listed twice, so the common ends count too.
        for element in without {
            found.remove(element);
        }
        found.into_iter().collect()
    })
}

/// A set or a map as the scripts write it, in one line.
struct NftSet<'a> {
    name: &'a str,
    /// The declaration before the elements.
    kind: &'a str,
    elements: Vec<&'a str>,
}

impl<'a> NftSet<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let line = line.trim_start();
        let (name, rest) = line.strip_prefix("set ").or_else(|| line.strip_prefix("map "))?.split_once(" { ")?;
        let rest = rest.strip_suffix(" }")?;
        let (kind, elements) = match rest.split_once(" elements = { ") {
            Some((kind, elements)) => (kind, elements.strip_suffix(" }")?.split(", ").collect()),
            None => (rest, Vec::new()),
        };
        Some(Self { name, kind, elements })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_that_was_listed_twice_stays_while_it_is_listed_once() {
        assert_eq!(exclusive(&["a", "b", "b", "a"], &["a"]), [vec!["b"], vec![]]);
        assert_eq!(exclusive(&["a", "b", "d"], &["a", "c", "d", "d"]), [vec!["b"], vec!["c"]]);
    }

    fn script(bound: &str, prefixes: &str, rule: &str) -> String {
        format!(
            "table inet t\ndelete table inet t\ntable inet t {{\n  set own4 {{ type ipv4_addr; flags interval; auto-merge;{prefixes} }}\n  \
             set bound4 {{ typeof iifname . ip saddr;{bound} }}\n  chain c {{\n    {rule}\n  }}\n}}\n"
        )
    }

    #[test]
    fn elements_that_came_and_went_are_the_difference() {
        let two = " elements = { \"a\" . 10.0.0.1, \"b\" . 10.0.0.2 }";
        let other = " elements = { \"b\" . 10.0.0.2, \"c\" . 10.0.0.3 }";
        let (none, two, other) = (script("", "", "accept"), script(two, "", "accept"), script(other, "", "accept"));
        assert_eq!(difference(&two, &two).as_deref(), Some(""));
        let added = "add element inet t bound4 { \"a\" . 10.0.0.1, \"b\" . 10.0.0.2 }\n";
        assert_eq!(difference(&none, &two).as_deref(), Some(added));
        assert_eq!(difference(&two, &none), Some(added.replace("add", "delete")));
        let both =
            "delete element inet t bound4 { \"a\" . 10.0.0.1 }\nadd element inet t bound4 { \"c\" . 10.0.0.3 }\n";
        assert_eq!(difference(&two, &other).as_deref(), Some(both));
    }

    #[test]
    fn anything_else_has_the_tables_replaced() {
        let base = script("", "", "accept");
        assert_eq!(difference(&base, &script("", "", "drop")), None);
        assert_eq!(difference(&base, &script("", " elements = { 10.0.0.0/8 }", "accept")), None);
        assert_eq!(difference(&base, &format!("{base}table arp t {{\n}}\n")), None);
    }
}
