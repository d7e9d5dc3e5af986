//! `overlayctl man`: a page for each command, overlayd(8), and overlayd.toml(5) with the keys of the schema.

use std::io;
use std::path::Path;

use overlay_config::Applies;
use overlay_config::schema::{Key, as_toml, keys};
use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};

use crate::output::Outcome;

const DAEMON: &str = include_str!("man/overlayd.8");
/// The sections that may be written many times are not in the schema, so this file describes them.
const CONFIGURATION: &str = include_str!("man/overlayd.toml.5");

pub(super) fn run(directory: &Path) -> Outcome {
    write_pages(directory).map_err(|error| {
        let what = format!("cannot write manual pages to {}", directory.display());
        ApiError::new(Code::Io, what, error.to_string(), "check that the directory exists and is writable")
    })?;
    Ok(exit::OK)
}

fn write_pages(directory: &Path) -> io::Result<()> {
    clap_mangen::generate_to(crate::args::tree(), directory)?;
    let configuration = CONFIGURATION.replace("@KEYS@\n", &sections());
    for (name, page) in [("overlayd.8", DAEMON), ("overlayd.toml.5", &configuration)] {
        std::fs::write(directory.join(name), page.replace("@VERSION@", env!("CARGO_PKG_VERSION")))?;
    }
    Ok(())
}

/// Every section of the schema with its keys.
fn sections() -> String {
    let keys: Vec<Key> = keys().collect();
    let section = |keys: &[Key]| format!(".SS [{}]\n{}", keys[0].section, keys.iter().map(entry).collect::<String>());
    keys.chunk_by(|one, other| one.section == other.section).map(section).collect()
}

fn entry(key: &Key) -> String {
    let default = match (key.default_text, &key.default) {
        (Some(text), _) => text.to_owned(),
        (None, Some(shown)) => format!("`{}`", as_toml(shown)),
        (None, None) => "none".to_owned(),
    };
    let range = key.range.map(|range| format!(" Range: {range}.")).unwrap_or_default();
    let applies = match key.applies {
        Applies::Live => "reload",
        Applies::Restart => "restart",
    };
    let facts = format!("Default: {default}.{range} Applies at a {applies}.");
    format!(".TP\n\\fB{}\\fR\n{}\n.br\n{}\n", key.name, roff(key.manual), roff(&facts))
}

/// One line of Markdown as roff. Code becomes bold, and a link becomes its text.
fn roff(markdown: &str) -> String {
    // The zero-width character keeps a leading dot or apostrophe from being read as a request.
    let mut line = String::from("\\&");
    for (index, part) in markdown.split('`').enumerate() {
        if index % 2 == 1 {
            line.extend(["\\fB", &escaped(part).replace('-', "\\-"), "\\fR"]);
        } else {
            line.push_str(&escaped(&without_links(part).replace("**", "")));
        }
    }
    line
}

fn without_links(mut text: &str) -> String {
    let mut plain = String::new();
    while let Some((before, after)) = text.split_once("](") {
        let (start, label) = before.rsplit_once('[').unwrap_or(("", before));
        plain.extend([start, label]);
        text = after.split_once(')').map_or("", |(_, rest)| rest);
    }
    plain + text
}

fn escaped(text: &str) -> String {
    let escape = |c: char| match c {
        '\\' => "\\e".to_owned(),
        c if c.is_ascii() => c.to_string(),
        c => format!("\\[u{:04X}]", u32::from(c)),
    };
    text.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use overlay_config::Config;

    use super::*;

    #[test]
    fn markdown_becomes_roff() {
        let markdown = ".a `[]` or `--b`, 1–2 ([c.md](../c.md#d)) \\";
        assert_eq!(roff(markdown), r"\&.a \fB[]\fR or \fB\-\-b\fR, 1\[u2013]2 (c.md) \e");
    }

    #[test]
    fn pages_are_written_and_have_every_key() {
        let directory = tempfile::tempdir().expect("a directory");
        write_pages(directory.path()).expect("room");
        let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).expect(name);
        let page = read("overlayd.toml.5");
        assert!(!page.contains("@KEYS@") && !read("overlayd.8").contains("@VERSION@"));
        assert!(read("overlayctl-node-list.1").contains("Every host"));
        let has = |header: &str, key: &str| {
            let (_, section) = page.split_once(&format!("\n.SS {header}\n")).expect(header);
            let section = section.split("\n.S").next().unwrap_or_default();
            assert!(section.contains(&format!("\\fB{key}\\fR")), "{header} lacks {key}");
        };
        keys().for_each(|key| has(&format!("[{}]", key.section), key.name));
        // The problem about an unknown key lists the keys that are read.
        for header in ["[[member]]", "[[peer]]", "[service.NAME]", "[[instance]]"] {
            let text = format!("{}\nzzzzzzzz = 1\n", header.to_lowercase());
            let problems = Config::parse(&text, "f").expect_err("the key is unknown").to_string();
            let (_, known) = problems.split_once("one of ").expect("the known keys are listed");
            let known = known.split([';', '\n']).next().expect("a list").split(", ").map(|key| key.trim_matches('`'));
            // `preshared_key` is known only to be refused, and `checks` is another spelling of `check`.
            known.filter(|key| !["preshared_key", "checks"].contains(key)).for_each(|key| has(header, key));
        }
    }

    /// The entry of a command, or those of its subcommands.
    fn reference(command: &clap::Command, page: &mut String) {
        let inner: Vec<_> =
            command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help").collect();
        let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
        let name = command.get_bin_name().unwrap_or(command.get_name()).trim_start_matches("overlayctl ");
        let depth = if name.contains(' ') { "###" } else { "##" };
        *page += &format!("\n{depth} {name}\n\n{}.\n", about.trim_end_matches('.'));
        let usage = command.clone().render_usage().to_string();
        let forms: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
        *page += &format!("\n```text\n{}\n```\n", forms.join("\n"));
        let is_own = |arg: &&clap::Arg| !arg.is_hide_set() && (!arg.is_global_set() || name == "overlayctl");
        let row = |arg: &clap::Arg| {
            let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
            let mut help = help.trim_end_matches('.').split_whitespace().collect::<Vec<_>>().join(" ") + ".";
            if arg.get_action().takes_values() {
                let words: Vec<_> = arg.get_possible_values().iter().map(|it| format!("`{}`", it.get_name())).collect();
                help.extend((!words.is_empty()).then(|| format!(" One of {}.", words.join(", "))));
                help.extend(
                    arg.get_default_values().first().map(|it| format!(" Default: `{}`.", it.to_string_lossy())),
                );
            }
            let short = arg.get_short().filter(|_| arg.get_long().is_some()).map(|short| format!("`-{short}`, "));
            format!("- {}`{arg}`: {help}\n", short.unwrap_or_default())
        };
        let rows: String = command.get_arguments().filter(is_own).filter(|it| it.get_id() != "help").map(row).collect();
        page.extend((!rows.is_empty()).then(|| format!("\n{rows}")));
        inner.into_iter().for_each(|command| reference(command, page));
    }

    #[test]
    fn manual_lists_every_command() {
        let mut tree = crate::args::tree();
        tree.build();
        let mut page = "# Commands\n\n<!-- This page is generated from cli/src/args. -->\n\n`overlayctl help COMMAND` shows the same on a host.\n".to_owned();
        reference(&tree, &mut page);
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/commands.md");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, &page).expect("the page can be written");
        }
        let is_current = std::fs::read_to_string(path).is_ok_and(|found| found == page);
        assert!(is_current, "docs/reference/commands.md is out of date: run this test with UPDATE_GOLDEN=1");
    }

    #[test]
    fn example_of_the_page_is_a_valid_file() {
        let (_, example) = CONFIGURATION.split_once(".EX\n").expect("an example");
        let (example, _) = example.split_once(".EE\n").expect("its end");
        Config::parse(example, "overlayd.toml(5)").expect("valid");
    }
}
