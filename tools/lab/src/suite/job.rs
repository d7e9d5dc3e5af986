//! One run of a test program or of a check: its command, its log and the time that it takes.

use anyhow::{Context as _, Result};
use overlay_lab::packages::is_root;
use overlay_netns_harness::timing::{CROWD, PHASE, QUIET};
use overlay_netns_harness::{ProcessorShare, rootless, workspace};
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::programs::{Built, Kind, Program, SYSTEM};
use super::times::Cost;
use super::usage::{self, Processes};

/// A job that prints nothing for this long hangs, and is ended so that its output is shown. Its whole time has no limit,
/// because on a new machine its tests may first compile older releases.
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

/// Tests of one program that run in one process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tests {
    pub(super) program: Program,
    /// Their whole names, as the program lists them.
    pub(super) names: Vec<String>,
    pub(super) setting: Setting,
}

impl Tests {
    /// The name in reports and in the record of times. It leaves out the setting that is usual for the program.
    pub(super) fn name(&self) -> String {
        let is_cluster = self.program.kind() == Kind::Cluster;
        let setting = match self.setting {
            Setting::Plain if is_cluster => " without the lab",
            Setting::Lab if !is_cluster => " in the lab",
            Setting::Kernel => " in the kernel",
            Setting::Plain | Setting::Lab => "",
        };
        self.program.name() + setting
    }
}

/// A command that the suite runs.
#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) name: String,
    pub(super) priority: Priority,
    /// The tests that it runs. A check has none, and is judged by its exit code.
    pub(super) tests: Option<Tests>,
    words: Vec<OsString>,
    variables: Vec<(&'static str, OsString)>,
}

impl Job {
    /// A check that runs this command in the workspace.
    pub(super) fn check(name: &str, words: Vec<OsString>, priority: Priority) -> Job {
        let variables = vec![("RUSTDOCFLAGS", "-D warnings".into())];
        Job { name: name.to_owned(), priority, tests: None, words, variables }
    }

    /// A run of these tests.
    pub(super) fn tests(tests: Tests, built: &Built, priority: Priority) -> Result<Job> {
        let program = &tests.program;
        // The output of tests that pass has the marks of `timing`.
        let mut words = vec![built.file(program)?.into(), "--show-output".into(), "--color=never".into()];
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
        // Otherwise each program would ask cargo for the product again.
        variables.extend(built.directory.clone().map(|directory| ("OVERLAY_BIN_DIR", directory.into())));
        variables.extend((tests.setting == Setting::Kernel).then(|| ("OVERLAY_FAST_PATH_AFTER", "0".into())));
        Ok(Job { name: tests.name(), priority, tests: Some(tests), words, variables })
    }

    /// Starts the job with its log in `logs`. The number keeps its log apart from those of other runs of the same program.
    pub(super) fn start(self, logs: &Path, number: usize, recorded: Cost) -> Result<Running> {
        // `Suite::new` has said why, if there can be none.
        let share = ProcessorShare::new(self.priority.weight(recorded.load())).ok();
        let wrapper: &[&str] = match self.priority {
            Priority::Idle => &["chrt", "--idle", "0"],
            Priority::Quiet if is_root() && !rootless::is_inside() => &["nice", "-n", QUIET_NICENESS],
            Priority::Quiet | Priority::Normal => &[],
        };
        let wrappers = share.iter().flat_map(ProcessorShare::wrapper).chain(wrapper.iter().map(OsString::from));
        let words: Vec<OsString> = wrappers.chain(self.words.iter().cloned()).collect();
        // A file, because a process that a broken test leaves behind would keep a pipe open forever.
        let log = logs.join(format!("{}.{number}.log", self.name.replace(['/', ' '], "-")));
        let file = File::create(&log).with_context(|| format!("making {}", log.display()))?;
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).envs(self.variables.iter().cloned());
        command.current_dir(self.tests.as_ref().map_or(workspace(), |tests| &tests.program.home));
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        if self.tests.as_ref().is_some_and(|tests| tests.setting == Setting::Plain) {
            withhold_capabilities(&mut command);
        }
        let child = command.spawn().with_context(|| format!("{} could not be started", words[0].display()))?;
        Ok(Running {
            job: self,
            child,
            _share: share,
            log,
            start: Instant::now(),
            seen: Duration::ZERO,
            used: Duration::ZERO,
        })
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
    log: PathBuf,
    start: Instant,
    /// The processor time of its processes at the last sample.
    seen: Duration,
    /// The sum of all increases of `seen`. The kernel forgets the time of processes that end with their pid namespace, as those of
    /// engines and of Kubernetes do, so the figure at the job's end is too low.
    used: Duration,
}

#[derive(Debug)]
pub(super) struct Finished {
    pub(super) job: Job,
    /// Both of its streams.
    pub(super) output: String,
    pub(super) has_succeeded: bool,
    pub(super) cost: Cost,
}

impl Running {
    /// Takes a sample, and returns the processor time that the job has used since the last.
    pub(super) fn sample(&mut self, processes: &Processes) -> Duration {
        let now = processes.time_below(self.child.id());
        let more = now.saturating_sub(std::mem::replace(&mut self.seen, now));
        self.used += more;
        more
    }

    /// The result, if the job has ended.
    pub(super) fn poll(&mut self) -> Result<Option<Finished>> {
        let silence = fs::metadata(&self.log)?.modified()?.elapsed().unwrap_or_default();
        // A job in the background may wait for a processor as long as it takes.
        if self.job.priority != Priority::Idle && silence.min(self.start.elapsed()) > HUNG_AFTER {
            self.child.kill()?;
        }
        // Only this thread waits for children now, so the difference belongs to this one.
        let before = usage::of_children();
        let Some(status) = self.child.try_wait()? else { return Ok(None) };
        let cost = Cost::new(self.start.elapsed(), self.used.max(usage::of_children() - before));
        let mut output = String::from_utf8_lossy(&fs::read(&self.log)?).into_owned();
        if status.code().is_none() {
            output += &format!("\nended by {status} after {:.0} s\n", cost.wall_s);
        }
        Ok(Some(Finished { job: self.job.clone(), output, has_succeeded: status.success(), cost }))
    }
}
