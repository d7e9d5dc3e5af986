//! The processor time of the daemon and its `nft` runs for one more container, on a full host and on an almost empty one.

use anyhow::{Result, ensure};
use overlay_netns_harness::netns::View;
use std::fs::File;
use std::io::Read as _;
use std::os::fd::FromRawFd as _;
use std::time::Duration;

use super::{Bound, Figure, Run, wide};
use crate::Overlay;

/// How long the work that follows a change may take.
const AFTERMATH: Duration = Duration::from_millis(1200);
/// The containers carry this many different labels.
const ROLES: u64 = 100;

/// The destination of the rule with this number.
type Destination = fn(u64) -> String;

/// A host with containers, and the namespace of one more.
struct Host {
    overlay: Overlay,
    newcomer: View,
}

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let (containers, rules) = (run.count(250, 20), run.count(600, 40));
    let hosts = [Host::fill("fewctr", run, 10)?, Host::fill("manyctr", run, containers)?];
    // The kernel holds only rules that can concern the host, and changing those takes another run of `nft`.
    let kinds: [(&str, Destination, Bound); 2] = [
        ("rules between containers", |n| format!("role=r{}", n / 7 % ROLES), Bound::AtMost(1.5)),
        ("rules to any", |_| "any".to_owned(), Bound::None),
    ];
    let mut figures = Vec::new();
    for (kind, to, bound) in kinds {
        hosts.iter().zip([1, rules]).try_for_each(|(host, rules)| host.apply(rules, to))?;
        let mut costs = [Vec::new(), Vec::new()];
        for _ in 0..run.count(16, 2) {
            hosts.iter().zip(&mut costs).try_for_each(|(host, costs)| host.measure().map(|ms| costs.push(ms)))?;
        }
        let [few, many] = costs.map(|mut costs| middle_mean(&mut costs));
        figures.extend([
            Figure::new(format!("{kind}: beside 10 containers and one rule"), few, "ms", Bound::None),
            Figure::new(format!("{kind}: beside {containers} containers and {rules} rules"), many, "ms", Bound::None),
            Figure::rate(format!("{kind}: full host to almost empty one"), many / few, "times", bound),
        ]);
    }
    Ok(figures)
}

impl Host {
    fn fill(subject: &str, run: &Run, containers: u64) -> Result<Self> {
        let overlay = wide(subject, run)?;
        let host = Self { newcomer: overlay.lab.add_namespace("new")?, overlay };
        let lab = &host.overlay.lab;
        for number in 0..containers {
            host.attach(&format!("c{number}"), &lab.add_namespace(&format!("c{number}"))?, number)?;
        }
        Ok(host)
    }

    fn apply(&self, rules: u64, to: Destination) -> Result<()> {
        let rule = |n: u64| format!("allow tcp/{} from role=r{} to {}\n", 1000 + n, n % ROLES, to(n));
        let text = (0..rules).map(rule).collect::<String>() + "default members\n";
        std::fs::write(self.overlay.lab.host("h1")?.path("/run/overlay/rules"), text)?;
        self.overlay.lab.ctl_ok("h1", &["policy", "apply", "--local", "/run/overlay/rules"]).map(drop)
    }

    fn attach(&self, name: &str, view: &View, number: u64) -> Result<()> {
        let label = format!("role=r{}", number % ROLES);
        self.overlay
            .lab
            .ctl_ok("h1", &["endpoint", "add", name, "--netns", view.namespace(), "--label", &label])
            .map(drop)
    }

    fn measure(&self) -> Result<f64> {
        std::thread::sleep(AFTERMATH * 2);
        let clocks = start_clocks(self.overlay.lab.daemon_pid("h1")?)?;
        self.attach("new", &self.newcomer, 0)?;
        std::thread::sleep(AFTERMATH);
        let cost = clocks.iter().map(milliseconds).sum::<Result<f64>>()?;
        self.overlay.lab.ctl_ok("h1", &["endpoint", "rm", "new"]).map(|_| cost)
    }
}

/// Starts counting the processor time of each thread and of its future children. `/proc` has that of children only in steps of 10 ms.
fn start_clocks(process: impl std::fmt::Display) -> Result<Vec<File>> {
    // The first 64 bytes of `perf_event_attr` in perf_event_open(2), little-endian: a software event, the task clock, inherited.
    const TASK_CLOCK: [u64; 8] = [64 << 32 | 1, 1, 0, 0, 0, 2, 0, 0];
    let mut clocks = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{process}/task"))? {
        let thread: libc::pid_t = thread?.file_name().to_string_lossy().parse()?;
        // SAFETY: the kernel reads as many bytes as the array says that it has.
        let clock = unsafe { libc::syscall(libc::SYS_perf_event_open, TASK_CLOCK.as_ptr(), thread, -1, -1, 0_usize) };
        ensure!(clock >= 0, "perf_event_open: {}", std::io::Error::last_os_error());
        // SAFETY: the descriptor is new, and nothing else owns it.
        clocks.push(unsafe { File::from_raw_fd(clock.try_into()?) });
    }
    Ok(clocks)
}

fn milliseconds(mut clock: &File) -> Result<f64> {
    let mut nanoseconds = [0; 8];
    clock.read_exact(&mut nanoseconds)?;
    Ok(u64::from_ne_bytes(nanoseconds) as f64 / 1e6)
}

/// The mean of the middle half. It leaves out the rounds that the daemon's regular check of the host fell into.
fn middle_mean(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = &values[values.len() / 4..values.len() - values.len() / 4];
    middle.iter().sum::<f64>() / middle.len() as f64
}
