//! Runs each project on Docker's bridge and then split over two hosts, and compares what every container sees.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::wait_for;
use serde_json::Value;

use super::{Driver, Hosts, LIMIT, start};

/// The names that every container tries besides those of its project.
const COMMON_NAMES: &str = "nas www.example nowhere";

struct Shape {
    file: &'static str,
    /// The names under which the file runs.
    projects: &'static [&'static str],
    /// The services of each host.
    halves: [&'static str; 2],
    /// The names to try besides those of the services.
    names: &'static str,
    /// One thing that is seen on the bridge, as proof that the probes work.
    expected: &'static str,
    /// A script that must succeed on the first host.
    check: &'static str,
}

const PLAIN: Shape = Shape { file: "", projects: &["p"], halves: ["", ""], names: "", expected: "", check: "true" };

const NETWORKS: [Shape; 5] = [
    Shape {
        file: "front-back",
        halves: ["app", "proxy worker db"],
        names: "app.p_front app.p_back db.p_front",
        expected: "p-app-1 port-80 p-proxy-1@p_front/6: p-app-1@p_front/6",
        ..PLAIN
    },
    Shape {
        file: "internal",
        halves: ["app backup", "db store"],
        expected: "p-backup-1 ping p-store-1@p_vault/4: answers",
        ..PLAIN
    },
    Shape {
        file: "sidecar",
        halves: ["vpn client", "index"],
        expected: "p-index-1 port-81 p-vpn-1@p_default/4: p-index-1@p_default/4",
        ..PLAIN
    },
    Shape {
        file: "fixed-subnet",
        halves: ["filter upstream", "dashboard"],
        expected: "p-filter-1 musl upstream: p-upstream-1@p_fixed/4",
        ..PLAIN
    },
    Shape {
        file: "tiers",
        halves: ["proxy cache db", "app"],
        expected: "p-app-1 go-tcp db: p-db-1@p_back/4",
        check: "busybox wget -qO- http://192.0.2.1:8080/cgi-bin/visit | grep -x 'visit [0-9][0-9]* [0-9][0-9]*'",
        ..PLAIN
    },
];

const NAMES: [Shape; 5] = [
    Shape {
        file: "aliases",
        halves: ["web other", "xmpp"],
        names: "portal realtime.chat mail.example xmpp.meet.here XMPP.p_meet.here p-web-1",
        expected: "p-other-1 glibc nas: 192.0.2.3",
        ..PLAIN
    },
    Shape {
        file: "health",
        halves: ["web", "db api"],
        expected: "p-web-1 nginx db: answers",
        check: "docker inspect -f {{.State.Health.Status}} p-web-1 | grep -x healthy",
        ..PLAIN
    },
    Shape {
        file: "replicas",
        halves: ["web", "worker"],
        names: "p-worker-5",
        expected: "p-web-1 musl p-worker-5: p-worker-5@p_default/4 p-worker-5@p_default/6",
        ..PLAIN
    },
    Shape {
        file: "dns",
        halves: ["filtered searching", "db"],
        names: "www",
        expected: "p-filtered-1 go-udp www.example: 192.0.2.4",
        ..PLAIN
    },
    Shape {
        file: "twins",
        projects: &["p", "q"],
        halves: ["web", "db"],
        names: "q-db-1 db.q_default",
        expected: "q-web-1 glibc db: q-db-1@q_default/4",
        ..PLAIN
    },
];

/// Returns the view of all containers, as lines of `CONTAINER CHECK TARGET: RESULTS`. Addresses are written as `CONTAINER@NETWORK/FAMILY`.
fn observe(machines: &[Machine], shape: &Shape) -> Result<BTreeSet<String>> {
    let mut containers = Vec::new();
    let mut labels = BTreeMap::new();
    for machine in machines {
        for container in serde_json::from_str::<Vec<Value>>(&machine.sh("docker inspect $(docker ps -aq)")?)? {
            let name = container["Name"].as_str().context("no name")?.trim_start_matches('/').to_owned();
            for (network, link) in container["NetworkSettings"]["Networks"].as_object().into_iter().flatten() {
                for (key, family) in [("IPAddress", 4), ("GlobalIPv6Address", 6)] {
                    labels.extend(
                        link[key].as_str().map(|address| (address.to_owned(), format!("{name}@{network}/{family}"))),
                    );
                }
            }
            containers.push((machine, name));
        }
    }

    let addresses: Vec<&str> = labels.keys().map(String::as_str).collect();
    let targets = [&shape.halves[..], &[shape.names, COMMON_NAMES], &addresses].concat().join(" ");
    let outputs: Vec<Result<String>> = std::thread::scope(|scope| {
        let targets = &targets;
        let probes: Vec<_> = containers
            .iter()
            .map(|(machine, name)| {
                scope.spawn(move || machine.sh(&format!("docker exec -u root {name} probe {targets}")))
            })
            .collect();
        probes.into_iter().map(|probe| probe.join().unwrap()).collect()
    });

    let mut seen = BTreeSet::new();
    for ((_, name), output) in containers.iter().zip(outputs) {
        // Docker 28 writes a plugin's IPv4 address into `/etc/hosts` in this form. The guide lists that difference.
        for line in output?.replace("::ffff:10.", "10.").lines() {
            let mut words: Vec<&str> =
                line.split_whitespace().map(|word| labels.get(word).map_or(word, String::as_str)).collect();
            words[2..].sort_unstable();
            seen.insert(format!("{name} {}: {}", words[..2].join(" "), words[2..].join(" ")));
        }
    }
    Ok(seen)
}

impl Shape {
    fn compose(&self, machine: &Machine, driver: Driver, words: &str) -> Result<()> {
        self.projects
            .iter()
            .try_for_each(|project| machine.sh(&format!("{} {words}", driver.compose(self.file, project))).map(drop))
    }

    /// Returns the view on Docker's bridge. It counts once it repeats, because a server may still be starting.
    fn reference(&self, machine: &Machine) -> Result<BTreeSet<String>> {
        self.compose(machine, Driver::Bridge, "up -d")?;
        machine.until(self.check, LIMIT)?;
        let look = || observe(std::slice::from_ref(machine), self);
        let mut seen = look()?;
        wait_for("two equal observations", LIMIT, || {
            (std::mem::replace(&mut seen, look().ok()?) == seen).then_some(())
        })?;
        ensure!(seen.contains(self.expected), "{seen:#?}");
        self.compose(machine, Driver::Bridge, "down -t 0")?;
        Ok(seen)
    }

    fn compare(&self, Hosts { machines, .. }: &Hosts) -> Result<()> {
        let reference = self.reference(&machines[0])?;
        for order in [[0, 1], [1, 0]] {
            for host in order {
                self.compose(&machines[host], Driver::Overlay, &format!("up -d --no-deps {}", self.halves[host]))?;
            }
            if wait_for("the same view", LIMIT / 2, || observe(machines, self).ok().filter(|seen| *seen == reference))
                .is_err()
            {
                let seen = observe(machines, self)?;
                ensure!(
                    seen == reference,
                    "in the order {order:?}, the bridge has {:#?}\nand the overlay {:#?}",
                    &reference - &seen,
                    &seen - &reference
                );
            }
            machines[0].until(self.check, LIMIT)?;
            machines.iter().try_for_each(|machine| self.compose(machine, Driver::Overlay, "down -t 0"))?;
        }
        println!("{}: {} observations are the same", self.file, reference.len());
        Ok(())
    }
}

fn compare_all(subject: &str, shapes: &[Shape]) -> Result<()> {
    let Some(hosts) = start(subject)? else { return Ok(()) };
    for shape in shapes {
        shape.compare(&hosts).context(shape.file).unwrap();
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn networks_of_a_split_project_work_as_on_the_bridge() -> Result<()> {
    compare_all("prnets", &NETWORKS)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn names_of_a_split_project_work_as_on_the_bridge() -> Result<()> {
    compare_all("prnames", &NAMES)
}
