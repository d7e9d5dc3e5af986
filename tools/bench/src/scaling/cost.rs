//! The processor time of a daemon, thread by thread.

use anyhow::{Context as _, Result};

/// Nanoseconds of processor time so far.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct CpuTime {
    /// Of every thread.
    pub(super) all: f64,
    /// Of those that carry packets.
    pub(super) workers: f64,
}

impl CpuTime {
    /// The processor time of a process.
    pub(super) fn of(pid: i32) -> Result<CpuTime> {
        let mut cpu_time = CpuTime::default();
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let thread = thread?.path();
            // A thread that has just exited is skipped, as it will be in every later sample.
            let Ok(times) = std::fs::read_to_string(thread.join("schedstat")) else { continue };
            let name = std::fs::read_to_string(thread.join("comm")).unwrap_or_default();
            let time: f64 = times.split(' ').next().context("the kernel reports no processor time")?.parse()?;
            cpu_time.all += time;
            if name.starts_with("worker-") {
                cpu_time.workers += time;
            }
        }
        Ok(cpu_time)
    }
}

impl std::ops::Add for CpuTime {
    type Output = CpuTime;

    fn add(self, other: CpuTime) -> CpuTime {
        CpuTime { all: self.all + other.all, workers: self.workers + other.workers }
    }
}

/// The difference, divided by the number of packets.
pub(super) fn per_packet(before: CpuTime, after: CpuTime, packets: u64) -> CpuTime {
    let packets = packets as f64;
    CpuTime { all: (after.all - before.all) / packets, workers: (after.workers - before.workers) / packets }
}

#[cfg(test)]
mod tests {
    use overlay_netns_harness::timing::MAX_WAIT;
    use overlay_netns_harness::wait_for;

    use super::*;

    #[test]
    fn work_of_a_process_is_seen_and_divided() {
        // This process will not do: its sum falls whenever the thread of another test ends.
        let mut busy = std::process::Command::new("sh").args(["-c", "while :; do :; done"]).spawn().expect("a shell");
        let used = || CpuTime::of(busy.id().cast_signed()).expect("its threads");
        let before = used();
        let grown = wait_for("its processor time to grow", MAX_WAIT, || (used().all > before.all).then_some(()));
        busy.kill().expect("our own child");
        busy.wait().expect("its end");
        grown.unwrap();
        let double = CpuTime { all: 10.0, workers: 4.0 };
        assert_eq!(per_packet(CpuTime::default(), double, 2), CpuTime { all: 5.0, workers: 2.0 });
    }
}
