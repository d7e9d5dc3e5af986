//! The test programs of the workspace: built once, and run one, or two, at a time.
//!
//! Every program is built by one `cargo build` over the whole workspace, so that each dependency is compiled with one set of
//! features; a `cargo test -p` for each part would compile most of them again.

use anyhow::{Context as _, Result, bail};
use overlay_netns_harness::workspace;
use serde::Deserialize;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

/// The directory of the package whose tests make clusters.
const SYSTEM: &str = "tests";
/// System tests that check times and rates against a limit, or need both processors, and so must run alone.
const ALONE: [&str; 12] = [
    "containers_figures",
    "crash",
    "edge",
    "harness",
    "interop_wireguard",
    "kubernetes",
    "limits",
    "membership_figures",
    "services_figures",
    "slow_peers",
    "startup",
    "streams",
];
/// Those among them that wait nearly all the time, and so run beside each other.
const QUIET: [&str; 2] = ["edge", "interop_wireguard"];
/// System tests that take longest begin first, so that no lane waits long for the other.
const SLOWEST: [&str; 12] = [
    "docker",
    LAB,
    "podman",
    "discovery",
    "interop_kernel",
    "fast_path",
    "offloads",
    "cluster_policy",
    "endpoints",
    "containerd",
    "host_policy",
    "mtu",
];
/// The program whose own tests install packages and start whole hosts: they wait most of the time, as system tests do.
const LAB: &str = "overlay-lab";
/// Packages whose tests only compute and never wait for anything, so that they can run in the idle time of the system tests.
const PATIENT: [&str; 5] = ["dataplane", "fuzz", "routing", "services", "wire"];
/// System tests that run a second time with every flow in the kernel from its first answer on, each with a filter on its tests.
const IN_KERNEL: [(&str, &str); 4] = [("hostile", ""), ("policy", ""), ("connectivity", ""), ("mtu", "ipip_over_1400")];
/// System tests that run at once: most of their time they wait for a daemon.
const LANES: usize = 2;

/// What was built.
pub(crate) struct Built {
    programs: Vec<Program>,
    /// Where `overlayd`, `overlayctl` and the plugins lie.
    directory: PathBuf,
}

#[derive(Debug, Clone)]
struct Program {
    /// The directory of its package.
    home: PathBuf,
    /// As cargo calls it: that of a library or program with unit tests, or of a file under `tests`.
    name: String,
    path: PathBuf,
    /// For a second run with every flow in the kernel: which of its tests.
    in_kernel: Option<&'static str>,
}

impl Program {
    fn is_system(&self) -> bool {
        self.home.ends_with(SYSTEM)
    }

    fn is_patient(&self) -> bool {
        PATIENT.iter().any(|package| self.home.ends_with(package))
    }

    fn runs_alone(&self) -> bool {
        ALONE.contains(&self.name.as_str())
    }
}

/// What one program did.
pub(crate) struct TestRun {
    /// The directory of its package and its own name, as `tests/join`.
    pub(crate) name: String,
    /// What it printed, both streams.
    pub(crate) output: String,
    /// Whether it ended with success.
    pub(crate) succeeded: bool,
    /// How long it ran.
    pub(crate) took: Duration,
}

/// One line of cargo's messages, of which only this is of interest.
#[derive(Deserialize)]
struct Message {
    reason: String,
    #[serde(default)]
    manifest_path: PathBuf,
    executable: Option<PathBuf>,
    target: Option<Target>,
    profile: Option<Profile>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Builds every program and every test of the workspace.
pub(crate) fn build() -> Result<Built> {
    let mut child = cargo()
        .args(["build", "--quiet", "--workspace", "--bins", "--tests", "--message-format=json-render-diagnostics"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cargo could not be started")?;
    let mut programs = Vec::new();
    let mut directory = None;
    for line in BufReader::new(child.stdout.take().context("cargo has no output")?).lines() {
        let Ok(message) = serde_json::from_str::<Message>(&line?) else { continue };
        if let ("compiler-artifact", Some(path), Some(target)) =
            (message.reason.as_str(), message.executable, message.target)
        {
            if message.profile.is_some_and(|profile| profile.test) {
                let home = message.manifest_path.parent().context("a manifest lies in no directory")?.to_owned();
                programs.push(Program { home, name: target.name, path, in_kernel: None });
            } else if target.name == "overlayd" {
                directory = path.parent().map(Path::to_owned);
            }
        }
    }
    let status = child.wait()?;
    if !status.success() {
        bail!("the tests do not compile ({status}); the compiler's messages are above");
    }
    let directory = directory.context("cargo built no overlayd")?;
    Ok(Built { programs, directory })
}

impl Built {
    /// Runs the tests that make no clusters but use sockets or the clock, each program by itself with its own threads.
    pub(crate) fn unit(&self, report: impl FnMut(TestRun)) -> Result<()> {
        let is_unit = |program: &&Program| !program.is_system() && !program.is_patient() && program.name != LAB;
        self.in_lanes(self.programs.iter().filter(is_unit).cloned().collect(), 1, report)
    }

    /// Runs the tests that only compute, while a processor has nothing else to do.
    pub(crate) fn computing(&self, report: impl FnMut(TestRun)) -> Result<()> {
        self.in_lanes(self.programs.iter().filter(|program| program.is_patient()).cloned().collect(), 1, report)
    }

    /// Runs the tests that make clusters and mostly wait, two programs at a time.
    pub(crate) fn system(&self, report: impl FnMut(TestRun)) -> Result<()> {
        let mut shared: Vec<_> = self.with_clusters().filter(|program| !program.runs_alone()).cloned().collect();
        shared.sort_by_key(|program| SLOWEST.iter().position(|name| *name == program.name).unwrap_or(SLOWEST.len()));
        let again = |(name, filter): (&str, &'static str)| {
            let program = self.with_clusters().find(|program| program.name == name).context(name.to_owned())?;
            Ok(Program { in_kernel: Some(filter), ..program.clone() })
        };
        shared.extend(IN_KERNEL.map(again).into_iter().collect::<Result<Vec<_>>>()?);
        self.in_lanes(shared, LANES, report)
    }

    /// Runs the tests that make clusters and measure: the quiet ones together, and then the others one by one.
    pub(crate) fn measuring(&self, mut report: impl FnMut(TestRun)) -> Result<()> {
        let all = self.with_clusters().filter(|program| program.runs_alone()).cloned();
        let (quiet, busy) = all.partition(|program| QUIET.contains(&program.name.as_str()));
        self.in_lanes(quiet, QUIET.len(), &mut report)?;
        self.in_lanes(busy, 1, report)
    }

    fn with_clusters(&self) -> impl Iterator<Item = &Program> {
        self.programs.iter().filter(|program| program.is_system() || program.name == LAB)
    }

    fn in_lanes(&self, programs: Vec<Program>, lanes: usize, mut report: impl FnMut(TestRun)) -> Result<()> {
        let waiting = Mutex::new(programs.into_iter());
        let (ended, results) = mpsc::channel();
        std::thread::scope(|scope| {
            for _ in 0..lanes {
                let ended = ended.clone();
                let next = || waiting.lock().ok().and_then(|mut waiting| waiting.next());
                scope.spawn(move || {
                    while let Some(program) = next() {
                        if ended.send(self.run(&program)).is_err() {
                            return;
                        }
                    }
                });
            }
            drop(ended);
            for result in results {
                report(result?);
            }
            Ok(())
        })
    }

    fn run(&self, program: &Program) -> Result<TestRun> {
        let start = Instant::now();
        // Use a file, because a process left behind by a broken test would keep a pipe open forever.
        let mut output = tempfile::tempfile()?;
        let mut command = if program.is_patient() { when_idle(&program.path) } else { Command::new(&program.path) };
        // As `cargo test` does it.
        command.current_dir(&program.home).env("CARGO_MANIFEST_DIR", &program.home);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
        if program.is_system() {
            // What was built above; else each of them would ask cargo again.
            command.env("OVERLAY_BIN_DIR", &self.directory).arg("--test-threads=1");
        }
        if let Some(filter) = program.in_kernel {
            command.env("OVERLAY_FAST_PATH_AFTER", "0").arg(filter);
        }
        let status = command.status().with_context(|| format!("{} could not be started", program.path.display()))?;
        let mut text = Vec::new();
        output.rewind()?;
        output.read_to_end(&mut text)?;
        let package = program.home.file_name().unwrap_or_default();
        Ok(TestRun {
            name: format!(
                "{}/{}{}",
                package.to_string_lossy(),
                program.name,
                program.in_kernel.map_or("", |_| " in the kernel")
            ),
            output: String::from_utf8_lossy(&text).into_owned(),
            succeeded: status.success(),
            took: start.elapsed(),
        })
    }
}

/// A program that runs only while a processor has nothing else to do.
pub(crate) fn when_idle(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("chrt");
    command.args(["--idle", "0"]).arg(program);
    command
}

/// Cargo, in the workspace.
pub(crate) fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(workspace());
    command
}
