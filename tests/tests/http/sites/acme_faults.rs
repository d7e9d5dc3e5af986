//! Two proxies order from Pebble through a front that refuses each step of an order in turn.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{wait_for, wait_slowly};
use overlay_tests::can_use;
use overlay_tests::sites::{Edge, HOSTS, OUTSIDE, start_pebble};

use crate::sites::own_edge;

/// The steps at which each name's order is refused, once with 429 and once with 503.
const ROUNDS: [(&str, &[&str]); 5] = [
    ("a.test", &["directory", "account"]),
    ("b.test", &["nonce", "order"]),
    ("c.test", &["authorization", "challenge"]),
    ("d.test", &["poll", "finalize"]),
    ("e.test", &["download", "deactivation"]),
];
/// The name whose order is cut off after Pebble has issued.
const CRASHED: &str = "crashed.test";
const ORDERED: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn refusals_at_each_step_and_a_crash_lose_no_certificate() -> Result<()> {
    if !can_use("ACME", &[("command -v python3", "python3")]) {
        return Ok(());
    }
    let Some(edge) = own_edge("af") else { return Ok(()) };
    let _logs = edge.lab().logs_on_failure();
    edge.lab().expect_problems(&["SITE_CERTIFICATE"]);
    let _backend = edge.backend(0, "web")?;
    edge.site("plain.test", "to = 'web'\ncertificate = 'none'")?;

    let names = Vec::from_iter(ROUNDS.iter().map(|(name, _)| *name).chain([CRASHED]).map(str::to_owned));
    let (pebble, root) = start_pebble(&edge, &names)?;
    let front = edge.spawn(&edge.outside, &["python3", "-c", include_str!("acme_front.py")])?;
    wait_for("the front", MAX_WAIT, || front.logged().contains("listening").then_some(()))?;
    edge.ctl(&format!(
        "proxy set edge --set acme.directory=https://{OUTSIDE}:14001/dir --set acme.ca=@{} --set acme.profile=long",
        edge.directory().join("pebble.crt").display()
    ))?;

    let await_certificate = |name: &str| {
        let serves = |host: &&str| edge.curl(host, &["--cacert", &root, &format!("https://{name}/")]).is_ok();
        wait_slowly(name, ORDERED, || HOSTS[..2].iter().all(serves).then_some(())).with_context(|| front.logged())
    };
    for (name, steps) in ROUNDS {
        let faults = steps.iter().flat_map(|step| [format!("{step}-429"), format!("{step}-503")]);
        order_with_faults(&edge, name, faults).with_context(|| front.logged())?;
        await_certificate(name)?;
    }

    order_with_faults(&edge, CRASHED, ["finalized-503".to_owned()])?;
    for proxy in &edge.proxies {
        proxy.replace_or_end(libc::SIGKILL)?;
    }
    for (host, proxy) in ["h1", "h2"].into_iter().zip(&edge.proxies) {
        edge.lab().spawn_proxy(host, proxy.view.clone(), &[])?;
    }
    await_certificate(CRASHED)?;

    let deactivations = || front.logged().matches("passed deactivation 200").count();
    wait_slowly("the deactivations", ORDERED, || (deactivations() == names.len()).then_some(()))?;
    assert_eq!(pebble.logged().matches("Issued certificate").count(), names.len());

    plain_site_outlasts_a_long_wait(&edge)
}

/// Defines a site, and waits until the front has refused a request for each fault.
fn order_with_faults(edge: &Edge, name: &str, faults: impl IntoIterator<Item = String>) -> Result<()> {
    let files: Vec<String> =
        faults.into_iter().map(|fault| edge.write(&format!("fault-{fault}"), "")).collect::<Result<_>>()?;
    edge.site(name, "to = 'web'")?;

    wait_for("the faults", ORDERED, || files.iter().all(|file| !Path::new(file).exists()).then_some(()))?;
    Ok(())
}

fn plain_site_outlasts_a_long_wait(edge: &Edge) -> Result<()> {
    order_with_faults(edge, "plain.test", ["order-429-long".to_owned()])?;

    let is_explained = |notes: String| notes.contains("waits until") && notes.contains("speaks plain HTTP");
    wait_for("the notes", MAX_WAIT, || is_explained(edge.ctl("site show plain.test").ok()?).then_some(()))?;
    assert_eq!(edge.ask("GET plain.test", &[])?.status(), 200);

    let trace = || edge.ctl(&format!("trace {OUTSIDE} http://plain.test/")).ok();
    wait_for("the trace", MAX_WAIT, || trace().filter(|steps| steps.contains("until the site has its first")))?;
    Ok(())
}
