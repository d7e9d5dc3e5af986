//! Defined networks beside older releases.

use std::collections::BTreeMap;

use overlay_wire::gossip::{NetworkOptions, NetworksBody, RecordKind};

use super::certified::SECOND;
use super::definitions::cluster;
use super::sim::{Sim, own_host};
use crate::definitions::Definitions;
use crate::networks::DefinedNetwork;

#[test]
fn mirrored_networks_reach_older_members_and_are_no_claims_for_newer_ones() {
    let mut sim = cluster(3);
    sim.nodes[2].gossip.set_own_host(own_host(2), sim.now).unwrap();
    sim.run_for(3 * SECOND);
    let announced = |sim: &Sim| -> usize {
        let records = sim.nodes[2].gossip.records().filter(|record| record.key.kind == RecordKind::NETWORKS);
        records.filter_map(|record| NetworksBody::decode(&record.body).ok()).map(|body| body.networks.len()).sum()
    };

    let network = DefinedNetwork { options: NetworkOptions::default(), is_revised: false, author: sim.id(0) };
    let defined = (0..200).map(|number| (format!("net{number}"), network.clone())).collect();
    sim.nodes[0].gossip.load_definitions(&Definitions::without_file(), sim.now);
    sim.nodes[0].gossip.set_defined_networks(defined, sim.now);
    sim.run_until(10 * SECOND, |sim| announced(sim) == 200 && sim.converged());
    assert_eq!(sim.nodes[0].gossip.networks().iter().count(), 200);
    assert_eq!(sim.nodes[1].gossip.networks().iter().count(), 0);

    sim.nodes[0].gossip.set_defined_networks(BTreeMap::new(), sim.now);
    sim.run_until(10 * SECOND, |sim| announced(sim) == 0);
}
