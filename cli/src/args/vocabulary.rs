//! One verb and one flag for each thing. The usual guesses are aliases.

use clap::Command;

/// Each verb, followed by the words that every command accepts in its place.
const SYNONYMS: [&[&str]; 3] = [&["add", "create"], &["rm", "remove", "delete"], &["list", "ls"]];

/// Lets a command that answers to one of some synonyms answer to all of them.
pub(super) fn with_synonyms(command: Command) -> Command {
    let mut command = command.mut_subcommands(with_synonyms);
    let synonyms = SYNONYMS.into_iter().find(|words| words.iter().any(|word| answers_to(&command, word)));

    for word in synonyms.unwrap_or_default() {
        if !answers_to(&command, word) {
            command = command.alias(word);
        }
    }
    command
}

fn answers_to(command: &Command, word: &str) -> bool {
    command.get_name() == word || command.get_all_aliases().any(|alias| alias == word)
}

#[cfg(test)]
mod tests {
    use std::any::TypeId;
    use std::net::{IpAddr, SocketAddr};

    use super::*;
    use crate::args::{parse, tree};

    /// Command lines with an alias, and with the word that it stands for.
    const ALIASES: [(&str, &str); 5] = [
        ("network create a", "network add a"),
        ("nat publish 80 a:80", "nat add 80 a:80"),
        ("nat unpublish 80", "nat rm 80"),
        ("node forget a", "node rm a"),
        ("invite --ttl 1d", "invite --expires 1d"),
    ];

    fn walk(command: &Command, path: &str, check: &impl Fn(&Command, &str)) {
        check(command, path);
        for inner in command.get_subcommands() {
            walk(inner, format!("{path} {}", inner.get_name()).trim_start(), check);
        }
    }

    fn meaning(line: &str) -> String {
        let words: Vec<_> = format!("overlayctl {line}").split(' ').map(Into::into).collect();
        format!("{:?}", parse(&words).expect(line))
    }

    #[test]
    fn alias_means_the_same_as_its_word() {
        for (alias, word) in ALIASES {
            assert_eq!(meaning(alias), meaning(word));
        }
    }

    #[test]
    fn whatever_is_added_with_add_is_removed_with_rm() {
        walk(&tree(), "", &|noun, path| {
            let verb = |word| noun.find_subcommand(word).map(Command::get_name);
            if verb("add").is_some() {
                assert_eq!(["add", "create"].map(verb), [Some("add"); 2], "{path}");
                assert_eq!(["rm", "remove", "delete"].map(verb), [Some("rm"); 3], "{path}");
            }
        });
    }

    #[test]
    fn no_command_has_a_second_flag_for_the_same_thing() {
        let avoided = ["back", "client", "dport", "for", "http-set", "http-unset", "ip", "sport", "ttl", "via"];
        walk(&tree(), "", &|command, path| {
            for arg in command.get_arguments() {
                let Some(flag) = arg.get_long() else { continue };
                assert!(!avoided.contains(&flag), "`{path} --{flag}`: other commands have another word for it");
                assert!(flag != "host" || arg.get_value_delimiter().is_none(), "`{path}`: a list is --hosts");
            }
        });
    }

    #[test]
    fn only_an_address_that_is_being_assigned_cannot_be_a_name() {
        walk(&tree(), "", &|command, path| {
            for arg in command.get_arguments() {
                let parsed = arg.get_value_parser().type_id();
                let refuses_names = parsed == TypeId::of::<IpAddr>() || parsed == TypeId::of::<SocketAddr>();
                let assigns = path.starts_with("ipam") || matches!(arg.get_long(), Some("address" | "public" | "vip"));
                assert!(!refuses_names || assigns, "`{path}` should take {} as a `NameOr`", arg.get_id());
            }
        });
    }
}
