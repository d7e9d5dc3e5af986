//! `overlayctl man`: a page for each command, overlayd(8), and overlayd.toml(5) with the keys of the schema.

#[cfg(test)]
mod reference;

use std::io;
use std::path::Path;

use overlay_config::ApplyMode;
use overlay_config::schema::{ConfigKey, as_toml, keys};
use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};

use crate::output::CliResult;

const DAEMON: &str = include_str!("man/overlayd.8");
/// The sections that may be written many times are not in the schema, so this file describes them.
const CONFIGURATION: &str = include_str!("man/overlayd.toml.5");

pub(super) fn run(directory: &Path) -> CliResult {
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
    let keys: Vec<ConfigKey> = keys().collect();
    let section =
        |keys: &[ConfigKey]| format!(".SS [{}]\n{}", keys[0].section, keys.iter().map(entry).collect::<String>());
    keys.chunk_by(|one, other| one.section == other.section).map(section).collect()
}

fn entry(key: &ConfigKey) -> String {
    let default = match (key.default_text, &key.default) {
        (Some(text), _) => text.to_owned(),
        (None, Some(shown)) => format!("`{}`", as_toml(shown)),
        (None, None) => "none".to_owned(),
    };
    let range = key.range.map(|range| format!(" Range: {range}.")).unwrap_or_default();
    let applies = match key.applies {
        ApplyMode::Live => "reload",
        ApplyMode::Restart => "restart",
    };
    let details = format!("Default: {default}.{range} Applies at a {applies}.");
    format!(".TP\n\\fB{}\\fR\n{}\n.br\n{}\n", key.name, roff(key.manual), roff(&details))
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

    #[test]
    fn example_of_the_page_is_a_valid_file() {
        let (_, example) = CONFIGURATION.split_once(".EX\n").expect("an example");
        let (example, _) = example.split_once(".EE\n").expect("its end");
        Config::parse(example, "overlayd.toml(5)").expect("valid");
    }
}
