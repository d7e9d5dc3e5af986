//! Sites and the mesh under loss, partitions, and restarts of daemons and proxies.
//!
//! Each run splits the cluster during a trial. While it is apart, two sides claim one name, backends and the proxy for sites move,
//! and daemons and proxies crash. One proxy stays broken until its outage has been reported.

use std::time::Duration;

use overlay_director::coordinator::ProxyKind;
use overlay_director::sites::TrialVerdict;
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use super::Request;
use crate::sim::disk::Damage;
use crate::sim::fault::Fault;
use crate::sim::http_cluster::{AGREEMENT_TIMEOUT, HttpCluster, SLOTS, TRIAL};
use crate::sim::link::below;
use crate::sim::outcome::{Outcome, Row, percentile};
use crate::sim::violation::Violation;
use crate::sim::world::Start;

/// How long a partition lasts after the changes: long enough for the trial to run out, and for the sides to give each other up.
const APART: Duration = TRIAL.saturating_add(Duration::from_secs(5));
/// The ends of a trial, which the runs take in turn. `None` lets it run out.
const VERDICTS: [Option<TrialVerdict>; 3] = [Some(TrialVerdict::Confirm), Some(TrialVerdict::Rollback), None];
const KINDS: [ProxyKind; 2] = [ProxyKind::Sites, ProxyKind::Mesh];

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    let mut scenario = Scenario {
        cluster: HttpCluster::start(request.settings(Start::Introduced, 0))?,
        rng: ChaCha8Rng::seed_from_u64(request.seed ^ 14),
        hosts: request.nodes,
        contests: 0,
        agreement_times: Vec::new(),
        recovery_times: Vec::new(),
    };
    for number in 0..request.runs(6) {
        scenario.run_once(number)?;
    }

    let limit = AGREEMENT_TIMEOUT.as_secs_f64();
    let rows = vec![
        Row::shown("partitions with two owners of a name", f64::from(scenario.contests), ""),
        Row::limited("agreement after a partition, slowest", percentile(&scenario.agreement_times, 100.0), "s", limit),
        Row::limited("end of an outage, slowest", percentile(&scenario.recovery_times, 100.0), "s", limit),
    ];
    Ok(request.outcome("proxies", &scenario.cluster.world, rows))
}

struct Scenario {
    cluster: HttpCluster,
    rng: ChaCha8Rng,
    hosts: usize,
    contests: u32,
    agreement_times: Vec<Duration>,
    recovery_times: Vec<Duration>,
}

impl Scenario {
    fn run_once(&mut self, number: usize) -> Result<(), Box<Violation>> {
        self.split_during_trial(VERDICTS[number % VERDICTS.len()])?;

        // One name is new, one stays contested, and the one before that is given up.
        self.cluster.contest(&[format!("app{number}"), format!("app{}", number + 1)])?;
        let proxy_host = self.move_proxy_and_backends()?;
        self.crash_daemons_and_proxies();

        let broken_kind = KINDS[number % KINDS.len()];
        let broken = self.cluster.host(proxy_host).proxy(broken_kind);
        broken.kill();
        broken.is_broken = true;

        self.cluster.world.run_for(APART)?;
        self.contests += u32::from(self.cluster.has_rival_owners());
        self.cluster.world.apply(Fault::Heal)?;
        self.agreement_times.push(self.cluster.require_agreement()?);

        self.cluster.host(proxy_host).proxy(broken_kind).is_broken = false;
        self.recovery_times.push(self.cluster.require_agreement()?);
        Ok(())
    }

    /// Begins a trial, splits the cluster while the news spreads, and ends the trial on one side.
    fn split_during_trial(&mut self, verdict: Option<TrialVerdict>) -> Result<(), Box<Violation>> {
        let author = self.any_host();
        self.cluster.begin_trial(author)?;
        let head_start = self.time_below(Duration::from_secs(1));
        self.cluster.world.run_for(head_start)?;

        // The two claimants are always apart, and a third side hears of neither.
        let mut sides = vec![0, 1];
        sides.resize_with(self.hosts, || below(&mut self.rng, 3) as u8);
        self.cluster.world.apply(Fault::Partition(sides))?;

        match verdict {
            Some(verdict) => self.cluster.end_trial(author, verdict),
            None => Ok(()),
        }
    }

    /// Returns one of the proxy's new hosts.
    fn move_proxy_and_backends(&mut self) -> Result<usize, Box<Violation>> {
        for host in 0..self.hosts {
            self.cluster.move_backend(host, below(&mut self.rng, SLOTS))?;
        }

        let author = self.any_host();
        let first = self.any_host();
        self.cluster.place_proxy(author, &[first, (first + 1) % self.hosts])?;
        Ok(first)
    }

    /// Kills two proxies now, and restarts two daemons before the partition heals.
    fn crash_daemons_and_proxies(&mut self) {
        for kind in KINDS {
            let host = self.any_host();
            self.cluster.host(host).proxy(kind).kill();
        }

        // The first crash comes while the changes are still being planned and saved.
        for window in [Duration::from_millis(200), APART / 2] {
            let host = self.any_host();
            let crash = self.cluster.world.now() + self.time_below(window);
            let boot = crash + self.time_below(APART / 2);
            self.cluster.world.plan(crash, Fault::Crash(host, Damage::None));
            self.cluster.world.plan(boot, Fault::Boot(host));
        }
    }

    fn any_host(&mut self) -> usize {
        below(&mut self.rng, self.hosts)
    }

    fn time_below(&mut self, limit: Duration) -> Duration {
        Duration::from_millis(below(&mut self.rng, limit.as_millis() as usize) as u64)
    }
}
