//! The processor time of a daemon, thread by thread.

use anyhow::{Context as _, Result};

/// Nanoseconds of processor time so far.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Spent {
    /// Of every thread.
    pub(super) all: f64,
    /// Of those that carry packets.
    pub(super) workers: f64,
}

impl Spent {
    /// What a process has used.
    pub(super) fn by(pid: i32) -> Result<Spent> {
        let mut spent = Spent::default();
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let thread = thread?.path();
            // One that ended meanwhile counts no more, as in every later look.
            let Ok(times) = std::fs::read_to_string(thread.join("schedstat")) else { continue };
            let name = std::fs::read_to_string(thread.join("comm")).unwrap_or_default();
            let time: f64 = times.split(' ').next().context("the kernel reports no processor time")?.parse()?;
            spent.all += time;
            if name.starts_with("worker-") {
                spent.workers += time;
            }
        }
        Ok(spent)
    }
}

impl std::ops::Add for Spent {
    type Output = Spent;

    fn add(self, other: Spent) -> Spent {
        Spent { all: self.all + other.all, workers: self.workers + other.workers }
    }
}

/// The difference, for so many packets.
pub(super) fn per_packet(before: Spent, after: Spent, packets: u64) -> Spent {
    let packets = packets as f64;
    Spent { all: (after.all - before.all) / packets, workers: (after.workers - before.workers) / packets }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_of_this_process_is_seen_and_divided() {
        let pid = std::process::id().cast_signed();
        let before = Spent::by(pid).expect("own threads");
        let start = std::time::Instant::now();
        while start.elapsed().as_millis() < 20 {
            std::hint::black_box(start.elapsed());
        }
        let after = Spent::by(pid).expect("own threads");
        assert!(after.all > before.all);
        let double = Spent { all: 10.0, workers: 4.0 };
        assert_eq!(per_packet(Spent::default(), double, 2), Spent { all: 5.0, workers: 2.0 });
    }
}
