//! Commands and requests that are repeated until they give the expected answer.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, wait_for};
use overlay_tests::mesh::call;

pub(super) const SERVED: (u16, &str) = (200, "");
pub(super) const NO_SITE: (u16, &str) = (404, "no_site");

/// Runs `overlayctl`, which must succeed.
pub(super) fn ctl(lab: &Lab, host: &str, words: &str) -> Result<String> {
    lab.ctl_ok(host, &words.split_whitespace().collect::<Vec<_>>())
}

/// Waits until a command prints a text, whatever its exit code.
pub(super) fn await_output(lab: &Lab, host: &str, words: &str, text: &str) -> Result<()> {
    await_success(&format!("`{text}` from `{words}` on {host}"), || {
        let output = lab.ctl(host, &words.split_whitespace().collect::<Vec<_>>())?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(printed.contains(text), "{printed}");
        Ok(())
    })
}

/// Waits until a request, such as `GET shop.test/cart`, gets a status and a reason.
pub(super) fn await_verdict(from: &View, to: SocketAddr, request: &str, verdict: (u16, &str)) -> Result<()> {
    await_success(&format!("{verdict:?} for {request} at {to}"), || {
        let response = call(from, to)?.ask(request, &[])?;
        ensure!(response.verdict() == verdict, "{}", response.head);
        Ok(())
    })
}

/// Repeats a check until it succeeds, and otherwise fails with its last error.
pub(super) fn await_success(what: &str, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let mut failure = String::new();
    let waited = wait_for(what, MAX_WAIT, || check().map_err(|error| failure = format!("{error:#}")).ok());
    waited.map(drop).context(failure)
}
