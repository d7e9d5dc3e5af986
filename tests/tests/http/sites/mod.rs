//! HTTP sites on real daemons and proxies, called from a machine outside.

mod acme_faults;
pub(crate) mod advice;
mod certificates;
mod devices;
mod dns_challenge;
mod explaining;
mod exposure;
mod guards;
mod hostile;
mod hosts;
mod identities;
mod imports;
mod labels;
mod newer_keys;
mod protection;
mod protocols;
mod resilience;
mod retirement;
mod routing;
mod suggested;
mod urls;

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::sites::{Edge, ROWS};
use overlay_tests::{SharedLab, can_use};
use std::sync::MutexGuard;

static LAB: SharedLab<Edge> = SharedLab::new();
const TOOLS: [(&str, &str); 3] =
    [("command -v dig", "bind9-dnsutils"), ("command -v curl", "curl"), ("command -v openssl", "openssl")];
/// Tests leave their sites behind without instances, and refused clients stay in `status`.
const LEFT_BEHIND: [&str; 2] = ["SITE_UNSERVED", "CLIENT_CERTIFICATE"];

/// The shared lab, with proxies on h1 and h2.
fn edge() -> Option<MutexGuard<'static, Edge>> {
    let edge = can_use("sites", &TOOLS)
        .then(|| LAB.lease("si", |name, binaries| Edge::start(name, binaries, 2), Edge::lab))??;
    edge.lab().expect_problems(&LEFT_BEHIND);
    Some(edge)
}

/// Such a lab for one test.
fn own_edge(subject: &str) -> Option<Edge> {
    let start = || Edge::start(&overlay_tests::lab_name(subject), overlay_netns_harness::Binaries::for_tests()?, 2);
    can_use("sites", &TOOLS).then(|| start().unwrap())
}

/// Repeats an attempt until it succeeds. If it never does, the error has the last failure.
pub(crate) fn await_success(what: &str, mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
    let mut failure = String::new();
    let waited = wait_for(what, MAX_WAIT, || attempt().map_err(|error| failure = format!("{error:#}")).ok());
    waited.map(drop).context(failure)
}

overlay_tests::figure_tests! {
    // These two need Python 2 and Node.js, and take minutes.
    ROWS, besides ["autobahn", "cache"];
    changes_and_upgrades_fail_no_request => "changes",
    crashed_daemons_keep_their_sites_in_force => "thousands",
    names_are_ordered_once_and_renewed_with_a_host_down => "acme",
    http2_conforms => "h2spec",
}
