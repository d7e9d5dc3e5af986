//! The section of `--help` that lists the flags of earlier releases. A renamed flag keeps its old name as an `alias`.

use clap::{Arg, Command};

/// Adds the section to a command and to those below it. It goes before the examples, so add those first.
pub(super) fn with_older_spellings(command: Command) -> Command {
    let command = command.mut_subcommands(with_older_spellings);
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();

    let mut entries = String::new();
    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
        let Some(flag) = arg.get_long() else { continue };
        for alias in arg.get_aliases().unwrap_or_default() {
            entries += &format!("\n      {literal}--{alias}{literal:#}  Same as --{flag}{}", value_notes(arg));
        }
    }
    if entries.is_empty() {
        return command;
    }

    let mut text = format!("{header}Older spellings:{header:#}{entries}");
    if let Some(examples) = command.get_after_help() {
        text += &format!("\n\n{}", examples.ansi());
    }
    command.after_long_help(text)
}

/// A flag's environment variable, default and possible values, each in brackets.
fn value_notes(arg: &Arg) -> String {
    let mut notes = String::new();
    if let Some(variable) = arg.get_env() {
        notes += &format!(" [env: {}]", variable.to_string_lossy());
    }
    if !arg.get_action().takes_values() {
        return notes;
    }

    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    if !defaults.is_empty() {
        notes += &format!(" [default: {}]", defaults.join(" "));
    }

    let values = arg.get_possible_values();
    let names: Vec<_> = values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
    if !names.is_empty() {
        notes += &format!(" [possible values: {}]", names.join(", "));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::parse;

    fn help_of_trace(flag: &str) -> String {
        let argv = ["overlayctl".into(), "trace".into(), flag.into()];
        parse(&argv).expect_err("clap returns the help as an error").to_string()
    }

    #[test]
    fn long_help_lists_older_flags_before_the_examples() {
        let help = help_of_trace("--help");
        let (options, rest) = help.split_once("\nOlder spellings:").expect("the section");
        let (section, _) = rest.split_once("\nExamples:").expect("the examples");

        assert!(section.contains("\n      --sport  Same as --source-port [default: 49152]\n"), "{help}");
        assert!(!options.contains("--sport"), "{help}");
    }

    #[test]
    fn short_help_leaves_older_flags_out() {
        let help = help_of_trace("-h");
        assert!(help.contains("--source-port") && !help.contains("--sport"), "{help}");
    }

    #[test]
    fn older_flag_shows_its_variable_default_and_values() {
        let arg = Arg::new("new").long("new").alias("old").env("MODE").default_value("a").value_parser(["a", "b"]);
        let help = with_older_spellings(Command::new("test").term_width(100).arg(arg)).render_long_help().to_string();
        assert!(help.contains("--old  Same as --new [env: MODE] [default: a] [possible values: a, b]"), "{help}");
    }
}
