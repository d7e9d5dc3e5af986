//! The conformance suite of ClusterNetworkPolicy, from the Go module in `tests/upstream-cluster-policy`.
//!
//! Its tests share ten pods and change policies of the whole cluster, so they run one after another.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Kubernetes};
use std::fs::{self, File};
use std::process::{Command, Stdio};

use super::build::{Built, CLUSTER_POLICY_CRD, CLUSTER_POLICY_SUITE};
use super::specs::{Outcome, Sctp};
use super::{figures, left_out, log_directory, narrow, print_failures};
use crate::figures::{Figure, Run};
use crate::kubernetes::site::{self, THREE_NODES, eventually};
use crate::lab_name;

/// How many tests this release of the suite has.
const TESTS: usize = 30;
/// The Go test that has them as its subtests.
const PARENT: &str = "TestConformance";
/// When Go gives up. A run takes about seven minutes.
const TIMEOUT: &str = "-test.timeout=40m";

/// A smaller size runs fewer tests.
pub(in crate::kubernetes) fn run(run: &Run) -> Result<Vec<Figure>> {
    let (images, built, sctp) = (Built::provide()?, Built::provide_cluster_policy()?, Sctp::of_this_kernel());
    let list = overlay_netns_harness::run(Command::new(built.path(CLUSTER_POLICY_SUITE)).arg("-test.run=^TestNames$"))?;
    let mut chosen: Vec<&str> = list.lines().filter_map(|line| line.strip_prefix("name: ")).collect();
    ensure!(chosen.len() == TESTS, "the suite has {} tests, and {TESTS} were expected", chosen.len());
    if sctp == Sctp::Missing {
        println!(
            "this kernel has no SCTP sockets: the tests of SCTP are left out, and the others use UDP in its place"
        );
        chosen.retain(|name| !name.ends_with("SCTP"));
    }
    let left_out = left_out(TESTS - chosen.len());
    narrow(&mut chosen, run)?;

    let cluster = site::install(&lab_name("kcnp"), THREE_NODES, run.binaries.clone())?;
    cluster.spec().node_names().iter().try_for_each(|node| images.load_images(&cluster, node))?;
    cluster.apply(&fs::read_to_string(built.path(CLUSTER_POLICY_CRD))?)?;
    // `kubectl wait` fails at once while the new CRD has no conditions yet.
    let wait = ["wait", "--for=condition=Established", "crd/clusternetworkpolicies.policy.networking.k8s.io"];
    eventually("the CRD to be established", || cluster.kubectl(&wait))?;
    let outcomes = run_tests(&cluster, &built, &chosen, sctp)?;
    cluster.check_logs();

    print_failures(&outcomes);
    Ok(figures("conformance specs", &Vec::from_iter(&outcomes)).into_iter().chain([left_out]).collect())
}

/// Runs the tests on the API server's host, from where nothing but the lab can be reached.
fn run_tests(cluster: &Kubernetes, built: &Built, chosen: &[&str], sctp: Sctp) -> Result<Vec<Outcome>> {
    let log = log_directory("cluster-policy")?.join("go.log");
    println!("running {} tests; their log is {}", chosen.len(), log.display());
    let output = File::create(&log)?;
    let mut command = cluster.host(API_HOST).command(&[&built.path(CLUSTER_POLICY_SUITE), "-test.v", TIMEOUT])?;
    command.arg(format!("-test.run=^{PARENT}$/^({})$", chosen.join("|")));
    command.args((sctp == Sctp::Missing).then_some("-udp-for-sctp"));
    // It fails if a test does, and the log says which.
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).status()?;
    Ok(outcomes(chosen, &String::from_utf8_lossy(&fs::read(log)?)))
}

/// The outcome of each chosen test, from the verbose output of Go's tests.
fn outcomes(chosen: &[&str], log: &str) -> Vec<Outcome> {
    let outcome = |name: &&str| {
        let lines = || log.lines().map(str::trim_start);
        let has_passed = lines().any(|line| line.starts_with(&format!("--- PASS: {PARENT}/{name} ")));
        let failure = (!has_passed).then(|| {
            let prefix = format!("--- FAIL: {PARENT}/{name}/");
            let steps: Vec<&str> = lines().filter_map(|line| line.strip_prefix(&prefix)).collect();
            if steps.is_empty() {
                "it did not get through its steps; see the log".to_owned()
            } else {
                steps.join("\n    ")
            }
        });
        Outcome { name: (*name).to_owned(), failure }
    };
    chosen.iter().map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_that_failed_was_skipped_or_is_missing_has_not_passed() {
        let log = "    --- PASS: TestConformance/Ab (1s)\n    --- FAIL: TestConformance/B (1s)\n        \
                   --- PASS: TestConformance/B/one (1s)\n        --- FAIL: TestConformance/B/two (1s)\n    \
                   --- SKIP: TestConformance/C (0s)\n";
        let outcomes = outcomes(&["Ab", "B", "C", "A"], log);
        assert_eq!(Vec::from_iter(outcomes.iter().map(|it| it.failure.is_none())), [true, false, false, false]);
        assert_eq!(outcomes[1].failure.as_deref(), Some("two (1s)"));
    }
}
