//! Generates the manual's page of commands, and checks that it is current.

use std::collections::BTreeMap;
use std::path::Path;

use clap::builder::StyledStr;
use clap::{Arg, ArgGroup, Command};

use crate::args::{GROUPS, tree};

const INTRODUCTION: &str = include_str!("commands.md.in");

/// The command that first described each option, by the option's line.
type Described = BTreeMap<String, String>;

fn page() -> String {
    let mut root = tree();
    root.build();

    let mut index = String::new();
    let mut described = Described::new();
    let mut entries = entry(&root, &mut described);
    for group in GROUPS {
        let links: Vec<_> = group.commands.iter().map(|name| format!("[{name}](#{name})")).collect();
        index += &format!("| {} | {} |\n", group.heading, links.join(", "));
        for name in group.commands {
            entries += &entries_from(root.find_subcommand(name).expect(name), &mut described);
        }
    }
    INTRODUCTION.replace("@GROUPS@", &index) + &entries
}

/// The entries of a command and of all below it.
fn entries_from(command: &Command, described: &mut Described) -> String {
    let verbs = command.get_subcommands().filter(|verb| !verb.is_hide_set() && verb.get_name() != "help");
    entry(command, described) + &verbs.map(|verb| entries_from(verb, described)).collect::<String>()
}

fn entry(command: &Command, described: &mut Described) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name()).trim_start_matches("overlayctl ");
    let is_root = name == "overlayctl";
    let depth = if name.contains(' ') { "###" } else { "##" };
    let about = sentences(command.get_long_about().or(command.get_about()));
    let aliases = listed("Alias:", command.get_visible_aliases());
    let mut text = format!("\n{depth} {name}\n\n{about}{aliases}\n");

    // Without arguments, the usage would only repeat the heading.
    if command.get_arguments().any(|arg| arg.is_positional() || arg.is_required_set()) || has_choice(command) {
        let usage = command.clone().render_usage().to_string().replace(" [OPTIONS]", "");
        text += &code_block(usage.trim_start_matches("Usage:"));
    }

    let is_own = |arg: &&Arg| !arg.is_hide_set() && arg.get_id() != "help" && (is_root || !arg.is_global_set());
    let options = options(name, command.get_arguments().filter(is_own), described);
    if !options.is_empty() {
        text += &format!("\n{options}");
    }
    text
}

/// Whether one of several options is required.
fn has_choice(command: &Command) -> bool {
    command.get_groups().any(ArgGroup::is_required_set)
}

/// The list of a command's options. Those that an earlier command has described only link to it.
fn options<'a>(command: &str, args: impl Iterator<Item = &'a Arg>, described: &mut Described) -> String {
    let mut lines = String::new();
    let mut shared: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for arg in args {
        let line = option(arg);
        if let Some(long) = arg.get_long()
            && let Some(first) = described.get(&line)
        {
            shared.entry(first.clone()).or_default().push(format!("`--{long}`"));
        } else if !line.ends_with(": Its name.\n") {
            lines += &line;
            described.insert(line, command.to_owned());
        }
    }
    for (first, flags) in shared {
        lines += &format!("- {}: As for [{first}](#{}).\n", flags.join(", "), first.replace(' ', "-"));
    }
    lines
}

fn option(arg: &Arg) -> String {
    let help = sentences(arg.get_long_help().or(arg.get_help()));
    let mut help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    if arg.get_action().takes_values() {
        help += &listed("One of", arg.get_possible_values().iter().map(|value| value.get_name()));
        help += &listed("Default:", arg.get_default_values().iter().map(|value| value.to_string_lossy()));
    }
    help += &listed("Alias:", arg.get_visible_aliases().into_iter().flatten().map(|alias| format!("--{alias}")));

    match (arg.get_short(), arg.get_long()) {
        (Some(short), Some(_)) => format!("- `-{short}`, `{arg}`: {help}\n"),
        _ => format!("- `{arg}`: {help}\n"),
    }
}

/// A help text with the full stop that clap takes away.
fn sentences(help: Option<&StyledStr>) -> String {
    format!("{}.", help.map(ToString::to_string).unwrap_or_default().trim_end_matches('.'))
}

/// A further sentence that lists some words, if there are any.
fn listed(label: &str, words: impl Iterator<Item = impl std::fmt::Display>) -> String {
    let words: Vec<_> = words.map(|word| format!("`{word}`")).collect();
    if words.is_empty() { String::new() } else { format!(" {label} {}.", words.join(", ")) }
}

fn code_block(text: &str) -> String {
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    format!("\n```text\n{}\n```\n", lines.join("\n"))
}

#[test]
fn manual_lists_every_command() {
    let page = page();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/commands.md");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &page).expect("the page can be written");
    }

    let is_current = std::fs::read_to_string(path).is_ok_and(|found| found == page);
    assert!(is_current, "docs/reference/commands.md is out of date: run this test with UPDATE_GOLDEN=1");
}
