//! The groups in which `overlayctl --help` and the manual list the commands.

use clap::Command;

/// A heading and its commands, the most used first.
pub(crate) struct CommandGroup {
    pub(crate) heading: &'static str,
    pub(crate) commands: &'static [&'static str],
}

pub(crate) const GROUPS: [CommandGroup; 6] = [
    CommandGroup { heading: "First steps", commands: &["setup", "node", "status", "doctor", "kubernetes"] },
    CommandGroup {
        heading: "Services and sites",
        commands: &["service", "instance", "check", "lb", "site", "proxy", "mesh", "edge"],
    },
    CommandGroup {
        heading: "Containers and networks",
        commands: &[
            "container",
            "network",
            "endpoint",
            "policy",
            "exposure",
            "device",
            "nat",
            "egress",
            "route",
            "dns",
            "limit",
            "ipam",
        ],
    },
    CommandGroup {
        heading: "Cluster",
        commands: &[
            "export", "diff", "apply", "changes", "init", "invite", "join", "leave", "peer", "token", "cert", "ca",
        ],
    },
    CommandGroup {
        heading: "Troubleshooting",
        commands: &["trace", "flow", "ping", "top", "tap", "capture", "events", "selftest", "report"],
    },
    CommandGroup {
        heading: "This host",
        commands: &["config", "upgrade", "plugin", "plumbing", "wait", "key", "version", "completion", "man"],
    },
];

/// Replaces the help's list of commands, since clap has only one heading for it.
pub(super) fn with_groups(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for CommandGroup { heading, commands } in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in commands {
            let about = root.find_subcommand(name).and_then(Command::get_about).expect("a documented command");
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
    }

    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}\n\n");
    template += "`overlayctl help COMMAND` shows a command's options and examples.";
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use crate::args::tree;

    #[test]
    fn help_lists_every_command_once_within_80_columns() {
        let help = tree().render_long_help().to_string();
        let (_, listing) = help.split_once("\nFirst steps:").expect("the first group");

        for command in tree().get_subcommands() {
            let name = command.get_name();
            let lines: Vec<&str> = listing.lines().filter(|line| line.starts_with(&format!("  {name} "))).collect();
            assert_eq!(lines.len(), 1, "`{name}` belongs in exactly one of GROUPS");
            assert!(lines[0].len() <= 80, "shorten the summary of `{name}`");
        }
    }
}
