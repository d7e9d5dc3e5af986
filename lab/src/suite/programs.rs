//! The test programs of the workspace, and how they are built.
//!
//! Every build selects the whole workspace and a test target. Cargo then gives each dependency the same features, so a build of
//! a few programs reuses everything that a build of all has compiled. `cargo test -p` would compile most dependencies again.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::cargo;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::checks::{Crate, Target};

/// The directory of the crate whose tests make clusters.
pub(super) const SYSTEM: &str = "tests";
/// The crate whose own tests install packages and boot whole hosts.
const LAB: &str = "lab";
/// Crates and programs whose tests only compute, and never wait for anything.
const COMPUTING: [&str; 7] = ["dataplane", "fuzz", "routing", "services", "wire", "tests/sim", "tests/policy_model"];

/// How a program's tests use the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// They make clusters, and wait for daemons most of the time.
    Cluster,
    /// They use sockets or the clock.
    Unit,
    /// They only compute, so they can use the time that the others leave.
    Computing,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Program {
    /// The directory of its crate.
    pub(super) home: PathBuf,
    pub(super) target: Target,
}

impl Program {
    /// All test programs of these crates.
    pub(super) fn all(crates: &[Crate]) -> Vec<Program> {
        let of = |one: &Crate| {
            let tested = one.targets.iter().filter(|target| target.test);
            tested
                .map(|target| Program { home: one.directory().to_owned(), target: target.clone() })
                .collect::<Vec<_>>()
        };
        crates.iter().flat_map(of).collect()
    }

    /// The name of its crate's directory.
    pub(super) fn krate(&self) -> &str {
        self.home.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    /// Its name in reports, such as `tests/join` or `daemon/lib`.
    pub(super) fn name(&self) -> String {
        format!("{}/{}", self.krate(), if self.is_library() { "lib" } else { &self.target.name })
    }

    pub(super) fn kind(&self) -> Kind {
        if COMPUTING.iter().any(|name| *name == self.krate() || *name == self.name()) {
            Kind::Computing
        } else if self.krate() == LAB || (self.krate() == SYSTEM && self.is_a("test")) {
            Kind::Cluster
        } else {
            Kind::Unit
        }
    }

    fn is_a(&self, kind: &str) -> bool {
        self.target.kind.iter().any(|one| one == kind)
    }

    pub(super) fn is_library(&self) -> bool {
        !self.is_a("test") && !self.is_a("bin")
    }

    /// The arguments that make `cargo test` build it. Cargo can select the unit tests of all libraries, but not of one.
    fn selector(&self) -> Vec<&str> {
        match self.is_library() {
            true => vec!["--lib"],
            false => vec![if self.is_a("bin") { "--bin" } else { "--test" }, &self.target.name],
        }
    }
}

/// The files that a build has made.
#[derive(Debug, Default)]
pub(super) struct Built {
    /// Each test program, by the source file of its root.
    pub(super) files: BTreeMap<PathBuf, PathBuf>,
    /// The directory of `overlayd` and the other programs, if they were built.
    pub(super) directory: Option<PathBuf>,
}

/// The part of one of cargo's messages that names a built program.
#[derive(Deserialize)]
struct Artifact {
    executable: PathBuf,
    target: Target,
    profile: Profile,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Built {
    /// Builds every program, test, example and benchmark.
    pub(super) fn everything() -> Result<Built> {
        let mut built = Built::default();
        built.add(&["build", "--all-targets"])?;
        Ok(built)
    }

    /// Builds these test programs, and the product if one of them makes clusters.
    pub(super) fn only(programs: &[&Program]) -> Result<Built> {
        let mut built = Built::default();
        let (integration, unit): (Vec<&Program>, Vec<&Program>) = programs.iter().partition(|one| one.is_a("test"));
        let mut words = vec!["build"];
        words.extend(integration.iter().flat_map(|one| one.selector()));
        if programs.iter().any(|one| one.kind() == Kind::Cluster) {
            // Without a test target, cargo would leave out the features that tests ask for.
            words.extend(if integration.is_empty() { &["--bins", "--test", "harness"][..] } else { &["--bins"] });
        }
        if words.len() > 1 {
            built.add(&words)?;
        }
        if !unit.is_empty() {
            let mut selectors: Vec<_> = unit.iter().map(|one| one.selector()).collect();
            selectors.sort();
            selectors.dedup();
            built.add(&[vec!["test", "--no-run"], selectors.concat()].concat())?;
        }
        Ok(built)
    }

    /// The file of a test program.
    pub(super) fn file(&self, program: &Program) -> Result<&Path> {
        let file = self.files.get(&program.target.src_path);
        Ok(file.with_context(|| format!("cargo did not build {}", program.name()))?)
    }

    fn add(&mut self, words: &[&str]) -> Result<()> {
        let mut command = cargo();
        command.args(words).args(["--quiet", "--workspace", "--message-format=json-render-diagnostics"]);
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("cargo could not be started")?;
        for line in BufReader::new(child.stdout.take().context("cargo has no output")?).lines() {
            let Ok(artifact) = serde_json::from_str::<Artifact>(&line?) else { continue };
            if artifact.profile.test {
                self.files.insert(artifact.target.src_path, artifact.executable);
            } else if artifact.target.name == "overlayd" {
                self.directory = artifact.executable.parent().map(Path::to_owned);
            }
        }
        let status = child.wait()?;
        ensure!(status.success(), "the tests do not compile ({status}); the compiler's messages are above");
        Ok(())
    }
}
