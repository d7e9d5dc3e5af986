//! A host that is already in use is scanned before overlayd comes, and again after each event of its life.
//!
//! Whatever answers now and did not before must have been asked for, and whatever answered before still must. `host.sh` has the steps.
//!
//! | place | what it is |
//! | --- | --- |
//! | `stranger`, `friend` | Neighbours on the first card, which route through the host. The owner's rule admits only the friend to two ports. |
//! | `lan` | A machine behind the second card |
//! | `bridgeN`, `internal`, `overlayN` | The host's containers |
//! | `member` | A container of another host |
//! | `device` | A laptop, behind the stranger's kind of address |

mod exposure;
mod guides;
mod scan;
mod survey;

use std::fs;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, newest, older, workspace};
use overlay_tests::Laptop;
use overlay_tests::{lab_name, package};

use self::scan::{Way, scan};
use self::survey::{Survey, Wishes, caller, is_far};
use super::terminal::LIMIT;

#[derive(Clone, Copy)]
struct Kind {
    boot: fn(&Lab, &str) -> Result<Machine>,
    engine: &'static str,
    firewall: &'static str,
    /// The number of projects on bridges, and of those on the overlay.
    projects: usize,
}

impl Kind {
    /// Boots h1, and gives it the owner's firewall, server and projects.
    fn boot_in_use(self, lab: &Lab) -> Result<Machine> {
        let mut machine = (self.boot)(lab, "h1")?;
        if self.firewall == "ufw" {
            machine.copy_in(&newest::unpacked_from("trixie")?, "usr etc", "/")?;
        }
        fs::copy(workspace().join("tests/tests/packages/fresh_hosts/lived_in/host.sh"), machine.path("/root/host.sh"))?;
        self.step(&machine, "prepare")?;
        machine.reboot()?;
        self.step(&machine, "start_bridge_projects")?;
        Ok(machine)
    }

    fn step(self, machine: &Machine, name: &str) -> Result<String> {
        let Kind { engine, firewall, projects, .. } = self;
        machine.sh(&format!("sh -eu /root/host.sh {engine} {firewall} {projects} {name}"))
    }
}

const DOCKER_26: Kind = Kind { boot: Machine::boot_fresh, engine: "docker", firewall: "iptables", projects: 10 };
const DOCKER_28: Kind = Kind { boot: Machine::boot_with_only_docker, ..DOCKER_26 };
const PODMAN: Kind = Kind { boot: Machine::boot_varied, engine: "podman", ..DOCKER_26 };
const NEVER_FORWARDED: Kind = Kind { engine: "none", projects: 2, ..DOCKER_26 };

struct Host {
    machine: Machine,
    survey: Survey,
    is_member: bool,
    laptop: Option<Laptop>,
    lab: Lab,
}

impl Host {
    /// Builds the host with its projects on bridges, and scans it.
    fn lived_in(subject: &str, kind: Kind) -> Result<Option<Self>> {
        if !Laptop::can_use(subject) {
            return Ok(None);
        }
        let lab = Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(5), Binaries::for_tests()?)?;
        lab.expect_problems(&["ALONE", "MEMBER_DOWN", "DATA_DOWN"]);
        let mut survey = Survey::connect(&lab, kind, "h3")?;
        let machine = kind.boot_in_use(&lab)?;
        survey.record(&machine)?;
        Ok(Some(Self { machine, survey, is_member: false, laptop: None, lab }))
    }

    fn step(&self, name: &str) -> Result<String> {
        self.survey.kind.step(&self.machine, name)
    }

    fn install(&self, files: &std::path::Path) -> Result<String> {
        fs::copy(package::find_debian(files)?, self.machine.path("/srv/overlayd.deb"))?;
        self.machine.sh("dpkg --force-unsafe-io -i /srv/overlayd.deb 2>&1")
    }

    /// Creates a cluster, and adds the overlay's projects, another member and a device.
    fn join(&mut self) -> Result<()> {
        self.machine.sh("overlayctl setup --yes --pool 10.52.0.0/16 --pool fd52::/48")?;
        self.step("start_overlay_projects")?;

        let token = self.machine.sh("overlayctl --quiet invite")?;
        let token = token.split_whitespace().find(|word| word.starts_with("OVL")).context("no token")?;
        self.lab.start_daemon("h2")?;
        self.lab.ctl_ok("h2", &["join", token, "--name", "h2", "--timeout", "60s"])?;
        let namespace = self.lab.add_namespace("member")?.namespace().to_owned();
        self.lab.ctl_ok("h2", &["endpoint", "add", "member", "--netns", &namespace])?;
        self.survey.others.push(caller("member", &namespace));

        let file = self.machine.sh("overlayctl device add laptop --network default --endpoint 192.0.2.1")?;
        let namespace = self.lab.view("h5")?.namespace().to_owned();
        self.laptop = Some(Laptop::up(&namespace, &file)?);
        self.survey.others.push(caller("device", &namespace));
        self.is_member = true;
        Ok(())
    }

    fn reboot(&mut self) -> Result<()> {
        self.machine.reboot()?;
        if self.survey.kind.engine == "none" && self.is_member {
            self.machine.until("overlayctl wait ready", LIMIT)?;
            self.step("start_overlay_projects")?;
        }
        Ok(())
    }

    fn wishes(&self) -> Wishes {
        Wishes { promised: if self.is_member { &PROMISED } else { &[] }, is_asked_for }
    }

    fn check(&self, event: &str) -> Result<()> {
        self.survey.check(&self.machine, self.wishes(), event)
    }

    fn check_exposure(&self) -> Result<()> {
        let places = self.survey.places(&self.machine)?;
        exposure::compare(&self.machine, &places, &scan(&places)?)
    }
}

fn is_asked_for(way: &Way) -> bool {
    let Way { from, to, port, is_ipv4 } = way;
    let is_overlay = from.starts_with("overlay");

    match (to.as_str(), port) {
        ("overlay1", _) => is_far(from),
        ("friend" | "lan", _) => is_overlay,
        ("host-overlay0", 53) => is_overlay || from == "bridge1" || from == "device",
        ("host-overlay0", 8500) => is_overlay,
        ("host-overlay0", 8080 | 5442) => is_overlay || from == "member",
        (_, 8080) => from != "internal",
        // The owner's rule is about IPv4 on the first card. The member's calls come through the tunnel, as at the overlay address.
        (_, 5442) => from != "internal" && !(*is_ipv4 && (from == "device" || from == "stranger")),
        _ => false,
    }
}

/// The ways that the user has asked for, and that must therefore answer.
const PROMISED: [(&str, &str, u16); 7] = [
    ("member", "overlay1", 5432),
    ("device", "overlay1", 5432),
    ("stranger", "host-eth0", 8080),
    ("friend", "host-eth0", 5442),
    ("overlay2", "host-eth0", 8080),
    ("overlay2", "friend", 80),
    ("overlay1", "lan", 80),
];

fn check_life(subject: &str, kind: Kind) -> Result<()> {
    let Some(mut host) = Host::lived_in(subject, kind)? else { return Ok(()) };
    host.install(&package::directory()?)?;
    host.check("the installation")?;
    host.join()?;
    host.check("setup")?;
    host.check_exposure()?;
    host.reboot()?;
    host.check("a reboot")?;
    for event in ["restart_engine", "reload_firewall"] {
        host.step(event)?;
        host.check(event)?;
    }
    host.machine.sh("systemctl kill --signal=SIGKILL overlayd")?;
    host.check("a killed daemon")?;
    host.machine.until("overlayctl status --check", LIMIT)?;

    host.step("remove")?;
    host.is_member = false;
    host.check("the removal")?;
    host.reboot()?;
    host.check("the removal and a reboot")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sample_opens_nothing_and_names_the_owners_rules() -> Result<()> {
    let Some(mut host) = Host::lived_in("lived", Kind { projects: 2, ..DOCKER_26 })? else { return Ok(()) };
    host.install(&package::directory()?)?;
    host.join()?;
    host.reboot()?;
    host.check("a reboot")?;
    host.check_exposure()?;

    let machine = &host.machine;
    let trace = |words: &str| machine.sh(&format!("overlayctl trace {words} || true"));
    let refused = trace("192.0.2.3 192.0.2.1 --port 5442")?;
    ensure!(refused.contains("in chain DOCKER-USER") && refused.contains("drops it"), "{refused}");
    machine.sh("overlayctl trace 192.0.2.4 192.0.2.1 --port 5442")?;
    let isolated = trace("overlay1 172.30.2.2 --port 80")?;
    ensure!(isolated.contains("another engine's bridge"), "{isolated}");

    machine.sh("iptables -A DOCKER-USER -s 10.0.0.0/8 -j DROP; iptables -I DOCKER-USER -s 10.0.0.0/8 -j DROP")?;
    machine.until("overlayctl status | grep 'ip saddr 10.0.0.0/8 drop. in chain DOCKER-USER'", LIMIT)?;
    host.step("reload_firewall")?;
    machine.until("overlayctl status --check", LIMIT).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn upgrade_from_the_last_release_opens_nothing() -> Result<()> {
    let Some(mut host) = Host::lived_in("lvupg", Kind { projects: 3, ..DOCKER_26 })? else { return Ok(()) };
    host.install(&older::build_package(older::LAST_RELEASE)?.with_file_name(""))?;
    host.join()?;
    host.reboot()?;
    host.check("the last release")?;

    host.install(&package::directory()?)?;
    host.check("the upgrade")?;
    host.reboot()?;
    host.check("the upgrade and a reboot")
}

macro_rules! lives {
    ($($name:ident: $subject:literal, $kind:expr;)+) => {$(
        #[test]
        #[ignore = "needs the lab: cargo lab test"]
        fn $name() -> Result<()> {
            check_life($subject, $kind)
        }
    )+};
}

lives! {
    docker_26_with_iptables_stays_closed: "lvd26", DOCKER_26;
    docker_28_with_iptables_stays_closed: "lvd28", DOCKER_28;
    docker_with_ufw_stays_closed: "lvufw", Kind { firewall: "ufw", projects: 3, ..DOCKER_26 };
    docker_with_firewalld_stays_closed: "lvdfw", Kind { boot: Machine::boot_varied, firewall: "firewalld", projects: 3, ..DOCKER_26 };
    podman_with_iptables_stays_closed: "lvpod", Kind { projects: 3, ..PODMAN };
    podman_with_firewalld_stays_closed: "lvpfw", Kind { firewall: "firewalld", ..PODMAN };
    host_that_never_forwarded_stays_closed: "lvnon", NEVER_FORWARDED;
}
