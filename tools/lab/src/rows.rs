//! `overlay-lab soak` with rows: figures in full, each row in a process of its own. Rows that were measured are
//! kept in the result, so that one can be measured again alone and an interrupted run loses nothing.
//!
//! The scenarios are in the crate `overlay-tests`, which this crate must not depend on: cargo builds and runs them.

use anyhow::{Context as _, Result, bail};
use overlay_lab::machine::Machine;
use overlay_lab::{packages, rights};
use overlay_netns_harness::{Binaries, Profile, workspace};
use overlay_packaging::image;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

/// Rows that are on record together.
#[derive(Debug)]
pub(crate) struct Set {
    name: &'static str,
    /// Every row, in the order in which they are measured.
    rows: &'static [&'static str],
}

pub(crate) const RESTART: Set = Set { name: "restart", rows: &["kills", "wireguard", "ipip", "pause", "successor"] };

pub(crate) const REACH: Set =
    Set { name: "reach", rows: &["situations", "failover", "take-over", "punching", "near", "speed"] };

pub(crate) const SITES: Set =
    Set { name: "sites", rows: &["changes", "thousands", "acme", "h2spec", "autobahn", "cache"] };

pub(crate) const MESH: Set = Set { name: "mesh", rows: &["latency", "memory", "errors", "speed"] };

pub(crate) const TRANSPORT: Set =
    Set { name: "transport", rows: &["upload", "grpc", "keep-alive", "crowds", "buffers"] };

pub(crate) const MEMBERSHIP: Set = Set {
    name: "membership",
    rows: &[
        "revocation",
        "token",
        "forged",
        "spoofed",
        "garbage",
        "flood",
        "replay",
        "canary",
        "kills",
        "restart",
        "aes-flood",
        "aes-replay",
        "aes-canary",
        "shadow",
    ],
};

pub(crate) const CONTAINERS: Set = Set {
    name: "containers",
    rows: &[
        "add",
        "full",
        "absent",
        "kills",
        "faults",
        "dockerd",
        "neighbours",
        "hostile",
        "limits",
        "packets",
        "slow",
        "shares",
        "dns",
    ],
};

pub(crate) const SERVICES: Set = Set {
    name: "services",
    rows: &["registration", "killed", "silent", "host", "drain", "balance", "maglev", "speed", "watch", "many"],
};

pub(crate) const KUBERNETES: Set = Set {
    name: "kubernetes",
    rows: &[
        "install",
        "memory",
        "busy",
        "rollout",
        "endpoints",
        "speed",
        "scale",
        "labels",
        "churn",
        "outage",
        "checks",
        "kube-proxy",
        "restarts",
        "upgrade",
        "adoption",
        "add-ons",
        "control-planes",
        "failures",
        "upstream",
        "policy-model",
        "policy-delay",
        "policy-cost",
        "policy-starts",
        "upstream-policy",
        "upstream-cluster-policy",
        "gateway",
        "gateway-only",
        "gateway-upgrade",
        "ingress-samples",
        "gateway-conformance",
        "mesh-conformance",
        "mesh-policy",
        "flannel",
        "other-clusters",
    ],
};

/// The rows that the soak of this name can measure.
pub(crate) fn of(soak: &str) -> &'static [&'static str] {
    let sets = [RESTART, REACH, SITES, MESH, TRANSPORT, MEMBERSHIP, CONTAINERS, SERVICES, KUBERNETES];
    sets.iter().find(|set| set.name == soak).map_or(&[], |set| set.rows)
}

/// The content of a result file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Report {
    name: String,
    rows: Vec<Row>,
    held: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Row {
    row: String,
    seed: u64,
    size_percent: u64,
    machine: serde_json::Value,
    figures: Vec<serde_json::Value>,
    error: Option<String>,
    held: bool,
}

/// Measures all rows, or one. The exit code shows whether all of them held.
pub(crate) fn run(set: &Set, only: Option<&str>, seed: u64, size: u64, json: Option<&Path>) -> Result<ExitCode> {
    if let Some(name) = only.filter(|name| !set.rows.contains(name)) {
        bail!("no row {name}; there are {}", set.rows.join(", "));
    }
    rights::demand_root(packages::DEMO)?;
    if set.name == REACH.name {
        packages::provide(packages::REACH)?;
    }
    if set.name == SITES.name || set.name == TRANSPORT.name {
        packages::provide(packages::SITES)?;
    }
    println!("building the daemons and the scenarios (release)");
    let build_programs = if set.name == KUBERNETES.name { image::build_programs } else { Binaries::build };
    let binaries = build_programs(Profile::Release)?;
    let program = build("overlay-soak")?;
    // The source may change while this runs; what is measured does not.
    let machine = serde_json::to_value(Machine::here())?;
    let path = json.map_or_else(|| workspace().join(format!("docs/results/{}.json", set.name)), Path::to_owned);
    let mut report = read(&path)?;
    println!("seed {seed}");
    let mut held = true;
    for name in set.rows.iter().copied().filter(|name| only.is_none_or(|only| only == *name)) {
        println!("-- {name}");
        let mut command = Command::new(&program);
        command.arg(set.name);
        let row = measure(command, &binaries, &machine, name, seed, size)?;
        held &= row.held;
        report.rows.retain(|old| old.row != name);
        report.rows.push(row);
        write(set, &mut report, &path)?;
    }
    println!("{}, written to {}", if held { "all held" } else { "something did not hold" }, path.display());
    Ok(if held { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn measure(
    mut command: Command,
    binaries: &Binaries,
    machine: &serde_json::Value,
    name: &str,
    seed: u64,
    size: u64,
) -> Result<Row> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("figures.json");
    command.args(["--row", name, "--seed", &seed.to_string(), "--size", &size.to_string()]).arg("--json").arg(&file);
    if let Some(directory) = Path::new(&binaries.path("overlayd")).parent() {
        command.env("OVERLAY_BIN_DIR", directory);
    }
    let child = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().context("the scenario did not start")?;
    let output = child.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    eprint!("{errors}");
    let figures = std::fs::read_to_string(&file).ok().and_then(|text| serde_json::from_str(&text).ok());
    let error = match (&figures, output.status.code()) {
        (_, None) => bail!("the row {name} was ended by {}", output.status),
        (None, Some(_)) => Some(errors.lines().last().unwrap_or("it ended without figures").to_owned()),
        (Some(_), Some(_)) => None,
    };
    let held = error.is_none() && output.status.success();
    let machine = machine.clone();
    let figures = figures.unwrap_or_default();
    Ok(Row { row: name.to_owned(), seed, size_percent: size, machine, figures, error, held })
}

fn read(path: &Path) -> Result<Report> {
    match std::fs::read_to_string(path) {
        Ok(text) => serde_json::from_str(&text)
            .with_context(|| format!("{} is not a result of this measurement; move it away", path.display())),
        Err(_) => Ok(Report::default()),
    }
}

fn write(set: &Set, report: &mut Report, path: &Path) -> Result<()> {
    report.name = set.name.to_owned();
    report.rows.sort_by_key(|row| set.rows.iter().position(|name| *name == row.row));
    report.held = report.rows.iter().all(|row| row.held);
    overlay_lab::record::write(path, report)
}

/// Builds the scenarios and returns their path. `OVERLAY_BIN_DIR` names ready programs instead.
fn build(program: &str) -> Result<PathBuf> {
    // Without overlayd, which is built already, cargo would compile the shared dependencies again in another form.
    Ok(Binaries::build_only(Profile::Release, &["overlayd", program])?.path(program).into())
}
