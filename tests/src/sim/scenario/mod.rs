//! The scenarios: each sets up a world, disturbs it, and compares what it saw with the figure.

use std::time::Duration;

use super::outcome::{Outcome, Row};
use super::violation::Violation;
use super::world::{Members, Settings, Start, World};

mod chaos;
mod churning;
mod death;
mod deciding;
mod defining;
mod deploying;
mod figures;
mod healing;
mod proxying;
mod quiet;
mod reaching;
mod revoking;
mod rotating;
mod serving;
mod spreading;
mod starting;
mod subscribing;
mod surveying;

/// The parameters of a scenario.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    /// Hosts.
    pub nodes: usize,
    /// Probability that a datagram is lost.
    pub loss: f64,
    /// The seed.
    pub seed: u64,
    /// How often the disturbance is repeated; each scenario has its own default.
    pub runs: Option<usize>,
    /// Virtual minutes; each scenario has its own default.
    pub minutes: Option<f64>,
}

impl Request {
    fn settings(&self, start: Start, liars: usize) -> Settings {
        Settings { nodes: self.nodes, loss: self.loss, seed: self.seed, start, liars, members: Members::Configured }
    }

    fn length(&self, default_minutes: f64) -> Duration {
        Duration::from_secs_f64(self.minutes.unwrap_or(default_minutes) * 60.0)
    }

    fn runs(&self, default: usize) -> usize {
        self.runs.unwrap_or(default).max(1)
    }

    fn outcome(&self, scenario: &str, world: &World, rows: Vec<Row>) -> Outcome {
        Outcome {
            scenario: scenario.to_owned(),
            nodes: self.nodes,
            loss: self.loss,
            seed: self.seed,
            virtual_seconds: world.now().as_secs_f64(),
            host_hours: world.now().as_secs_f64() / 3600.0 * self.nodes as f64,
            rows,
            fingerprint: format!("{:016x}", world.fingerprint()),
        }
    }
}

/// A scenario by name.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// The name on the command line.
    pub name: &'static str,
    /// Its description.
    pub about: &'static str,
    run: fn(&Request) -> Result<Outcome, Box<Violation>>,
}

/// Every scenario.
pub const SCENARIOS: [Scenario; 25] = [
    Scenario {
        name: "convergence",
        about: "one host changes its routes: how long until all others use them",
        run: spreading::run,
    },
    Scenario {
        name: "false-deaths",
        about: "a liar and a half-connected host: nobody else may be given up",
        run: death::run_false,
    },
    Scenario { name: "true-death", about: "a host dies: how long until all others say so", run: death::run_true },
    Scenario {
        name: "partition-heal",
        about: "two halves part, change, and meet again: how long until all tables are equal",
        run: healing::run,
    },
    Scenario {
        name: "revocation",
        about: "the authority revokes one certified host after another: how long until nobody knows it any more",
        run: revoking::run,
    },
    Scenario {
        name: "authority",
        about: "joins, renewals, a rotation and a recovery, with a member that has stolen keys, on 7 hosts or more; --runs counts seeds",
        run: rotating::run,
    },
    Scenario {
        name: "services",
        about: "a hundred instances on every host, all at once; then how long until all hosts know of a change",
        run: serving::run,
    },
    Scenario {
        name: "encapsulation",
        about: "hosts change their encapsulation and trusted underlay during partitions: both ends of every pair must agree",
        run: deciding::run_encapsulation,
    },
    Scenario {
        name: "contested-key",
        about: "a member publishes another's WireGuard key during a partition: every host must end with one holder",
        run: deciding::run_contested_key,
    },
    Scenario {
        name: "catalogue",
        about: "both sides of a partition change instances and definitions: all hosts must end with the same catalogue",
        run: deciding::run_catalogue,
    },
    Scenario {
        name: "edge",
        about: "public addresses and egress rules change during partitions: each must end with one announcer that all hosts use",
        run: deciding::run_edge,
    },
    Scenario {
        name: "network-policies",
        about: "pods and network policies change during partitions: no node may admit a pod that its policy never allowed",
        run: deciding::run_network_policies,
    },
    Scenario {
        name: "proxies",
        about: "sites and the mesh through partitions and crashes: hosts must agree on names, trials and backends",
        run: proxying::run,
    },
    Scenario {
        name: "exposure",
        about: "50 containers on each host (--runs), with rules, sites and devices: what `exposure` costs, and whether it is true",
        run: surveying::run,
    },
    Scenario {
        name: "definitions",
        about: "all kinds of definition through crashes, full disks, partitions and snapshots, on 6 hosts or more; --runs counts seeds",
        run: defining::run,
    },
    Scenario {
        name: "pipelines",
        about: "two administrators try and confirm changes through partitions, restarts and wrong clocks, on 6 hosts or more; --runs counts seeds",
        run: deploying::run,
    },
    Scenario {
        name: "pods",
        about: "Kubernetes nodes with a hundred pods each (--runs) that start and end: what gossip costs, and whether labels arrive",
        run: churning::run,
    },
    Scenario {
        name: "pods-no-rules",
        about: "the same without hand-written rules that name labels, so nodes ask only for PODS records",
        run: churning::run_without_rules,
    },
    Scenario {
        name: "pod-labels",
        about: "one of at least 32 nodes follows another's pods through a cut and restarts",
        run: subscribing::run,
    },
    Scenario {
        name: "reach",
        about: "three of four hosts are behind NAT, and a relay dies: every pair must talk, directly where it can",
        run: reaching::run,
    },
    Scenario { name: "idle", about: "nothing happens: what each host sends", run: quiet::run },
    Scenario { name: "cold-start", about: "all hosts start for the first time within 10 s", run: starting::run_cold },
    Scenario { name: "restart-all", about: "all hosts die at once and start again", run: starting::run_restart },
    Scenario {
        name: "figures",
        about: "idle, convergence, true-death, partition-heal and false-deaths, one after the other in one cluster",
        run: figures::run,
    },
    Scenario {
        name: "chaos",
        about: "a random part of all faults, then calm; every invariant is watched",
        run: chaos::run,
    },
];

/// Runs a scenario.
///
/// # Errors
/// At the first broken invariant; `None` when there is no such scenario.
pub fn run(name: &str, request: &Request) -> Option<Result<Outcome, Box<Violation>>> {
    SCENARIOS.iter().find(|scenario| scenario.name == name).map(|scenario| (scenario.run)(request))
}
