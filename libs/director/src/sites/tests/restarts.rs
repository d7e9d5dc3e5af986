//! The moment at which a restarted host acts on its plans.

use super::*;

fn is_complete(cluster: &mut Cluster) -> bool {
    cluster.plan_with(&cluster.gossip_inputs()).is_complete
}

#[test]
fn plan_counts_as_soon_as_the_instances_of_the_last_run_are_back() {
    let mut cluster = shop_on(&["h2", "h3"]);
    cluster.restart();

    let late = cluster.instances.pop().unwrap();
    assert!(!is_complete(&mut cluster));

    cluster.instances.push(late);
    cluster.gone.push("h3");
    assert!(!is_complete(&mut cluster));

    cluster.gone.clear();
    assert!(is_complete(&mut cluster));
}

#[test]
fn instance_that_stays_away_delays_plans_only_until_the_members_are_heard() {
    let mut cluster = shop_on(&["h2"]);
    cluster.restart();
    cluster.instances.clear();
    cluster.is_listening = false;

    assert!(is_complete(&mut cluster));
}

#[test]
fn empty_store_does_not_count_while_definitions_arrive() {
    let mut cluster = Cluster::default();
    let planned = cluster.plan_with(&GossipInputs { is_receiving_definitions: true, ..cluster.gossip_inputs() });
    assert!(!planned.is_complete);
    assert!(planned.plan.due_ms.is_some());

    assert!(is_complete(&mut cluster));
}
