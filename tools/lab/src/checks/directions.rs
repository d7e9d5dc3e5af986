//! The directions between the crates of the workspace: which may depend on which.

use anyhow::{Context as _, Result};
use overlay_netns_harness::cargo;
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// The crates without input and output of their own, and the formats that all programs share.
const BASE: &[&str] = &["wire", "routing", "dataplane", "services", "formats", "http-routes", "config", "control"];
/// The crates that any program may use, and that know no other.
const STANDALONE: &[&str] = &["resolver", "commit"];
/// The crates that make up overlayd. Other programs talk to it over the control socket only.
const OVERLAYD: &[&str] = &["forwarder", "plumbing", "director", "daemon"];
/// The crates that test the product. They may depend on any other.
pub(crate) const TESTING: &[&str] = &["netns-harness", "lab", "bench", "tests", "fuzz"];

/// Each crate of the product, by its directory, and the crates that it may depend on.
const ALLOWED: &[(&str, &[&[&str]])] = &[
    ("wire", &[]),
    ("routing", &[&["wire"]]),
    ("dataplane", &[&["wire", "routing"]]),
    ("services", &[&["wire"]]),
    ("formats", &[&["wire"]]),
    ("http-routes", &[&["wire"]]),
    ("config", &[&["wire"]]),
    ("control", &[&["wire", "config"]]),
    ("definitions", &[BASE]),
    ("resolver", &[]),
    ("netlink", &[]),
    ("monitoring", &[]),
    ("commit", &[]),
    ("packaging", &[]),
    ("forwarder", &[BASE, &["netlink"]]),
    ("plumbing", &[BASE, &["netlink"]]),
    ("director", &[BASE, &["definitions", "forwarder", "plumbing"]]),
    ("daemon", &[BASE, STANDALONE, &["definitions", "forwarder", "plumbing", "director"]]),
    ("plugins", &[BASE, &["netlink", "resolver"]]),
    ("proxy", &[BASE, STANDALONE, &["monitoring"]]),
    ("kubernetes", &[BASE, &["plugins", "monitoring"]]),
    ("cli", &[BASE, STANDALONE, &["definitions", "plugins"]]),
];

/// A crate of the workspace, as `cargo metadata` describes it.
#[derive(Debug, Deserialize)]
pub(crate) struct Crate {
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
    #[serde(default)]
    pub(crate) targets: Vec<Target>,
}

/// A library, program, test or bench of a crate.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) kind: Vec<String>,
    /// Whether `cargo test` runs it.
    pub(crate) test: bool,
    pub(crate) src_path: PathBuf,
}

#[derive(Debug, Deserialize)]
struct Dependency {
    /// `dev` or `build`; none for an ordinary dependency.
    kind: Option<String>,
    /// Its directory, unless it comes from a registry.
    path: Option<PathBuf>,
}

impl Crate {
    /// The name of its directory.
    pub(crate) fn name(&self) -> &str {
        last_part(self.directory())
    }

    pub(crate) fn directory(&self) -> &Path {
        self.manifest_path.parent().unwrap_or(&self.manifest_path)
    }

    /// The crates of the workspace that it or its tests depend on.
    pub(crate) fn uses(&self) -> impl Iterator<Item = &str> {
        self.dependencies.iter().filter_map(|dependency| dependency.path.as_deref().map(last_part))
    }
}

/// All crates of the workspace.
pub(crate) fn crates() -> Result<Vec<Crate>> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Crate>,
    }
    let text = overlay_netns_harness::run(cargo().args(["metadata", "--no-deps", "--format-version", "1"]))?;
    Ok(serde_json::from_str::<Metadata>(&text).context("reading the output of cargo metadata")?.packages)
}

/// One message for each dependency of a crate that points the wrong way. Its tests may use any crate outside overlayd.
pub(super) fn violations(of: &Crate) -> Vec<String> {
    let name = of.name();
    if TESTING.contains(&name) {
        return Vec::new();
    }
    let Some((_, allowed)) = ALLOWED.iter().find(|(known, _)| *known == name) else {
        return vec![format!("{name} is a new crate; say in {} what it may depend on", file!())];
    };
    let violation = |dependency: &Dependency| {
        let other = last_part(dependency.path.as_deref()?);
        let is_for_tests = dependency.kind.as_deref() == Some("dev") && (other == name || !OVERLAYD.contains(&other));
        let is_allowed = is_for_tests || allowed.iter().any(|group| group.contains(&other));
        (!is_allowed).then(|| format!("{name} may not depend on {other}; move what both need into a crate below them"))
    };
    of.dependencies.iter().filter_map(violation).collect()
}

fn last_part(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, other: &str, kind: Option<&str>) -> Vec<String> {
        let dependencies = serde_json::json!([{ "kind": kind, "path": format!("/w/{other}") }, { "kind": null }]);
        let of = serde_json::json!({ "manifest_path": format!("/w/{name}/Cargo.toml"), "dependencies": dependencies });
        violations(&serde_json::from_value(of).expect("a crate"))
    }

    #[test]
    fn dependency_on_a_part_of_overlayd_fails_for_all_but_the_daemon() {
        for name in ["forwarder", "plumbing", "cli", "plugins", "control"] {
            for other in OVERLAYD.iter().filter(|other| **other != name) {
                for kind in [None, Some("build"), Some("dev")] {
                    let found = check(name, other, kind).concat();
                    assert!(found.starts_with(&format!("{name} may not depend on {other};")), "{name} {other}");
                }
            }
        }
        assert!(check("daemon", "plumbing", None).is_empty() && check("tests", "daemon", None).is_empty());
    }

    #[test]
    fn dependency_upwards_fails_unless_only_tests_have_it() {
        for (name, other) in [("routing", "dataplane"), ("config", "control"), ("daemon", "netns-harness")] {
            assert_eq!(check(name, other, None).len(), 1, "{name} {other}");
            assert!(check(name, other, Some("dev")).is_empty(), "{name} {other}");
        }
    }

    #[test]
    fn crate_without_a_rule_fails() {
        assert!(check("gateway", "wire", None).concat().contains("new crate"));
    }

    #[test]
    fn crates_of_this_workspace_are_read_with_their_dependencies() {
        let all = crates().expect("cargo describes the workspace");
        let daemon = all.iter().find(|one| one.name() == "daemon").expect("the daemon");
        assert!(daemon.uses().any(|name| name == "forwarder"));
    }
}
