//! Kubernetes' own tests of Services, DNS, the pod network and network policies, unchanged, against a cluster without kube-proxy.
//!
//! `OVERLAY_SPECS=words` runs only the specs with these words in their names; `|` separates alternatives. Ginkgo's logs and reports
//! stay in the directory `kubernetes-tests` of the build directory.

mod build;
pub(super) mod cluster_policy;
pub(super) mod gateway;
mod meshed;
mod specs;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, CONTROL_PLANE_LABEL, Kubernetes, NAMESPACE};
use overlay_netns_harness::target_directory;
use serde_json::json;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::site::{self, THREE_NODES};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;
use build::{Built, GINKGO, REGISTRIES, SUITE};
use specs::{CONFORMANCE, LAST, NEEDS_SCTP, NETWORK_POLICY, Outcome, Sctp};

/// The specs of one row.
struct Part {
    /// Whether it has the specs of NetworkPolicy, or all others.
    is_of_policy: bool,
    /// How many it has in this release of Kubernetes, without those that need SCTP sockets.
    specs: usize,
    /// How many run at once. More would starve a machine with two processors.
    parallel: usize,
    /// When Ginkgo gives up. A spec that fails may wait ten minutes first.
    timeout: &'static str,
}

/// These mostly wait.
const SERVICES: Part = Part { is_of_policy: false, specs: 137, parallel: 14, timeout: "--timeout=25m" };
/// Each of these starts nine pods, and runs a program in them for each of several hundred probes.
const POLICIES: Part = Part { is_of_policy: true, specs: 47, parallel: 3, timeout: "--timeout=60m" };

/// A smaller size runs fewer specs, and those of conformance first.
pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let built = Built::provide()?;
    let list = list_specs(&built)?;
    let (chosen, left_out) = SERVICES.choose(&list, run)?;

    let cluster = site::install(&lab_name("kupstream"), THREE_NODES, run.binaries.clone())?;
    prepare(&cluster, &built)?;
    let (last, together): (Vec<_>, Vec<_>) =
        chosen.iter().copied().partition(|name| LAST.iter().any(|words| name.contains(words)));
    let mut outcomes = Vec::new();
    for (turn, names) in [("together", together), ("last", last)].iter().filter(|(_, names)| !names.is_empty()) {
        outcomes.extend(SERVICES.run(&cluster, &built, turn, names)?);
    }
    cluster.check_logs();

    print_failures(&outcomes);
    let (conformance, others): (Vec<_>, Vec<_>) = outcomes.iter().partition(|one| one.name.contains(CONFORMANCE));
    let mut all_figures = Vec::from(figures("conformance specs", &conformance));
    all_figures.extend(figures("other specs", &others));
    all_figures.push(left_out);
    Ok(all_figures)
}

/// A smaller size runs fewer specs.
pub(super) fn run_policy(run: &Run) -> Result<Vec<Figure>> {
    let built = Built::provide()?;
    let list = list_specs(&built)?;
    let (chosen, left_out) = POLICIES.choose(&list, run)?;

    let cluster = site::install(&lab_name("knetpol"), THREE_NODES, run.binaries.clone())?;
    cluster.spec().node_names().iter().try_for_each(|node| built.load_images(&cluster, node))?;
    let outcomes = POLICIES.run(&cluster, &built, "policy", &chosen)?;
    cluster.check_logs();

    print_failures(&outcomes);
    Ok(figures("specs", &Vec::from_iter(&outcomes)).into_iter().chain([left_out]).collect())
}

/// The same specs, while their Services are in the mesh.
pub(super) fn run_policy_in_mesh(run: &Run) -> Result<Vec<Figure>> {
    let built = Built::provide()?;
    let list = list_specs(&built)?;
    let (chosen, left_out) = POLICIES.choose(&list, run)?;

    let cluster = Kubernetes::create(&lab_name("kmeshpol"), THREE_NODES, run.binaries.clone())?;
    cluster.install_with_mesh()?;
    cluster.spec().node_names().iter().try_for_each(|node| built.load_images(&cluster, node))?;
    let (outcomes, meshed) = meshed::during(&cluster, || POLICIES.run(&cluster, &built, "mesh-policy", &chosen))?;
    cluster.check_logs();

    print_failures(&outcomes);
    Ok(figures("specs", &Vec::from_iter(&outcomes)).into_iter().chain([left_out]).chain(meshed).collect())
}

fn list_specs(built: &Built) -> Result<String> {
    overlay_netns_harness::run(Command::new(built.path(SUITE)).arg("--list-tests"))
}

/// Keeps the specs that the size of the run and `OVERLAY_SPECS` ask for.
fn narrow(chosen: &mut Vec<&str>, run: &Run) -> Result<()> {
    chosen.truncate(usize::try_from(run.count(chosen.len() as u64, 5))?);
    if let Ok(words) = std::env::var("OVERLAY_SPECS") {
        chosen.retain(|name| words.split('|').any(|words| name.contains(words)));
        ensure!(!chosen.is_empty(), "no spec has {words:?} in its name; correct OVERLAY_SPECS or unset it");
    }
    Ok(())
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

/// An empty directory for the logs of one turn.
fn log_directory(turn: &str) -> Result<PathBuf> {
    let directory = std::path::absolute(target_directory()?)?.join("kubernetes-tests").join(turn);
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    Ok(directory)
}

impl Part {
    /// The specs to run from the output of `--list-tests`, and the figure for those that are left out.
    fn choose<'a>(&self, list: &'a str, run: &Run) -> Result<(Vec<&'a str>, Figure)> {
        let (all, is_own) = (specs::parse_list(list), |name: &&str| name.contains(NETWORK_POLICY) == self.is_of_policy);
        let mut chosen = specs::choose(&all)?;
        chosen.retain(is_own);
        let count = chosen.iter().filter(|name| !name.contains(NEEDS_SCTP)).count();
        ensure!(count == self.specs, "{count} specs are chosen, and {} were expected", self.specs);
        if Sctp::of_this_kernel() == Sctp::Missing {
            println!("this kernel has no SCTP sockets, so {} specs are left out", chosen.len() - count);
            chosen.retain(|name| !name.contains(NEEDS_SCTP));
        }
        let left_out = left_out(all.into_iter().filter(is_own).count() - chosen.len());
        narrow(&mut chosen, run)?;
        Ok((chosen, left_out))
    }

    /// Runs the specs on the API server's host, from where nothing but the lab can be reached.
    fn run(&self, cluster: &Kubernetes, built: &Built, turn: &str, chosen: &[&str]) -> Result<Vec<Outcome>> {
        let directory = log_directory(turn)?;
        let log = directory.join("ginkgo.log");
        println!("running {} specs; their log is {}", chosen.len(), log.display());
        let output = File::create(&log)?;
        let mut command = cluster.host(API_HOST).command(&[&built.path(GINKGO), self.timeout, "--no-color"])?;
        command.args(["--silence-skips", "--json-report=report.json", "--output-dir"]).arg(&directory);
        command.args(["--seed=1", &format!("--procs={}", chosen.len().min(self.parallel))]);
        command.args(chosen.iter().map(|name| specs::focus(name)));
        command.args([
            &built.path(SUITE),
            "--",
            "--provider=skeleton",
            &format!("--num-nodes={}", cluster.spec().nodes),
        ]);
        command.env("KUBE_TEST_REPO_LIST", built.path(REGISTRIES));
        // It fails if a spec does, and the report says which.
        let status = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).status()?;
        let report = fs::read(directory.join("report.json"))
            .with_context(|| format!("Ginkgo ended with {status} and wrote no report; see {}", log.display()))?;
        specs::outcomes(chosen, &serde_json::from_slice(&report)?)
    }
}

fn print_failures(outcomes: &[Outcome]) {
    for outcome in outcomes {
        outcome.failure.iter().for_each(|failure| println!("{}\n    {failure}", outcome.name));
    }
}

fn left_out(count: usize) -> Figure {
    Figure::new("specs left out", count as f64, "specs", Bound::None)
}

fn figures(what: &str, outcomes: &[&Outcome]) -> [Figure; 2] {
    let failed = outcomes.iter().filter(|outcome| outcome.failure.is_some()).count();
    let passed = (outcomes.len() - failed) as f64;
    [
        Figure::new(format!("{what} passed"), passed, "specs", Bound::AtLeast(outcomes.len() as f64)),
        Figure::new(format!("{what} failed"), failed as f64, "specs", Bound::AtMost(0.0)),
    ]
}
