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
mod scan;

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, TcpListener};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, netns, newest, older, run_files, workspace};
use overlay_tests::Laptop;
use overlay_tests::{lab_name, package};

use self::scan::{Place, Way, scan};
use super::terminal::LIMIT;

const CONTAINER_PORTS: [u16; 2] = [80, 5432];
/// The ports of the host's own servers, the published ones, and the daemon's.
const HOST_PORTS: [u16; 9] = [22, 7000, 8001, 5441, 8080, 5442, 53, 8500, 51821];
/// The containers from which connections are opened. The others are like one of these.
const CALLERS: [&str; 4] = ["bridge1", "internal", "overlay1", "overlay2"];
/// How long the ways that must answer may take after an event.
const SETTLING: Duration = Duration::from_secs(90);

#[derive(Clone, Copy)]
struct Kind {
    boot: fn(&Lab, &str) -> Result<Machine>,
    engine: &'static str,
    firewall: &'static str,
    /// The number of projects on bridges, and of those on the overlay.
    projects: usize,
}

const DOCKER_26: Kind = Kind { boot: Machine::boot_fresh, engine: "docker", firewall: "iptables", projects: 10 };
const DOCKER_28: Kind = Kind { boot: Machine::boot_with_only_docker, ..DOCKER_26 };
const PODMAN: Kind = Kind { boot: Machine::boot_varied, engine: "podman", ..DOCKER_26 };
const NEVER_FORWARDED: Kind = Kind { engine: "none", projects: 2, ..DOCKER_26 };

struct Host {
    kind: Kind,
    machine: Machine,
    /// The places outside the host.
    others: Vec<Place>,
    before: BTreeSet<Way>,
    is_member: bool,
    _servers: Vec<TcpListener>,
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
        let others = connect_neighbours(&lab)?;
        let listen =
            |place: &Place| netns::within(place.namespace.as_deref().unwrap(), || Ok(TcpListener::bind("[::]:80")?));
        let servers = others.iter().filter(|place| !place.ports.is_empty()).map(listen).collect::<Result<Vec<_>>>()?;
        for server in &servers {
            // Nobody accepts, so the queue must hold every connection of a test.
            socket2::SockRef::from(server).listen(4096)?;
        }

        let machine = (kind.boot)(&lab, "h1")?;
        if kind.firewall == "ufw" {
            machine.copy_in(&newest::unpacked_from("trixie")?, "usr etc", "/")?;
        }
        fs::copy(workspace().join("tests/tests/packages/fresh_hosts/lived_in/host.sh"), machine.path("/root/host.sh"))?;
        let mut host = Self {
            kind,
            machine,
            others,
            before: BTreeSet::new(),
            is_member: false,
            _servers: servers,
            laptop: None,
            lab,
        };
        host.step("prepare")?;
        host.machine.reboot()?;
        host.step("start_bridge_projects")?;

        // A server may be slow to start, so the scan counts once two agree.
        let mut earlier = None;
        while earlier.as_ref() != Some(&host.before) {
            let now = scan(&host.places()?)?;
            earlier = Some(std::mem::replace(&mut host.before, now)).filter(|ways| !ways.is_empty());
        }
        ensure!(
            [22, 7000].iter().any(|port| has(&host.before, "friend", "host-eth0", *port)),
            "the scan finds nothing: {:?}",
            host.before
        );
        Ok(Some(host))
    }

    fn step(&self, name: &str) -> Result<String> {
        let Kind { engine, firewall, projects, .. } = self.kind;
        self.machine.sh(&format!("sh -eu /root/host.sh {engine} {firewall} {projects} {name}"))
    }

    fn install(&self, files: &std::path::Path) -> Result<String> {
        fs::copy(package::find(files, ".deb")?, self.machine.path("/srv/overlayd.deb"))?;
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
        self.others.push(caller("member", &namespace));

        let file = self.machine.sh("overlayctl device add laptop --network default --endpoint 192.0.2.1")?;
        let namespace = self.lab.view("h5")?.namespace().to_owned();
        self.laptop = Some(Laptop::up(&namespace, &file)?);
        self.others.push(caller("device", &namespace));
        self.is_member = true;
        Ok(())
    }

    fn reboot(&mut self) -> Result<()> {
        self.machine.reboot()?;
        if self.kind.engine == "none" && self.is_member {
            self.machine.until("overlayctl wait ready", LIMIT)?;
            self.step("start_overlay_projects")?;
        }
        Ok(())
    }

    fn places(&self) -> Result<Vec<Place>> {
        let mut places = self.others.clone();
        for line in self.step("places")?.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [name, namespace, addresses @ ..] = &words[..] else { bail!("no place: {line}") };
            places.push(Place {
                name: (*name).to_owned(),
                namespace: CALLERS.contains(name).then(|| self.machine.path(namespace).display().to_string()),
                addresses: addresses.iter().map(|address| address.parse()).collect::<Result<_, _>>()?,
                ports: if name.starts_with("host-") { HOST_PORTS.to_vec() } else { CONTAINER_PORTS.to_vec() },
            });
        }
        Ok(places)
    }

    /// Scans until all that must answer does. Returns the ways that nobody has asked for, in any of those scans.
    fn holes(&self, event: &str) -> Result<BTreeSet<Way>> {
        let began = Instant::now();
        let mut holes = BTreeSet::new();
        loop {
            // Containers come and go while an engine starts.
            let now = self.places().and_then(|places| scan(&places));
            holes.extend(now.iter().flatten().filter(|way| !self.is_asked_for(way)).cloned());
            let missing = now.map(|now| {
                let lost = self.before.difference(&now).map(|way| format!("{way:?}"));
                let promised = PROMISED.iter().filter(|(from, to, port)| self.is_member && !has(&now, from, to, *port));
                lost.chain(promised.map(|way| format!("{way:?}"))).collect::<Vec<_>>()
            });
            if missing.as_ref().is_ok_and(Vec::is_empty) {
                return Ok(holes);
            }
            if began.elapsed() > SETTLING {
                bail!("after {event}, these do not answer: {missing:#?}\n{}", self.state());
            }
        }
    }

    fn check(&self, event: &str) -> Result<()> {
        let holes = self.holes(event)?;
        ensure!(holes.is_empty(), "after {event}, these are open: {holes:#?}\n{}", self.state());
        Ok(())
    }

    fn check_exposure(&self) -> Result<()> {
        let places = self.places()?;
        exposure::compare(&self.machine, &places, &scan(&places)?)
    }

    fn state(&self) -> String {
        let script = "overlayctl status || true; iptables -S; ip6tables -S FORWARD; grep . /proc/sys/net/ipv?/conf/all/forwarding";
        self.machine.sh(script).unwrap_or_else(|error| error.to_string())
    }

    fn is_asked_for(&self, way: &Way) -> bool {
        let Way { from, to, port, is_ipv4 } = way;
        // Outside the overlay, the member and the device are neighbours like any other.
        let is_far = from == "member" || from == "device";
        let as_before = Way { from: if is_far { "stranger".to_owned() } else { from.clone() }, ..way.clone() };
        let is_overlay = from.starts_with("overlay");

        self.before.contains(&as_before)
            || match (to.as_str(), port) {
                ("overlay1", _) => is_far,
                ("friend" | "lan", _) => is_overlay,
                ("host-overlay0", 53) => is_overlay || from == "bridge1" || from == "device",
                ("host-overlay0", 8500) => is_overlay,
                ("host-overlay0", 8080 | 5442) => is_overlay || from == "member",
                (_, 8080) => from != "internal",
                // The owner's rule is about IPv4 on the first card.
                (_, 5442) => from != "internal" && !(*is_ipv4 && (is_far || from == "stranger")),
                _ => false,
            }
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

fn has(ways: &BTreeSet<Way>, from: &str, to: &str, port: u16) -> bool {
    ways.iter().any(|way| way.from == from && way.to == to && way.port == port && way.is_ipv4)
}

fn caller(name: &str, namespace: &str) -> Place {
    Place { name: name.to_owned(), namespace: Some(namespace.to_owned()), addresses: Vec::new(), ports: Vec::new() }
}

/// Gives the host its second card, and routes all of its networks through it.
fn connect_neighbours(lab: &Lab) -> Result<Vec<Place>> {
    let name_of = |host: &str| anyhow::Ok(lab.view(host)?.namespace().to_owned());
    let host = name_of("h1")?;
    let lan = lab.add_namespace("lan")?.namespace().to_owned();
    let switch = lab.switch().namespace().to_owned();
    netns::ip(&format!("-n {host} link add eth1 type veth peer name eth0 netns {lan}"))?;
    for (namespace, link, number) in [(&host, "eth1", 1), (&lan, "eth0", 2)] {
        netns::ip(&format!("-n {namespace} address add 198.51.100.{number}/24 dev {link}"))?;
        netns::ip(&format!("-n {namespace} address add 2001:db8:1::{number}/64 dev {link} nodad"))?;
        netns::ip(&format!("-n {namespace} link set {link} up"))?;
    }
    netns::ip(&format!("-n {lan} route add default via 198.51.100.1"))?;
    netns::ip(&format!("-n {lan} route add ::/0 via 2001:db8:1::1"))?;

    let h1 = lab.host("h1")?;
    for network in ["172.30.0.0/16", "198.51.100.0/24", "10.52.0.0/16", "fd30::/16", "2001:db8:1::/64", "fd52::/48"] {
        let gateway: IpAddr = if network.contains(':') { h1.underlay_v6().into() } else { h1.underlay_v4().into() };
        netns::ip(&format!("-n {switch} route add {network} via {gateway} dev h1 onlink"))?;
    }

    let friend = lab.host("h4")?;
    let server = |name, namespace: &str, addresses| Place { addresses, ports: vec![80], ..caller(name, namespace) };
    Ok(vec![
        caller("stranger", &name_of("h3")?),
        server("friend", &name_of("h4")?, vec![friend.underlay_v4().into(), friend.underlay_v6().into()]),
        server("lan", &lan, vec!["198.51.100.2".parse()?, "2001:db8:1::2".parse()?]),
    ])
}

fn check_life(subject: &str, kind: Kind) -> Result<()> {
    let Some(mut host) = Host::lived_in(subject, kind)? else { return Ok(()) };
    host.install(&run_files::packages()?)?;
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

/// Returns a host that has been upgraded from the last release, with the words of the upgrade.
fn upgraded(subject: &str, kind: Kind) -> Result<Option<(Host, String)>> {
    let Some(mut host) = Host::lived_in(subject, kind)? else { return Ok(None) };
    host.install(&older::build_package(older::LAST_RELEASE)?.with_file_name(""))?;
    host.join()?;
    host.reboot()?;
    ensure!(has(&host.holes("the last release")?, "stranger", "lan", 80), "the control");

    let said = host.install(&run_files::packages()?)?;
    Ok(Some((host, said)))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sample_opens_nothing_and_names_the_owners_rules() -> Result<()> {
    let Some(mut host) = Host::lived_in("lived", Kind { projects: 2, ..DOCKER_26 })? else { return Ok(()) };
    host.install(&run_files::packages()?)?;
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
fn upgrade_closes_what_the_last_release_had_opened() -> Result<()> {
    let Some((mut host, _)) = upgraded("lvupg", Kind { projects: 3, ..DOCKER_26 })? else { return Ok(()) };
    host.machine.until("! iptables -S DOCKER-USER | grep overlayd", LIMIT)?;
    host.check("the upgrade")?;
    host.reboot()?;
    host.check("the upgrade and a reboot")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn upgrade_of_a_possible_router_warns_and_names_the_cure() -> Result<()> {
    let Some((mut host, said)) = upgraded("lvrtr", NEVER_FORWARDED)? else { return Ok(()) };
    ensure!(said.contains("warning: this host still forwards IPv4"), "{said}");
    host.reboot()?;
    ensure!(has(&host.holes("the upgrade")?, "stranger", "lan", 80), "the owner may rely on that");

    let advice = host.machine.until("overlayctl status | grep -A3 FORWARDING_KEPT", LIMIT)?;
    let file = advice.split_whitespace().find(|word| word.starts_with("/etc/")).context("no file is named")?;
    host.machine.sh(&format!("rm {file}"))?;
    host.reboot()?;
    host.check("the cure")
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
