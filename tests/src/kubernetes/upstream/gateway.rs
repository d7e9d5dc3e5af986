//! The conformance suite of the Gateway API, from the Go module in `tests/upstream-gateway`.
//!
//! A full run puts the suite's own report on record. `OVERLAY_SPECS='Name|Name'` runs only the tests with these names.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{Channel, GatewaySuite, Kubernetes, Profiles};
use overlay_netns_harness::workspace;
use std::fs::{self, File};
use std::process::Stdio;

use super::log_directory;
use crate::figures::{Bound, Figure, Run, Size};
use crate::kubernetes::gateway::TWO_NODES;
use crate::kubernetes::guide::{MESH_GUIDE, block};
use crate::kubernetes::site;
use crate::lab_name;

/// One row: the profiles of Gateways, or those of the mesh.
struct Part {
    profiles: Profiles,
    /// The start of the names of its profiles and of its record.
    name: &'static str,
    /// Each profile, with the number of its core tests in this release of the suite.
    core_tests: &'static [(&'static str, u32)],
    /// The extended tests of the HTTP profile that must pass.
    extended_http_tests: f64,
    /// The tests of a run below full size.
    few: &'static str,
}

const GATEWAY: Part = Part {
    profiles: Profiles::Gateway,
    name: "gateway",
    core_tests: &[("HTTP", 36), ("GRPC", 14), ("TLS", 19), ("TCP", 18), ("UDP", 19)],
    // The most that a published report has passed, which is 57, and `GatewayInvalidParametersRef`. Those reports count it as a core test of
    // every profile, and this release of the suite as an extended one.
    extended_http_tests: 58.0,
    few: "HTTPRouteSimpleSameNamespace|GRPCExactMethodMatching|TLSRouteSimpleSameNamespace",
};
const MESH: Part = Part {
    profiles: Profiles::Mesh,
    name: "mesh",
    core_tests: &[("HTTP", 7), ("GRPC", 2)],
    extended_http_tests: 7.0,
    few: "MeshTrafficSplit|MeshConsumerRoute|MeshGRPCRouteWeight",
};
/// The suite writes no report without these.
const IMPLEMENTATION: [&str; 5] = [
    "-organization=overlay",
    "-project=overlay",
    "-url=https://example.com/overlay",
    "-contact=overlay@example.com",
    concat!("-version=", env!("CARGO_PKG_VERSION")),
];

pub(in crate::kubernetes) fn run(run: &Run) -> Result<Vec<Figure>> {
    let suite = GatewaySuite::provide(GATEWAY.profiles)?;
    let cluster = Kubernetes::create(&lab_name("kgwapi"), TWO_NODES, run.binaries.clone())?;
    cluster.install_with_gateway(1)?;
    run_part(&GATEWAY, (&suite, &cluster), run)
}

/// The mesh is switched on as its guide says, and without the gateway.
pub(in crate::kubernetes) fn run_mesh(run: &Run) -> Result<Vec<Figure>> {
    let suite = GatewaySuite::provide(MESH.profiles)?;
    let cluster = site::install_chart(&lab_name("kgamma"), TWO_NODES, run.binaries.clone())?;
    cluster.apply_gateway_crds(Channel::Standard)?;
    block::<2>(MESH_GUIDE, "helm upgrade")?.iter().try_for_each(|line| line.run(&cluster).map(drop))?;
    cluster.wait_for_mesh()?;
    run_part(&MESH, (&suite, &cluster), run)
}

/// A smaller size runs a few tests and writes no report, in which the suite would count the others as passed.
fn run_part(part: &Part, (suite, cluster): (&GatewaySuite, &Kubernetes), run: &Run) -> Result<Vec<Figure>> {
    let names = std::env::var("OVERLAY_SPECS").ok().or((run.size != Size::Percent(100)).then(|| part.few.to_owned()));
    let chosen: Vec<&str> = names.iter().flat_map(|names| names.split('|')).collect();
    suite.load_images(cluster)?;
    let directory = log_directory(part.name)?;
    let (log, report) = (directory.join("go.log"), directory.join("report.yaml"));
    println!("running the suite; its log is {}", log.display());
    let (mut command, output) = (suite.command(cluster, &chosen)?, File::create(&log)?);
    if chosen.is_empty() {
        command.args(IMPLEMENTATION).arg("-report-output").arg(&report);
    }
    // It fails if a test does, and the log says which.
    let status = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).status()?;
    cluster.check_logs();

    let printed = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
    let (passed, failed) = (tests_with("PASS", &printed), tests_with("FAIL", &printed));
    ensure!(status.success() || !failed.is_empty(), "the suite ended with {status}; see {}", log.display());
    failed.iter().for_each(|name| println!("failed: {name}"));
    let mut figures = vec![
        Figure::new("tests passed", passed.len() as f64, "tests", Bound::AtLeast(chosen.len().max(1) as f64)),
        Figure::new("tests failed", failed.len() as f64, "tests", Bound::AtMost(0.0)),
        Figure::new("tests left out", tests_with("SKIP", &printed).len() as f64, "tests", Bound::None),
    ];
    if chosen.is_empty() {
        let report =
            fs::read_to_string(report).with_context(|| format!("there is no report; see {}", log.display()))?;
        fs::write(workspace().join(format!("docs/results/{}-conformance.yaml", part.name)), &report)?;
        figures.extend(figures_of(part, &report));
    }
    Ok(figures)
}

/// The names of the tests with this verdict, from the verbose output of Go's tests.
fn tests_with<'a>(verdict: &str, log: &'a str) -> Vec<&'a str> {
    let prefix = format!("    --- {verdict}: TestConformance/");
    log.lines().filter_map(|line| line.strip_prefix(&prefix)?.split(' ').next()).collect()
}

fn figures_of(part: &Part, report: &str) -> Vec<Figure> {
    let figure = |profile: &str, level: &str, bound| {
        let count = passed(report, &format!("{}-{profile}", part.name.to_uppercase()), level).unwrap_or(0);
        Figure::new(format!("{profile}: {level} tests passed"), f64::from(count), "tests", bound)
    };
    let of_profile = |(profile, core): (&str, u32)| {
        let extended = if profile == "HTTP" { Bound::AtLeast(part.extended_http_tests) } else { Bound::None };
        [figure(profile, "core", Bound::AtLeast(core.into())), figure(profile, "extended", extended)]
    };
    part.core_tests.iter().copied().flat_map(of_profile).collect()
}

/// How many `core` or `extended` tests of a profile have passed. The report's keys are sorted, so a profile starts with `core`.
fn passed(report: &str, profile: &str, level: &str) -> Option<u32> {
    let profile = report.split("\n-").find(|item| item.contains(&format!("\n  name: {profile}\n")))?;
    let (_, rest) = profile.split_once(&format!(" {level}:\n"))?;
    rest.lines().find_map(|line| line.trim_start().strip_prefix("Passed: "))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_gives_each_profile_and_level_its_own_count() {
        let report = "profiles:\n- core:\n    statistics:\n      Passed: 3\n  name: GATEWAY-TCP\n  summary: a\n\
                      - core:\n    failedTests:\n    - A\n    statistics:\n      Passed: 36\n  extended:\n    \
                      statistics:\n      Passed: 50\n  name: GATEWAY-HTTP\n  summary: b\n";
        let asked = [("TCP", "core"), ("TCP", "extended"), ("HTTP", "core"), ("HTTP", "extended"), ("UDP", "core")];
        let counts = asked.map(|(profile, level)| passed(report, &format!("GATEWAY-{profile}"), level));
        assert_eq!(counts, [Some(3), None, Some(36), Some(50), None]);
    }

    #[test]
    fn steps_of_a_test_are_not_counted() {
        let log = "--- FAIL: TestConformance (9s)\n    --- FAIL: TestConformance/B (1s)\n        \
                   --- PASS: TestConformance/B/one (1s)\n    --- PASS: TestConformance/C (0s)\n";
        assert_eq!((tests_with("PASS", log), tests_with("FAIL", log)), (vec!["C"], vec!["B"]));
    }
}
