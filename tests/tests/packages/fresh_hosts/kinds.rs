//! README's quick start on the kinds of host that people have, beside containers that already run.
//!
//! Both hosts are of the kind. h2 gets overlayd through `node add`. Once for each format of package, h1 is upgraded from the last release.
//! `kinds.sh` has the steps.

use std::fs;

use anyhow::{Context as _, Result};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Lab, older, workspace};
use overlay_tests::package;
use overlay_tests::page::Step;

use super::hosts::Hosts;
use super::readme::{ADDRESSES, SITE, follow, read_steps, start_authority, visit};
use super::terminal::Terminal;

/// The state of h1 before the quick start.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Fresh,
    /// It runs a cluster and a container with the last release.
    LastRelease,
}

/// Runs a function of the script.
fn step(machine: &Machine, kind: &str, name: &str) -> Result<String> {
    fs::copy(workspace().join("tests/tests/packages/fresh_hosts/kinds.sh"), machine.path("/root/kinds.sh"))?;
    machine.sh(&format!("sh -eu /root/kinds.sh {kind} {name}"))
}

fn check(kind: &str, start: Start) -> Result<()> {
    let boot = |lab: &Lab, name: &str| {
        let mut machine = Machine::boot_varied(lab, name)?;
        step(&machine, kind, "prepare")?;
        machine.reboot()?;
        step(&machine, kind, "start_own_containers")?;
        Ok(machine)
    };
    let Some(mut hosts) = Hosts::boot_with(kind, boot)? else { return Ok(()) };
    let directory = tempfile::tempdir()?;
    let pebble = start_authority(&hosts, directory.path(), SITE)?;

    let ending = step(&hosts.h1, kind, "ending")?.trim().to_owned();
    let tarball = package::find(&package::directory()?, &format!("-{}.tar.gz", std::env::consts::ARCH))?;
    fs::copy(tarball, hosts.h1.path("/srv/new.tar.gz"))?;
    if start == Start::LastRelease {
        let old_files = older::build_package(older::LAST_RELEASE)?.with_file_name("");
        fs::copy(package::find(&old_files, &ending)?, hosts.h1.path(&format!("/srv/old{ending}")))?;
        step(&hosts.h1, kind, "run_old_release")?;
    }
    for machine in [&hosts.h1, &hosts.h2] {
        fs::write(machine.path("/srv/old-version"), older::LAST_RELEASE)?;
    }

    // An upgrade asks no question, and not all kinds have apt.
    let install = if start == Start::LastRelease { "upgrade" } else { "install_new" };
    for line in read_steps()?.0 {
        match &line {
            Step::Run { command, .. } if command.contains("apt install") => _ = step(&hosts.h1, kind, install)?,
            Step::Run { host, command, .. } if kind == "podman" && command.contains("compose") => {
                _ = step(hosts.machine(host)?, kind, "run_site")?
            }
            _ => follow(&hosts, &line)?,
        }
    }
    if start == Start::Fresh {
        step(&hosts.h1, kind, "run_early")?;
    }
    Terminal::start(&hosts.h2, "sudo overlayctl selftest")?
        .expect(0, "finds another container by name, and reaches it")?;
    step(&hosts.h2, kind, "run_caller")?;

    let verify = |hosts: &Hosts| {
        for (machine, address) in [&hosts.h1, &hosts.h2].into_iter().zip(ADDRESSES) {
            step(machine, kind, "verify")?;
            assert_eq!(visit(hosts, directory.path(), address).with_context(|| pebble.logged())?.trim(), "hello");
        }
        anyhow::Ok(())
    };
    verify(&hosts)?;
    hosts.h1.reboot()?;
    hosts.h2.reboot()?;
    verify(&hosts)?;
    step(&hosts.h1, kind, "finish").map(drop)
}

macro_rules! kinds {
    ($($name:ident: $kind:literal, $start:ident;)+) => {$(
        #[test]
        #[ignore = "needs the lab: cargo lab test"]
        fn $name() -> Result<()> {
            check($kind, Start::$start)
        }
    )+};
}

kinds! {
    docker_from_the_snap_works: "snap", Fresh;
    docker_with_remapped_users_works: "userns", Fresh;
    swarm_node_works: "swarm", Fresh;
    podman_with_firewalld_works: "podman", Fresh;
    firewall_that_ends_in_reject_works: "reject", Fresh;
    openrc_works: "openrc", Fresh;
    upgraded_host_whose_sudo_has_a_short_path_works: "rhel", LastRelease;
    upgraded_unprivileged_container_works: "lxc", LastRelease;
}
