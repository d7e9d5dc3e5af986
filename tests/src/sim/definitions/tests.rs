//! Controls: each part of the contract is broken on purpose, and the checks must see it.

use std::sync::Arc;
use std::time::Duration;

use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_routing::gossip::Gossip;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use super::checks::{many_sites, measure_change, wait_until_idle};
use super::forger::forge;
use super::in_force::{DirectorCheck, OBSERVER};
use super::*;
use crate::sim::fault::Fault;
use crate::sim::violation::Violation;

const SECOND: Duration = Duration::from_secs(1);

fn site() -> DefinitionId {
    key_of(DefinitionKind::SITE)
}

/// Returns a cluster in which all hosts have one definition of each kind.
fn cluster() -> DefinitionCluster {
    let mut cluster = DefinitionCluster::start(MIN_HOSTS, 1).unwrap();
    run(&mut cluster, 0, Intent::Increase(DefinitionKind::ALL.map(key_of).to_vec(), 1));
    cluster
}

/// Runs a command, and returns the author's version of the site afterwards.
fn run(cluster: &mut DefinitionCluster, author: usize, intent: Intent) -> Arc<DefinitionEntry> {
    cluster.submit(author, intent);
    wait_until_idle(cluster).unwrap();
    Arc::clone(gossip(cluster, author).definitions().current(&site()).unwrap())
}

fn increase(amount: u8) -> Intent {
    Intent::Increase(vec![site()], amount)
}

fn gossip(cluster: &mut DefinitionCluster, host: usize) -> &mut Gossip {
    cluster.world.nodes[host].engine_mut().unwrap()
}

fn isolate_second_author(cluster: &mut DefinitionCluster) {
    cluster.world.apply(Fault::Partition(vec![0, 1])).unwrap();
}

#[track_caller]
fn assert_breaks<T: std::fmt::Debug>(result: Result<T, Box<Violation>>, invariant: &str, words: &str) {
    let violation = result.unwrap_err();
    assert!(violation.invariant == invariant && violation.what.contains(words), "{violation}");
}

#[test]
fn accepted_forgery_breaks_s19() {
    let mut cluster = cluster();
    let forged = forge(&run(&mut cluster, 0, increase(1)));

    let now = cluster.now(1).instant;
    gossip(&mut cluster, 1).commit_definitions(vec![forged], now);
    assert_breaks(cluster.run_for(SECOND), "S19", "forged");
}

#[test]
fn return_of_a_removed_definition_breaks_s19() {
    let mut cluster = cluster();
    let defined = gossip(&mut cluster, 0).definitions().clone();
    run(&mut cluster, 0, Intent::Remove(vec![site()]));
    let removed = gossip(&mut cluster, 0).definitions().clone();

    assert_eq!(cluster.model.check_step(&defined, &removed, 0), Ok(()));
    assert_eq!(cluster.model.check_step(&removed, &defined, 0).unwrap_err().0, "S19");
}

#[test]
fn authors_that_cannot_take_turns_break_s20() {
    let mut cluster = cluster();
    require_all_count(&mut cluster, &site()).unwrap();

    isolate_second_author(&mut cluster);
    assert_breaks(require_all_count(&mut cluster, &site()), "S20", "shop.test");
}

#[test]
fn loss_of_a_change_that_was_built_upon_breaks_s21() {
    let mut cluster = cluster();
    isolate_second_author(&mut cluster);
    let loser = run(&mut cluster, 0, increase(1));
    let winner = run(&mut cluster, 1, increase(2));

    cluster.model.changes.get_mut(&winner.id()).unwrap().replaces.insert(loser.id());
    cluster.world.apply(Fault::Heal).unwrap();
    assert_breaks(require_agreement(&mut cluster), "S21", "false loss");
}

#[test]
fn loss_that_nobody_accepted_and_no_host_names_breaks_s21() {
    let mut cluster = cluster();
    isolate_second_author(&mut cluster);
    run(&mut cluster, 0, increase(1));
    run(&mut cluster, 1, increase(2));
    cluster.world.apply(Fault::Heal).unwrap();
    cluster.run_for(30 * SECOND).unwrap();
    cluster.submit(0, Intent::Accept);
    wait_until_idle(&mut cluster).unwrap();

    cluster.model.changes.values_mut().for_each(|change| change.is_acceptance = false);
    cluster.crash(1).unwrap();
    assert_breaks(cluster.boot(1), "S21", "does not name");
}

#[test]
fn change_that_vanishes_without_a_snapshot_breaks_s21() {
    let mut cluster = cluster();
    let snapshot = cluster.snapshot(1);
    isolate_second_author(&mut cluster);
    run(&mut cluster, 1, increase(1));
    cluster.go_back(1, snapshot).unwrap();
    cluster.world.apply(Fault::Heal).unwrap();
    require_agreement(&mut cluster).unwrap();

    cluster.hosts[1].destroyed.clear();
    assert_breaks(require_agreement(&mut cluster), "S21", "silently lost");
}

#[test]
fn receipt_from_a_full_disk_breaks_s22() {
    let mut cluster = cluster();
    cluster.disk(1).is_disk_full = true;
    run(&mut cluster, 0, increase(1));

    let now = cluster.now(1).instant;
    gossip(&mut cluster, 1).handle_definitions_saved(u64::MAX, now);
    cluster.submit(0, increase(1));
    assert_breaks(wait_until_idle(&mut cluster), "S22", "h2 has not saved");
}

#[test]
fn lasting_partition_breaks_s23() {
    let mut cluster = cluster();
    isolate_second_author(&mut cluster);
    run(&mut cluster, 0, increase(1));
    assert_breaks(require_agreement(&mut cluster), "S23", "h2 has other versions");
}

#[test]
fn start_without_the_saved_definitions_breaks_s24() {
    let mut cluster = cluster();
    cluster.crash(1).unwrap();
    let saved = cluster.disk(1).saved_definitions();

    cluster.disk(1).save_definitions(&Definitions::default());
    cluster.world.apply(Fault::Boot(1)).unwrap();
    assert_breaks(cluster.check_start(1, saved), "S24", "h2");
}

#[test]
fn sending_all_sites_again_breaks_s25() {
    let mut cluster = cluster();
    require_cheap_change(&mut cluster).unwrap();
    assert_breaks(measure_change(&mut cluster, many_sites()), "S25", "bytes");
}

#[test]
fn director_with_an_older_definition_than_the_store_breaks_s26() {
    for kind in [DefinitionKind::POLICY, DefinitionKind::NETWORK] {
        let mut cluster = cluster();
        isolate_second_author(&mut cluster);
        run(&mut cluster, 1, Intent::Increase(vec![key_of(kind)], 1));

        let nodes = &cluster.world.nodes;
        let machine = nodes[OBSERVER].machine.as_ref().unwrap();
        let compare_with =
            |host: usize| DirectorCheck::default().run(nodes[host].engine().unwrap(), machine, SECOND, 0);
        assert_eq!(compare_with(OBSERVER), Ok(()));
        assert!(compare_with(1).unwrap_err().1.contains(&key_of(kind).to_string()));
    }
}

#[test]
fn catalogue_without_a_stored_service_breaks_s26() {
    let mut cluster = cluster();
    cluster.run_for(5 * SECOND).unwrap();

    cluster.world.nodes[OBSERVER].machine.as_mut().unwrap().catalogue = Arc::default();
    assert_breaks(cluster.run_for(2 * SECOND), "S26", "the service shop");
}

#[test]
fn trial_that_runs_again_breaks_s27() {
    let mut cluster = cluster();
    run(&mut cluster, 0, Intent::Try(vec![site()], 1));
    let running = gossip(&mut cluster, 0).definitions().clone();
    cluster.run_for(5 * SECOND).unwrap();
    let lapsed = gossip(&mut cluster, 0).definitions().clone();

    assert_eq!(cluster.model.check_step(&running, &lapsed, 1), Ok(()));
    assert_eq!(cluster.model.check_step(&lapsed, &running, 1).unwrap_err().0, "S27");
}

#[test]
fn trial_that_outlasts_its_time_breaks_s27() {
    require_trial_ends(&mut cluster()).unwrap();

    let mut cluster = cluster();
    let mut trial = super::trials::begin(&mut cluster).unwrap();
    trial.end = cluster.world.now();
    cluster.run_for(SECOND).unwrap();
    assert_breaks(trial.check(&cluster), "S27", "runs a trial after its end");
}

#[test]
fn files_on_both_sides_of_a_partition_break_s28() {
    let mut cluster = cluster();
    require_one_prune(&mut cluster).unwrap();
    run(&mut cluster, 0, Intent::Prune(key_of(DefinitionKind::SETTINGS)));

    isolate_second_author(&mut cluster);
    cluster.world.plan(cluster.world.now() + 20 * SECOND, Fault::Heal);
    assert_breaks(require_one_prune(&mut cluster), "S28", "file-1");
}

#[test]
fn lapsed_trial_that_outranks_a_removal_breaks_s32() {
    let mut cluster = cluster();
    isolate_second_author(&mut cluster);
    let removal = run(&mut cluster, 0, Intent::Remove(vec![site()]));
    let tried = run(&mut cluster, 1, Intent::Try(vec![site()], 1));
    cluster.run_for(5 * SECOND).unwrap();
    cluster.world.apply(Fault::Heal).unwrap();
    require_agreement(&mut cluster).unwrap();
    assert_eq!(gossip(&mut cluster, 1).definitions().current(&site()), Some(&removal));

    // The model now counts the trial's base at the trial's own rank.
    let base = cluster.model.changes[&tried.id()].lasting.unwrap();
    cluster.model.changes.get_mut(&base).unwrap().rank = u64::MAX;
    cluster.crash(1).unwrap();
    assert_breaks(cluster.boot(1), "S32", "prefers");
}

#[test]
fn successful_confirmation_of_a_lapsed_trial_breaks_s33() {
    let mut pipelines = Pipelines::start(MIN_HOSTS, 1).unwrap();
    let device = key_of(DefinitionKind::DEVICE);
    pipelines.cluster.submit(0, Intent::Try(vec![device.clone()], 1));
    pipelines.finish(&mut PipelineCounts::default()).unwrap();

    let lapsed = Arc::clone(gossip(&mut pipelines.cluster, 0).definitions().current(&device).unwrap());
    pipelines.confirmed.push(lapsed);
    assert_breaks(pipelines.finish(&mut PipelineCounts::default()), "S33", "whose confirmation succeeded");
}
