//! Relays, streams, punching and joining through a member.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_wire::gossip::body::{FEATURE_RELAYS, FEATURE_USES_RELAYS};
use overlay_wire::gossip::envelope::join_header;
use overlay_wire::membership::{Certificate, MemberLabels};
use overlay_wire::relay::{FROM_RELAY, HEADER_BYTES, TO_RELAY};

use super::certified::{SECOND, all_know_all, ca, certify, cluster, said};
use super::sim::{Nat, NatKind, Sim, address, key, member, own_host};
use crate::gossip::{GossipEvent, IndirectPath, MemberState, OwnHost, ReflexiveUse, RelaySettings};

const ALL: u64 = FEATURE_USES_RELAYS | FEATURE_RELAYS;

fn set_features(sim: &mut Sim, index: usize, features: u64) {
    let (gossip, now) = (&mut sim.nodes[index].gossip, sim.now);
    gossip.set_own_host(OwnHost { features, ..own_host(index) }, now).unwrap();
    gossip.set_local_addresses([address(index).ip()].into(), ReflexiveUse::Publish, now);
}

fn with_relays(mut sim: Sim) -> Sim {
    (0..sim.nodes.len()).for_each(|index| set_features(&mut sim, index, ALL));
    sim
}

fn settled(count: usize, seed: u64) -> Sim {
    let mut sim = with_relays(Sim::new(count, seed));
    sim.run_until(SECOND * 5, |sim| sim.all_up() && sim.converged());
    sim.run_for(SECOND * 2 + Duration::from_millis(seed * 97));
    sim
}

/// The first two nodes are behind NATs of this kind.
fn behind(kind: NatKind, count: usize, seed: u64) -> Sim {
    let mut sim = with_relays(Sim::new(count, seed));
    for (index, node) in sim.nodes[..2].iter_mut().enumerate() {
        node.nat = Some(Nat::new(IpAddr::from([203, 0, 113, index as u8 + 1]), kind));
    }
    sim
}

fn indirect(sim: &Sim, at: usize, of: usize) -> Option<IndirectPath> {
    sim.nodes[at].gossip.member(sim.id(of)).unwrap().bypass
}

/// Whether the first two reach each other through this node.
fn through(sim: &Sim, relay: usize) -> bool {
    let is_so = |at, of| {
        indirect(sim, at, of) == Some(IndirectPath::Relay(sim.id(relay))) && sim.state(of, at) == MemberState::Up
    };
    is_so(0, 1) && is_so(1, 0)
}

fn is_direct(sim: &Sim) -> bool {
    sim.all_up() && indirect(sim, 0, 1).is_none() && indirect(sim, 1, 0).is_none()
}

fn changes(sim: &Sim) -> usize {
    let is_change = |event: &GossipEvent| {
        matches!(
            event,
            GossipEvent::PathChanged { .. } | GossipEvent::BypassLost { .. } | GossipEvent::MemberDown { .. }
        )
    };
    sim.nodes.iter().flat_map(|node| &node.events).filter(|(_, event)| is_change(event)).count()
}

#[test]
fn broken_path_is_relayed_within_two_seconds_and_returned_to() {
    for seed in 0..10 {
        let mut sim = settled(3, seed);
        sim.partition(&[0], &[1]);
        sim.run_until(SECOND * 2, |sim| through(sim, 2));
        sim.run_for(SECOND * 100);
        assert_eq!(sim.nodes[0].gossip.member(sim.id(1)).unwrap().validated_source, None, "no plain packets");
        sim.cut.clear();
        sim.run_until(SECOND * 10, is_direct);
        sim.run_for(SECOND * 60);
        assert_eq!(changes(&sim), 4, "seed {seed}");
    }
}

#[test]
fn path_that_works_one_way_does_not_flap() {
    for (seed, cut) in [(1, (0, 1)), (2, (1, 0))] {
        let mut sim = settled(3, seed);
        sim.cut.insert(cut);
        sim.run_for(SECOND * 600);
        assert!(through(&sim, 2) && changes(&sim) == 2, "{}", changes(&sim));
    }
}

#[test]
fn path_that_comes_and_goes_is_left_to_rest() {
    let mut sim = settled(3, 1);
    for _ in 0..60 {
        sim.partition(&[0], &[1]);
        sim.run_for(SECOND * 4);
        sim.cut.clear();
        sim.run_for(SECOND * 6);
    }
    assert!(changes(&sim) <= 40, "{} changes, and 240 without a rest", changes(&sim));
}

#[test]
fn ordinary_loss_is_no_reason_for_a_relay() {
    let mut sim = settled(4, 1);
    sim.loss_percent = 3;
    sim.run_for(SECOND * 300);
    assert_eq!(changes(&sim), 0);
}

#[test]
fn cluster_with_direct_paths_sends_nothing_more() {
    let sent = |mut sim: Sim| {
        sim.run_for(SECOND * 10 + SECOND / 2);
        sim.sent.clear();
        sim.run_for(SECOND * 120);
        (sim.sent.len(), sim.sent.iter().map(|(.., bytes)| bytes.len()).sum::<usize>())
    };
    assert_eq!(sent(with_relays(Sim::new(5, 1))), sent(Sim::new(5, 1)));
}

#[test]
fn other_relay_takes_over_when_one_dies() {
    for seed in 0..6 {
        let mut sim = behind(NatKind::Symmetric, 4, seed);
        sim.run_until(SECOND * 5, Sim::all_up);
        sim.run_for(SECOND * 5);
        let dead = if indirect(&sim, 0, 1) == Some(IndirectPath::Relay(sim.id(2))) { 2 } else { 3 };
        sim.nodes[dead].alive = false;
        sim.run_until(SECOND * 5 / 2, |sim| through(sim, 5 - dead));
    }
}

#[test]
fn relay_is_changed_only_for_a_clear_gain() {
    let mut sim = behind(NatKind::Symmetric, 4, 1);
    sim.lag.insert(3, Duration::from_millis(20));
    sim.run_until(SECOND * 5, |sim| through(sim, 2));
    sim.lag.insert(2, Duration::from_millis(22));
    sim.run_for(SECOND * 200);
    assert!(through(&sim, 2), "a tenth is too little");
    sim.lag.insert(2, Duration::from_millis(40));
    sim.run_until(SECOND * 60, |sim| through(sim, 3));
}

#[test]
fn routers_without_an_input_filter_are_opened_by_low_ttls() {
    for seed in 0..4 {
        let mut sim = behind(NatKind::Unfiltered, 3, seed);
        let [first, second] = [1, 2].map(|last| SocketAddr::from(([203, 0, 113, last], address(0).port())));
        sim.deliver(first, second, b"early");
        sim.deliver(second, first, b"early");

        sim.run_for(SECOND * 30);
        assert!(through(&sim, 2), "early packets have spoiled the ports");
        sim.run_until(SECOND * 60, is_direct);
    }
}

#[test]
fn nat_with_a_new_address_is_punched_again() {
    let mut sim = behind(NatKind::EndpointIndependent, 3, 1);
    sim.run_for(SECOND * 20);
    assert!(is_direct(&sim));
    sim.nodes[0].nat = Some(Nat::new(IpAddr::from([203, 0, 113, 9]), NatKind::EndpointIndependent));
    sim.run_for(SECOND * 6);
    let seen = sim.nodes[1].gossip.member(sim.id(0)).unwrap().validated_source;
    assert!(is_direct(&sim) && seen.is_some_and(|at| at.ip() == IpAddr::from([203, 0, 113, 9])), "{seen:?}");
}

#[test]
fn nothing_is_relayed_unless_all_three_hosts_agree() {
    for (node, features) in [(0, 0), (2, 0), (1, ALL & !FEATURE_USES_RELAYS), (2, ALL & !FEATURE_RELAYS)] {
        let mut sim = settled(3, 1);
        set_features(&mut sim, node, features);
        sim.run_for(SECOND * 2);
        sim.partition(&[0], &[1]);
        sim.run_for(SECOND * 20);
        assert_eq!([sim.state(0, 1), sim.state(1, 0)], [MemberState::Degraded; 2]);
        assert!(sim.sent.iter().all(|(.., bytes)| bytes[0] != FROM_RELAY));
    }
}

#[test]
fn label_confines_relaying() {
    let mut sim = with_relays(cluster(5, 1));
    let labelled = Certificate { labels: MemberLabels::from([("role".to_owned(), "relay".to_owned())]), ..said(3) };
    let now = sim.now;
    sim.nodes[3].gossip.set_certificate(certify(&ca(1), labelled), now).unwrap();
    let settings = RelaySettings { label: Some(("role".to_owned(), "relay".to_owned())), ..RelaySettings::default() };
    sim.nodes.iter_mut().for_each(|node| node.gossip.set_relay_settings(settings.clone()));
    sim.run_until(SECOND * 10, all_know_all);
    sim.partition(&[0], &[1]);
    sim.run_until(SECOND * 5, |sim| through(sim, 3));
    sim.nodes[3].alive = false;
    sim.run_for(SECOND * 20);
    assert_eq!((sim.state(1, 0), indirect(&sim, 0, 1)), (MemberState::Degraded, None));
}

#[test]
fn stranger_makes_a_relay_send_nothing_and_copies_are_counted() {
    let mut sim = behind(NatKind::Symmetric, 3, 1);
    sim.run_for(SECOND * 10);
    let latest = |sim: &Sim, leg| sim.sent.iter().rev().find(|(.., bytes)| bytes[0] == leg).unwrap().clone();
    let ((from, _, genuine), stranger) = (latest(&sim, TO_RELAY), SocketAddr::from(([198, 51, 100, 1], 9)));
    let changed = |at: usize| genuine.iter().enumerate().map(|(place, byte)| byte ^ u8::from(place == at)).collect();
    let nested = [&genuine[..HEADER_BYTES], &genuine].concat();
    let (relay, now) = (&mut sim.nodes[2].gossip, sim.now);
    let before = relay.counters();
    let cut = genuine[..HEADER_BYTES].to_vec();
    for (from, bytes) in [(stranger, genuine.clone()), (from, changed(2)), (from, changed(10))] {
        relay.handle_datagram(from, &bytes, now);
    }
    [changed(1), nested, cut].iter().for_each(|bytes| relay.handle_datagram(from, bytes, now));
    let after = relay.counters();
    assert_eq!((after.unknown_sender - before.unknown_sender, after.malformed - before.malformed), (3, 3));
    assert_eq!(relay.poll_transmit(), None);

    let replayed = |sim: &Sim| sim.nodes.iter().map(|node| node.gossip.counters().replayed).sum::<u64>();
    sim.run_for(SECOND / 10);
    let before = replayed(&sim);
    sim.deliver(from, address(2), &genuine);
    sim.run_for(SECOND / 10);
    assert_eq!(replayed(&sim), before + 1);
}

#[test]
fn successor_keeps_the_relay() {
    let mut sim = settled(3, 1);
    sim.partition(&[0], &[1]);
    sim.run_until(SECOND * 2, |sim| through(sim, 2));
    for index in [0, 2] {
        sim.take_over(index, (0..3).map(member).collect(), |gossip, now| {
            gossip.set_own_host(OwnHost { features: ALL, ..own_host(index) }, now).unwrap();
        });
        assert!(through(&sim, 2));
        sim.run_for(SECOND * 10);
    }
    assert_eq!(changes(&sim), 2);
}

#[test]
fn listeners_are_called_only_without_a_direct_path() {
    let mut sim = settled(3, 1);
    sim.nodes[1].gossip.set_relay_settings(RelaySettings { stream_port: 443, ..RelaySettings::default() });
    sim.run_for(SECOND * 5);
    assert_eq!(sim.nodes[0].gossip.desired_streams(), []);
    sim.partition(&[0], &[1, 2]);
    sim.run_until(SECOND * 4, |sim| !sim.nodes[0].gossip.desired_streams().is_empty());
    assert_eq!(sim.nodes[0].gossip.desired_streams()[0].addresses, [SocketAddr::new(address(1).ip(), 443)]);
}

#[test]
fn member_passes_on_only_requests_with_a_published_token() {
    let mut sim = with_relays(cluster(2, 1));
    let now = sim.now;
    sim.nodes[0].gossip.set_tokens(vec![[7; 8]], now);
    sim.run_until(SECOND * 10, |sim| all_know_all(sim) && sim.converged());
    let request = |token| [join_header(&[1; 32], &[token; 8], &[2; 24]), vec![3; 1166]].concat();
    let (member, now) = (&mut sim.nodes[1].gossip, sim.now);
    member.handle_datagram(address(9), &request(8), now);
    assert_eq!(member.poll_transmit(), None);
    member.handle_datagram(address(9), &request(7), now);
    sim.run_for(SECOND / 10);
    let received = sim.nodes[0].events.iter().find_map(|(_, event)| match event {
        GossipEvent::JoinReceived { from, datagram } => Some((*from, datagram.clone())),
        _ => None,
    });
    let ((origin, datagram), now) = (received.unwrap(), sim.now);
    assert_eq!((origin.to_string(), datagram), (address(9).to_string(), request(7)));
    sim.nodes[0].gossip.answer_join(origin, vec![4; 1232], Some(certify(&ca(1), said(9))), now);
    sim.run_for(SECOND / 10);
    assert!(sim.sent.contains(&(address(1), address(9), vec![4; 1232])));
    assert_eq!(sim.nodes[1].gossip.member(key(9).host_id()).unwrap().candidates, [address(9)], "it calls the joiner");
}
