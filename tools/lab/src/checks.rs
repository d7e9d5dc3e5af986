//! Checks on the source: size of files, directions between crates, import cycles, and what the pure crates may use.

mod advice;
mod cycles;
mod directions;
mod provenance;
pub(crate) mod sources;

use anyhow::{Result, bail};
use overlay_netns_harness::workspace;
use std::path::Path;

pub(crate) use self::directions::{Crate, TESTING, Target, crates};
pub(crate) use self::provenance::earlier_results;

/// No file may be longer.
const MAX_LINES: usize = 800;
/// Crates without input, output, clock and ambient randomness, and the only packages they may depend on.
const PURE: &[(&str, &[&str])] = &[
    ("wire", &["postcard", "serde", "thiserror", "subtle", "zeroize", "siphasher"]),
    (
        "routing",
        &[
            "overlay-wire",
            "serde",
            "thiserror",
            "subtle",
            "zeroize",
            "siphasher",
            "base64",
            "argon2",
            "blake2",
            "chacha20poly1305",
            "ed25519-dalek",
            "x25519-dalek",
            "curve25519-dalek",
            "hkdf",
            "sha2",
            "rand_core",
            "rand_chacha",
        ],
    ),
    (
        "definitions",
        &[
            "overlay-wire",
            "overlay-routing",
            "overlay-services",
            "overlay-routes",
            "overlay-config",
            "overlay-control",
            "serde",
            "serde_json",
            "toml",
        ],
    ),
    (
        "director",
        &[
            "overlay-definitions",
            "overlay-wire",
            "overlay-routing",
            "overlay-dataplane",
            "overlay-services",
            "overlay-routes",
            "overlay-config",
            "overlay-control",
            "overlay-forwarder",
            "overlay-plumbing",
            "dashmap",
            "parking_lot",
            "serde",
            "serde_json",
            "thiserror",
        ],
    ),
    (
        "http-routes",
        &[
            "overlay-wire",
            "base64",
            "bytes",
            "der",
            "http",
            "httpdate",
            "psl",
            "regex-lite",
            "rustls-pki-types",
            "rustls-webpki",
            "serde",
            "serde_json",
            "serde_path_to_error",
            "thiserror",
            "toml",
        ],
    ),
    ("formats", &["overlay-wire", "serde", "thiserror"]),
    ("dataplane", &["overlay-wire", "overlay-routing", "domain", "psl", "thiserror", "siphasher", "parking_lot"]),
    (
        "services",
        &["overlay-wire", "domain", "serde", "serde_json", "thiserror", "siphasher", "rand_core", "rand_chacha"],
    ),
];

/// Every source file is within the limit.
pub(crate) fn file_sizes() -> Result<()> {
    let mut long = Vec::new();
    for file in sources::files("", ".rs")? {
        let lines = std::fs::read_to_string(workspace().join(&file))?.lines().count();
        if lines > MAX_LINES {
            long.push(format!("{file} has {lines} lines; split it, {MAX_LINES} is the limit"));
        }
    }
    report(&long)
}

/// The commands in the product's messages quote their arguments.
pub(crate) fn quoted_advice() -> Result<()> {
    let mut faults = Vec::new();
    for file in sources::files("", ".rs")? {
        if ["tools/", "netns-harness/"].iter().any(|start| file.starts_with(start)) || file.contains("tests") {
            continue;
        }
        let text = std::fs::read_to_string(workspace().join(&file))?;
        for (number, line) in (1..).zip(text.lines()).take_while(|(_, line)| *line != "mod tests {") {
            let names = advice::unquoted(line).into_iter();
            faults.extend(names.map(|name| format!("{file}:{number}: pass `{name}` through ShellWord")));
        }
    }
    report(&faults)
}

/// Whether a doc comment has an example that `cargo test --doc` would run. Without one, that command only costs time.
pub(crate) fn has_rust_examples() -> Result<bool> {
    let texts = sources::files("", ".rs")?.into_iter().map(|file| std::fs::read_to_string(workspace().join(file)));
    Ok(texts.collect::<Result<Vec<_>, _>>()?.iter().any(|text| has_rust_example(text)))
}

fn has_rust_example(source: &str) -> bool {
    let lines = source.lines().map(str::trim_start);
    let comments = lines.filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
    let mut openings = comments.filter_map(|line| line.trim().strip_prefix("```")).step_by(2);
    openings.any(|language| !["text", "toml", "json", "sh"].contains(&language))
}

/// Crates depend on each other only in the intended directions.
pub(crate) fn crate_directions() -> Result<()> {
    report(&directions::crates()?.iter().flat_map(directions::violations).collect::<Vec<_>>())
}

/// No crate has an import cycle between its top-level modules.
pub(crate) fn import_cycles() -> Result<()> {
    let mut found = Vec::new();
    for one in directions::crates()? {
        found.extend(cycles::find(one.name(), &cycles::read(&one.directory().join("src"))?));
    }
    report(&found)
}

/// Every result that the manual quotes is on record, whole, and says where it comes from.
pub(crate) fn figures_on_record() -> Result<()> {
    report(&provenance::faults()?)
}

/// The pure crates depend only on what is listed here.
pub(crate) fn pure_dependencies() -> Result<()> {
    let mut wrong = Vec::new();
    let crates = crates()?;
    for (name, allowed) in PURE {
        let Some(directory) = crates.iter().find(|one| one.name() == *name).map(Crate::directory) else {
            bail!("{name} is listed as a pure crate in {}, but there is no such crate", file!());
        };
        let manifest = directory.join("Cargo.toml");
        for dependency in dependencies(&manifest)? {
            if !allowed.contains(&dependency.as_str()) {
                wrong.push(format!("{name} is a pure crate and may not depend on {dependency}"));
            }
        }
        if !directory.join("clippy.toml").is_file() {
            wrong.push(format!("{name} is a pure crate and has no clippy.toml with its bans"));
        }
    }
    report(&wrong)
}

/// The names in the `[dependencies]` section; development dependencies are free.
fn dependencies(manifest: &Path) -> Result<Vec<String>> {
    Ok(section(&std::fs::read_to_string(manifest)?, "[dependencies]"))
}

fn section(text: &str, heading: &str) -> Vec<String> {
    let lines = text.lines().skip_while(|line| line.trim() != heading).skip(1);
    let lines = lines.take_while(|line| !line.starts_with('['));
    let name = |line: &str| line.split(['.', '=', ' ']).next().unwrap_or_default().to_owned();
    lines.filter(|line| !line.trim().is_empty() && !line.starts_with('#')).map(name).collect()
}

fn report(problems: &[String]) -> Result<()> {
    if !problems.is_empty() {
        bail!("{}", problems.join("\n"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_block_of_rust_is_an_example() {
        let text = "//! ```text\n//! a\n//! ```\n";
        assert!(!has_rust_example(&text.repeat(2)));
        assert!(has_rust_example(&format!("{text}    /// ```\n    /// f();\n    /// ```\n")));
    }

    #[test]
    fn only_the_named_section_is_read() {
        let text = "[package]\nname = \"a\"\n\n[dependencies]\n# why\nserde.workspace = true\nlibc = \"1\"\n\n[dev-dependencies]\nx = \"1\"\n";
        assert_eq!(section(text, "[dependencies]"), ["serde", "libc"]);
    }
}
