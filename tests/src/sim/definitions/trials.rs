//! S27: one trial of all kinds, while clocks are wrong and hosts restart, return and join.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_wire::definition::DefinitionKind;

use super::checks::{reference, wait_until_idle, wait_until_same};
use super::cluster::{DefinitionCluster, FORGER, STEP, Snapshot};
use super::command::{Intent, TRIAL};
use super::in_force::OBSERVER;
use super::model::Case;
use super::texts::{key_of, number_at};
use crate::sim::fault::Fault;
use crate::sim::link::{below, chance, fraction};
use crate::sim::violation::Violation;

/// The errors of the wall clocks. Two of these stay within the five minutes in which a host takes part in a trial.
const SMALL_ERROR_MS: i64 = 120_000;
/// The most by which a wall clock is set back.
const LARGE_ERROR_MS: i64 = 3_600_000;
/// The most by which two hosts' ends may differ, which is the time that an answer takes.
const SLACK: Duration = Duration::from_millis(500);
/// The time in which a host that has restarted finds a member to ask.
const ASKING_TIME: Duration = Duration::from_secs(3);

/// Something that happens to a host during or after the trial.
#[derive(Clone, Copy)]
enum Event {
    Start,
    /// Its wall clock is set back while it runs.
    SetBack,
    /// The same while it is down.
    RestartSetBack,
}

/// The trial, as its author has timed it.
pub(super) struct Watched {
    id: u64,
    /// Its end in virtual time.
    pub(super) end: Duration,
    /// The host that has only its own wall clock to go by, and until when.
    guessing: Option<(usize, Duration)>,
    /// For each host that has the trial, whether its end may stem from that guess, and so lie too early.
    from_guesser: BTreeMap<usize, bool>,
}

/// Tries a change of every kind, and checks that all hosts take all of it back on time.
pub(crate) fn require_trial_ends(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    let keys = DefinitionKind::ALL.map(key_of);
    let before = keys.each_ref().map(|key| number_at(reference(cluster), key, u64::MAX));
    let mut events = prepare(cluster)?;

    let mut trial = begin(cluster)?;
    if chance(&mut cluster.rng, 0.5) {
        wait_until_idle(cluster)?;
        cluster.world.apply(Fault::Partition(vec![1]))?;
    }

    while cluster.world.now() < trial.end + TRIAL + ASKING_TIME {
        let left = (trial.end + TRIAL).saturating_sub(cluster.world.now());
        for (_, host, event) in events.extract_if(.., |(lead, ..)| *lead >= left).collect::<Vec<_>>() {
            trial.cause(cluster, host, event)?;
        }
        cluster.run_for(STEP)?;
        trial.check(cluster)?;
    }

    cluster.world.apply(Fault::Heal)?;
    wait_until_idle(cluster)?;
    wait_until_same(cluster)?;
    trial.check(cluster)?;
    for (host, gossip) in cluster.honest() {
        let after = keys.each_ref().map(|key| number_at(gossip.definitions(), key, cluster.world.unix_ms(host)));
        if after != before {
            return Err(cluster.blame(host, ("S27", format!("has {after:?} after a trial, not {before:?}"))));
        }
    }
    Ok(())
}

/// Puts the clocks wrong, and stops two hosts. Returns the events, each with its time before the last possible one.
fn prepare(cluster: &mut DefinitionCluster) -> Result<Vec<(Duration, usize, Event)>, Box<Violation>> {
    // The second author stays up, so that somebody knows the time while the first is cut off.
    let mut hosts = [OBSERVER, FORGER, FORGER + 1];
    hosts.rotate_left(below(&mut cluster.rng, 3));
    let [returning, restarting, joining] = hosts;
    let absent = [returning, joining];

    for host in 0..cluster.hosts.len() {
        let error_ms = (fraction(&mut cluster.rng) * 2.0 - 1.0) * SMALL_ERROR_MS as f64;
        cluster.set_clock_error(host, error_ms as i64)?;
    }
    for &host in &absent {
        cluster.crash(host)?;
        if chance(&mut cluster.rng, 0.5) {
            set_back(cluster, host)?;
        }
    }
    cluster.replace_disk(joining, Snapshot::default());

    let events = absent.into_iter().map(|host| (host, Event::Start));
    let events = events.chain([(restarting, Event::RestartSetBack), (1, Event::SetBack)]);
    Ok(events.map(|(host, event)| ((2 * TRIAL).mul_f64(fraction(&mut cluster.rng)), host, event)).collect())
}

/// Has the first author begin the trial, and returns as soon as that host has it.
pub(super) fn begin(cluster: &mut DefinitionCluster) -> Result<Watched, Box<Violation>> {
    cluster.submit(0, Intent::Try(DefinitionKind::ALL.map(key_of).to_vec(), 1));

    while cluster.find_busy().is_some() {
        cluster.run_for(STEP)?;
        let now_ms = cluster.world.unix_ms(0);
        let policy = reference(cluster).current(&key_of(DefinitionKind::POLICY));
        if let Some(id) = policy.filter(|entry| !entry.has_lapsed(now_ms)).and_then(|entry| entry.trial_id()) {
            // The policy counts in whole seconds, so the stated end can lie later.
            let length = policy.and_then(|entry| entry.trial_end_ms(now_ms)).unwrap_or(id) - now_ms;
            let left = Duration::from_millis(length);
            return Ok(Watched { id, end: cluster.world.now() + left, guessing: None, from_guesser: BTreeMap::new() });
        }
    }
    Err(cluster.blame(0, ("S27", "has not begun the trial".to_owned())))
}

fn set_back(cluster: &mut DefinitionCluster, host: usize) -> Result<(), Box<Violation>> {
    let step_ms = (fraction(&mut cluster.rng) * LARGE_ERROR_MS as f64) as i64;
    cluster.set_clock_error(host, cluster.world.nodes[host].wall_error_ms - step_ms)
}

impl Watched {
    fn cause(&mut self, cluster: &mut DefinitionCluster, host: usize, event: Event) -> Result<(), Box<Violation>> {
        let now = cluster.world.now();
        match event {
            Event::Start => {
                cluster.model.cases.extend((now > self.end).then_some(Case::LateArrival));
                cluster.boot(host)
            }
            Event::SetBack => set_back(cluster, host),
            Event::RestartSetBack => {
                cluster.crash(host)?;
                set_back(cluster, host)?;

                if cluster.disk(host).saved_definitions().all().any(|entry| entry.trial_end_ms(0).is_some()) {
                    cluster.model.cases.push(Case::RestartOnTrial);
                    self.guessing = Some((host, now + ASKING_TIME));
                    self.from_guesser.remove(&host);
                }
                cluster.boot(host)
            }
        }
    }

    pub(super) fn check(&mut self, cluster: &DefinitionCluster) -> Result<(), Box<Violation>> {
        let now = cluster.world.now();
        for (host, gossip) in cluster.honest() {
            let now_ms = cluster.world.unix_ms(host);
            let parts: Vec<_> = gossip.definitions().all().filter(|entry| entry.trial_id() == Some(self.id)).collect();
            let running = parts.iter().filter(|entry| !entry.has_lapsed(now_ms)).count();
            let is_guessing = self.guessing.is_some_and(|(guesser, until)| guesser == host && now < until);
            let has_guesser = self.guessing.is_some();
            let may_be_early = !parts.is_empty() && *self.from_guesser.entry(host).or_insert(has_guesser);

            let complaint = if running != 0 && running != parts.len() {
                "has ended only some parts of a trial"
            } else if running > 0 && now > self.end + SLACK && !is_guessing {
                "runs a trial after its end"
            } else if running < parts.len() && now + SLACK < self.end && !may_be_early {
                "has ended a trial early"
            } else {
                continue;
            };
            return Err(cluster.blame(host, ("S27", complaint.to_owned())));
        }
        Ok(())
    }
}
