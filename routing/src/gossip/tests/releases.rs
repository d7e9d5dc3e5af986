//! Members of other releases: those before the oldest are refused, and the records that only 0.6.0 sends do no harm.

use std::net::IpAddr;

use overlay_wire::gossip::body::CONSTANT_FEATURES;
use overlay_wire::gossip::chunks::ChunkPlacement;
use overlay_wire::gossip::{HostZone, NetworkEntry, NetworkOptions, NetworksBody, RecordKind};

use super::certified::SECOND;
use super::sim::{Sim, member, own_host};
use crate::gossip::{MemberState, OwnHost};

const OLD: usize = 2;

fn run_release(sim: &mut Sim, node: usize, software: &str) {
    let own = OwnHost { software: software.to_owned(), ..own_host(node) };
    sim.nodes[node].gossip.set_own_host(own, sim.now).unwrap();
}

fn address_of(node: usize) -> IpAddr {
    own_host(node).prefixes[0].host_address()
}

fn settled() -> Sim {
    let mut sim = Sim::new(3, 1);
    sim.run_until(10 * SECOND, |sim| sim.all_up() && sim.converged());
    sim
}

#[test]
fn member_before_the_oldest_release_gets_no_channel_or_route_until_it_is_upgraded() {
    let mut sim = settled();
    sim.restart(OLD);
    run_release(&mut sim, OLD, "0.5.0+549722eac2");
    sim.run_for(60 * SECOND);

    for node in 0..OLD {
        let gossip = &sim.nodes[node].gossip;
        let view = gossip.member(sim.id(OLD)).unwrap();
        assert_eq!(view.refused_release.as_deref(), Some("0.5.0+549722eac2"));
        assert_eq!((view.state, view.host_record), (MemberState::Down, None));
        assert_eq!(gossip.rib().owner(address_of(OLD)), None);
        assert_eq!(gossip.gre_keys(sim.id(OLD), sim.now), None);
        assert!(gossip.rib().owner(address_of(1 - node)).is_some());
    }

    sim.restart(OLD);
    run_release(&mut sim, OLD, "0.6.0+0a85bc974e");
    sim.run_until(20 * SECOND, |sim| sim.all_up() && sim.converged());
    assert_eq!(sim.nodes[0].gossip.member(sim.id(OLD)).unwrap().refused_release, None);
    assert!(sim.nodes[0].gossip.rib().owner(address_of(OLD)).is_some());
}

#[test]
fn member_that_only_the_predecessor_accepted_is_not_up_after_a_take_over() {
    let mut sim = settled();
    run_release(&mut sim, OLD, "0.5.0");
    sim.run_for(5 * SECOND);
    let old = sim.id(OLD);
    sim.nodes[0].gossip.transport.peers.get_mut(&old).unwrap().state = MemberState::Up;

    sim.take_over(0, vec![member(1), member(2)], |_, _| {});
    sim.run_for(30 * SECOND);
    assert!(!sim.state(OLD, 0).is_reachable() && sim.state(1, 0).is_reachable());
}

#[test]
fn host_record_has_every_bit_that_0_6_expects() {
    let sim = settled();
    let record = sim.nodes[1].gossip.member(sim.id(0)).unwrap().host_record.unwrap();
    assert_eq!((record.features, CONSTANT_FEATURES.count_ones()), (CONSTANT_FEATURES, 19));
}

#[test]
fn retired_records_are_passed_on_and_withdrawn_by_a_successor() {
    let mut sim = settled();
    let keys = RecordKind::RETIRED.map(|kind| sim.nodes[0].gossip.local.key(kind));
    sim.partition(&[0], &[2]);
    for key in keys {
        sim.nodes[0].gossip.publish(key, b"unread".to_vec(), sim.now);
    }
    let all_have = |sim: &Sim, body: &[u8]| {
        keys.iter().all(|key| sim.nodes[2].gossip.record(key).is_some_and(|record| record.body == body))
    };
    sim.run_until(20 * SECOND, |sim| all_have(sim, b"unread"));
    assert_eq!(sim.nodes[2].gossip.policy(), None);

    sim.take_over(0, vec![member(1), member(2)], |_, _| {});
    sim.run_until(20 * SECOND, |sim| all_have(sim, b""));
}

#[test]
fn networks_that_0_6_only_repeats_are_no_claims() {
    for (extension, claims) in [(vec![1], 0), (Vec::new(), 1)] {
        let mut sim = settled();
        let network = NetworkEntry { options: NetworkOptions::default(), blocks: Vec::new() };
        let body = NetworksBody { networks: [("shop".to_owned(), network)].into(), extension };
        let key = sim.nodes[0].gossip.local.key(RecordKind::NETWORKS);
        sim.nodes[0].gossip.publish(key, body.encode(), sim.now);
        sim.run_for(5 * SECOND);

        assert!(sim.converged());
        assert_eq!(sim.nodes[1].gossip.networks().iter().count(), claims);
    }
}

#[test]
fn zone_is_read_beside_services_and_replaces_their_shards() {
    let mut sim = settled();
    let host = sim.id(0);
    let pieces = vec![b"\x01\x01a\x00\x01\x03web\x07\x00".to_vec(), b"\x01\x00\x00\x01\x02db\x07\x00".to_vec()];
    sim.nodes[0].gossip.publish_shards(RecordKind::ZONE, ChunkPlacement { pieces, left_out: 0 }, sim.now);
    sim.run_for(5 * SECOND);
    assert_eq!(sim.nodes[1].gossip.services()[&host].place.zone, "a");

    let place = HostZone { zone: "b".to_owned(), region: "west".to_owned() };
    sim.nodes[0].gossip.publish_zone(&place, sim.now);
    sim.run_for(5 * SECOND);
    assert_eq!(sim.nodes[1].gossip.services()[&host].place, place);
    let zones = sim.nodes[1].gossip.records().filter(|record| record.key.kind == RecordKind::ZONE);
    assert_eq!(zones.filter(|record| !record.is_withdrawal()).count(), 1);
}
