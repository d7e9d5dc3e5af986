//! Short-lived hosts with real daemons.

use std::time::Duration;

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::{Certified, can_make_namespaces, lab_name};

const LIMIT: Duration = MAX_WAIT.saturating_add(Duration::from_secs(70));

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn silent_host_makes_room_and_says_so_but_an_issuer_that_is_cut_off_removes_nobody() -> Result<()> {
    if !can_make_namespaces("ephem") {
        return Ok(());
    }
    let cluster = Certified::standby(&lab_name("ephem"), Binaries::for_tests()?, 4)?;
    let lab = &cluster.lab;
    let _logs = lab.logs_on_failure();
    let says = |host: &str, words: &str| {
        let status =
            || lab.ctl(host, &["status"]).ok().map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        wait_for(words, LIMIT, || status().filter(|text| text.contains(words))).map(drop)
    };
    let members = |host: &str| cluster.status(host).map(|status| status.peers.len()).ok();

    cluster.init("h1")?;
    assert_eq!(lab.ctl("h1", &["invite", "--uses", "5000"])?.status.code(), Some(2));
    let token = cluster.invite("h1", &["--ephemeral", "10s", "--uses", "5000"])?;
    for host in ["h2", "h3"] {
        lab.ctl_ok(host, &["join", &token, "--name", host])?;
    }
    let subnets = cluster.status("h3")?.host.prefixes;

    lab.cut("h1")?;
    says("h1", "EPHEMERAL_KEPT")?;
    lab.heal("h1")?;
    wait_for("h1 to recover", LIMIT, || lab.ctl_ok("h1", &["status", "--check"]).ok())?;
    assert_eq!(members("h1"), Some(2));

    lab.kill_daemon("h3")?;
    wait_for("the removal", LIMIT, || ([members("h1"), members("h2")] == [Some(1); 2]).then_some(()))?;
    lab.ctl_ok("h4", &["join", &token, "--name", "h3"])?;
    assert_eq!(cluster.status("h4")?.host.prefixes, subnets);
    assert!(!lab.ctl_ok("h1", &["cert", "list"])?.contains("revoked"));

    // The removal is on disk too.
    lab.stop_daemon("h1")?;
    lab.start_daemon("h1")?;
    lab.start_daemon("h3")?;
    says("h3", "this short-lived host was removed")?;
    assert_eq!(members("h1"), Some(2));
    lab.ctl_ok("h3", &["leave"])?;
    wait_for("h3 to join again", LIMIT, || lab.ctl_ok("h3", &["join", &token, "--name", "again"]).ok())?;

    assert!(lab.ctl_ok("h1", &["node", "rm", "again", "--retired"])?.contains("its subnets are free"));
    lab.stop_daemon("h3").map(drop)
}
