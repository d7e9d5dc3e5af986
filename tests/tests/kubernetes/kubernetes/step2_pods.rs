//! What every pod expects of a network, in both families.

use anyhow::{Result, ensure};
use overlay_tests::kubernetes::bandwidth::{MAX_EGRESS, MAX_INGRESS, limited_rates};
use overlay_tests::kubernetes::checks::{self, ensure_passed};
use overlay_tests::kubernetes::client::ask;
use overlay_tests::kubernetes::fixture::{Fixture, HOST_NETWORK_PORT};
use overlay_tests::kubernetes::objects::{POD_PORT, PODS};
use overlay_tests::kubernetes::silence::ensure_unanswered;
use overlay_tests::kubernetes::site::{answering_nodes, eventually, service_addresses};

use crate::kubernetes::shared::in_turn;

/// A busy machine only lowers the rates. The soak has the lower bounds.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn bandwidth_annotations_limit_both_directions() {
    in_turn(|shared| {
        let [ingress, egress] = limited_rates(&shared.cluster, &shared.who_on("n1")?)?;
        ensure!(ingress < MAX_INGRESS && egress < MAX_EGRESS, "ingress {ingress:.1}, egress {egress:.1} Mbit/s");
        let limits = shared.overlayctl("n2", "limit list")?;
        ensure!(limits.contains("8 Mbit/s") && limits.contains("16 Mbit/s"), "{limits}");
        shared.cluster.api().delete(&format!("{PODS}/slow"))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_port_is_reached_from_outside_from_pods_and_from_its_node() {
    in_turn(|shared| ensure_passed(shared, checks::HOST_PORTS));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn kubectl_exec_logs_and_port_forward_work() {
    in_turn(|shared| ensure_passed(shared, checks::KUBECTL));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn pods_nodes_and_the_outside_reach_each_other() {
    in_turn(|shared| ensure_passed(shared, checks::ADDRESSES));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn probes_work_under_every_policy_default_and_own_node_ports_unless_it_is_deny() {
    in_turn(|shared| {
        shared.pods::<3>("app=host")?;
        let outcome = ["deny", "open"].into_iter().try_for_each(|default| check_default(shared, default));
        check_default(shared, "members").and(outcome)
    });
}

/// A pod whose probe fails is taken out of its Service, and only a probe that gets through brings it back.
fn check_default(shared: &Fixture, default: &str) -> Result<()> {
    let [one, two, _] = shared.who()?;
    let file = shared.cluster.lab().host("n1")?.path("/run/overlay/policy");
    std::fs::write(file, format!("default {default}\n"))?;
    shared.overlayctl("n1", "policy apply /run/overlay/policy")?;
    eventually("the policy to reach n2", || {
        let shown = shared.overlayctl("n2", "policy show")?;
        ensure!(shown.contains(&format!("default {default}")), "{shown}");
        Ok(())
    })?;
    if default == "deny" {
        eventually("the policy to drop", || {
            ensure_unanswered(&shared.cluster, &one.network, &two.addresses, POD_PORT)
        })?;
    }
    for (family, address) in shared.underlay("n2")?.into_iter().enumerate() {
        ask(shared.network("n2")?, (two.addresses[family], POD_PORT))?;
        if default != "deny" {
            ask(&two.network, (address, HOST_NETWORK_PORT))?;
        }
    }
    if default == "deny" {
        return ensure_passed(shared, checks::PROBES);
    }
    let service = service_addresses(&shared.cluster, "who")?[0];
    eventually("all three pods to answer", || {
        ensure!(answering_nodes(&one.network, service)?.len() == 3, "some are missing");
        Ok(())
    })
}
