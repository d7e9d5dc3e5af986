//! The checks of a cluster without faults: concurrent commands, agreement, and the cost of a change.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::message::MAX_LISTED;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::cluster::DefinitionCluster;
use super::command::Intent;
use super::model::{Case, all_versions, current_versions};
use super::texts::{MODULUS, key_of, number_at, text_of};
use crate::sim::cast::AUTHORS;
use crate::sim::link::chance;
use crate::sim::violation::Violation;

/// The time in which commands end and hosts agree.
pub(crate) const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(45);
/// The most bytes per host that are sent during one change, other gossip included. All sites together take more.
pub(crate) const MAX_CHANGE_BYTES: u64 = 8000;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const COMMANDS_PER_AUTHOR: usize = 2;

/// Has all authors increase one definition at once, and checks the sum (S20).
pub(crate) fn require_all_count(cluster: &mut DefinitionCluster, key: &DefinitionId) -> Result<(), Box<Violation>> {
    wait_until_idle(cluster)?;
    let mut sum = number_at(reference(cluster), key, u64::MAX).unwrap_or(0);

    for command in 0..AUTHORS * COMMANDS_PER_AUTHOR {
        let amount = 1 + command as u8;
        sum = (sum + amount) % MODULUS;
        cluster.submit(command % AUTHORS, Intent::Increase(vec![key.clone()], amount));
    }
    wait_until_idle(cluster)?;

    let expected = text_of(key.kind, sum);
    for (host, gossip) in cluster.honest() {
        let found = gossip.definitions().text(key, u64::MAX);
        if found != Some(&expected) {
            return Err(cluster.blame(host, ("S20", format!("has {found:?} as {key}, not {expected:?}"))));
        }
    }
    Ok(())
}

/// Has two authors apply different files with `--prune` at once (S28).
pub(crate) fn require_one_prune(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    for author in 0..2 {
        cluster.submit(author, Intent::Prune(DefinitionId::new(DefinitionKind::SETTINGS, format!("file-{author}"))));
    }
    wait_until_idle(cluster)?;
    wait_until_same(cluster)?;

    let left: Vec<_> =
        texts(reference(cluster), u64::MAX).into_keys().filter(|key| key.kind == DefinitionKind::SETTINGS).collect();
    if left.len() != 1 {
        return Err(cluster.world.violation(("S28", format!("two files have left {left:?}"))));
    }
    Ok(())
}

/// Waits until all hosts have the same versions, and returns how long that took (S21, S23). It then restores or accepts all losses.
pub(crate) fn require_agreement(cluster: &mut DefinitionCluster) -> Result<Duration, Box<Violation>> {
    let began = cluster.world.now();
    wait_until_idle(cluster)?;
    wait_until_same(cluster)?;
    let took = cluster.world.now() - began;

    wait_until_trials_end(cluster)?;
    check_acknowledged(cluster)?;
    discard_stranded(cluster)?;

    if chance(&mut cluster.rng, 0.5) {
        cluster.submit(0, Intent::Restore);
    }
    cluster.submit(0, Intent::Accept);
    wait_until_idle(cluster)?;

    // A stranded version is named only once the active text differs from it.
    wait_for(cluster, "lacks the last changes", find_differing)?;
    discard_stranded(cluster)?;
    wait_for(cluster, "has other texts than h1, or still has a problem", find_troubled)?;
    Ok(took)
}

/// Adds more sites than one message lists, and returns the bytes per host that a change of one definition then costs (S25).
pub(crate) fn require_cheap_change(cluster: &mut DefinitionCluster) -> Result<u64, Box<Violation>> {
    // Hosts that are still catching up would add to the cost.
    cluster.world.require_settled(cluster.honest().count())?;

    cluster.submit(0, Intent::Increase(many_sites(), 1));
    wait_until_idle(cluster)?;
    measure_change(cluster, vec![key_of(DefinitionKind::SITE)])
}

pub(super) fn many_sites() -> Vec<DefinitionId> {
    (0..=MAX_LISTED).map(|number| DefinitionId::new(DefinitionKind::SITE, format!("site-{number}.test"))).collect()
}

pub(super) fn measure_change(cluster: &mut DefinitionCluster, keys: Vec<DefinitionId>) -> Result<u64, Box<Violation>> {
    let sent = |cluster: &DefinitionCluster| cluster.world.traffic().iter().map(|traffic| traffic.bytes).sum::<u64>();
    let before = sent(cluster);

    cluster.submit(0, Intent::Increase(keys, 1));
    wait_until_idle(cluster)?;
    wait_for(cluster, "lacks the change", find_differing)?;

    let bytes = (sent(cluster) - before) / cluster.honest().count() as u64;
    if bytes > MAX_CHANGE_BYTES {
        return Err(cluster.world.violation(("S25", format!("one change costs {bytes} bytes per host"))));
    }
    Ok(bytes)
}

pub(super) fn wait_until_idle(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    wait_for(cluster, "has a command that does not end", DefinitionCluster::find_busy)
}

pub(super) fn wait_until_same(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    wait_for(cluster, "has other versions than h1", find_differing)
}

pub(super) fn wait_until_trials_end(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    wait_for(cluster, "has a trial that does not end", find_trial)
}

/// Runs until `find` finds no host. Otherwise the `complaint` is about that host (S23).
fn wait_for(
    cluster: &mut DefinitionCluster,
    complaint: &str,
    find: fn(&DefinitionCluster) -> Option<usize>,
) -> Result<(), Box<Violation>> {
    let deadline = cluster.world.now() + AGREEMENT_TIMEOUT;
    while let Some(host) = find(cluster) {
        if cluster.world.now() >= deadline {
            return Err(cluster.blame(host, ("S23", complaint.to_owned())));
        }
        cluster.run_for(POLL_INTERVAL)?;
    }
    Ok(())
}

/// Returns the definitions of the first author.
pub(super) fn reference(cluster: &DefinitionCluster) -> &Definitions {
    cluster.world.nodes[0].engine().expect("the faults are over").definitions()
}

/// Whether a version still bears the signature of a revoked author, so that its holder cannot pass it on.
fn is_stranded(cluster: &DefinitionCluster, entry: &DefinitionEntry) -> bool {
    let mut authors = (0..AUTHORS).filter(|author| cluster.is_honest(*author));
    entry.signature().is_none_or(|signature| authors.all(|author| cluster.hosts[author].id != signature.signer))
}

/// Finds a host that lacks a version or a revocation. Only a member without the right may keep stranded versions to itself.
fn find_differing(cluster: &DefinitionCluster) -> Option<usize> {
    let expected: Vec<_> = all_versions(reference(cluster)).map(|entry| entry.id()).collect();
    let revoked = (0..AUTHORS).filter(|author| !cluster.is_honest(*author)).count();

    for (host, gossip) in cluster.honest() {
        let shared = all_versions(gossip.definitions()).filter(|entry| host < AUTHORS || !is_stranded(cluster, entry));
        if !shared.map(|entry| entry.id()).eq(expected.iter().copied()) || gossip.revoked().len() != revoked {
            return Some(host);
        }
    }
    None
}

fn find_trial(cluster: &DefinitionCluster) -> Option<usize> {
    for (host, gossip) in cluster.honest() {
        // No clock reads zero, so this also finds a trial whose time is up, but which the host has not ended for good.
        if all_versions(gossip.definitions()).any(|entry| entry.is_running(0)) {
            return Some(host);
        }
    }
    None
}

fn find_troubled(cluster: &DefinitionCluster) -> Option<usize> {
    for (host, gossip) in cluster.honest() {
        let now_ms = cluster.world.unix_ms(host);
        let has_problem = gossip.definitions().lost(now_ms).next().is_some()
            || gossip.lacks_definitions_since().is_some()
            || !gossip.unconfirmed_definitions(now_ms).is_empty();

        if has_problem || texts(gossip.definitions(), now_ms) != texts(reference(cluster), now_ms) {
            return Some(host);
        }
    }
    None
}

fn texts(definitions: &Definitions, now_ms: u64) -> BTreeMap<&DefinitionId, &str> {
    current_versions(definitions).filter_map(|entry| Some((entry.key(), entry.text_at(now_ms)?))).collect()
}

/// Checks that the hosts, which agree by now, have every acknowledged change (S21).
///
/// A change may be gone only if each host that confirmed it has gone back to a snapshot, or has been lost to the cluster.
fn check_acknowledged(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    let mut destroyed = Vec::new();
    for change in cluster.model.changes.values().filter(|change| !change.confirmed_by.is_empty()) {
        let entry = &change.entry;
        if cluster.honest().any(|(_, gossip)| cluster.model.includes(gossip.definitions(), entry)) {
            continue;
        }

        for &host in &change.confirmed_by {
            if cluster.is_honest(host) && !cluster.was_destroyed(host, entry) {
                return Err(cluster.blame(host, ("S21", format!("has silently lost {:?}", entry.version()))));
            }
        }
        destroyed.push(Case::Destroyed);
    }

    cluster.model.cases.extend(destroyed);
    Ok(())
}

/// Drops the versions that each member names as its own alone, as `overlayctl changes accept` does there.
fn discard_stranded(cluster: &mut DefinitionCluster) -> Result<(), Box<Violation>> {
    for host in AUTHORS..cluster.hosts.len() {
        let now = cluster.now(host);
        let Some(gossip) = cluster.world.nodes[host].engine_mut() else { continue };

        for entry in gossip.unconfirmed_definitions(now.unix_ms) {
            gossip.discard_unconfirmed(&[entry.key().clone()], now.instant);
            cluster.model.cases.push(Case::Stranded);
        }
        cluster.hosts[host].daemon.checked = gossip.definitions().clone();
        cluster.world.drain(host)?;
    }
    Ok(())
}
