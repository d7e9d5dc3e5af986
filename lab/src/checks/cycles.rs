//! Import cycles between the top-level modules of a crate.
//!
//! The source is read as text. One module imports another where a path that starts at the crate's root (`crate::…`, or enough
//! `super::`) names that module, or names something that the root imports from it. Comments and test code do not count.

use anyhow::{Context as _, Result};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

/// The text of each source file, by its path below `src`.
pub(super) type Sources = BTreeMap<String, String>;

/// For each module, the modules that it imports and the files that do so.
type Imports<'a> = BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<&'a str>>>;

/// Reads every Rust file below a crate's `src`.
pub(super) fn read(src: &Path) -> Result<Sources> {
    let (mut sources, mut directories) = (Sources::new(), vec![src.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).with_context(|| format!("reading {}", directory.display()))? {
            let path = entry?.path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                sources.insert(path.strip_prefix(src)?.to_string_lossy().into_owned(), fs::read_to_string(&path)?);
            }
        }
    }
    Ok(sources)
}

/// One message for each cycle in a crate. Every import that is part of a cycle appears in at least one of them.
pub(super) fn find(name: &str, sources: &Sources) -> Vec<String> {
    let imports = imports(sources);
    let (mut messages, mut reported) = (Vec::new(), BTreeSet::new());
    for (from, to) in imports.iter().flat_map(|(from, all)| all.keys().map(move |to| (*from, *to))) {
        if reported.contains(&(from, to)) {
            continue;
        }
        let Some(back) = shortest_path(&imports, to, from) else { continue };
        let cycle = [vec![from], back].concat();
        let mut message = format!("{name} has an import cycle: {}", cycle.join(" -> "));
        for step in cycle.windows(2) {
            reported.insert((step[0], step[1]));
            let files: Vec<String> =
                imports[step[0]][step[1]].iter().map(|file| format!("{name}/src/{file}")).collect();
            message += &format!("\n  {} imports {} in {}", step[0], step[1], files.join(", "));
        }
        messages.push(message);
    }
    messages
}

/// The modules on the shortest chain of imports from one to another, both ends included.
fn shortest_path<'a>(imports: &Imports<'a>, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let (mut paths, mut visited) = (VecDeque::from([vec![from]]), BTreeSet::from([from]));
    while let Some(path) = paths.pop_front() {
        let last = *path.last()?;
        if last == to {
            return Some(path);
        }
        let next = imports.get(last).into_iter().flat_map(BTreeMap::keys).filter(|next| visited.insert(**next));
        paths.extend(next.map(|next| [&path[..], &[*next]].concat()));
    }
    None
}

fn imports(sources: &Sources) -> Imports<'_> {
    let owners = owners(sources);
    let mut imports = Imports::new();
    for (file, text) in sources {
        let parts = parts(file);
        let is_test = parts.iter().any(|part| ["tests", "testing"].contains(part) || part.ends_with("_tests"));
        if is_test || ["lib", "main", "bin"].contains(&parts[0]) {
            continue;
        }
        let depth = parts.len() - usize::from(parts.ends_with(&["mod"]));
        for name in names_in_root(&code(text), depth) {
            if let Some(module) = owners.get(name).filter(|module| **module != parts[0]) {
                imports.entry(parts[0]).or_default().entry(module).or_default().insert(file);
            }
        }
    }
    imports
}

/// The top-level module behind each name in the crate's root: the modules themselves, and what the root imports from them.
fn owners(sources: &Sources) -> BTreeMap<String, &str> {
    let modules: BTreeSet<&str> = sources.keys().map(|file| parts(file)[0]).collect();
    let mut owners: BTreeMap<String, &str> = modules.iter().map(|module| ((*module).to_owned(), *module)).collect();
    let root = sources.get("lib.rs").or(sources.get("main.rs")).map(|text| code(text)).unwrap_or_default();
    for (_, path) in root.split(';').filter_map(|statement| statement.rsplit_once("use ")) {
        let path = path.strip_prefix("crate::").or(path.strip_prefix("self::")).unwrap_or(path);
        let Some((first, rest)) = path.split_once("::") else { continue };
        let Some(module) = modules.get(first) else { continue };
        for name in rest.split(|letter| !is_in_name(letter)).filter(|name| !name.is_empty()) {
            owners.entry(name.to_owned()).or_insert(module);
        }
    }
    owners
}

/// The names in the crate's root that paths refer to, in a module that lies `depth` levels below the root.
fn names_in_root(code: &str, depth: usize) -> Vec<&str> {
    let mut names = Vec::new();
    for prefix in ["crate::".to_owned(), "super::".repeat(depth)] {
        for (at, _) in code.match_indices(&prefix) {
            let (before, rest) = (&code[..at], &code[at + prefix.len()..]);
            if before.ends_with(is_in_name) || before.ends_with("super::") {
                continue;
            }
            match rest.strip_prefix('{') {
                Some(group) => names.extend(first_names(group)),
                None => names.push(leading_name(rest)),
            }
        }
    }
    names
}

/// The first name of each path in a group such as `a::{b, c}, d}`, up to its closing brace.
fn first_names(group: &str) -> Vec<&str> {
    let (mut names, mut depth) = (vec![leading_name(group.trim_start())], 1);
    for (at, letter) in group.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 1 => break,
            '}' => depth -= 1,
            ',' if depth == 1 => names.push(leading_name(group[at + 1..].trim_start())),
            _ => {}
        }
    }
    names
}

/// A file's text up to its inline test module, without comments.
fn code(text: &str) -> String {
    const MARK: &str = "#[cfg(test)]";
    let opens_module = |at: &usize| {
        let item = text[at + MARK.len()..].trim_start().lines().next().unwrap_or_default();
        item.split_once("mod ").is_some_and(|(visibility, rest)| {
            (visibility.is_empty() || visibility.starts_with("pub"))
                && rest.trim_start_matches(is_in_name).starts_with(" {")
        })
    };
    let end = text.match_indices(MARK).map(|(at, _)| at).find(opens_module).unwrap_or(text.len());
    text[..end].lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

fn parts(file: &str) -> Vec<&str> {
    file.trim_end_matches(".rs").split('/').collect()
}

fn leading_name(text: &str) -> &str {
    text.split(|letter| !is_in_name(letter)).next().unwrap_or_default()
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cycles of a crate in which `a` imports `b`, and which has these further files.
    fn cycles(files: &[(&str, &str)]) -> Vec<String> {
        let fixed = [("lib.rs", "mod a;\nmod b;\npub use a::{One, Two};"), ("a.rs", "use crate::b::Other;")];
        find("x", &fixed.iter().chain(files).map(|(file, text)| ((*file).to_owned(), (*text).to_owned())).collect())
    }

    #[test]
    fn cycle_is_reported_once_with_its_modules_and_files() {
        let files = [("b/mod.rs", ""), ("b/inner.rs", "use crate::c;"), ("c.rs", "use crate::{a, d};"), ("d.rs", "")];
        let expected = "x has an import cycle: a -> b -> c -> a\n  a imports b in x/src/a.rs\n  \
                        b imports c in x/src/b/inner.rs\n  c imports a in x/src/c.rs";
        assert_eq!(cycles(&files), [expected]);
    }

    #[test]
    fn every_form_of_import_closes_a_cycle() {
        for file in [
            ("b.rs", "fn f() { crate::a::f() }"),
            ("b.rs", "use crate::{\n    c::{d, e},\n    a::One,\n};"),
            ("b.rs", "use crate::Two;"),
            ("b.rs", "#[cfg(test)]\nmod tests;\nuse super::a;"),
            ("b/mod.rs", "use super::a;"),
            ("b/inner.rs", "use super::super::{a};"),
        ] {
            assert_eq!(cycles(&[file]).len(), 1, "{file:?}");
        }
    }

    #[test]
    fn comments_tests_and_inner_names_close_no_cycle() {
        for file in [
            ("b.rs", "/// See [`crate::a`].\nuse crate::b::a; // not crate::a"),
            ("b.rs", "use crate::{c::{d, a}};\nuse other_crate::a;"),
            ("b.rs", "#[cfg(test)]\npub(crate) mod tests {\n    use crate::a;\n}"),
            ("b/inner.rs", "use super::a;"),
            ("b/tests.rs", "use crate::a;"),
            ("b/flow_tests.rs", "use crate::a;"),
            ("b/testing/mod.rs", "use crate::a;"),
        ] {
            assert_eq!(cycles(&[file]), [""; 0], "{file:?}");
        }
    }
}
