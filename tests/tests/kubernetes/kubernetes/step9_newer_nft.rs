//! The image's `nft` beside a node's older and newer one. It comes last, because the older cannot list the node's rules afterwards.

use anyhow::ensure;
use overlay_netns_harness::newest::Newest;
use overlay_tests::kubernetes::client::ensure_answers;
use overlay_tests::kubernetes::objects::{POD_PORT, PODS, pod};
use overlay_tests::kubernetes::site::eventually;

use crate::kubernetes::shared::in_turn;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn node_lists_our_sets_and_pods_start_beside_those_of_a_newer_nft() {
    in_turn(|shared| {
        let cluster = &shared.cluster;
        ensure!(cluster.host("n3").run(&["nft", "list", "ruleset"])?.contains("set overlay4"), "our sets are missing");
        Newest::on(cluster.lab().host("n3")?)?.sh("nft 'table inet firewall { set s { type ipv4_addr; }; }'")?;
        for (name, node) in [("near", "n3"), ("far", "n2")] {
            cluster.api().create(PODS, &pod(name, node))?;
        }
        let ([near], [far]) = (shared.pods("app=near")?, shared.pods("app=far")?);
        eventually("the pods to reach each other", || ensure_answers(&far.network, &near.addresses, POD_PORT, |_| true))
    });
}
