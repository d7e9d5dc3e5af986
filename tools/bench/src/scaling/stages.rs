//! The curves of single stages, from the benches of the crates that hold them. Those assert first that nothing is allocated.

use anyhow::{Result, ensure};
use overlay_netns_harness::{run, target_directory, workspace};
use serde::Serialize;
use std::process::Command;

/// A bench whose argument is the size.
struct Bench {
    stage: &'static str,
    name: &'static str,
    /// Operations in one iteration.
    operations: f64,
}

/// The benches of a crate's target, with the iterations of one sample: enough to touch many flows.
const CRATES: [(&str, &str, &str, &[Bench]); 2] = [
    (
        "overlay-dataplane",
        "decide",
        "2000",
        &[
            Bench { stage: "decide, by flows", name: "established_flows_in_turn", operations: 1.0 },
            Bench { stage: "decide, by routes", name: "established_by_routes", operations: 1.0 },
            Bench { stage: "refuse a new flow, by rules", name: "new_flow_refused_by_the_last_rule", operations: 1.0 },
        ],
    ),
    (
        "overlay-routing",
        "fib",
        "10",
        &[
            Bench { stage: "look up an IPv4 route", name: "ipv4_slash_24", operations: 1024.0 },
            Bench { stage: "look up an IPv6 route", name: "ipv6_slash_64", operations: 1024.0 },
        ],
    ),
];

/// The cost of one stage at each size.
#[derive(Debug, Serialize, PartialEq)]
pub(super) struct Stage {
    pub(super) stage: &'static str,
    /// Size and nanoseconds, median of 100 samples.
    pub(super) ns: Vec<(u32, f64)>,
}

/// The titles of all curves.
#[cfg(test)]
pub(super) fn titles() -> impl Iterator<Item = &'static str> {
    CRATES.iter().flat_map(|(.., benches)| benches.iter().map(|bench| bench.stage))
}

/// Builds and runs the benches.
pub(super) fn measure() -> Result<Vec<Stage>> {
    let mut stages = Vec::new();
    for (package, target, iterations, benches) in CRATES {
        let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        command.current_dir(workspace()).args(["bench", "--quiet", "--package", package, "--target-dir"]);
        command.arg(target_directory()?).args(["--bench", target, "--", "--sample-size", iterations]);
        command.args(benches.iter().map(|bench| bench.name));
        let table = run(&mut command)?;
        for bench in benches {
            let ns = medians(&table, bench.name).into_iter().map(|(size, ns)| (size, ns / bench.operations)).collect();
            let stage = Stage { stage: bench.stage, ns };
            ensure!(stage.ns.len() > 1, "the bench {} of {package} printed no curve:\n{table}", bench.name);
            stages.push(stage);
        }
    }
    Ok(stages)
}

/// Argument and median, in nanoseconds, of each line that divan printed below a bench.
fn medians(table: &str, bench: &str) -> Vec<(u32, f64)> {
    let words = |line: &str| -> Vec<String> {
        let line = line.trim_start_matches(['│', '├', '╰', '─', ' ']);
        line.split_whitespace().map(str::to_owned).collect()
    };
    let below = table.lines().skip_while(|line| words(line).first().is_none_or(|name| name != bench)).skip(1);
    below
        .take_while(|line| !line.starts_with(['├', '╰']))
        .filter_map(|line| {
            let size = words(line).first()?.parse().ok()?;
            let median = line.trim_start_matches(['│', ' ']).split('│').nth(2)?;
            let (value, unit) = median.trim().split_once(' ')?;
            let factor = match unit {
                "ns" => 1.0,
                "µs" => 1e3,
                "ms" => 1e6,
                _ => return None,
            };
            Some((size, value.parse::<f64>().ok()? * factor))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_of_the_named_bench_alone_are_read() {
        let table = "\
fib               fastest       │ slowest       │ median        │ mean          │ samples │ iters
├─ ipv4_slash_24                │               │               │               │         │
│  ├─ 10          27.55 µs      │ 51.55 µs      │ 30.11 µs      │ 30.21 µs      │ 100     │ 100
│  │              37.16 Mitem/s │ 19.86 Mitem/s │ 34 Mitem/s    │ 33.89 Mitem/s │         │
│  ╰─ 100000      30.61 µs      │ 366.1 µs      │ 870 ns        │ 35.91 µs      │ 100     │ 100
╰─ ipv6_slash_64                │               │               │               │         │
   ╰─ 10          74.47 µs      │ 106.4 µs      │ 74.51 µs      │ 75.83 µs      │ 100     │ 100
                  13.74 Mitem/s │ 9.619 Mitem/s │ 13.74 Mitem/s │ 13.5 Mitem/s  │         │
";
        assert_eq!(medians(table, "ipv4_slash_24"), [(10, 30_110.0), (100_000, 870.0)]);
        assert_eq!(medians(table, "ipv6_slash_64"), [(10, 74_510.0)]);
        assert_eq!(medians(table, "other"), []);
    }
}
