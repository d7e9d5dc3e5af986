//! `overlayctl kubernetes policy try`, and policies on audit.

use std::io::Write as _;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Pod};
use overlay_tests::kubernetes::client::{Connection, ask, ask_udp};
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::objects::{POD_PORT, PODS, pod};
use overlay_tests::kubernetes::silence::ensure_unanswered;
use overlay_tests::kubernetes::site::{eventually, overlayd_pod};
use serde_json::{Value, json};

use crate::kubernetes::shared::in_turn;

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
/// Only the pod `one` may reach the pod `tried`.
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: tried, annotations: { overlay/audit: 'true' } }
spec:
  podSelector: { matchLabels: { app: tried } }
  ingress: [{ from: [{ podSelector: { matchLabels: { app: one } } }] }]
";
const ISOLATED: &str = "NetworkPolicy default/tried isolates the pod, and no ingress rule allows it";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn policy_is_tried_then_audited_then_enforced() {
    in_turn(|shared| {
        let api = shared.cluster.api();
        api.create(PODS, &pod("tried", "n2"))?;
        api.create(PODS, &pod("visitor", "n3"))?;
        let outcome = shared.pods("app=tried").and_then(|[server]| {
            try_before_applying(shared, &server)?;
            audit(shared, &server)?;
            enforce(shared, &server)
        });
        for path in [format!("{POLICIES}/tried"), format!("{PODS}/tried"), format!("{PODS}/visitor")] {
            // Some are gone already, or were never made.
            api.request("DELETE", &path, None)?;
        }
        outcome
    });
}

fn try_before_applying(shared: &Fixture, server: &Pod) -> Result<()> {
    let ([visitor], [one], who) = (shared.pods("app=visitor")?, shared.pods("app=one")?, shared.who_on("n1")?);
    for client in [&visitor, &one, &who] {
        for address in &server.addresses {
            ask(&client.network, (*address, POD_PORT))?;
        }
    }
    shared.cluster.api().delete(&format!("{PODS}/visitor?gracePeriodSeconds=0"))?;
    eventually("the visitor's endpoint to end", || {
        let endpoints = shared.overlayctl("n3", "endpoint list")?;
        ensure!(!endpoints.contains(&visitor.addresses[0].to_string()), "{endpoints}");
        Ok(())
    })?;
    // A node waits less than a second for the names of other nodes' pods.
    eventually("the trial to name both clients", || {
        let (code, report) = try_policy(shared, &[])?;
        let expected = [("default/visitor", 2), ("default/who-*", 2)];
        ensure!(code == 20 && rows(&report["forbidden"], "tcp/8080") == expected, "{code}: {report:#}");
        ensure!(report["forbidden"][0]["why"] == ISOLATED && report["allowed"] == json!([]), "{report:#}");
        Ok(())
    })?;
    ensure!(shared.cluster.api().list(POLICIES)?.iter().all(|it| it["metadata"]["name"] != "tried"), "it was applied");
    ask(&who.network, (server.addresses[0], POD_PORT)).map(drop)
}

fn audit(shared: &Fixture, server: &Pod) -> Result<()> {
    let (who, ours) = (shared.who_on("n1")?, overlayd_pod(&shared.cluster, "n2")?.name);
    let to = (server.addresses[0], POD_PORT);
    let wait_for_line = |words: &str| {
        let flow = format!("default/{} ({}) -> default/tried ({}) {words}", who.name, who.addresses[0], to.0);
        eventually("a line of the audit", || {
            let log = shared.kubectl(&format!("-n overlay-system logs {ours} -c overlayd --tail 100"))?;
            ensure!(log.lines().any(|line| line.contains(ISOLATED) && line.contains(&flow)), "no {flow} in\n{log}");
            Ok(())
        })
    };
    let mut open = Connection::open(&who.network, to)?;
    open.ask()?;
    shared.cluster.apply(POLICY)?;
    wait_for_line("tcp/8080")?;
    open.ask()?;
    ask_udp(&who.network, to)?;
    wait_for_line("udp/8080")
}

fn enforce(shared: &Fixture, server: &Pod) -> Result<()> {
    let ([one], who) = (shared.pods("app=one")?, shared.who_on("n1")?);
    shared.kubectl("annotate networkpolicy tried overlay/audit-")?;
    eventually("the policy to drop", || ensure_unanswered(&shared.cluster, &who.network, &server.addresses, POD_PORT))?;
    ask(&one.network, (server.addresses[0], POD_PORT))?;
    let (code, report) = try_policy(shared, &["--delete"])?;
    let sources: Vec<_> = rows(&report["allowed"], "tcp/8080").into_iter().map(|(from, _)| from).collect();
    ensure!(code != 20 && sources == ["default/visitor", "default/who-*"], "{code}: {report:#}");
    shared.cluster.api().get(&format!("{POLICIES}/tried")).map(drop)
}

/// Tries [`POLICY`] from the administrator's machine, and returns the exit code and the report. All nodes must answer.
fn try_policy(shared: &Fixture, options: &[&str]) -> Result<(i32, Value)> {
    let words = [&["overlayctl", "--json", "kubernetes", "policy", "try", "-"], options].concat();
    let mut command = shared.cluster.host(API_HOST).command(&words)?;
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("no pipe")?.write_all(POLICY.as_bytes())?;
    let output = child.wait_with_output()?;
    let report: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    ensure!(report["unanswered"] == json!({}), "{report:#}");
    Ok((output.status.code().context("it was killed")?, report))
}

/// The sources of the flows to one port of the pod `tried`, with their numbers of connections.
fn rows<'a>(table: &'a Value, port: &str) -> Vec<(&'a str, u64)> {
    let rows = table.as_array().into_iter().flatten().filter(|row| row["to"] == "default/tried" && row["port"] == port);
    rows.filter_map(|row| row["from"].as_str().zip(row["connections"].as_u64())).collect()
}
