//! S33: two pipelines that try changes and confirm them, while hosts part, restart, come and go with wrong clocks.
//!
//! The end state is compared with a model that knows only lasting changes, and which of them were made with knowledge of which.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use overlay_definitions::trial::TrialVerdict;
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::checks::{wait_until_idle, wait_until_same, wait_until_trials_end};
use super::cluster::{DefinitionCluster, MIN_HOSTS, STEP, Snapshot};
use super::command::{Intent, TRIAL};
use super::model::{Change, Model};
use super::texts::{key_of, number_at, number_of};
use crate::sim::cast::AUTHORS;
use crate::sim::fault::Fault;
use crate::sim::link::{below, chance, fraction};
use crate::sim::violation::{Broken, Violation};

const ADMINISTRATORS: usize = 2;
/// The longest time between two faults.
const MAX_CALM: Duration = Duration::from_secs(5);
/// The largest error of a wall clock. Two of these stay within the five minutes in which a host takes part in a trial.
const MAX_CLOCK_ERROR_MS: f64 = 120_000.0;

/// What a run has covered.
#[derive(Debug, Default)]
pub(crate) struct PipelineCounts {
    pub(crate) trials: usize,
    /// Trials that began on top of another.
    pub(crate) overlaps: usize,
    pub(crate) confirmed: usize,
    /// Confirmations that failed.
    pub(crate) refused: usize,
    /// Confirmed changes that were named as lost in the end.
    pub(crate) lost: usize,
}

/// The place of an administrator's pipeline.
enum Stage {
    Pause {
        until: Duration,
    },
    Applying,
    /// The check of a trial with these versions.
    Checking {
        tried: Vec<Arc<DefinitionEntry>>,
        until: Duration,
    },
    Confirming {
        tried: Vec<Arc<DefinitionEntry>>,
    },
    /// A command whose outcome does not matter.
    Other,
}

pub(crate) struct Pipelines {
    pub(crate) cluster: DefinitionCluster,
    /// The definitions that both pipelines change.
    keys: Vec<DefinitionId>,
    stages: Vec<Stage>,
    /// The administrators whose daemon has restarted during their trial.
    restarted: BTreeSet<usize>,
    /// The versions on trial whose confirmation has succeeded.
    pub(super) confirmed: Vec<Arc<DefinitionEntry>>,
}

impl Pipelines {
    pub(crate) fn start(nodes: usize, seed: u64) -> Result<Self, Box<Violation>> {
        let cluster = DefinitionCluster::start(nodes.max(MIN_HOSTS), seed)?;
        let third = DefinitionKind::ALL[seed as usize % DefinitionKind::ALL.len()];
        let keys: BTreeSet<DefinitionId> = [DefinitionKind::POLICY, DefinitionKind::DEVICE, third].map(key_of).into();

        let stages = (0..ADMINISTRATORS).map(|_| Stage::Other).collect();
        Ok(Self {
            cluster,
            keys: keys.into_iter().collect(),
            stages,
            restarted: BTreeSet::new(),
            confirmed: Vec::new(),
        })
    }

    /// Runs the pipelines among faults.
    pub(crate) fn run_for(&mut self, length: Duration, counts: &mut PipelineCounts) -> Result<(), Box<Violation>> {
        let end = self.cluster.world.now() + length;
        let mut fault_at = self.after_at_most(MAX_CALM);

        while self.cluster.world.now() < end {
            for host in 0..ADMINISTRATORS {
                self.advance(host, counts);
            }
            if self.cluster.world.now() >= fault_at {
                self.cause_fault()?;
                fault_at = self.after_at_most(MAX_CALM);
            }
            self.cluster.run_for(STEP)?;
        }
        Ok(())
    }

    /// Ends the faults, lets the trials lapse, and compares every host with the model.
    pub(crate) fn finish(&mut self, counts: &mut PipelineCounts) -> Result<(), Box<Violation>> {
        let cluster = &mut self.cluster;
        cluster.world.apply(Fault::Calm)?;
        (0..cluster.hosts.len()).try_for_each(|host| cluster.boot(host))?;
        wait_until_idle(cluster)?;
        wait_until_same(cluster)?;
        wait_until_trials_end(cluster)?;

        let cluster = &self.cluster;
        for (host, gossip) in cluster.honest() {
            for key in &self.keys {
                let checked = self.check(gossip.definitions(), key);
                let lost = checked.map_err(|broken| cluster.blame(host, broken))?;
                counts.lost += if host == 0 { lost } else { 0 };
            }
        }
        Ok(())
    }

    /// Compares one definition with the model, and returns the number of changes that have lost.
    fn check(&self, definitions: &Definitions, key: &DefinitionId) -> Result<usize, Broken> {
        let lasting = lasting_changes(&self.cluster.model, definitions, key);
        let is_replaced = |entry: &DefinitionEntry| lasting.iter().any(|later| later.replaces.contains(&entry.id()));
        if let Some(gone) = self.confirmed.iter().find(|tried| tried.key() == key && !is_replaced(tried)) {
            return Err(("S33", format!("lacks {:?}, whose confirmation succeeded", gone.version())));
        }

        // Changes with equal ranks may win in either order.
        let latest: Vec<&Change> = lasting.iter().copied().filter(|change| !is_replaced(&change.entry)).collect();
        let top_rank = latest.iter().map(|change| change.rank).max();
        let winners = latest.iter().filter(|change| Some(change.rank) == top_rank);
        let expected: Vec<Option<u8>> = winners.map(|change| number_of(&change.entry, 0)).collect();

        let found = number_at(definitions, key, 0);
        if !(expected.contains(&found) || expected.is_empty() && found.is_none()) {
            return Err(("S33", format!("has {found:?} as {key}, but the confirmed changes give {expected:?}")));
        }

        let named: Vec<_> =
            definitions.lost(0).filter(|lost| lost.key() == key).map(|lost| number_of(lost, 0)).collect();
        let mut losers = latest.iter().map(|change| number_of(&change.entry, 0));
        match losers.find(|number| *number != found && !named.contains(number)) {
            Some(number) => Err(("S33", format!("does not name the loss of {number:?} as {key}"))),
            None => Ok(named.len()),
        }
    }

    fn advance(&mut self, host: usize, counts: &mut PipelineCounts) {
        if self.cluster.is_busy(host) {
            return;
        }

        let now = self.cluster.world.now();
        let answer = self.cluster.hosts[host].daemon.answer.take();
        self.stages[host] = match std::mem::replace(&mut self.stages[host], Stage::Other) {
            Stage::Pause { until } if now >= until => self.begin(host, counts),
            Stage::Checking { tried, until } if now >= until => self.end_trial(host, tried),
            waiting @ (Stage::Pause { .. } | Stage::Checking { .. }) => waiting,
            Stage::Applying => match answer.filter(|tried| !tried.is_empty()) {
                // Some checks take too long.
                Some(tried) => Stage::Checking { tried, until: self.after_at_most(TRIAL.mul_f64(1.2)) },
                None => Stage::Other,
            },
            Stage::Confirming { tried } if answer.is_some() => {
                counts.confirmed += 1;
                self.confirmed.extend(tried);
                Stage::Other
            }
            Stage::Confirming { .. } => {
                counts.refused += 1;
                Stage::Other
            }
            Stage::Other => Stage::Pause { until: self.after_at_most(TRIAL / 2) },
        };
    }

    fn begin(&mut self, host: usize, counts: &mut PipelineCounts) -> Stage {
        let mut keys = self.keys.clone();
        keys.retain(|_| chance(&mut self.cluster.rng, 0.6));
        // An amount of zero tries the active text again.
        let amount = below(&mut self.cluster.rng, 8) as u8;

        let intent = match below(&mut self.cluster.rng, 8) {
            0 => Intent::Remove(keys),
            1 => Intent::Increase(keys, amount),
            _ => {
                let held = self.cluster.hosts[host].daemon.checked.clone();
                counts.trials += 1;
                counts.overlaps +=
                    usize::from(keys.iter().flat_map(|key| held.current(key)).any(|it| it.is_running(0)));

                self.restarted.remove(&host);
                self.cluster.submit(host, Intent::Try(keys, amount));
                return Stage::Applying;
            }
        };
        self.cluster.submit(host, intent);
        Stage::Other
    }

    fn end_trial(&mut self, host: usize, tried: Vec<Arc<DefinitionEntry>>) -> Stage {
        let id = tried[0].trial_name();
        // Without an id, a daemon that has restarted knows only the trials whose versions it still has.
        let named = id.filter(|_| self.restarted.contains(&host) || chance(&mut self.cluster.rng, 0.75));

        match below(&mut self.cluster.rng, 6) {
            0 => Stage::Other,
            1 => {
                self.cluster.submit(host, Intent::EndTrials(TrialVerdict::Rollback, named));
                Stage::Other
            }
            _ => {
                self.cluster.submit(host, Intent::EndTrials(TrialVerdict::Confirm, named));
                Stage::Confirming { tried }
            }
        }
    }

    fn cause_fault(&mut self) -> Result<(), Box<Violation>> {
        let cluster = &mut self.cluster;
        let hosts = cluster.hosts.len();
        let administrator = below(&mut cluster.rng, ADMINISTRATORS);
        let runner = AUTHORS + below(&mut cluster.rng, hosts - AUTHORS);

        match below(&mut cluster.rng, 8) {
            0 | 1 => {
                let others = (ADMINISTRATORS..hosts).map(|_| below(&mut cluster.rng, 2) as u8);
                let sides = [0, 1].into_iter().chain(others).collect();
                cluster.world.apply(Fault::Partition(sides))
            }
            2 | 3 => cluster.world.apply(Fault::Heal),
            4 => {
                self.restarted.insert(administrator);
                cluster.crash(administrator)?;
                cluster.boot(administrator)
            }
            5 => {
                let host = below(&mut cluster.rng, hosts);
                let error_ms = (fraction(&mut cluster.rng) * 2.0 - 1.0) * MAX_CLOCK_ERROR_MS;
                cluster.set_clock_error(host, error_ms as i64)
            }
            // A runner comes from an image, and takes its disk with it when it goes.
            _ if cluster.world.nodes[runner].engine().is_some() => {
                cluster.crash(runner)?;
                cluster.replace_disk(runner, Snapshot::default());
                Ok(())
            }
            _ => cluster.boot(runner),
        }
    }

    fn after_at_most(&mut self, longest: Duration) -> Duration {
        self.cluster.world.now() + longest.mul_f64(fraction(&mut self.cluster.rng))
    }
}

/// Returns the lasting changes of a key that were acknowledged, or that have come into force although their command broke off.
fn lasting_changes<'a>(model: &'a Model, definitions: &Definitions, key: &DefinitionId) -> Vec<&'a Change> {
    let mut changes: Vec<&Change> = model.changes.values().filter(|change| change.entry.key() == key).collect();
    changes.retain(|change| {
        let counts = !change.confirmed_by.is_empty() || model.includes(definitions, &change.entry);
        counts && !model.is_provisional(change.entry.id())
    });
    changes
}
