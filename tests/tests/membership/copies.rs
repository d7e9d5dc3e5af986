//! A machine that starts with a copy of another host's state.

use std::process::Command;

use anyhow::Result;
use overlay_control::api::ControlState;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, run, wait_for};
use overlay_tests::{Certified, can_make_namespaces, lab_name};

/// A cluster of `h1` and `h2`. The daemon of `h3` is stopped, and has the state of `h2`.
fn with_copy(subject: &str) -> Result<Option<Certified>> {
    if !can_make_namespaces(subject) {
        return Ok(None);
    }
    let hosts = Certified::standby_on(&lab_name(subject), Binaries::for_tests()?, &HostSpec::numbered(3))?;
    hosts.init("h1")?;
    hosts.join("h2", "h1")?;
    let lab = &hosts.lab;
    lab.expect_error("identity");
    lab.expect_problems(&["IDENTITY_CLONED"]);
    lab.stop_daemon("h3")?;
    lab.stop_daemon("h2")?;
    let state = |host| lab.host(host).map(|host| host.path("/var/lib/overlay"));
    run(Command::new("cp").arg("-aT").arg(state("h2")?).arg(state("h3")?))?;
    lab.start_daemon("h2")?;
    wait_until_h2_is(&hosts, "h2");
    Ok(Some(hosts))
}

/// Whether `h1` and this machine are in touch, with the machine as `h2`.
fn is_h2(hosts: &Certified, machine: &str) -> bool {
    let host = hosts.lab.host(machine).unwrap();
    let addresses: [std::net::IpAddr; 2] = [host.underlay_v4().into(), host.underlay_v6().into()];
    let up = |at, name| hosts.peer(at, name).filter(|peer| peer.control == ControlState::Up);
    up(machine, "h1")
        .and(up("h1", "h2"))
        .and_then(|peer| peer.endpoint?.parse::<std::net::SocketAddr>().ok())
        .is_some_and(|endpoint| addresses.contains(&endpoint.ip()))
}

#[track_caller]
fn wait_until_h2_is(hosts: &Certified, machine: &str) {
    let carries = || is_h2(hosts, machine) && hosts.lab.ctl_ok("h1", &["ping", "h2", "-c", "1"]).is_ok();
    wait_for(&format!("{machine} to be h2"), MAX_WAIT * 2, || carries().then_some(())).unwrap();
}

#[track_caller]
fn wait_until_held_back(hosts: &Certified, machine: &str) {
    let said = || hosts.refused(machine, &["status"]).ok().filter(|(_, said)| said.contains("IDENTITY_IN_USE"));
    wait_for(&format!("{machine} to give way"), MAX_WAIT * 2, said).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn copy_waits_beside_the_original_and_joins_as_a_new_host() -> Result<()> {
    let Some(hosts) = with_copy("copy")? else { return Ok(()) };
    let lab = &hosts.lab;
    let _logs = lab.logs_on_failure();
    lab.cut_between("h2", "h3")?;
    lab.start_daemon("h3")?;
    wait_until_held_back(&hosts, "h3");
    assert!(is_h2(&hosts, "h2"));
    assert!(lab.status("h2")?.fallbacks.iter().any(|problem| problem.code == "IDENTITY_CLONED"));

    lab.heal("h2").and(lab.heal("h3"))?;
    lab.ctl_ok("h3", &["leave"])?;
    hosts.join("h3", "h1")?;
    wait_until_h2_is(&hosts, "h2");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_that_has_moved_carries_on() -> Result<()> {
    let Some(hosts) = with_copy("moved")? else { return Ok(()) };
    let _logs = hosts.lab.logs_on_failure();
    hosts.lab.kill_daemon("h2")?;
    hosts.lab.start_daemon("h3")?;
    wait_until_h2_is(&hosts, "h3");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn original_takes_its_place_back_from_a_copy_that_started_without_a_network() -> Result<()> {
    let Some(hosts) = with_copy("unasked")? else { return Ok(()) };
    let lab = &hosts.lab;
    let _logs = lab.logs_on_failure();
    lab.add_container("h1", "c1")?;
    lab.add_container("h2", "c1")?;
    lab.cut("h3")?;
    lab.start_daemon("h3")?;
    lab.heal("h3")?;

    wait_until_held_back(&hosts, "h3");
    wait_until_h2_is(&hosts, "h2");
    assert!(hosts.passes("h1c1", "h2c1"));
    Ok(())
}
