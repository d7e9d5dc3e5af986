//! Import cycles between the modules of one folder, at any depth.
//!
//! The source is read as text. A module imports its sibling where any of its files has a path (`crate::…` or `super::…`) that leads
//! into the sibling, also through re-exports. A folder's own module and its children are one unit. Comments and test code do not count.

use anyhow::{Context as _, Result};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

/// The text of each source file, by its path below `src`.
pub(super) type Sources = BTreeMap<String, String>;

/// For each module, the modules that it imports and the files that do so.
type Imports<'a> = BTreeMap<String, BTreeMap<String, BTreeSet<&'a str>>>;

/// A path from the crate's root.
type ItemPath<'a> = Vec<&'a str>;

/// The longest chain of re-exports that is followed.
const MAX_REEXPORTS: usize = 8;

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
    for (from, to) in imports.iter().flat_map(|(from, all)| all.keys().map(move |to| (from.as_str(), to.as_str()))) {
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
fn shortest_path<'a>(imports: &'a Imports<'_>, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let (mut paths, mut visited) = (VecDeque::from([vec![from]]), BTreeSet::from([from]));
    while let Some(path) = paths.pop_front() {
        let last = *path.last()?;
        if last == to {
            return Some(path);
        }
        let next = imports.get(last).into_iter().flat_map(BTreeMap::keys).filter(|next| visited.insert(next.as_str()));
        paths.extend(next.map(|next| [&path[..], &[next.as_str()]].concat()));
    }
    None
}

fn imports(sources: &Sources) -> Imports<'_> {
    let is_left_out = |part: &&str| ["tests", "testing", "bin"].contains(part) || part.ends_with("_tests");
    let files = sources.iter().map(|(file, text)| (file.as_str(), module_of(file), code(text)));
    let files: Vec<_> = files.filter(|(_, module, _)| !module.iter().any(is_left_out)).collect();
    let modules: BTreeSet<&[&str]> = files.iter().map(|(_, module, _)| &module[..]).collect();
    let mut aliases = BTreeMap::new();
    for (_, module, code) in &files {
        for path in code.split(';').filter_map(|statement| statement.rsplit_once("use ")).flat_map(|it| expand(it.1)) {
            aliases.insert([module, &path[path.len().saturating_sub(1)..]].concat(), absolute(module, &path));
        }
    }
    // Globs and trailing commas name nothing.
    aliases.retain(|alias, _| !modules.contains(&alias[..]) && !alias.ends_with(&[""]));
    let mut imports = Imports::new();
    for (file, module, code) in &files {
        let starts = code.match_indices("crate::").chain(code.match_indices("super::")).map(|(at, _)| at);
        let starts = starts.filter(|at| !code[..*at].ends_with(is_in_name) && !code[..*at].ends_with("::"));
        for path in starts.flat_map(|at| expand(&code[at..])) {
            let target = resolve(absolute(module, &path), &aliases);
            let Some(fork) = module.iter().zip(&target).position(|(one, other)| one != other) else { continue };
            if modules.iter().any(|module| module.starts_with(&target[..=fork])) {
                let (from, to) = (module[..=fork].join("::"), target[..=fork].join("::"));
                imports.entry(from).or_default().entry(to).or_default().insert(*file);
            }
        }
    }
    imports
}

/// Follows re-exports to the module that defines an item.
fn resolve<'a>(mut path: ItemPath<'a>, aliases: &BTreeMap<ItemPath<'a>, ItemPath<'a>>) -> ItemPath<'a> {
    for _ in 0..MAX_REEXPORTS {
        let found = (1..=path.len()).find_map(|length| Some((aliases.get(&path[..length])?, length)));
        let Some((origin, length)) = found else { break };
        path = [origin, &path[length..]].concat();
    }
    path
}

fn absolute<'a>(module: &[&'a str], path: &[&'a str]) -> ItemPath<'a> {
    let mut whole = module.to_vec();
    for name in path {
        match *name {
            "crate" => whole.clear(),
            "super" => drop(whole.pop()),
            "self" => {}
            name => whole.push(name),
        }
    }
    whole
}

/// The paths at the start of a text: `a::{b, c::d}` gives `a::b` and `a::c::d`.
fn expand(text: &str) -> Vec<ItemPath<'_>> {
    let text = text.trim_start();
    let Some(group) = text.strip_prefix('{') else {
        let name = leading_name(text);
        return match text[name.len()..].strip_prefix("::") {
            Some(rest) => expand(rest).into_iter().map(|path| [vec![name], path].concat()).collect(),
            None => vec![vec![name]],
        };
    };
    let (mut paths, mut depth) = (expand(group), 1);
    for (at, letter) in group.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 1 => break,
            '}' => depth -= 1,
            ',' if depth == 1 => paths.extend(expand(&group[at + 1..])),
            _ => {}
        }
    }
    paths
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

fn module_of(file: &str) -> ItemPath<'_> {
    file.trim_end_matches(".rs").split('/').filter(|part| !["lib", "main", "mod"].contains(part)).collect()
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
    fn cycle_inside_a_folder_is_found_through_reexports() {
        let folder = [("b/c/mod.rs", "pub use one::One;\nstruct Own;"), ("b/c/one.rs", "use super::two::Two;")];
        let with = |text| cycles(&[folder[0], folder[1], ("b/c/two.rs", text)]);
        for text in ["use super::one;", "use super::{Own, One};", "use crate::b::{c::One};"] {
            assert!(with(text)[0].contains("b::c::one -> b::c::two -> b::c::one"), "{text}");
        }
        assert_eq!(with("use super::Own;"), [""; 0]);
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
