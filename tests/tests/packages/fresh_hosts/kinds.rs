//! README's quick start on the kinds of host that people have, beside containers that already run.
//!
//! Both hosts are of the kind. h1 is upgraded from the last release, and h2 gets overlayd through `node add`. `kinds.sh` has the steps.

use std::fs;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Lab, older, workspace};
use overlay_tests::package;
use overlay_tests::page::Step;

use super::hosts::Hosts;
use super::readme::{ADDRESSES, SITE, follow, read_steps, start_authority, visit};
use super::terminal::Terminal;

/// Runs a function of the script.
fn step(machine: &Machine, kind: &str, name: &str) -> Result<String> {
    fs::copy(workspace().join("tests/tests/packages/fresh_hosts/kinds.sh"), machine.path("/root/kinds.sh"))?;
    machine.sh(&format!("sh -eu /root/kinds.sh {kind} {name}"))
}

/// The last release's Debian package. It is packed once for all tests.
fn old_package() -> Result<PathBuf> {
    static PACKAGE: Mutex<Option<PathBuf>> = Mutex::new(None);
    let mut package = PACKAGE.lock().unwrap_or_else(PoisonError::into_inner);
    let path = package.take().map_or_else(|| older::build_package(older::LAST_RELEASE), Ok)?;
    Ok(package.insert(path).clone())
}

fn check(kind: &str) -> Result<()> {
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

    let is_tarball = step(&hosts.h1, kind, "format")?.trim() == "tar";
    let mut old = old_package()?;
    if is_tarball {
        old.set_file_name(format!("overlayd-0.4.0-{}.tar.gz", std::env::consts::ARCH));
        package::pack("tar", directory.path())?;
        let name = format!("overlayd-{}-{}.tar.gz", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH);
        fs::copy(directory.path().join(name), hosts.h1.path("/srv/new.tar"))?;
    }
    fs::copy(old, hosts.h1.path(if is_tarball { "/srv/old.tar" } else { "/srv/old.deb" }))?;
    step(&hosts.h1, kind, "run_old_release")?;

    // An upgrade asks no question, and not all kinds have apt.
    for line in read_steps()?.0 {
        match &line {
            Step::Run { command, .. } if command.contains("apt install") => _ = step(&hosts.h1, kind, "upgrade")?,
            Step::Run { host, command, .. } if kind == "podman" && command.contains("compose") => {
                _ = step(hosts.machine(host)?, kind, "run_site")?
            }
            _ => follow(&hosts, &line)?,
        }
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
    ($($name:ident: $kind:literal,)+) => {$(
        #[test]
        #[ignore = "needs the lab: cargo lab test"]
        fn $name() -> Result<()> {
            check($kind)
        }
    )+};
}

kinds! {
    docker_from_the_snap_works: "snap",
    docker_with_remapped_users_works: "userns",
    swarm_node_works: "swarm",
    podman_with_firewalld_works: "podman",
    firewall_that_ends_in_reject_works: "reject",
    sudo_with_a_short_path_works: "rhel",
    unprivileged_container_works: "lxc",
    openrc_works: "openrc",
}
