//! Controls for S14 to S18: each invariant is broken on purpose, and the referee must see it. Restarts are tested here too.

use std::collections::BTreeSet;
use std::time::Duration;

use overlay_director::coordinator::ProxyKind;
use overlay_director::sites::TrialVerdict;

use crate::sim::disk::Damage;
use crate::sim::fault::Fault;
use crate::sim::http_cluster::{HttpCluster, TRIAL};
use crate::sim::world::{Members, Settings, Start, World};

const KINDS: [ProxyKind; 2] = [ProxyKind::Sites, ProxyKind::Mesh];
/// Enough time for a change to take effect, even with slow jobs.
const A_WHILE: Duration = Duration::from_secs(8);

fn cluster_of(nodes: usize) -> HttpCluster {
    let settings =
        Settings { nodes, loss: 0.0, seed: 1, start: Start::Introduced, liars: 0, members: Members::Configured };
    HttpCluster::start(settings).expect("a sound start")
}

fn broken_invariant(cluster: &HttpCluster) -> &'static str {
    let (invariant, _) = cluster.check_agreement().expect_err("an invariant is broken");
    invariant
}

#[test]
fn two_owners_of_a_name_break_s14() {
    let mut cluster = cluster_of(2);
    cluster.world.apply(Fault::Partition(vec![0, 1])).unwrap();
    cluster.contest(&["blog".to_owned()]).unwrap();
    cluster.world.run_for(A_WHILE).unwrap();
    assert!(cluster.has_rival_owners());
    assert_eq!(broken_invariant(&cluster), "S14");

    cluster.world.apply(Fault::Heal).unwrap();
    cluster.require_agreement().expect("one owner has yielded");
}

#[test]
fn trial_confirmed_on_one_side_breaks_s15() {
    let mut cluster = cluster_of(2);
    cluster.begin_trial(0).unwrap();
    cluster.world.run_for(A_WHILE).unwrap();
    cluster.world.apply(Fault::Partition(vec![0, 1])).unwrap();
    cluster.end_trial(0, TrialVerdict::Confirm).unwrap();
    cluster.world.run_for(TRIAL).unwrap();
    assert_eq!(broken_invariant(&cluster), "S15");

    cluster.world.apply(Fault::Heal).unwrap();
    cluster.require_agreement().expect("the confirmation has arrived");
}

#[test]
fn backend_without_a_way_breaks_s16() {
    for kind in KINDS {
        let mut cluster = cluster_of(2);
        cluster.host(1).daemon.as_mut().unwrap().drops_facts_of = Some(kind);
        cluster.move_backend(0, 1).unwrap();

        assert_eq!(cluster.world.run_for(A_WHILE).expect_err("the way stays closed").invariant, "S16");
    }
}

#[test]
fn proxy_with_an_old_table_breaks_s17() {
    for kind in KINDS {
        let mut cluster = cluster_of(2);
        cluster.host(1).proxy(kind).ignores_tables = true;
        cluster.move_backend(0, 1).unwrap();
        cluster.world.run_for(A_WHILE).unwrap();
        assert_eq!(broken_invariant(&cluster), "S17");

        cluster.host(1).proxy(kind).ignores_tables = false;
        cluster.require_agreement().expect("the proxy has caught up");
    }
}

#[test]
fn outage_that_is_not_reported_or_not_cleared_breaks_s18() {
    for kind in KINDS {
        let mut cluster = cluster_of(2);
        cluster.host(1).proxy(kind).kill();
        cluster.host(1).proxy(kind).is_broken = true;
        assert_eq!(broken_invariant(&cluster), "S18");
        cluster.require_agreement().expect("the outage is reported");

        // The new process has its table a moment before it reports.
        cluster.host(1).proxy(kind).is_broken = false;
        let has_started = |world: &World| {
            let host = world.nodes[1].http.as_ref().unwrap();
            host.site_proxy.backends().is_some() && host.mesh_proxy.backends().is_some()
        };
        cluster.world.run_to(A_WHILE, Duration::from_millis(100), has_started).unwrap();
        assert_eq!(broken_invariant(&cluster), "S18");
        cluster.require_agreement().expect("the outage is cleared");
    }
}

/// Both sides of a partition give a name away while the only proxy is down.
#[test]
fn contest_that_no_proxy_has_witnessed_breaks_s14_until_a_proxy_is_back() {
    let mut cluster = cluster_of(3);
    cluster.place_proxy(0, &[2]).unwrap();
    cluster.require_agreement().unwrap();

    cluster.world.apply(Fault::Crash(2, Damage::None)).unwrap();
    cluster.world.apply(Fault::Partition(vec![0, 1, 2])).unwrap();
    cluster.contest(&["blog".to_owned()]).unwrap();
    cluster.world.run_for(A_WHILE).unwrap();

    cluster.world.apply(Fault::Heal).unwrap();
    assert_eq!(cluster.require_agreement().expect_err("each side keeps its owner").invariant, "S14");

    cluster.world.apply(Fault::Boot(2)).unwrap();
    cluster.require_agreement().expect("all hosts follow the proxy");
}

/// The rules that a host's filter has for proxies.
fn proxy_rules(world: &World, host: usize) -> BTreeSet<String> {
    let machine = world.nodes[host].machine.as_ref().unwrap();
    machine.snapshot.tables.policy.rules().iter().map(ToString::to_string).collect()
}

/// Restarts a daemon, and checks that its rules for proxies stay as they are.
fn assert_restart_keeps_rules(cluster: &mut HttpCluster, host: usize) {
    let before = proxy_rules(&cluster.world, host);
    assert!(!before.is_empty());

    cluster.world.apply(Fault::Crash(host, Damage::None)).unwrap();
    cluster.world.apply(Fault::Boot(host)).unwrap();

    let has_changed = |world: &World| proxy_rules(world, host) != before;
    assert_eq!(cluster.world.run_to(2 * A_WHILE, Duration::from_millis(10), has_changed).unwrap(), None);
}

#[test]
fn restarted_host_admits_the_proxies_whose_presence_has_not_arrived() {
    let mut cluster = cluster_of(3);
    cluster.world.run_for(A_WHILE).unwrap();
    cluster.world.apply(Fault::Partition(vec![0, 0, 1])).unwrap();

    assert_restart_keeps_rules(&mut cluster, 2);
}

#[test]
fn restart_keeps_the_ways_that_only_older_connections_use() {
    let mut cluster = cluster_of(3);
    cluster.begin_trial(0).unwrap();
    cluster.end_trial(0, TrialVerdict::Confirm).unwrap();
    cluster.world.run_for(A_WHILE).unwrap();

    assert_restart_keeps_rules(&mut cluster, 0);
    assert_restart_keeps_rules(&mut cluster, 2);
}
