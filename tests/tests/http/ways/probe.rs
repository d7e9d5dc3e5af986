//! Sends the request of a case, and asks `trace` about the same one.

use std::io::BufReader;
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::{PROXY_NAME, Trace, TraceOutcome};
use overlay_netns_harness::{netns, run_in};
use overlay_tests::sites::Wire;

use super::cluster::Cluster;
use super::model::{Case, Way};

/// On a busy machine, another host may send its part of a trace too late.
const TRACE_ATTEMPTS: u32 = 10;

/// The header by which a server's log shows a request that should not have arrived.
pub(super) const FORBIDDEN: &str = "x-forbidden";

pub(super) fn describe(case: Case) -> String {
    [case.caller.name(), case.way.name(), case.guard.name(), case.family.name()].join(" ")
}

/// Fails unless the case's own server answers.
pub(super) fn send(cluster: &Cluster, case: Case, patience: Duration, moment: &str) -> Result<()> {
    let target = cluster.target(case);
    let stream =
        netns::within(cluster.view(case.caller).namespace(), || Ok(TcpStream::connect_timeout(&target, patience)?))?;
    stream.set_read_timeout(Some(patience))?;

    let mark = format!("{}: {} {moment}", if case.arrives() { "x-case" } else { FORBIDDEN }, describe(case));
    let answer = Wire(BufReader::new(stream)).ask(&format!("GET {}.test/admin", case.guard.name()), &[&mark])?;
    if !case.arrives() && answer.header("x-instance") == case.guard.name() {
        eprintln!("{mark}, from {}", answer.header("x-client"));
    }
    ensure!(answer.header("x-instance") == case.guard.name(), "the answer is {:?}", answer.verdict());
    Ok(())
}

/// Checks that the caller's DNS server gives the address that [`send`] calls.
pub(super) fn resolve(cluster: &Cluster, case: Case) -> Result<()> {
    let server = format!("@{}", cluster.lab().status(case.caller.host())?.host.addresses[0]);
    let kind = ["A", "AAAA"][case.family as usize];
    let found = run_in(
        cluster.view(case.caller),
        &["dig", "+short", &server, &format!("{}.ctr.overlay.internal", case.guard.name()), kind],
    )?;
    ensure!(found.trim() == cluster.target(case).ip().to_string(), "the name gives {found:?}");
    Ok(())
}

/// The last trace of a user who goes on at the next host wherever `trace` says that it does not know the rest.
pub(super) fn trace(cluster: &Cluster, case: Case) -> Result<Trace> {
    let ask = |host: &str, from: &str, authority: &str| -> Result<Trace> {
        let site = format!("host: {}.test", case.guard.name());
        let url = format!("http://{authority}/admin");
        let mut attempts_left = TRACE_ATTEMPTS;
        loop {
            let output = cluster.lab().ctl(host, &["--json", "trace", from, &url, "-H", &site])?;
            let trace: Trace = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
            attempts_left -= 1;
            if attempts_left == 0 || !trace.missing.as_ref().is_some_and(|why| why.contains("did not answer")) {
                return Ok(trace);
            }
        }
    };
    // A service has the same name as the container, and must not be taken for it.
    let target = cluster.target(case);
    let authority =
        if case.way == Way::Name { format!("{}:{}", case.guard.name(), target.port()) } else { target.to_string() };

    let mut trace = ask(case.caller.host(), &cluster.word(case), &authority)?;
    if trace.outcome == TraceOutcome::Pass && trace.missing.is_some() {
        let last = trace.steps.iter().rfind(|step| step.step != "upstream").context("no step")?;
        if last.step == "instance" {
            trace = ask(&last.host, PROXY_NAME, &std::net::SocketAddr::new(trace.to, trace.port).to_string())?;
        } else if let Some(receiver) = trace.receiver.as_ref().filter(|_| !case.caller.is_foreign()) {
            trace = ask(&receiver.host, &receiver.source.to_string(), &authority)?;
        }
    }
    Ok(trace)
}
