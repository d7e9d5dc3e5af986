//! A member whose release is before the oldest is refused, and `status` names it with the step.

use std::time::Instant;

use anyhow::{Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, wait_for};
use overlay_routing::gossip::OwnHost;
use overlay_tests::{Certified, Impostor, can_make_namespaces, lab_name};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn member_before_0_6_is_named_until_it_is_upgraded() -> Result<()> {
    if !can_make_namespaces("tooold") {
        return Ok(());
    }
    let cluster = Certified::cluster(&lab_name("tooold"), Binaries::for_tests()?, 2)?;
    let lab = &cluster.lab;
    let _logs = lab.logs_on_failure();
    let has_subnet = || lab.ctl_ok("h1", &["route", "list"]).is_ok_and(|routes| routes.contains("h2"));
    wait_for("the subnet of h2", MAX_WAIT, || has_subnet().then_some(()))?;

    let prefixes = lab.status("h2")?.host.prefixes;
    lab.kill_daemon("h2")?;
    let mut old = Impostor::of(lab, "h2")?;
    let own = OwnHost { software: "0.5.0+549722eac2".to_owned(), prefixes, ..old.gossip.own_host().clone() };
    old.gossip.set_own_host(own, Instant::now())?;

    let (problems, _) = wait_for("the refusal of h2", MAX_WAIT, || {
        old.turn();
        let problems = lab.ctl_ok("h1", &["status", "--problems"]).ok()?;
        (problems.contains("MEMBER_TOO_OLD") && !has_subnet()).then_some(problems)
    })?;
    let findings = String::from_utf8(lab.ctl("h1", &["--json", "doctor", "--peer", "h2"])?.stdout)?;
    for words in ["h2 runs 0.5.0+549722eac2", "on h2, stop overlayd, install this release, and reboot"] {
        ensure!(problems.contains(words), "{problems}");
        ensure!(findings.contains(words), "{findings}");
    }
    ensure!(!problems.contains("MEMBER_DOWN"), "{problems}");

    drop(old);
    lab.start_daemon("h2")?;
    wait_for("packets to h2", MAX_WAIT, || cluster.reaches("h1c1", "h2c1").then_some(()))?;
    ensure!(!lab.ctl_ok("h1", &["status", "--problems"])?.contains("MEMBER_TOO_OLD"));
    Ok(())
}
