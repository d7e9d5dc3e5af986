//! A member, or anyone replaying its datagrams, can use up only its own share of resources and cannot starve others.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_wire::HostId;
use overlay_wire::gossip::{GossipMessage, Record, RecordKey, RecordKind, RouteAnnouncement, RoutesBody};

use super::sim::{Sim, address, key, member, prefix};
use crate::gossip::{Gossip, GossipEvent, MemberState, Transmit, cluster_id};
use crate::ownership::PrefixOwner;

const SECOND: Duration = Duration::from_secs(1);

fn running_cluster(count: usize, seed: u64) -> Sim {
    let mut sim = Sim::new(count, seed);
    sim.run_until(SECOND * 2, |sim| sim.all_up() && sim.converged());
    sim.run_for(SECOND * 3);
    sim
}

fn sent(gossip: &mut Gossip) -> Vec<Transmit> {
    std::iter::from_fn(|| gossip.poll_transmit()).collect()
}

fn signed(index: usize, kind: RecordKind, shard: u16, body: Vec<u8>) -> Record {
    let key_of = RecordKey { owner: key(index).host_id(), kind, shard };
    let mut record = Record { key: key_of, version: u64::MAX, body, signature: [0; 64] };
    record.signature = key(index).sign(&record.signed_bytes(&cluster_id("prod")));
    record
}

/// Delivers another node's message to node 0, and returns what node 0 sends in response.
fn ask(sim: &mut Sim, from: usize, message: &GossipMessage) -> Vec<Transmit> {
    let (now, to) = (sim.now, sim.id(0));
    let gossip = &mut sim.nodes[from].gossip;
    sent(gossip);
    gossip.transport.send(to, message);
    let query = gossip.poll_transmit().expect("a channel with node 0").bytes;
    sim.nodes[0].gossip.handle_datagram(address(from), &query, now);
    sent(&mut sim.nodes[0].gossip)
}

#[test]
fn copies_of_one_datagram_do_not_silence_a_member() {
    let mut sim = running_cluster(2, 91);
    let victim = sim.nodes[0].address;
    let (_, _, copy) =
        sim.sent.iter().rfind(|(_, to, bytes)| *to == victim && bytes.len() > 500).cloned().expect("a digest");
    let thief: SocketAddr = "203.0.113.66:7".parse().expect("address");
    let before = sim.nodes[0].gossip.counters();
    for _ in 0..2000 {
        let now = sim.now;
        // Three times what a member may send.
        (0..4).for_each(|_| sim.nodes[0].gossip.handle_datagram(thief, &copy, now));
        sim.run_for(Duration::from_millis(10));
        assert_eq!(sim.state(1, 0), MemberState::Up);
    }
    let after = sim.nodes[0].gossip.counters();
    assert_eq!(after.rate_limited, before.rate_limited);
    assert!(after.replayed >= before.replayed + 8000, "the control: all of them were looked at");
    // However many there are, the work on them is bounded.
    let now = sim.now;
    (0..20_000).for_each(|_| sim.nodes[0].gossip.handle_datagram(thief, &copy, now));
    assert!(sim.nodes[0].gossip.counters().rate_limited > 10_000);
}

#[test]
fn routes_count_from_the_one_record_in_which_hosts_write_them() {
    let mut sim = running_cluster(2, 92);
    let now = sim.now;
    for shard in 0..40u8 {
        let route = |at: u8| RouteAnnouncement { prefix: prefix(&format!("10.{shard}.{at}.0/24")), metric: 0 };
        let body = RoutesBody { routes: (100..146).map(route).collect(), extension: Vec::new() };
        let record = signed(1, RecordKind::ROUTES, shard.into(), body.encode().expect("fits"));
        sim.nodes[0].gossip.accept_record(record, now);
    }
    sim.run_for(SECOND);
    let (owner, rib) = (PrefixOwner::Member(sim.id(1)), sim.nodes[0].gossip.rib());
    assert_eq!(rib.claims().iter().filter(|claim| claim.owner == owner).count(), 1 + 46);
}

#[test]
fn member_that_asks_for_probes_of_others_gets_few() {
    let mut sim = running_cluster(4, 93);
    let target = sim.id(2);
    let mut probes = |from: usize, nonce: u64| {
        let answers = ask(&mut sim, from, &GossipMessage::IndirectProbe { nonce, target });
        answers.iter().filter(|transmit| transmit.to == address(2)).count()
    };
    let made: usize = (0..1000).map(|nonce| probes(1, nonce)).sum();
    assert!((100..=200).contains(&made), "{made} probes at once");
    assert_eq!(probes(3, 1), 1, "another one has its own");
}

#[test]
fn addresses_that_a_member_left_are_forgotten() {
    let mut sim = running_cluster(3, 94);
    let (host, gossip) = (sim.id(1), &mut sim.nodes[0].gossip);
    let known = |gossip: &Gossip| gossip.transport.address_count();
    let before = known(gossip);
    let at = |port: u16| SocketAddr::from(([203, 0, 113, 5], port));
    (1..5000).for_each(|port| gossip.transport.move_endpoint(host, at(port)));
    assert!(known(gossip) <= before + 1, "{} addresses", known(gossip));
    assert!(gossip.transport.is_member_address(at(4999)), "where it is now counts as a member's");
}

#[test]
fn records_on_request_are_no_more_than_the_member_takes() {
    let mut sim = running_cluster(3, 95);
    let now = sim.now;
    let records: Vec<Record> = (0..50).map(|shard| signed(2, RecordKind(99), shard, vec![7; 900])).collect();
    let query = GossipMessage::Want(records.iter().map(|record| record.key).collect());
    records.into_iter().for_each(|record| sim.nodes[0].gossip.accept_record(record, now));
    let bytes = |sim: &mut Sim, from: usize| -> usize {
        ask(sim, from, &query).iter().map(|transmit| transmit.bytes.len()).sum()
    };
    let first = bytes(&mut sim, 1);
    assert!(first > 45_000, "the control: all that it asks for");
    let all: usize = first + (0..100).map(|_| bytes(&mut sim, 1)).sum::<usize>();
    assert!(all < 256 * 1024, "{all} bytes at once");
    assert!(bytes(&mut sim, 2) > 45_000, "another one has its own share");
    sim.now += SECOND;
    assert!(bytes(&mut sim, 1) > 40_000, "and a second later there is more");
}

#[test]
fn digests_of_one_member_leave_others_their_answers() {
    let mut sim = running_cluster(3, 96);
    let digest = GossipMessage::Digest(Box::new([1; 64]));
    let answered = (0..100).filter(|_| !ask(&mut sim, 1, &digest).is_empty()).count();
    assert!((1..=8).contains(&answered), "{answered} digests at once");
    assert!(!ask(&mut sim, 2, &digest).is_empty());
}

#[test]
fn member_that_is_put_in_again_does_not_bring_back_what_was_recorded() {
    let mut sim = running_cluster(2, 97);
    let (from, to) = (sim.nodes[1].address, sim.nodes[0].address);
    let recorded: Vec<_> = sim.sent.iter().filter(|sent| (sent.0, sent.1) == (from, to)).cloned().collect();
    let now = sim.now;
    let gossip = &mut sim.nodes[0].gossip;
    gossip.set_members(Vec::new(), now).expect("nobody");
    gossip.set_members(vec![member(1)], now).expect("one member");
    sim.run_until(SECOND * 10, |sim| sim.all_up() && sim.converged());
    let now = sim.now;
    let gossip = &mut sim.nodes[0].gossip;
    let before = gossip.counters();
    recorded.iter().for_each(|(from, _, bytes)| gossip.handle_datagram(*from, bytes, now));
    let after = gossip.counters();
    assert_eq!(after.received, before.received);
    assert!(after.replayed > before.replayed + 5, "the control: they bear the tag of the new channel");
    sim.run_for(SECOND * 10);
    assert!(sim.all_up());
}

#[test]
fn revocation_is_heard_among_very_many_changes() {
    let mut sim = running_cluster(2, 98);
    let (host, gossip) = (sim.id(1), &mut sim.nodes[0].gossip);
    while gossip.poll_event().is_some() {}
    gossip.transport.outbox.emit(GossipEvent::MemberRevoked { host });
    let key = |at: u32| RecordKey { owner: HostId([(at >> 8) as u8; 16]), kind: RecordKind(9), shard: at as u16 };
    for at in (0..20_000).chain(0..20_000) {
        gossip.transport.outbox.emit(GossipEvent::RecordChanged { key: key(at) });
    }
    assert_eq!(gossip.poll_event(), Some(GossipEvent::MemberRevoked { host }));
    assert_eq!(std::iter::from_fn(|| gossip.poll_event()).count(), 20_000, "one for each record");
}

#[test]
fn records_of_one_that_publishes_all_the_time_hold_up_nobody_elses() {
    let mut sim = running_cluster(3, 99);
    let (now, gossip) = (sim.now, &mut sim.nodes[0].gossip);
    // Whichever of them has the lower id.
    for (kind, busy, quiet) in [(RecordKind(98), 1, 2), (RecordKind(99), 2, 1)] {
        gossip.accept_record(signed(quiet, kind, 0, vec![7; 900]), now);
        let key_of = RecordKey { owner: key(quiet).host_id(), kind, shard: 0 };
        let before = gossip.spreader.pushes().get(&key_of).copied().expect("queued");
        (0..100).for_each(|shard| gossip.accept_record(signed(busy, kind, shard, vec![7; 900]), now));
        gossip.spreader.push_tick(&mut gossip.transport, &gossip.store, now);
        assert_eq!(gossip.spreader.pushes().get(&key_of).copied(), Some(before - 1));
        gossip.spreader.pushes().clear();
    }
}
