//! The hosts with their commands and disks, and the checks that follow each of their steps.
//!
//! The first three hosts are authors. The next runs a director, the one after that may forge, and the last joins late.

use std::collections::BTreeSet;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use overlay_definitions::trial::OwnTrials;
use overlay_director::ClockReading;
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_routing::gossip::{DeliveryOutcome, Gossip};
use overlay_wire::HostId;
use overlay_wire::definition::message::OfferAck;
use overlay_wire::gossip::Record;
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use super::command::{Command, Intent, Progress};
use super::in_force::{DirectorCheck, OBSERVER};
use super::model::{Case, Model, all_versions};
use crate::sim::cast;
use crate::sim::disk::Damage;
use crate::sim::errors::{IDENTITY_CLONED, REVOKED};
use crate::sim::fault::Fault;
use crate::sim::link::{chance, fraction};
use crate::sim::machine::{DefinitionFiles, HostConfig};
use crate::sim::node::{Node, Role};
use crate::sim::trace::Line;
use crate::sim::violation::{Broken, Violation};
use crate::sim::world::{Members, Settings, Start, World};

pub(super) const FORGER: usize = OBSERVER + 1;
pub(crate) const MIN_HOSTS: usize = FORGER + 2;

/// The time between two steps of a command.
pub(super) const STEP: Duration = Duration::from_millis(25);
/// The probability that a host writes changed definitions to its disk in one step.
const SAVE_CHANCE: f64 = 0.4;
/// The most by which the hosts' clocks differ.
const MAX_SKEW: Duration = Duration::from_secs(2);

pub(crate) struct DefinitionCluster {
    pub(crate) world: World,
    pub(crate) model: Model,
    pub(crate) rng: ChaCha8Rng,
    pub(super) hosts: Vec<Host>,
}

pub(super) struct Host {
    pub(super) id: HostId,
    /// Whether it lies, so that nothing is checked on it.
    pub(super) is_hostile: bool,
    /// The definitions that its disk had each time it was replaced.
    pub(super) destroyed: Vec<Definitions>,
    pub(super) daemon: Daemon,
}

/// The state that a crash ends.
#[derive(Default)]
pub(super) struct Daemon {
    /// The first command is running.
    commands: VecDeque<Command>,
    own_trials: OwnTrials,
    /// The versions that its last command has written, unless that has failed.
    pub(super) answer: Option<Vec<Arc<DefinitionEntry>>>,
    saved_generation: u64,
    checked_generation: u64,
    director_check: DirectorCheck,
    /// The definitions at the last check.
    pub(super) checked: Definitions,
}

/// A copy of a host's disk.
#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    definition_files: Option<DefinitionFiles>,
    records: Vec<Record>,
}

impl DefinitionCluster {
    /// Starts all hosts but the last, on links without loss, and waits until they know each other.
    pub(crate) fn start(nodes: usize, seed: u64) -> Result<Self, Box<Violation>> {
        let start = Start::Cold { within: Duration::ZERO };
        let mut world =
            World::new(Settings { nodes, loss: 0.0, seed, start, liars: 0, members: Members::WithAuthors })?;
        world.referee.expect_error(REVOKED);
        // Hosts can restart twice within milliseconds here, and a delayed first contact then looks like that of a clone.
        world.referee.expect_error(IDENTITY_CLONED);

        let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 19);
        let mut hosts = Vec::new();
        for (index, node) in world.nodes.iter_mut().enumerate() {
            node.config = Some(HostConfig::new(index, 0));
            node.is_store_only = index != OBSERVER;
            node.ahead = MAX_SKEW.mul_f64(fraction(&mut rng));

            let id = cast::identity(index).host_id();
            hosts.push(Host { id, is_hostile: false, destroyed: Vec::new(), daemon: Daemon::default() });
        }

        // The world starts every host, so the last is stopped before anybody has heard it.
        let joiner = nodes - 1;
        world.link.put_on_side(joiner, 1);
        world.run_for(Duration::ZERO)?;
        world.apply(Fault::Crash(joiner, Damage::None))?;
        world.link.heal();

        world.require_settled(nodes - 1)?;
        Ok(Self { world, model: Model::default(), rng, hosts })
    }

    /// Queues a command on an author, unless that is down.
    pub(crate) fn submit(&mut self, author: usize, intent: Intent) {
        if self.world.nodes[author].engine().is_some() {
            self.log(author, &format!("is told to {intent:?}"));
            self.hosts[author].daemon.commands.push_back(Command::new(intent));
        }
    }

    pub(crate) fn run_for(&mut self, length: Duration) -> Result<(), Box<Violation>> {
        let end = self.world.now() + length;
        while self.world.now() < end {
            self.world.run_for(STEP)?;
            for host in 0..self.hosts.len() {
                self.check(host)?;
                self.advance_command(host)?;
                self.save(host)?;
            }
            self.check_director()?;
        }
        Ok(())
    }

    pub(crate) fn crash(&mut self, host: usize) -> Result<(), Box<Violation>> {
        self.world.nodes[host].disk.records = self.snapshot(host).records;

        let daemon = std::mem::take(&mut self.hosts[host].daemon);
        if !daemon.commands.is_empty() {
            self.model.cases.push(Case::Interrupted);
        }
        self.world.apply(Fault::Crash(host, Damage::None))
    }

    /// Starts a host, unless it is running.
    pub(crate) fn boot(&mut self, host: usize) -> Result<(), Box<Violation>> {
        if self.world.nodes[host].engine().is_some() {
            return Ok(());
        }

        let saved = self.disk(host).saved_definitions();
        self.world.apply(Fault::Boot(host))?;
        self.check_start(host, saved)
    }

    /// Puts a host's wall clock wrong. Its monotonic clock goes on as before.
    pub(super) fn set_clock_error(&mut self, host: usize, error_ms: i64) -> Result<(), Box<Violation>> {
        self.log(host, &format!("has a wall clock that is off by {error_ms} ms"));
        self.world.nodes[host].wall_error_ms = error_ms;

        let now = self.now(host);
        let Some(gossip) = self.world.nodes[host].engine_mut() else { return Ok(()) };
        gossip.set_wall_clock(now.unix_ms, now.instant);
        self.world.drain(host)
    }

    pub(crate) fn disk(&mut self, host: usize) -> &mut HostConfig {
        self.world.nodes[host].config.as_mut().expect("every host has a disk")
    }

    pub(crate) fn snapshot(&mut self, host: usize) -> Snapshot {
        let node = &self.world.nodes[host];
        let records = node.engine().map_or_else(|| node.disk.records.clone(), Gossip::records_to_save);
        Snapshot { records, definition_files: self.disk(host).definition_files.clone() }
    }

    /// Restarts a host from an earlier copy of its disk.
    pub(crate) fn go_back(&mut self, host: usize, snapshot: Snapshot) -> Result<(), Box<Violation>> {
        self.crash(host)?;
        self.replace_disk(host, snapshot);
        self.boot(host)
    }

    pub(super) fn replace_disk(&mut self, host: usize, snapshot: Snapshot) {
        self.log(host, "goes back to a snapshot");

        let destroyed = self.disk(host).saved_definitions();
        self.hosts[host].destroyed.push(destroyed);
        self.disk(host).definition_files = snapshot.definition_files;
        // The simulated authority never forgets a revocation.
        if host != 0 {
            self.world.nodes[host].disk.records = snapshot.records;
        }
    }

    /// Finds a host with a command that is not over.
    pub(super) fn find_busy(&self) -> Option<usize> {
        (0..self.hosts.len()).find(|host| self.is_busy(*host))
    }

    pub(super) fn is_busy(&self, host: usize) -> bool {
        !self.hosts[host].daemon.commands.is_empty()
    }

    /// Returns the running hosts that are neither hostile nor revoked.
    pub(super) fn honest(&self) -> impl Iterator<Item = (usize, &Gossip)> {
        let honest = (0..self.hosts.len()).filter(|host| self.is_honest(*host));
        honest.filter_map(|host| Some((host, self.world.nodes[host].engine()?)))
    }

    pub(super) fn is_honest(&self, host: usize) -> bool {
        !self.hosts[host].is_hostile && !self.world.referee.is_revoked(host)
    }

    /// Whether a snapshot has taken a version from a host's disk.
    pub(super) fn was_destroyed(&self, host: usize, entry: &DefinitionEntry) -> bool {
        self.hosts[host].destroyed.iter().any(|disk| self.model.includes(disk, entry))
    }

    pub(super) fn now(&self, host: usize) -> ClockReading {
        let instant = self.world.nodes[host].clock(self.world.base, self.world.now());
        ClockReading { instant, unix_ms: self.world.unix_ms(host) }
    }

    /// Fails the run with a sentence whose subject is a host.
    pub(super) fn blame(&self, host: usize, broken: Broken) -> Box<Violation> {
        let (invariant, predicate) = broken;
        self.world.violation((invariant, format!("h{} {predicate}", host + 1)))
    }

    /// Checks a host that has just started, before any datagram has reached it (S24).
    pub(super) fn check_start(&mut self, host: usize, saved: Definitions) -> Result<(), Box<Violation>> {
        let gossip = self.world.nodes[host].engine().expect("it has just started");
        // A trial may have lapsed meanwhile, which changes the order of the versions.
        let ids = |definitions| BTreeSet::from_iter(all_versions(definitions).map(|entry| entry.id()));
        if ids(gossip.definitions()) != ids(&saved) {
            return Err(self.blame(host, ("S24", "starts with other definitions than it has saved".to_owned())));
        }

        self.hosts[host].daemon.own_trials = OwnTrials::recall(&saved, self.hosts[host].id);
        self.hosts[host].daemon.checked = saved;
        self.check(host)?;

        // The director takes a second turn when the kernel has accepted the policy.
        self.world.drain(host)?;
        self.check_director()
    }

    fn check_director(&mut self) -> Result<(), Box<Violation>> {
        let Node { role: Role::Honest(gossip), machine: Some(machine), .. } = &self.world.nodes[OBSERVER] else {
            return Ok(());
        };

        let check = &mut self.hosts[OBSERVER].daemon.director_check;
        let checked = check.run(gossip, machine, self.world.now(), self.world.unix_ms(OBSERVER));
        checked.map_err(|broken| self.blame(OBSERVER, broken))
    }

    fn check(&mut self, host: usize) -> Result<(), Box<Violation>> {
        let Some(gossip) = self.world.nodes[host].engine() else { return Ok(()) };
        let Host { is_hostile: false, daemon, .. } = &mut self.hosts[host] else { return Ok(()) };
        if daemon.checked_generation == gossip.definitions_generation() {
            return Ok(());
        }

        daemon.checked_generation = gossip.definitions_generation();
        let before = std::mem::replace(&mut daemon.checked, gossip.definitions().clone());
        let checked = self.model.check_step(&before, gossip.definitions(), self.world.unix_ms(host));
        checked.map_err(|broken| self.blame(host, broken))
    }

    fn advance_command(&mut self, host: usize) -> Result<(), Box<Violation>> {
        let Some(mut command) = self.hosts[host].daemon.commands.pop_front() else { return Ok(()) };
        let now = self.now(host);
        let Node { role: Role::Honest(gossip), config: Some(disk), .. } = &mut self.world.nodes[host] else {
            return Ok(());
        };

        let daemon = &mut self.hosts[host].daemon;
        match command.advance(gossip, disk, &mut daemon.own_trials, &mut self.model, now) {
            Progress::Running => daemon.commands.push_front(command),
            Progress::Unchanged => {
                daemon.answer = (!command.has_failed).then(Vec::new);
                gossip.release_write_lock();
            }
            Progress::Acknowledged(entries, deliveries) => {
                daemon.answer = (!command.has_failed).then(|| entries.clone());
                gossip.release_write_lock();
                self.acknowledge(host, &command, &entries, &deliveries)?;
                match command.intent {
                    Intent::Accept => self.model.cases.push(Case::Accepted),
                    Intent::Restore => self.model.cases.push(Case::Restored),
                    _ => {}
                }
            }
        }
        self.world.drain(host)
    }

    /// Compares a command's answer with the disks (S22).
    fn acknowledge(
        &mut self,
        author: usize,
        command: &Command,
        entries: &[Arc<DefinitionEntry>],
        deliveries: &BTreeMap<HostId, DeliveryOutcome>,
    ) -> Result<(), Box<Violation>> {
        let gossip = self.world.nodes[author].engine().expect("it has just answered");
        let is_named = |id: HostId| {
            deliveries.get(&id).is_some_and(|delivery| !matches!(delivery, DeliveryOutcome::Confirmed(OfferAck::Saved)))
        };

        let mut confirmed_by = if command.is_saved { vec![author] } else { Vec::new() };
        for (index, host) in self.hosts.iter().enumerate() {
            if gossip.member(host.id).is_some() && !is_named(host.id) && !host.is_hostile {
                confirmed_by.push(index);
            }
        }

        for &host in &confirmed_by {
            let saved = self.disk(host).saved_definitions();
            let missing =
                entries.iter().find(|entry| !self.model.includes(&saved, entry) && !self.was_destroyed(host, entry));
            if let Some(entry) = missing {
                return Err(self.blame(host, ("S22", format!("has not saved {:?}", entry.version()))));
            }
        }

        for entry in entries {
            let change = self.model.changes.get_mut(&entry.id()).expect("it was noted when it was signed");
            change.confirmed_by.clone_from(&confirmed_by);
        }
        self.model.cases.push(Case::Acknowledged);
        if deliveries.keys().any(|id| is_named(*id)) {
            self.model.cases.push(Case::Unreached);
        }
        self.log(author, "acknowledges a command");
        Ok(())
    }

    /// Writes changed definitions after a random delay. The observer's machine does that by itself.
    fn save(&mut self, host: usize) -> Result<(), Box<Violation>> {
        let now = self.world.nodes[host].clock(self.world.base, self.world.now());
        let Node { role: Role::Honest(gossip), config: Some(disk), machine: None, .. } = &mut self.world.nodes[host]
        else {
            return Ok(());
        };

        let daemon = &mut self.hosts[host].daemon;
        let generation = gossip.definitions_generation();
        if generation == daemon.saved_generation
            || daemon.commands.front().is_some_and(Command::holds_file)
            || !chance(&mut self.rng, SAVE_CHANCE)
        {
            return Ok(());
        }

        if disk.save_definitions(gossip.definitions()) {
            daemon.saved_generation = generation;
            gossip.handle_definitions_saved(generation, now);
        } else {
            gossip.handle_definitions_unsaved(generation, now);
        }
        self.world.drain(host)
    }

    fn log(&mut self, host: usize, predicate: &str) {
        self.world.trace.push(self.world.now(), Line::Fault(format!("h{} {predicate}", host + 1)));
    }
}
