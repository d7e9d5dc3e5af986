//! The mesh on plain hosts, with real daemons and proxies.

mod denial;
mod hostile;
mod kernel;
mod outages;
mod requests;
mod resilience;
mod routing;
mod seeing;
mod switch;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::mesh::{HOSTS, Mesh, call};
use overlay_tests::sites::Wire;
use overlay_tests::{SharedLab, can_use, lab_name};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::MutexGuard;

static LAB: SharedLab<Mesh> = SharedLab::new();
const TOOLS: [(&str, &str); 1] = [("command -v curl", "curl")];
const PASSED: (u16, &str) = (200, "");
const DENIED: (u16, &str) = (403, "request_denied");

/// The shared lab, over WireGuard and without rules.
fn mesh() -> Option<MutexGuard<'static, Mesh>> {
    can_use("mesh", &TOOLS).then_some(())?;
    let mesh = LAB.lease("me", |name, binaries| Mesh::start(name, binaries, "wireguard"), |mesh| &mesh.lab)?;
    // Tests leave their services and networks behind.
    mesh.lab.expect_problems(&["MESH_UNSERVED", "BRIDGE_UNFILTERED"]);
    mesh.own_policy(&HOSTS, "").unwrap();
    Some(mesh)
}

/// A lab for one test, without proxies.
fn own_mesh(subject: &str, encapsulation: &str) -> Option<Mesh> {
    let start = || Mesh::without_proxies(&lab_name(subject), Binaries::for_tests()?, encapsulation);
    can_use("mesh", &TOOLS).then(|| start().unwrap())
}

/// Sends a request so many times on one connection, and counts the answers of each instance. All must be 200.
fn spread(wire: &mut Wire, line: &str, count: usize) -> Result<BTreeMap<String, usize>> {
    let mut answers = BTreeMap::new();
    for _ in 0..count {
        let answer = wire.ask(line, &[])?;
        ensure!(answer.status() == 200, "{line}: {}", answer.head);
        *answers.entry(answer.header("x-instance").to_owned()).or_default() += 1;
    }
    Ok(answers)
}

/// Repeats a request on one connection until its answer has a status and a reason.
fn await_verdict(wire: &mut Wire, line: &str, verdict: (u16, &str)) -> Result<()> {
    let mut last = String::new();
    let is_so = || match wire.ask(line, &[]) {
        Ok(answer) if answer.verdict() != verdict => {
            last = answer.head;
            None
        }
        other => Some(other),
    };
    let waited = wait_for(&format!("{verdict:?} for {line}"), MAX_WAIT, is_so);
    waited.with_context(|| format!("the last answer was {last}"))?.0.map(drop).with_context(|| line.to_owned())
}

/// Checks that only a GET or HEAD of `/items` passes, and returns the client that the instance sees.
fn check_items_only(from: &View, to: SocketAddr) -> Result<String> {
    let mut wire = call(from, to)?;
    // The client's proxy may still have a connection from before the rule. It repeats a GET but no POST.
    for line in ["GET api/admin", "POST api/items", "GET api/itemsets"] {
        let answer = wire.ask(line, &[])?;
        ensure!(answer.verdict() == DENIED, "{line}: {}", answer.head);
    }
    let answer = wire.ask("GET api/items/1", &[])?;
    ensure!(answer.verdict() == PASSED, "{}", answer.head);
    Ok(answer.header("x-client").to_owned())
}
