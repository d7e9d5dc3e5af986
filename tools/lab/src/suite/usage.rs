//! Processor time, as the kernel counts it in `/proc` (see proc(5)).

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// The unit of times in `/proc`: `USER_HZ` is 100 on every architecture that overlayd runs on.
const TICK: Duration = Duration::from_millis(10);

/// All processes of the machine at one moment.
#[derive(Debug, Default)]
pub(super) struct Processes {
    /// The time of each process, with that of the children it has waited for.
    times: BTreeMap<u32, Duration>,
    children: BTreeMap<u32, Vec<u32>>,
}

impl Processes {
    pub(super) fn now() -> Processes {
        let mut all = Processes::default();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            let text = fs::read(entry.path().join("stat")).unwrap_or_default();
            if let Some(stat) = Stat::parse(&String::from_utf8_lossy(&text)) {
                all.times.insert(id, stat.own + stat.children);
                all.children.entry(stat.parent).or_default().push(id);
            }
        }
        all
    }

    /// The time of a process and of all its descendants.
    pub(super) fn time_below(&self, id: u32) -> Duration {
        let children = self.children.get(&id).into_iter().flatten();
        self.times.get(&id).copied().unwrap_or_default() + children.map(|child| self.time_below(*child)).sum()
    }
}

/// The time of the children that this process has waited for.
pub(crate) fn of_children() -> Duration {
    Stat::parse(&fs::read_to_string("/proc/self/stat").unwrap_or_default()).map_or(Duration::ZERO, |stat| stat.children)
}

/// The time that the machine's processors have worked since it booted.
pub(super) fn of_machine() -> Duration {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    let fields: Vec<&str> = text.lines().next().unwrap_or_default().split_whitespace().collect();
    // User, nice, system, interrupts and soft interrupts.
    [1, 2, 3, 6, 7].into_iter().filter_map(|at| ticks(fields.get(at)?)).sum()
}

/// Fields of `/proc/PID/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    parent: u32,
    own: Duration,
    children: Duration,
}

impl Stat {
    fn parse(text: &str) -> Option<Stat> {
        // The program's name comes before these fields, and may contain anything.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let sum = |at: usize| Some(ticks(fields.get(at)?)? + ticks(fields.get(at + 1)?)?);
        Some(Stat { parent: fields.get(1)?.parse().ok()?, own: sum(11)?, children: sum(13)? })
    }
}

fn ticks(field: &str) -> Option<Duration> {
    Some(TICK.mul_f64(field.parse::<u64>().ok()? as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_brackets_does_not_shift_the_fields() {
        let stat = Stat::parse("7 (a) 1 (b) S 5 7 7 0 -1 4194560 1 2 0 0 100 200 300 400 20 0 1 0");
        assert_eq!(stat, Some(Stat { parent: 5, own: Duration::from_secs(3), children: Duration::from_secs(7) }));
    }

    #[test]
    fn time_of_a_process_includes_its_grandchildren_and_not_its_siblings() {
        let times = [(2, 1), (3, 2), (4, 4), (5, 8)].map(|(id, seconds)| (id, Duration::from_secs(seconds))).into();
        let processes = Processes { times, children: [(1, vec![2, 5]), (2, vec![3]), (3, vec![4])].into() };
        assert_eq!(processes.time_below(2), Duration::from_secs(7));
    }
}
