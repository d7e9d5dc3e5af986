//! A project's months after its first minute: seeded sequences of restarts, crashes, reboots and the like.
//!
//! The project runs split over Docker 28 on h1 and Docker 26 on h2, and whole on h1's bridge. Its clients resolve each name once.
//! After each step, everything must work on the overlay, and no container may have another address. The bridge is the control:
//! it shows that the probes can succeed, and that they fail when addresses change.

mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, run, wait_at_most, wait_for};
use overlay_tests::sites::connect;
use overlay_tests::{can_make_namespaces, figures, lab_name, package};

use super::{Driver, FILES, LIMIT};
use steps::{Action, HALVES, SCALED, SCALED_HOST, Step};

/// The output of `run look` when everything works.
const EVERYTHING: &str = "nginx\npostgresql\nreplication\nsentinel";
const SITE: &str = "shop.example.test";
/// A little more than the daemon's cooldown.
const LONG_STOP: Duration = Duration::from_secs(62);
/// How long the bridge may take to recover by itself, after the overlay has.
const BRIDGE_PATIENCE: Duration = Duration::from_secs(5);
/// The number of steps of a sequence, unless `OVERLAY_STEPS` has another.
const STEPS: usize = 6;

/// Prints each container's name and its addresses in the project's network.
const ADDRESSES: &str =
    r#"docker network inspect o_default -f '{{range .Containers}}{{println .Name .IPv4Address .IPv6Address}}{{end}}'"#;

struct Stage {
    machines: [Machine; 2],
    lab: Lab,
    /// The addresses that each container got first.
    addresses: BTreeMap<String, String>,
    /// The output of `proxy addresses`.
    proxies: String,
    replicas: u32,
    /// The steps after which the bridge's clients had to be restarted.
    bridge_failures: usize,
}

impl Driver {
    fn project(self) -> &'static str {
        match self {
            Self::Bridge => "b",
            Self::Overlay => "o",
        }
    }

    fn manage(self) -> String {
        let site = if matches!(self, Self::Overlay) { SITE } else { "" };
        format!("SITE={site} {}", self.compose("life_cycle/compose", self.project()))
    }
}

impl Stage {
    fn start(subject: &str) -> Result<Option<Self>> {
        if !can_make_namespaces(subject) {
            return Ok(None);
        }
        let lab = Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(3), Binaries::for_tests()?)?;
        // The bridge's copy has labels too, and the machines are switched off one after the other.
        lab.expect_problems(&["LABELS_IGNORED", "ALONE", "MEMBER_DOWN", "DATA_DOWN", "PROXY_DOWN", "SITE_UNSERVED"]);
        let machines = [Machine::boot_with_only_docker(&lab, "h1")?, Machine::boot_fresh(&lab, "h2")?];
        let [h1, h2] = &machines;
        for machine in &machines {
            run(Command::new("cp").arg("-r").arg(format!("{FILES}/life_cycle")).arg(machine.path("/srv")))?;
            package::download(&machine.path("/srv"))?;
            machine.sh("apt-get -y install /srv/*.deb")?;
        }
        h1.sh("/srv/life_cycle/build")?;
        std::fs::copy(h1.path("/srv/life_cycle/servers.tar"), h2.path("/srv/life_cycle/servers.tar"))?;

        h1.sh("overlayctl init prod --name h1 --pool 10.42.0.0/16,fd42::/48")?;
        h2.sh(&format!("overlayctl join {} --name h2 --timeout 20s", h1.sh("overlayctl invite")?.trim()))?;
        h1.sh("overlayctl proxy add edge --hosts h1,h2; overlayctl site allow '*.example.test' --hosts h1")?;
        for (machine, services) in machines.iter().zip(HALVES) {
            machine.sh("overlayctl plugin docker install; docker import -c 'ENV PATH=/bin' /srv/life_cycle/servers.tar servers")?;
            machine.sh(&format!("{} up -d {}", Driver::Overlay.manage(), services.join(" ")))?;
        }
        h1.sh(&format!("{} up -d", Driver::Bridge.manage()))?;

        let proxies = h1.until("overlayctl proxy addresses", LIMIT)?;
        let mut stage = Self { machines, lab, addresses: BTreeMap::new(), proxies, replicas: 1, bridge_failures: 0 };
        stage.await_everything(Driver::Bridge).context("the control")?;
        stage.check()?;
        Ok(Some(stage))
    }

    fn play(&mut self, steps: impl Iterator<Item = Step>) -> Result<()> {
        let mut count = 0;
        for step in steps {
            count += 1;
            let began = Instant::now();
            let played = self.take(&step).and_then(|()| self.check()).and_then(|()| self.mend_bridge());
            if let Err(error) = played {
                let told = "overlayctl status || true; overlayctl ipam list; docker ps -a; journalctl -b -n 25 -o cat -u overlay-docker";
                self.machines.iter().for_each(|machine| println!("{}", machine.sh(told).unwrap_or_default()));
                return Err(error.context(format!("step {count}: {step:?}")));
            }
            println!("step {count}: {step:?} in {:.1?}", began.elapsed());
        }
        println!("{count} steps passed; on the bridge, clients had to be restarted after {}", self.bridge_failures);
        Ok(())
    }

    fn take(&mut self, step: &Step) -> Result<()> {
        let machine = &mut self.machines[step.host];
        match step.action {
            Action::RestartDocker => {
                machine.sh("systemctl reset-failed; systemctl restart docker")?;
                check_shutdown(machine)
            }
            Action::Reinstall => machine.sh("dpkg -i /srv/*.deb").map(drop),
            Action::Reboot => machine.reboot().and_then(|()| check_shutdown(machine)),
            Action::PowerCut => machine.crash(),
            action => {
                if let Action::Scale(replicas) = action {
                    self.replicas = replicas;
                }
                self.take_with(Driver::Overlay, &self.machines[step.host], step)?;
                self.take_with(Driver::Bridge, &self.machines[0], step)
            }
        }
    }

    fn take_with(&self, driver: Driver, machine: &Machine, Step { action, services, .. }: &Step) -> Result<()> {
        let compose = driver.manage();
        let project = driver.project();
        let all = services.join(" ");
        let names: Vec<String> = services.iter().map(|service| format!("{project}-{service}-1")).collect();
        let names = names.join(" ");
        let scale =
            if services.contains(&SCALED) { format!("--scale {SCALED}={}", self.replicas) } else { String::new() };
        let script = match action {
            Action::Restart => format!("{compose} restart {all}"),
            Action::Crash => {
                let starts = format!("docker inspect -f '{{{{.State.Running}}}} {{{{.State.Pid}}}}' {names}");
                let kill = format!("{starts} >/tmp/before; kill -9 $(cut -d' ' -f2 /tmp/before)");
                machine.sh(&kill)?;
                let are_back = format!("{starts} >/tmp/after; ! grep -x -e '.* 0' -f /tmp/before /tmp/after");
                return machine.until(&are_back, LIMIT).map(drop);
            }
            Action::Recreate => format!("{compose} up -d --force-recreate {scale} {all}"),
            Action::DownAndUp => format!("{compose} down {all}; {compose} up -d {scale} {all}"),
            Action::Scale(_) => format!("{compose} up -d {scale} {all}"),
            Action::Stop | Action::StopForLong => {
                machine.sh(&format!("{compose} stop {all}"))?;
                if matches!(driver, Driver::Overlay) {
                    if *action == Action::StopForLong {
                        std::thread::sleep(LONG_STOP);
                    }
                    self.check_stranger(machine)?;
                }
                format!("{compose} start {all}")
            }
            Action::Reconnect => format!(
                "docker network disconnect {project}_default {names}; docker network connect --alias {all} {project}_default {names}"
            ),
            _ => bail!("{action:?} is not a step of a project"),
        };
        machine.sh(&script).map(drop)
    }

    /// Checks that a new container gets no address of the project's.
    fn check_stranger(&self, machine: &Machine) -> Result<()> {
        let seen = machine.sh("docker run --rm --network o_default servers busybox ip -o address show scope global")?;
        ensure!(seen.contains("10.42."), "{seen}");
        let has = |address: &str| seen.split_whitespace().any(|word| word == address);
        let robbed = self.addresses.iter().find(|(_, addresses)| addresses.split(' ').any(has));
        ensure!(robbed.is_none(), "a stranger has the address of {robbed:?}");
        Ok(())
    }

    fn look(&self, driver: Driver) -> String {
        let seen = self.machines[0].sh(&format!("docker exec {}-client-1 run look", driver.project()));
        seen.map_or_else(|error| format!("{error:#}"), |seen| seen.trim().to_owned())
    }

    fn await_everything(&self, driver: Driver) -> Result<()> {
        let works = wait_for("the project to work", LIMIT, || (self.look(driver) == EVERYTHING).then_some(()));
        works.map(drop).with_context(|| format!("only this works: {}", self.look(driver)))
    }

    /// Checks everything that must hold on the overlay.
    fn check(&mut self) -> Result<()> {
        for (host, machine) in self.machines.iter().enumerate() {
            let count = HALVES[host].len() + if host == SCALED_HOST { self.replicas as usize - 1 } else { 0 };
            let listed = machine.until(
                &format!("{ADDRESSES} | grep . >/tmp/list; [ $(wc -l </tmp/list) = {count} ]; cat /tmp/list"),
                LIMIT,
            )?;
            for (name, now) in listed.lines().filter_map(|line| line.split_once(' ')) {
                let first = self.addresses.entry(name.to_owned()).or_insert_with(|| now.to_owned());
                ensure!(first == now, "{name} had {first}, and has {now}");
            }
        }
        let distinct: BTreeSet<&str> = self.addresses.values().flat_map(|both| both.split(' ')).collect();
        ensure!(distinct.len() == 2 * self.addresses.len(), "an address has changed hands: {:?}", self.addresses);
        self.await_everything(Driver::Overlay)
            .with_context(|| format!("on the bridge: {}", self.look(Driver::Bridge)))?;

        // `web` has its default route on a bridge, and must answer the proxies of both hosts.
        let visitor = self.lab.host("h3")?.view();
        for host in ["h1", "h2"] {
            let address = self.lab.host(host)?.underlay_v4().to_string();
            let visit = || connect(visitor, &address, 80)?.ask(&format!("GET {SITE}/peer"), &[]);
            let (answer, _) = wait_for("the site", LIMIT, || visit().ok().filter(|answer| answer.status() == 200))?;
            let peer = String::from_utf8_lossy(&answer.body);
            ensure!(self.proxies.lines().any(|proxy| proxy == peer), "the proxy of {host} calls from {peer}");
        }
        Ok(())
    }

    /// Restarts the bridge's clients if its containers have traded addresses, which they do when they start together.
    fn mend_bridge(&mut self) -> Result<()> {
        if wait_at_most(BRIDGE_PATIENCE, || self.look(Driver::Bridge) == EVERYTHING) {
            return Ok(());
        }
        self.bridge_failures += 1;
        self.machines[0].sh("for name in web replica sentinel client; do docker restart b-$name-1; done")?;
        self.await_everything(Driver::Bridge).context("the control")
    }
}

/// Checks that dockerd has never had to give up on the plugin while it stopped its containers.
fn check_shutdown(machine: &Machine) -> Result<()> {
    let complaints = machine
        .sh("journalctl -u docker -o cat | grep -e 'Force shutdown' -e 'Unable to connect to plugin' || true")?;
    ensure!(complaints.is_empty(), "{complaints}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sample_of_a_projects_life_changes_no_address_and_breaks_no_client() -> Result<()> {
    let seed = figures::seed();
    let count = std::env::var("OVERLAY_STEPS").ok().and_then(|text| text.parse().ok()).unwrap_or(STEPS);
    let Some(mut stage) = Stage::start(&format!("life{seed}"))? else { return Ok(()) };
    stage.play(sample(seed).take(count))
}

fn sample(seed: u64) -> impl Iterator<Item = Step> {
    // No sample is without the two steps in which most containers start at once.
    let certain = [Step::of_host(Action::Restart, 0), Step::of_host(Action::PowerCut, 1)];
    certain.into_iter().chain(steps::sequence(seed))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn each_step_on_each_host_changes_no_address_and_breaks_no_client() -> Result<()> {
    let Some(mut stage) = Stage::start("lifeall")? else { return Ok(()) };
    let actions = [
        Action::Crash,
        Action::Recreate,
        Action::DownAndUp,
        Action::Stop,
        Action::RestartDocker,
        Action::Reinstall,
        Action::Reboot,
        Action::PowerCut,
    ];
    let scale = Step { action: Action::Scale(4), host: SCALED_HOST, services: vec![SCALED] };
    let each = actions.into_iter().flat_map(|action| [0, 1].map(|host| Step::of_host(action, host)));
    stage.play(sample(figures::seed()).take(STEPS).chain([scale]).chain(each))
}
