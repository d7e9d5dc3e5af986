//! The examples at the end of a command's help.

use clap::Command;

/// One paragraph for each command: its path in brackets, then comments and command lines.
const EXAMPLES: &str = include_str!("examples.txt");

/// Each command's path, such as `site add`, and its examples.
fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    let paragraphs = EXAMPLES.trim_end().split("\n\n");
    paragraphs.map(|text| text.trim_start_matches('[').split_once("]\n").expect("a paragraph begins with its path"))
}

/// Adds the examples to the command at `path` and to those below it. A noun shows those of its verbs.
pub(super) fn with_examples(command: Command, path: &str) -> Command {
    let command = command.mut_subcommands(|inner| {
        let path = format!("{path} {}", inner.get_name());
        with_examples(inner, path.trim_start())
    });

    let own = all().filter(|(owner, _)| *owner == path || owner.rsplit_once(' ').is_some_and(|(noun, _)| noun == path));
    let lines: Vec<&str> = own.flat_map(|(_, text)| text.lines()).collect();
    if lines.is_empty() {
        return command;
    }

    let header = *command.get_styles().get_header();
    command.after_help(format!("{header}Examples:{header:#}\n  {}", lines.join("\n  ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{parse, tree};

    #[test]
    fn every_example_parses_and_stands_unbroken_in_its_help() {
        let tree = tree();
        for (path, text) in all() {
            let command = path.split_whitespace().fold(&tree, |outer, name| outer.find_subcommand(name).expect(path));
            let help = command.clone().term_width(100).render_help().to_string();

            for line in text.lines().filter(|line| !line.starts_with('#')) {
                let argv: Vec<_> = line.split(' ').map(|word| word.trim_matches('\'').into()).collect();
                parse(&argv).unwrap_or_else(|error| panic!("{line}: {error}"));
                assert!(help.contains(line), "{help}");
            }
        }
    }
}
