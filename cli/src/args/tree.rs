//! The whole tree of commands, and the errors for command lines that do not fit it.

use std::error::Error as _;
use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _, FromArgMatches as _};
use overlay_control::api::ApiError;
use overlay_control::codes::Code;

use super::Args;
use super::examples::with_examples;
use super::groups::with_groups;
use super::vocabulary::with_synonyms;

/// Every command, with its aliases and its help.
pub(crate) fn tree() -> Command {
    let root = with_synonyms(Args::command());
    let root = with_examples(root, "");
    with_groups(root)
}

/// Parses a command line, the program's name included.
pub(crate) fn parse(argv: &[OsString]) -> Result<Args, clap::Error> {
    let matches = tree().try_get_matches_from(argv)?;
    let levels = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
    let path = levels.map(|(name, _)| name).collect::<Vec<_>>().join(" ");
    Ok(Args { path, ..Args::from_arg_matches(&matches)? })
}

/// Explains why a command line was refused, and names the help of the command that was meant.
pub(crate) fn usage_error(error: &clap::Error, argv: &[OsString]) -> ApiError {
    let tree = tree();
    let (mut command, mut path) = (&tree, String::new());
    for word in argv.iter().skip(1) {
        if let Some(inner) = command.find_subcommand(word) {
            command = inner;
            path = format!("{path} {}", inner.get_name());
        }
    }
    let text = error.render().to_string();
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.next().unwrap_or_default().trim_start_matches("error: ");
    let more: Vec<&str> =
        lines.take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more information")).collect();
    let verbs: Vec<&str> =
        command.get_subcommands().filter(|verb| !verb.is_hide_set()).map(Command::get_name).collect();
    let verbs = format!("its subcommands are {}", verbs.join(", "));
    let (what, why) = match (error.kind(), error.source()) {
        (ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand, _) => {
            (format!("`overlayctl{path}` needs a subcommand"), verbs)
        }
        (ErrorKind::InvalidSubcommand, _) if more.is_empty() && !path.is_empty() => (first.to_owned(), verbs),
        (_, Some(cause)) => (first.trim_end_matches(&format!(": {cause}")).to_owned(), cause.to_string()),
        _ if more.is_empty() => (first.to_owned(), format!("invalid arguments for `overlayctl{path}`")),
        _ => (first.to_owned(), more.join("; ")),
    };
    let shows = if path.is_empty() { "lists every command" } else { "shows how to use it" };
    ApiError::new(Code::Usage, what, why, format!("`overlayctl help{path}` {shows}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commands with subcommands that lack `list` or `show`, each with the reason.
    const EXEMPT: [(&str, &[&str], &str); 11] = [
        ("ca", &["list"], "a cluster has one authority"),
        ("changes", &["show"], "`list` and `lost` show each change in full"),
        ("dns", &["list"], "a host has one server"),
        ("flow", &["show"], "a flow has no name, and `list` selects by its fields"),
        ("key", &["list"], "keys are files anywhere"),
        ("kubernetes", &["list"], "kubectl lists the objects"),
        ("lb", &["list", "show"], "balancing is a property of a service"),
        ("mesh", &["list", "show"], "a cluster has one, and `status` lists its services"),
        ("plugin", &["list", "show"], "it only installs and removes"),
        ("plumbing", &["list", "show"], "it only removes, and `doctor` checks"),
        ("wait", &["list", "show"], "it is a verb"),
    ];

    #[test]
    fn every_noun_has_list_ls_and_show() {
        let tree = tree();
        tree.clone().debug_assert();
        for noun in tree.get_subcommands().filter(|command| command.has_subcommands()) {
            let name = noun.get_name();
            let lacks = EXEMPT.iter().find(|(exempt, ..)| *exempt == name).map_or(&[][..], |(_, verbs, _)| verbs);
            for (word, verb) in [("list", "list"), ("ls", "list"), ("show", "show")] {
                let is_right = noun.find_subcommand(word).is_some() != lacks.contains(&verb);
                assert!(is_right, "`{name} {word}` has to exist or be in EXEMPT with a reason, and not both");
            }
        }
    }
}
