//! One run of a test program or of a check: its command, its log and the time that it takes.

use anyhow::{Context as _, Result};
use overlay_lab::packages::is_root;
use overlay_netns_harness::timing::{CROWD, PHASE, QUIET};
use overlay_netns_harness::{ProcessorShare, rootless, workspace};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::programs::{Built, Kind, Program, SYSTEM};
use super::report::{self, Outcome, Verdict};
use super::times::{Cost, UNKNOWN};
use super::usage::{self, Processes};

/// A job that prints nothing for this long hangs, and is ended so that its output is shown.
const HUNG_AFTER: Duration = Duration::from_secs(40 * 60);
/// The nice value in the quiet phase. It keeps a test ahead of whatever else the machine does.
const QUIET_NICENESS: &str = "-10";
/// The processors that a typical cluster test keeps busy.
const ORDINARY_LOAD: f64 = 0.25;
/// `CAP_NET_ADMIN`, `CAP_NET_RAW`, `CAP_SYS_ADMIN` and `CAP_BPF`, by their numbers in `linux/capability.h`.
const LAB_CAPABILITIES: [libc::c_ulong; 4] = [12, 13, 21, 39];

/// The claim that a job has on the processors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    /// It runs only while a processor has nothing else to do.
    Idle,
    /// It runs in the crowd.
    Normal,
    /// It runs in the quiet phase.
    Quiet,
}

impl Priority {
    /// The weight of a job that keeps this many processors busy on average. The heaviest jobs are also the longest, so an
    /// equal share would make the whole run wait for them.
    fn weight(self, load: f64) -> f64 {
        match self {
            Priority::Idle => 0.01,
            Priority::Normal => (load / ORDINARY_LOAD).clamp(1.0, 3.0),
            Priority::Quiet => 20.0,
        }
    }
}

/// The circumstances in which a test runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    /// As under plain `cargo test`.
    Plain,
    /// With the lab's rights and programs.
    Lab,
    /// The same, and every flow goes to the kernel at its first answer.
    Kernel,
}

impl Setting {
    /// The name of a test in this setting, as `--list` and the journal have it.
    pub(super) fn full_name(self, program: &Program, test: &str) -> String {
        program.full_name(test) + if self == Setting::Kernel { " in the kernel" } else { "" }
    }
}

/// Tests of one program that run in one process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tests {
    pub(super) program: Program,
    /// Their whole names, as the program lists them.
    pub(super) names: Vec<String>,
    pub(super) setting: Setting,
    /// Whether this is a single test that shares nothing with the others of its program.
    pub(super) is_apart: bool,
}

impl Tests {
    /// The name in reports and in the record of times. It leaves out the setting that is usual for the program.
    pub(super) fn name(&self) -> String {
        if let ([test], true) = (self.names.as_slice(), self.is_apart) {
            return self.full_name(test);
        }
        let is_cluster = self.program.kind() == Kind::Cluster;
        let setting = match self.setting {
            Setting::Plain if is_cluster => " without the lab",
            Setting::Lab if !is_cluster => " in the lab",
            Setting::Kernel => " in the kernel",
            Setting::Plain | Setting::Lab => "",
        };
        self.program.name() + setting
    }

    pub(super) fn full_name(&self, test: &str) -> String {
        self.setting.full_name(&self.program, test)
    }

    pub(super) fn full_names(&self) -> Vec<String> {
        self.names.iter().map(|test| self.full_name(test)).collect()
    }
}

/// A command that the suite runs.
#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) name: String,
    pub(super) priority: Priority,
    /// The tests that it runs. A check has none, and is judged by its exit code.
    pub(super) tests: Option<Tests>,
    /// The time that it is expected to take.
    pub(super) expected: Cost,
    words: Vec<OsString>,
    pub(super) variables: Vec<Variable>,
}

/// An environment variable with its value.
pub(super) type Variable = (&'static str, OsString);

impl Job {
    /// A check that runs this command in the workspace.
    pub(super) fn check(name: &str, words: Vec<OsString>, priority: Priority) -> Job {
        let variables = vec![("RUSTDOCFLAGS", "-D warnings".into())];
        Job { name: name.to_owned(), priority, tests: None, expected: UNKNOWN, words, variables }
    }

    /// A run of these tests.
    pub(super) fn tests(tests: Tests, built: &Built, priority: Priority) -> Result<Job> {
        let program = &tests.program;
        let mut words = vec![built.file(program)?.into()];
        words.extend(report::OPTIONS.map(OsString::from));
        let is_quiet = priority == Priority::Quiet;
        if is_quiet || program.kind() == Kind::Computing || program.krate() == SYSTEM {
            words.push("--test-threads=1".into());
        }
        if tests.setting != Setting::Plain {
            words.push("--ignored".into());
        }
        words.push("--exact".into());
        words.extend(tests.names.iter().map(OsString::from));
        let phase = if is_quiet { QUIET } else { CROWD };
        let mut variables = vec![("CARGO_MANIFEST_DIR", program.home.clone().into()), (PHASE, phase.into())];
        variables.push((report::ALLOW_UNSTABLE, "1".into()));
        // Otherwise each program would ask cargo for the product again.
        variables.extend(built.directory.clone().map(|directory| ("OVERLAY_BIN_DIR", directory.into())));
        variables.extend((tests.setting == Setting::Kernel).then(|| ("OVERLAY_FAST_PATH_AFTER", "0".into())));
        Ok(Job { name: tests.name(), priority, tests: Some(tests), expected: UNKNOWN, words, variables })
    }

    /// Starts the job with its log in `logs`. The number keeps its log apart from those of other runs of the same program.
    pub(super) fn start(self, logs: &Path, number: usize) -> Result<Running> {
        // `Suite::new` has said why, if there can be none.
        let share = ProcessorShare::new(self.priority.weight(self.expected.load())).ok();
        let wrapper: &[&str] = match self.priority {
            Priority::Idle => &["chrt", "--idle", "0"],
            Priority::Quiet if is_root() && !rootless::is_inside() => &["nice", "-n", QUIET_NICENESS],
            Priority::Quiet | Priority::Normal => &[],
        };
        let wrappers = share.iter().flat_map(ProcessorShare::wrapper).chain(wrapper.iter().map(OsString::from));
        let words: Vec<OsString> = wrappers.chain(self.words.iter().cloned()).collect();
        let log = logs.join(format!("{}.{number}.log", self.name.replace("::", "-").replace(['/', ' '], "-")));
        // A file, because a process that a broken test leaves behind would keep a pipe open forever.
        let raw = log.with_extension("raw");
        let file = File::create(&raw).with_context(|| format!("making {}", raw.display()))?;
        let printed = BufReader::new(File::open(&raw)?);
        fs::remove_file(raw)?;
        let log = File::create(&log).with_context(|| format!("making {}", log.display()))?;

        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).envs(self.variables.iter().cloned());
        command.current_dir(self.tests.as_ref().map_or(workspace(), |tests| &tests.program.home));
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        if self.tests.as_ref().is_some_and(|tests| tests.setting == Setting::Plain) {
            withhold_capabilities(&mut command);
        }
        end_with_this_process(&mut command);
        let child = command.spawn().with_context(|| format!("{} could not be started", words[0].display()))?;
        Ok(Running {
            job: self,
            child,
            _share: share,
            printed,
            line: Vec::new(),
            last_printed: Instant::now(),
            log,
            outcomes: Vec::new(),
            other_output: String::new(),
            start: Instant::now(),
            seen: Duration::ZERO,
            used: Duration::ZERO,
            attributed: Duration::ZERO,
        })
    }
}

/// Keeps a job from running on after the suite was killed. `--resume` then finds its labs abandoned, and removes them.
fn end_with_this_process(command: &mut Command) {
    // SAFETY: the closure only makes a system call without pointers.
    unsafe {
        command.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }
}

/// Makes a test that needs rights but lacks `#[ignore]` fail for root as it would for other users.
fn withhold_capabilities(command: &mut Command) {
    // SAFETY: the closure only makes system calls without pointers. They fail for a user who has nothing to give up.
    unsafe {
        command.pre_exec(|| {
            for capability in LAB_CAPABILITIES {
                libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0);
            }
            Ok(())
        });
    }
}

#[derive(Debug)]
pub(super) struct Running {
    pub(super) job: Job,
    child: Child,
    _share: Option<ProcessorShare>,
    /// Both of its streams.
    printed: BufReader<File>,
    /// The part of a line that has been read so far.
    line: Vec<u8>,
    last_printed: Instant,
    /// The same output as text for a reader.
    log: File,
    outcomes: Vec<Outcome>,
    other_output: String,
    start: Instant,
    /// The processor time of its processes at the last sample.
    seen: Duration,
    /// The sum of all increases of `seen`. The kernel forgets the time of processes that end with their pid namespace, as those of
    /// engines and of Kubernetes do, so the figure at the job's end is too low.
    used: Duration,
    /// The part of `used` that belongs to the tests that have ended.
    attributed: Duration,
}

#[derive(Debug)]
pub(super) struct Finished {
    pub(super) job: Job,
    pub(super) outcomes: Vec<Outcome>,
    /// The output that belongs to no test's outcome, such as that of child processes.
    pub(super) other_output: String,
    pub(super) has_succeeded: bool,
    pub(super) cost: Cost,
}

impl Finished {
    /// Whether the program has failed although none of its tests has.
    pub(super) fn has_failed_outside_tests(&self) -> bool {
        !self.has_succeeded && self.outcomes.iter().all(|outcome| outcome.verdict != Verdict::Failed)
    }
}

/// News from the jobs.
#[derive(Debug)]
pub(super) enum Progress<'a> {
    /// One of these tests has ended. Its processor time is that of its job since the test before.
    Test(&'a Tests, &'a Outcome, Cost),
    Job(&'a Finished),
}

impl Running {
    /// Takes a sample, and returns the processor time that the job has used since the last.
    pub(super) fn sample(&mut self, processes: &Processes) -> Duration {
        let now = processes.time_below(self.child.id());
        let more = now.saturating_sub(std::mem::replace(&mut self.seen, now));
        self.used += more;
        more
    }

    /// Reports each test that has ended since the last call, and returns the result if the job has ended too.
    pub(super) fn poll(&mut self, report: &mut dyn FnMut(Progress<'_>) -> Result<()>) -> Result<Option<Finished>> {
        // A job in the background may wait for a processor as long as it takes.
        if self.job.priority != Priority::Idle && self.last_printed.elapsed() > HUNG_AFTER {
            self.child.kill()?;
        }
        // Only this thread waits for children now, so the difference belongs to this one.
        let before = usage::of_children();
        let status = self.child.try_wait()?;
        if status.is_some() {
            self.used = self.used.max(usage::of_children() - before);
        }
        self.read(report)?;

        let Some(status) = status else { return Ok(None) };
        let cost = Cost::new(self.start.elapsed(), self.used);
        let mut rest = String::from_utf8_lossy(&self.line).into_owned();
        if status.code().is_none() {
            rest += &format!("\nended by {status} after {:.0} s\n", cost.wall_s);
        }
        self.log.write_all(rest.as_bytes())?;
        Ok(Some(Finished {
            job: self.job.clone(),
            outcomes: std::mem::take(&mut self.outcomes),
            other_output: std::mem::take(&mut self.other_output) + &rest,
            has_succeeded: status.success(),
            cost,
        }))
    }

    fn read(&mut self, report: &mut dyn FnMut(Progress<'_>) -> Result<()>) -> Result<()> {
        while self.printed.read_until(b'\n', &mut self.line)? > 0 && self.line.ends_with(b"\n") {
            let (text, outcome) = report::parse_line(&String::from_utf8_lossy(&std::mem::take(&mut self.line)));
            self.last_printed = Instant::now();
            self.log.write_all(text.as_bytes())?;

            let (Some(outcome), Some(tests)) = (outcome, &self.job.tests) else {
                self.other_output += &text;
                continue;
            };
            let processor = self.used - std::mem::replace(&mut self.attributed, self.used);
            report(Progress::Test(tests, &outcome, Cost::in_seconds(outcome.wall_s, processor.as_secs_f64())))?;
            self.outcomes.push(outcome);
        }
        Ok(())
    }
}
