//! The contract for definitions of all kinds, over many seeds.
//!
//! Each seed begins with concurrent commands in a healthy cluster. Random commands and faults follow. Then the faults end, the hosts
//! have to agree, and the cost of one change is measured. Two files are then applied at once, removals meet trials and a partition,
//! and a trial meets wrong clocks.

use std::time::Duration;

use overlay_definitions::trial::TrialVerdict;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::Request;
use crate::sim::cast::AUTHORS;
use crate::sim::definitions::{
    AGREEMENT_TIMEOUT, Case, DefinitionCluster, Intent, MAX_CHANGE_BYTES, MIN_HOSTS, Snapshot, attack, key_of,
    reinstall_forger, require_agreement, require_all_count, require_cheap_change, require_lasting_ban,
    require_lasting_prune, require_one_prune, require_trial_ends,
};
use crate::sim::fault::Fault;
use crate::sim::link::{below, fraction};
use crate::sim::outcome::{Outcome, Row};
use crate::sim::violation::Violation;

/// The faults of one seed. Commands come before each.
const ROUNDS: usize = 8;
/// The longest time from a fault to the next commands.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// The time after which an author goes ahead without the members that it cannot reach.
const PATIENCE: Duration = Duration::from_secs(5);
/// The time that an undisturbed command takes, so that a fault can meet each of its steps.
const COMMAND_TIME: Duration = Duration::from_millis(400);
/// The time for which hosts go on pushing the records of a restart, which would count as the cost of a change.
const PUSH_TIME: Duration = Duration::from_secs(3);
const REVOKED_AUTHOR: usize = AUTHORS - 1;

pub(super) fn run(request: &Request) -> Result<Outcome, Box<Violation>> {
    let nodes = request.nodes.max(MIN_HOSTS);
    let seeds = request.runs(1);
    let mut cases = Vec::new();
    let mut slowest = Duration::ZERO;
    let mut most_bytes = 0;
    let mut virtual_seconds = 0.0;
    let mut fingerprint = 0;

    for offset in 0..seeds as u64 {
        let mut scenario = Scenario::start(nodes, request.seed.wrapping_add(offset))?;
        scenario.disturb(request.loss)?;
        let mut cluster = scenario.end_faults()?;

        slowest = slowest.max(require_agreement(&mut cluster)?);
        cluster.run_for(PUSH_TIME)?;
        most_bytes = most_bytes.max(require_cheap_change(&mut cluster)?);
        require_one_prune(&mut cluster)?;
        require_lasting_prune(&mut cluster)?;
        require_lasting_ban(&mut cluster)?;
        require_trial_ends(&mut cluster)?;
        cases.append(&mut cluster.model.cases);
        virtual_seconds += cluster.world.now().as_secs_f64();
        fingerprint ^= cluster.world.fingerprint();
    }

    let mut rows = vec![Row::shown("seeds without a silent loss", seeds as f64, "")];
    for case in Case::ALL {
        let count = cases.iter().filter(|seen| **seen == case).count();
        rows.push(Row::shown(case.label(), count as f64, ""));
    }
    rows.push(Row::limited(
        "agreement after the faults, slowest",
        slowest.as_secs_f64(),
        "s",
        AGREEMENT_TIMEOUT.as_secs_f64(),
    ));
    rows.push(Row::limited(
        "sent per host during one change, most",
        most_bytes as f64,
        "bytes",
        MAX_CHANGE_BYTES as f64,
    ));

    Ok(Outcome {
        scenario: "definitions".to_owned(),
        nodes,
        loss: request.loss,
        seed: request.seed,
        virtual_seconds,
        host_hours: virtual_seconds / 3600.0 * nodes as f64,
        rows,
        fingerprint: format!("{fingerprint:016x}"),
    })
}

struct Scenario {
    cluster: DefinitionCluster,
    /// The number of hosts that have joined.
    members: usize,
    /// The definition that most commands change, so that they conflict.
    contested: DefinitionId,
    /// An earlier copy of each host's disk.
    snapshots: Vec<Snapshot>,
}

impl Scenario {
    /// Defines one thing of each kind, and has all authors change one of them at once.
    fn start(nodes: usize, seed: u64) -> Result<Self, Box<Violation>> {
        let mut cluster = DefinitionCluster::start(nodes, seed)?;
        let snapshots = (0..nodes).map(|host| cluster.snapshot(host)).collect();
        let contested = key_of(DefinitionKind::ALL[seed as usize % DefinitionKind::ALL.len()]);

        let author = below(&mut cluster.rng, AUTHORS);
        cluster.submit(author, Intent::Increase(DefinitionKind::ALL.map(key_of).to_vec(), 1));
        require_all_count(&mut cluster, &contested)?;
        Ok(Self { cluster, members: nodes - 1, contested, snapshots })
    }

    fn disturb(&mut self, loss: f64) -> Result<(), Box<Violation>> {
        let link = &mut self.cluster.world.link;
        link.loss = loss;
        link.duplicate = loss / 2.0;
        link.reorder = loss;

        for _ in 0..ROUNDS {
            for _ in 0..2 {
                let author = self.below(AUTHORS);
                let intent = self.any_intent();
                self.cluster.submit(author, intent);
            }
            self.pause(COMMAND_TIME)?;

            self.cause_fault()?;
            self.pause(MAX_PAUSE)?;

            self.repair_some()?;
            let host = self.below(self.members);
            self.snapshots[host] = self.cluster.snapshot(host);
        }
        Ok(())
    }

    fn any_intent(&mut self) -> Intent {
        let other = key_of(DefinitionKind::ALL[self.below(DefinitionKind::ALL.len())]);
        let mut keys = match self.below(4) {
            0 => vec![other],
            1 => vec![self.contested.clone(), other],
            _ => vec![self.contested.clone()],
        };
        keys.dedup();

        // Amounts are small, so that two sides sometimes write the same text.
        let amount = 1 + self.below(3) as u8;
        match self.below(16) {
            0 | 1 => Intent::Remove(keys),
            2..=4 => Intent::Try(keys, amount),
            5 => Intent::EndTrials(TrialVerdict::Confirm, None),
            6 => Intent::EndTrials(TrialVerdict::Rollback, None),
            7 => Intent::Accept,
            8 => Intent::Restore,
            9 => Intent::TryRemove(keys),
            10 => Intent::RemoveDevice,
            _ => Intent::Increase(keys, amount),
        }
    }

    fn cause_fault(&mut self) -> Result<(), Box<Violation>> {
        let host = self.below(self.members);
        let author = self.below(AUTHORS);
        let nodes = self.snapshots.len();

        match self.below(16) {
            0..=2 => self.write_on_both_sides(author)?,
            3 | 4 => self.split_off(author)?,
            5 => self.cluster.world.apply(Fault::Cut(author, host))?,
            6 => self.cluster.crash(host)?,
            7 => {
                self.cluster.crash(author)?;
                self.cluster.boot(author)?;
            }
            8 => self.restart_without_authors()?,
            9 => {
                self.cluster.disk(host).is_disk_full = true;
                self.cluster.disk(author).is_disk_full = true;
            }
            10 => self.cluster.go_back(host, self.snapshots[host].clone())?,
            11 => self.cluster.go_back(author, self.snapshots[author].clone())?,
            12 if !self.cluster.world.referee.is_revoked(REVOKED_AUTHOR) => {
                self.write_on_both_sides(REVOKED_AUTHOR)?;
                self.cluster.world.apply(Fault::Revoke(REVOKED_AUTHOR))?;
            }
            13 if self.members < nodes => {
                self.cluster.boot(self.members)?;
                self.members += 1;
            }
            _ => attack(&mut self.cluster)?,
        }
        Ok(())
    }

    /// Separates an author and some members from the other authors.
    fn split_off(&mut self, author: usize) -> Result<(), Box<Violation>> {
        let mut sides = vec![0; AUTHORS];
        sides[author] = 1;
        sides.resize_with(self.snapshots.len(), || self.below(2) as u8);
        self.cluster.world.apply(Fault::Partition(sides))
    }

    fn write_on_both_sides(&mut self, author: usize) -> Result<(), Box<Violation>> {
        self.split_off(author)?;
        for writer in [author, (author + 1) % AUTHORS] {
            let intent = self.any_intent();
            self.cluster.submit(writer, intent);
        }
        self.cluster.run_for(PATIENCE)
    }

    fn restart_without_authors(&mut self) -> Result<(), Box<Violation>> {
        (0..self.members).try_for_each(|host| self.cluster.crash(host))?;
        (AUTHORS..self.members).try_for_each(|host| self.cluster.boot(host))
    }

    fn repair_some(&mut self) -> Result<(), Box<Violation>> {
        if self.below(3) == 0 {
            self.cluster.world.apply(Fault::Heal)?;
        }

        for host in 0..self.members {
            if self.below(2) == 0 {
                self.cluster.boot(host)?;
            }
            if self.below(4) == 0 {
                self.cluster.disk(host).is_disk_full = false;
            }
        }
        Ok(())
    }

    /// Repairs everything. The forger starts afresh with an empty disk, and the last host joins now at the latest.
    fn end_faults(self) -> Result<DefinitionCluster, Box<Violation>> {
        let mut cluster = self.cluster;
        cluster.world.apply(Fault::Calm)?;
        reinstall_forger(&mut cluster)?;

        for host in 0..self.snapshots.len() {
            cluster.disk(host).is_disk_full = false;
            if cluster.world.referee.is_revoked(host) {
                cluster.crash(host)?;
            } else {
                cluster.boot(host)?;
            }
        }
        Ok(cluster)
    }

    fn pause(&mut self, longest: Duration) -> Result<(), Box<Violation>> {
        let length = longest.mul_f64(fraction(&mut self.cluster.rng));
        self.cluster.run_for(length)
    }

    fn below(&mut self, limit: usize) -> usize {
        below(&mut self.cluster.rng, limit)
    }
}
