//! The machine that a measurement was made on.

use serde::Serialize;
use std::fs;
use std::process::Command;

/// The machine, the source and the time of a result.
#[derive(Debug, Serialize)]
pub struct Machine {
    /// The release that the result describes: the version of the workspace at that commit.
    pub release: &'static str,
    /// The abbreviated commit, with `-dirty` after uncommitted changes.
    pub commit: String,
    /// The kernel's release.
    pub kernel: String,
    /// The processor's model.
    pub processor: String,
    /// The number of processors that may be used.
    pub processors: usize,
    /// The total memory.
    pub memory_mib: u64,
    /// The time in UTC, as in RFC 3339.
    pub date: String,
}

impl Machine {
    /// Describes this machine now.
    pub fn here() -> Machine {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let field = |text: &str, name: &str| {
            let line = text.lines().find(|line| line.starts_with(name));
            line.and_then(|line| line.split_once(':')).map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
        };
        let memory = field(&read("/proc/meminfo"), "MemTotal");
        Machine {
            release: env!("CARGO_PKG_VERSION"),
            commit: commit(),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            processor: field(&read("/proc/cpuinfo"), "model name"),
            processors: std::thread::available_parallelism().map_or(1, usize::from),
            memory_mib: memory.split_whitespace().next().and_then(|word| word.parse::<u64>().ok()).unwrap_or(0) / 1024,
            date: output_of("date", &["-u", "+%Y-%m-%dT%H:%M:%SZ"]),
        }
    }
}

/// The commit of the source, with `-dirty` after uncommitted changes. The manual does not count, because each result changes it.
fn commit() -> String {
    let changes = output_of("git", &["status", "--porcelain", "--", ":/", ":(top,exclude)docs", ":(top,exclude)*.md"]);
    output_of("git", &["rev-parse", "--short=8", "HEAD"]) + if changes.is_empty() { "" } else { "-dirty" }
}

fn output_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

/// Whether this is continuous integration, where nothing may be left out.
pub fn in_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true" || value == "1")
}
