//! Kubernetes' own tests of Services, DNS and the pod network, unchanged, against a cluster without kube-proxy.
//!
//! `OVERLAY_SPECS=words` runs only the specs with these words in their names; `|` separates alternatives. Ginkgo's logs and reports
//! stay in the directory `kubernetes-tests` of the build directory.

mod build;
mod specs;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, CONTROL_PLANE_LABEL, Kubernetes, NAMESPACE};
use overlay_netns_harness::target_directory;
use serde_json::json;
use std::fs::{self, File};
use std::process::{Command, Stdio};

use super::site::{self, THREE_NODES};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;
use build::{Built, GINKGO, REGISTRIES, SUITE};
use specs::{CONFORMANCE, LAST, Outcome};

/// How many specs are chosen in this release of Kubernetes.
const SPECS: usize = 137;
/// How many specs run at once. They mostly wait; more would starve a machine with two processors.
const PARALLEL: usize = 14;
/// When Ginkgo gives up. A spec that fails may wait ten minutes first.
const TIMEOUT: &str = "--timeout=25m";

/// A smaller size runs fewer specs, and those of conformance first.
pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let built = Built::provide()?;
    let list = overlay_netns_harness::run(Command::new(built.path(SUITE)).arg("--list-tests"))?;
    let all = specs::parse_list(&list);
    let mut chosen = specs::choose(&all)?;
    ensure!(chosen.len() == SPECS, "{} specs are chosen, and {SPECS} were expected", chosen.len());
    chosen.truncate(usize::try_from(run.count(SPECS as u64, 5))?);
    if let Ok(words) = std::env::var("OVERLAY_SPECS") {
        chosen.retain(|name| words.split('|').any(|words| name.contains(words)));
        ensure!(!chosen.is_empty(), "no spec has {words:?} in its name; correct OVERLAY_SPECS or unset it");
    }

    let cluster = site::install(&lab_name("kupstream"), THREE_NODES, run.binaries.clone())?;
    prepare(&cluster, &built)?;
    let (last, together): (Vec<_>, Vec<_>) =
        chosen.iter().copied().partition(|name| LAST.iter().any(|words| name.contains(words)));
    let mut outcomes = Vec::new();
    for (turn, names) in [("together", together), ("last", last)].iter().filter(|(_, names)| !names.is_empty()) {
        outcomes.extend(run_specs(&cluster, &built, turn, names)?);
    }
    cluster.check_logs();

    for outcome in &outcomes {
        outcome.failure.iter().for_each(|failure| println!("{}\n    {failure}", outcome.name));
    }
    let (conformance, others): (Vec<_>, Vec<_>) = outcomes.iter().partition(|one| one.name.contains(CONFORMANCE));
    let mut all_figures = Vec::from(figures("conformance specs", &conformance));
    all_figures.extend(figures("other specs", &others));
    all_figures.push(Figure::new("specs left out", (all.len() - SPECS) as f64, "specs", Bound::Told));
    Ok(all_figures)
}

/// Gives each node the images and a zone of its own, and lets the API server reach pods.
fn prepare(cluster: &Kubernetes, built: &Built) -> Result<()> {
    for node in cluster.spec().node_names() {
        built.load_images(cluster, &node)?;
        // Kubernetes counts no zone of control plane nodes for topology hints. The issuer is running, and stays without the label.
        let labels = json!({ "topology.kubernetes.io/zone": format!("zone-{node}"), CONTROL_PLANE_LABEL: null });
        cluster.api().patch(&format!("/api/v1/nodes/{node}"), &json!({ "metadata": { "labels": labels } }))?;
    }
    // Specs read from pods through the API server's proxy. Its host is not a node, so it joins like any outside machine.
    cluster.lab().start_daemon(API_HOST)?;
    let token =
        cluster.kubectl(&["-n", NAMESPACE, "exec", "deployment/overlay-issuer", "--", "overlayctl", "invite"])?;
    cluster.lab().ctl_ok(API_HOST, &["join", token.trim(), "--name", API_HOST]).map(drop)
}

/// Runs the specs on the API server's host, from where nothing but the lab can be reached.
fn run_specs(cluster: &Kubernetes, built: &Built, turn: &str, chosen: &[&str]) -> Result<Vec<Outcome>> {
    let directory = std::path::absolute(target_directory()?)?.join("kubernetes-tests").join(turn);
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    let log = directory.join("ginkgo.log");
    println!("running {} specs; their log is {}", chosen.len(), log.display());
    let output = File::create(&log)?;
    let mut command = cluster.host(API_HOST).command(&[&built.path(GINKGO), TIMEOUT, "--no-color"])?;
    command.args(["--silence-skips", "--json-report=report.json", "--output-dir"]).arg(&directory);
    command.args(["--seed=1", &format!("--procs={}", chosen.len().min(PARALLEL))]);
    command.args(chosen.iter().map(|name| specs::focus(name)));
    command.args([&built.path(SUITE), "--", "--provider=skeleton", &format!("--num-nodes={}", cluster.spec().nodes)]);
    command.env("KUBE_TEST_REPO_LIST", built.path(REGISTRIES));
    // It fails if a spec does, and the report says which.
    let status = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).status()?;
    let report = fs::read(directory.join("report.json"))
        .with_context(|| format!("Ginkgo ended with {status} and wrote no report; see {}", log.display()))?;
    specs::outcomes(chosen, &serde_json::from_slice(&report)?)
}

fn figures(what: &str, outcomes: &[&Outcome]) -> [Figure; 2] {
    let failed = outcomes.iter().filter(|outcome| outcome.failure.is_some()).count();
    let passed = (outcomes.len() - failed) as f64;
    [
        Figure::new(format!("{what} passed"), passed, "specs", Bound::AtLeast(outcomes.len() as f64)),
        Figure::new(format!("{what} failed"), failed as f64, "specs", Bound::AtMost(0.0)),
    ]
}
