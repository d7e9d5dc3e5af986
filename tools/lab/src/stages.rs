//! `overlay-lab stages`: the instructions that each stage of the packet path takes, against those on record.
//!
//! Timings on a shared machine say little, but instruction counts are the same in every run.
//! `libs/dataplane/benches/stages.rs` is built in release mode and runs under callgrind, which writes one file per stage.

use anyhow::{Context as _, Result, bail};
use clap::Args;
use overlay_lab::packages;
use overlay_lab::table::Table;
use overlay_netns_harness::{cargo, run as run_program, workspace};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::process::{Command, Stdio};

/// Where the counts on record lie, in the workspace.
const RECORD: &str = "docs/results/stages.json";
/// The files and directories that the counts depend on, besides the compiler.
const SOURCES: &str = "Cargo.toml Cargo.lock .cargo wire routing libs/dataplane";
/// How far a stage may exceed its recorded count, in percent.
const TOLERANCE_PERCENT: f64 = 10.0;
/// The command that writes a new record.
const WRITE: &str = "cargo lab stages --write";
/// The function that callgrind counts, one call per stage.
const COUNTED: &str = "stages::counted";
/// The C library copies memory by the widest instructions there are; without these, every x86-64 processor does the same.
const SAME_COPIES: &str = "GLIBC_TUNABLES=glibc.cpu.hwcaps=-AVX2,-AVX_Fast_Unaligned_Load,-ERMS,-FSRM";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Write the counts to `docs/results/stages.json`, where they are the record from then on.
    #[arg(long)]
    write: bool,
}

/// Instructions per packet of each stage, and what else they depend on.
#[derive(Debug, Serialize, Deserialize)]
struct Counts {
    architecture: String,
    compiler: String,
    /// A hash of [`SOURCES`].
    #[serde(default)]
    sources: String,
    instructions_per_packet: BTreeMap<String, f64>,
}

/// A count beside the one on record.
#[derive(Debug)]
struct Difference<'a> {
    stage: &'a str,
    now: Option<f64>,
    before: Option<f64>,
}

impl Difference<'_> {
    fn percent(&self) -> Option<f64> {
        Some((self.now? / self.before? - 1.0) * 100.0)
    }
}

/// Prints every stage, then writes the record or compares the counts with it.
pub(crate) fn run(options: &Options) -> Result<()> {
    let now = count()?;
    let path = workspace().join(RECORD);
    let before = if path.is_file() { Some(read(&path)?) } else { None };
    let mut table = Table::new(&["stage", "instructions per packet", "on record", "difference"]);
    for difference in differences(&now, before.as_ref()) {
        let number = |count: Option<f64>| count.map(|count| format!("{count:.0}")).unwrap_or_default();
        let percent = difference.percent().map(|percent| format!("{percent:+.1} %")).unwrap_or_default();
        table.row([difference.stage.to_owned(), number(difference.now), number(difference.before), percent]);
    }
    print!("{table}");
    if options.write {
        return overlay_lab::record::write(&path, &now);
    }
    judge(&now, &before.with_context(|| format!("there is no {RECORD}\nnext: {WRITE}"))?)
}

fn read(path: &Path) -> Result<Counts> {
    let text = std::fs::read_to_string(path).with_context(|| format!("{RECORD} cannot be read\nnext: {WRITE}"))?;
    serde_json::from_str(&text).with_context(|| format!("{RECORD} cannot be understood\nnext: {WRITE}"))
}

fn differences<'a>(now: &'a Counts, before: Option<&'a Counts>) -> Vec<Difference<'a>> {
    let before = before.map(|before| &before.instructions_per_packet);
    let now = &now.instructions_per_packet;
    let mut stages: Vec<&String> = now.keys().chain(before.into_iter().flat_map(BTreeMap::keys)).collect();
    stages.sort();
    stages.dedup();
    let difference = |stage: &'a String| Difference {
        stage,
        now: now.get(stage).copied(),
        before: before.and_then(|before| before.get(stage)).copied(),
    };
    stages.into_iter().map(difference).collect()
}

fn judge(now: &Counts, before: &Counts) -> Result<()> {
    if now.architecture != before.architecture {
        println!("   {RECORD} is of {}, this is {}: not compared", before.architecture, now.architecture);
        return Ok(());
    }
    let (mut worse, mut unknown) = (Vec::new(), Vec::new());
    for difference in differences(now, Some(before)) {
        let Difference { stage, now: Some(count), before: Some(record) } = difference else {
            unknown.push(format!("`{}` is not in {RECORD}, or only there", difference.stage));
            continue;
        };
        let percent = (count / record - 1.0) * 100.0;
        if percent > TOLERANCE_PERCENT {
            worse.push(format!(
                "`{stage}` takes {count:.0} instructions per packet, {percent:.1} % more than the {record:.0} on record"
            ));
        } else if percent < -TOLERANCE_PERCENT {
            println!("   `{stage}` takes {:.1} % fewer instructions than on record; keep that: {WRITE}", -percent);
        }
    }
    if worse.is_empty() && unknown.is_empty() {
        return Ok(());
    }
    if !worse.is_empty() && now.compiler != before.compiler {
        worse.push(format!(
            "the record is of {}, this is {}: count the source without your changes too, to see which of both it was",
            before.compiler, now.compiler
        ));
    }
    worse.append(&mut unknown);
    bail!("{}\nnext: make it cheaper, or keep it as the new record: {WRITE}", worse.join("\n"))
}

/// Builds the stages in release mode and counts their instructions.
fn count() -> Result<Counts> {
    packages::provide(packages::STAGES)?;
    let directory = tempfile::tempdir()?;
    let out = directory.path().join("counts");
    let out = out.to_str().context("the temporary directory has a name that is not UTF-8")?;
    let toggle = format!("--toggle-collect={COUNTED}");
    let dump = format!("--dump-after={COUNTED}");
    let file = format!("--callgrind-out-file={out}");
    let runner = ["env", SAME_COPIES, "valgrind", "--quiet", "--tool=callgrind", &toggle, &dump, &file];
    let runner = format!("target.'cfg(all())'.runner={}", serde_json::to_string(&runner)?);
    let mut command = cargo();
    command.args(["bench", "--quiet", "-p", "overlay-dataplane", "--bench", "stages"]);
    // Without line tables it builds in less time.
    command.args(["--config", "profile.bench.debug=false", "--config", &runner]);
    let output = command.stdin(Stdio::null()).output().context("cargo could not be started")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let stages: Vec<Stage> = text.lines().filter_map(Stage::read).collect();
    let allocating: Vec<String> = stages.iter().filter_map(Stage::allocates).collect();
    if !allocating.is_empty() {
        bail!("{}", allocating.join("\n"));
    }
    if !output.status.success() || stages.is_empty() {
        bail!("the stages did not run to their end\n{}", String::from_utf8_lossy(&output.stderr).trim_end());
    }
    let mut instructions_per_packet = BTreeMap::new();
    for (at, stage) in stages.iter().enumerate() {
        let counts = std::fs::read_to_string(format!("{out}.{}", at + 1))
            .with_context(|| format!("callgrind did not count `{}`", stage.name))?;
        let total = total(&counts).with_context(|| format!("callgrind wrote no sum for `{}`", stage.name))?;
        let tenths = (total as f64 * 10.0 / stage.packets as f64).round();
        instructions_per_packet.insert(stage.name.to_owned(), tenths / 10.0);
    }
    let architecture = std::env::consts::ARCH.to_owned();
    Ok(Counts { architecture, compiler: compiler()?, sources: hash_of_sources(workspace())?, instructions_per_packet })
}

/// Whether the record was counted on these very sources with this compiler, so that counting again would give the same.
pub(crate) fn is_on_record() -> Result<bool> {
    let Ok(record) = read(&workspace().join(RECORD)) else { return Ok(false) };
    Ok(record.architecture == std::env::consts::ARCH
        && record.compiler == compiler()?
        && record.sources == hash_of_sources(workspace())?)
}

/// The version of the compiler in use.
pub(crate) fn compiler() -> Result<String> {
    run_program(Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into())).arg("--version"))
}

fn hash_of_sources(root: &Path) -> Result<String> {
    let list = format!("find {SOURCES} -name '*.rs' -o -name '*.toml' -o -name '*.lock' | LC_ALL=C sort");
    let mut hasher = DefaultHasher::new();
    for name in run_program(Command::new("sh").args(["-c", &list]).current_dir(root))?.lines() {
        (name, std::fs::read(root.join(name)).with_context(|| format!("reading {name}"))?).hash(&mut hasher);
    }
    Ok(format!("{:016x}", hasher.finish()))
}

/// A stage as the bench prints it.
#[derive(Debug, PartialEq, Eq)]
struct Stage<'a> {
    packets: u64,
    allocations: u64,
    name: &'a str,
}

impl<'a> Stage<'a> {
    fn read(line: &'a str) -> Option<Self> {
        let mut words = line.splitn(3, ' ');
        let mut number = || words.next()?.parse().ok();
        Some(Self { packets: number()?, allocations: number()?, name: words.next()? })
    }

    fn allocates(&self) -> Option<String> {
        let each = self.allocations as f64 / self.packets as f64;
        (self.allocations > 0).then(|| format!("`{}` allocates {each:.2} times per packet; no stage may", self.name))
    }
}

/// The instructions of one of callgrind's files.
fn total(counts: &str) -> Option<u64> {
    counts.lines().find_map(|line| line.strip_prefix("summary: "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(compiler: &str, stages: &[(&str, f64)]) -> Counts {
        let instructions_per_packet = stages.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
        Counts {
            architecture: "x86_64".to_owned(),
            compiler: compiler.to_owned(),
            sources: String::new(),
            instructions_per_packet,
        }
    }

    #[test]
    fn growth_beyond_a_tenth_fails_and_names_stage_and_command() {
        let record = counts("rustc 1", &[("parse", 100.0), ("decide", 1000.0)]);
        assert!(judge(&counts("rustc 1", &[("parse", 109.0), ("decide", 500.0)]), &record).is_ok());
        let error = judge(&counts("rustc 1", &[("parse", 100.0), ("decide", 1200.0)]), &record);
        let text = error.expect_err("a fifth more").to_string();
        assert!(text.contains("`decide` takes 1200 instructions per packet, 20.0 % more than the 1000"), "{text}");
        assert!(text.contains(WRITE) && !text.contains("parse") && !text.contains("rustc"), "{text}");
    }

    #[test]
    fn any_change_to_the_sources_changes_their_hash() {
        let root = tempfile::tempdir().unwrap();
        SOURCES.split(' ').skip(2).for_each(|name| std::fs::create_dir_all(root.path().join(name)).unwrap());
        let after = |name: &str, text: &str| {
            std::fs::write(root.path().join(name), text).unwrap();
            hash_of_sources(root.path()).unwrap()
        };
        after("Cargo.toml", "");
        let first = after("Cargo.lock", "");
        assert_eq!(after("wire/README.md", "text"), first);
        let hashes = [after("wire/a.rs", ""), after("wire/a.rs", "1"), after("Cargo.lock", "1"), first];
        assert_eq!(hashes.iter().collect::<std::collections::BTreeSet<_>>().len(), hashes.len());
    }

    #[test]
    fn another_compiler_is_named_when_a_stage_grew() {
        let record = counts("rustc 1", &[("parse", 100.0)]);
        let text = judge(&counts("rustc 2", &[("parse", 150.0)]), &record).expect_err("half more").to_string();
        assert!(text.contains("of rustc 1, this is rustc 2"), "{text}");
        assert!(judge(&counts("rustc 2", &[("parse", 100.0)]), &record).is_ok());
    }

    #[test]
    fn stages_without_a_record_fail() {
        let record = counts("rustc 1", &[("parse", 100.0)]);
        let text = judge(&counts("rustc 1", &[("decide", 1.0)]), &record).expect_err("unknown").to_string();
        assert!(text.contains("`decide`") && text.contains("`parse`"), "{text}");
    }

    #[test]
    fn lines_of_bench_and_callgrind_are_read() {
        let stage = Stage { packets: 4500, allocations: 0, name: "parse, IPv4" };
        assert_eq!(Stage::read("4500 0 parse, IPv4"), Some(stage));
        assert_eq!(Stage::read("running 0 tests"), None);
        assert_eq!(total("events: Ir\nsummary: 18112\n"), Some(18_112));
    }
}
