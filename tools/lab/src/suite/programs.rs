//! The test programs of the workspace, and how they are built.
//!
//! Every build selects the whole workspace and a test target. Cargo then gives each dependency the same features, so a build of
//! a few programs reuses everything that a build of all has compiled. `cargo test -p` would compile most dependencies again.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::{Binaries, cargo, workspace};
use overlay_packaging::binaries::LAB_PROGRAMS;
use overlay_packaging::progress;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::checks::{Crate, Target};

/// The directory of the crate whose tests make clusters.
pub(super) const SYSTEM: &str = "tests";
/// The crate whose own tests install packages and boot whole hosts, and the area that they belong to.
const LAB: [&str; 2] = ["lab", "bench"];
const AREA_OF_LAB: &str = "packages";
/// The wrapper that keeps the compiler from optimising tests.
const COMPILER_WRAPPER: &str = ".cargo/rustc-for-tests";
/// Cargo's option for all runs but the tour, which shares the demonstration's build.
const OPTIMISED: &str = "--profile=test";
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

/// Tests that share a process. The system tests of an area are linked together, but each of its modules runs by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Program {
    /// The directory of its crate.
    pub(super) home: PathBuf,
    pub(super) target: Target,
    /// Its module in an area of the system tests.
    pub(super) module: Option<String>,
}

impl Program {
    /// All test programs of these crates.
    pub(super) fn all(crates: &[Crate]) -> Result<Vec<Program>> {
        let mut programs = Vec::new();
        for krate in crates {
            for target in krate.targets.iter().filter(|target| target.test) {
                let whole = Program { home: krate.directory().to_owned(), target: target.clone(), module: None };
                if krate.name() == SYSTEM && whole.is_a("test") {
                    let modules = modules_of_area(&target.src_path)?;
                    programs
                        .extend(modules.into_iter().map(|module| Program { module: Some(module), ..whole.clone() }));
                } else {
                    programs.push(whole);
                }
            }
        }
        Ok(programs)
    }

    /// Its area. The unit tests of the product have none.
    pub(super) fn area(&self) -> Option<&str> {
        match &self.module {
            Some(_) => Some(&self.target.name),
            None => LAB.contains(&self.krate()).then_some(AREA_OF_LAB),
        }
    }

    /// The name of one of its tests without the module, or `None` for a test of another module.
    pub(super) fn own_test<'a>(&self, test: &'a str) -> Option<&'a str> {
        match &self.module {
            Some(module) => test.strip_prefix(module)?.strip_prefix("::"),
            None => Some(test),
        }
    }

    /// The start that the full names of all its tests share.
    pub(super) fn full_name_start(&self) -> String {
        self.module.clone().unwrap_or_else(|| self.name()) + "::"
    }

    /// The full name of one of its tests, as the command line and the table of sizes write it.
    pub(super) fn full_name(&self, test: &str) -> String {
        if self.module.is_some() { test.to_owned() } else { self.full_name_start() + test }
    }

    /// The name of its crate's directory.
    pub(super) fn krate(&self) -> &str {
        self.home.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    /// Its name in reports, such as `tests/join` or `daemon/lib`.
    pub(super) fn name(&self) -> String {
        let own = self.module.as_ref().unwrap_or(&self.target.name);
        format!("{}/{}", self.krate(), if self.is_library() { "lib" } else { own })
    }

    pub(super) fn kind(&self) -> Kind {
        if COMPUTING.iter().any(|name| *name == self.krate() || *name == self.name()) {
            Kind::Computing
        } else if self.area().is_some() {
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

/// The programs that tests run.
pub(super) fn product() -> Vec<&'static str> {
    LAB_PROGRAMS.into_iter().chain(["overlay-kubernetes"]).collect()
}

/// The modules that the root of an area declares. It may hold nothing else, or its tests would never run.
fn modules_of_area(root: &Path) -> Result<Vec<String>> {
    let source = std::fs::read_to_string(root).with_context(|| format!("reading {}", root.display()))?;
    let items = source.lines().filter(|line| !line.is_empty() && !line.starts_with("//") && !line.starts_with("#!"));
    let modules = items.map(|line| Some(line.strip_prefix("mod ")?.strip_suffix(';')?.to_owned()));
    modules.collect::<Option<_>>().with_context(|| {
        format!("{} has more than `mod NAME;` lines\nnext: put its tests into a module of an area", root.display())
    })
}

/// The files that a build has made.
#[derive(Debug, Default)]
pub(super) struct Built {
    /// Each test program, by the source file of its root.
    pub(super) files: BTreeMap<PathBuf, PathBuf>,
    /// The directory of `overlayd` and the other programs, if the tests need them.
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
        built.add(&["build", OPTIMISED, "--all-targets"])?;
        Ok(built)
    }

    /// Builds every test, and the programs that the tour runs.
    pub(super) fn tour() -> Result<Built> {
        let mut words = vec!["build", "--tests"];
        words.extend(LAB_PROGRAMS.into_iter().flat_map(|program| ["--bin", program]));

        let mut built = Built::default();
        built.add(&words)?;
        Ok(built)
    }

    /// Builds these test programs, and the product if one of them makes clusters and there are no ready programs.
    pub(super) fn only(programs: &[&Program]) -> Result<Built> {
        let mut built = Built::default();
        let (integration, unit): (Vec<&Program>, Vec<&Program>) = programs.iter().partition(|one| one.is_a("test"));
        let mut words = vec!["build", OPTIMISED];
        words.extend(integration.iter().flat_map(|one| one.selector()));
        if Binaries::ready().is_none() && programs.iter().any(|one| one.kind() == Kind::Cluster) {
            // Without a test target, cargo would leave out the features that tests ask for.
            words.extend(if integration.is_empty() { &["--bins", "--test", AREA_OF_LAB][..] } else { &["--bins"] });
        }
        if words.len() > 2 {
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

    /// Has the tests run other programs than those that were built with them.
    pub(super) fn use_product(&mut self, binaries: &Binaries) -> Result<()> {
        // Each test runs in the directory of its crate.
        let daemon = std::path::absolute(binaries.path("overlayd"))?;
        ensure!(
            daemon.is_file(),
            "{} does not exist\nnext: point OVERLAY_BIN_DIR at a directory with the programs, or unset it",
            daemon.display()
        );
        self.directory = daemon.parent().map(Path::to_owned);
        Ok(())
    }

    /// The file of a test program.
    pub(super) fn file(&self, program: &Program) -> Result<&Path> {
        let file = self.files.get(&program.target.src_path);
        Ok(file.with_context(|| format!("cargo did not build {}", program.name()))?)
    }

    fn add(&mut self, words: &[&str]) -> Result<()> {
        let mut command = cargo();
        command.args(words).args(["--workspace", "--message-format=json-render-diagnostics"]);
        if std::env::var_os("RUSTC_WRAPPER").is_none() {
            command.env("RUSTC_WRAPPER", workspace().join(COMPILER_WRAPPER));
        }

        let status = progress::run(&mut command, |line| {
            let Ok(artifact) = serde_json::from_str::<Artifact>(line) else { return };
            if artifact.profile.test {
                self.files.insert(artifact.target.src_path, artifact.executable);
            } else if artifact.target.name == "overlayd" {
                self.directory = artifact.executable.parent().map(Path::to_owned);
            }
        })?;
        ensure!(status.success(), "the tests do not compile ({status}); the compiler's messages are above");
        Ok(())
    }
}
