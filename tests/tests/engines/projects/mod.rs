//! Compose projects on two booted hosts with the newest Docker, whose `daemon.json` is left alone.

mod comparison;
mod firewall;
mod life_cycle;
mod upkeep;

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, run, tools};
use overlay_tests::sites::Helper;
use overlay_tests::{can_make_namespaces, can_use, lab_name};

use crate::outside_dns;

const LIMIT: Duration = MAX_WAIT.saturating_mul(2);
const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/engines/projects");
/// The names of the LAN's DNS server at 192.0.2.3, and of another one at 192.0.2.4.
const OUTSIDE_NAMES: [(&str, &str); 2] =
    [("h3", "nas.lan.example,www.example,192.0.2.3"), ("h4", "www.example,192.0.2.4")];

struct Hosts {
    machines: [Machine; 2],
    _servers: Vec<Helper>,
    lab: Lab,
}

fn start(subject: &str) -> Result<Option<Hosts>> {
    if !can_make_namespaces(subject) || !can_use(subject, &[outside_dns::TOOL]) {
        return Ok(None);
    }
    let lab = Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(4), Binaries::for_tests()?)?;
    let servers =
        OUTSIDE_NAMES.iter().map(|(host, record)| outside_dns::start(&lab, host, record)).collect::<Result<_>>()?;

    let machines = [Machine::boot_with_docker(&lab, "h1")?, Machine::boot_with_docker(&lab, "h2")?];
    machines[0].sh("overlayctl init prod --name h1 --pool 10.42.0.0/16,fd42::/48")?;
    machines[1]
        .sh(&format!("overlayctl join {} --name h2 --timeout 20s", machines[0].sh("overlayctl invite")?.trim()))?;
    for machine in &machines {
        run(Command::new("cp").arg("-rT").arg(FILES).arg(machine.path("/srv")))?;
        run(Command::new("cp").arg("-rT").arg(tools::name_probes()?).arg(machine.path("/srv/box")))?;
        machine.sh("printf 'nameserver 192.0.2.3\\nsearch lan.example\\n' >/etc/resolv.conf; /srv/box/build; overlayctl plugin docker install")?;
    }
    Ok(Some(Hosts { machines, _servers: servers, lab }))
}

#[track_caller]
fn sh(machine: &Machine, script: &str) -> String {
    machine.sh(script).unwrap().trim().to_owned()
}

#[track_caller]
fn until(machine: &Machine, script: &str) -> String {
    machine.until(script, LIMIT).unwrap()
}

/// The driver of a project's networks.
#[derive(Clone, Copy)]
enum Driver {
    Bridge,
    Overlay,
}

impl Driver {
    /// The command that manages a project.
    fn compose(self, file: &str, project: &str) -> String {
        let variables = match self {
            Self::Bridge => "DRIVER=bridge IPAM=default",
            Self::Overlay => "DRIVER=overlayd IPAM=overlayd",
        };
        format!("{variables} docker compose -f /srv/{file}.yml -p {project}")
    }
}
