//! First contacts get through while junk uses up the strangers' budget.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_wire::gossip::body::FEATURE_RELAYS;
use overlay_wire::gossip::envelope::{INTRODUCE, JOIN_HEADER_BYTES, introduce_header, join_header};
use overlay_wire::membership::TokenId;
use overlay_wire::relay::{StreamId, hello};

use super::certified::{SECOND, all_know_all, ca, cluster};
use super::sim::{Sim, address, key, own_host};
use crate::gossip::{GossipEvent, OwnHost, PresenceCheck, PresenceTarget, cluster_id};
use crate::membership::{Joiner, Token};

const ISSUER: usize = 0;
const MEMBER: usize = 1;
const TOKEN: [u8; 8] = [7; 8];

fn settled() -> Sim {
    let mut sim = cluster(2, 1);
    let own = OwnHost { features: FEATURE_RELAYS, ..own_host(MEMBER) };
    sim.nodes[MEMBER].gossip.set_own_host(own, sim.now).unwrap();
    sim.nodes[ISSUER].gossip.set_tokens(vec![TOKEN], sim.now);
    sim.run_until(SECOND * 10, |sim| all_know_all(sim) && sim.converged());
    sim.run_for(SECOND * 2);
    sim
}

/// Sends a datagram from more addresses than any budget allows. No time passes, so the budgets stay empty.
fn flood(sim: &mut Sim, at: usize, datagram: &[u8]) {
    let before = sim.nodes[at].gossip.counters().rate_limited;
    for number in 0..1000_u16 {
        let [high, low] = number.to_be_bytes();
        sim.deliver(SocketAddr::from(([198, 18, high, low], 9)), address(at), datagram);
    }
    assert!(sim.nodes[at].gossip.counters().rate_limited >= before + 500, "the work is bounded");
}

fn junk_introduce() -> Vec<u8> {
    [introduce_header(&[9; 32], &[2; 24]), vec![3; 300]].concat()
}

/// Junk with the id of a real token, as an eavesdropper can make it.
fn junk_join() -> Vec<u8> {
    [join_header(&[9; 32], &TOKEN, &[2; 24]), vec![3; 1166]].concat()
}

/// An INTRODUCE of the member to the issuer.
fn introduce(sim: &mut Sim) -> Vec<u8> {
    let issuer = sim.id(ISSUER);
    let gossip = &mut sim.nodes[MEMBER].gossip;
    gossip.contacts.introduce_at(&mut gossip.transport, &gossip.store, issuer, &[address(ISSUER)], sim.now);
    gossip.poll_transmit().unwrap().bytes
}

fn join(sim: &Sim) -> Vec<u8> {
    let token = Token {
        ca: ca(1).id(),
        issuer: key(ISSUER).public(),
        endpoints: vec![address(ISSUER)],
        id: TokenId(TOKEN),
        secret: [6; 16].into(),
    };
    Joiner::new(token, &key(9), "h10", [1; 32], sim.now, SECOND).unwrap().request().to_vec()
}

/// The datagrams with which the issuer answers one from `from`.
fn answers(sim: &mut Sim, from: SocketAddr, datagram: &[u8]) -> Vec<Vec<u8>> {
    sim.run_for(Duration::ZERO);
    sim.sent.clear();
    sim.deliver(from, address(ISSUER), datagram);
    sim.run_for(Duration::ZERO);
    sim.sent.drain(..).filter(|(_, to, _)| *to == from).map(|(.., bytes)| bytes).collect()
}

fn reaches_issuer(sim: &mut Sim, through: usize, request: &[u8]) -> bool {
    sim.deliver(address(9), address(through), request);
    sim.run_for(Duration::from_millis(2));
    let is_it =
        |event: &GossipEvent| matches!(event, GossipEvent::JoinReceived { datagram, .. } if datagram == request);
    sim.nodes[ISSUER].events.drain(..).any(|(_, event)| is_it(&event))
}

#[test]
fn introduce_from_a_new_address_is_answered_during_a_flood() {
    for junk in [junk_introduce(), junk_join()] {
        let mut sim = settled();
        flood(&mut sim, ISSUER, &junk);
        let genuine = introduce(&mut sim);
        assert!(!answers(&mut sim, address(9), &genuine).is_empty());
    }
}

#[test]
fn copies_of_a_captured_introduce_leave_others_their_budget() {
    let mut sim = settled();
    let captured = introduce(&mut sim);
    flood(&mut sim, ISSUER, &captured);
    let genuine = introduce(&mut sim);
    assert!(!answers(&mut sim, address(9), &genuine).is_empty());
}

#[test]
fn join_reaches_the_issuer_during_a_flood_and_an_unmarked_one_after_it() {
    for through in [ISSUER, MEMBER] {
        let mut sim = settled();
        let marked = join(&sim);
        let mut unmarked = marked.clone();
        unmarked[JOIN_HEADER_BYTES - 1] ^= 1;

        flood(&mut sim, through, &junk_join());
        assert!(!reaches_issuer(&mut sim, through, &unmarked), "the flood has no effect");
        flood(&mut sim, through, &junk_join());
        assert!(reaches_issuer(&mut sim, through, &marked), "through {through}");

        sim.run_for(SECOND);
        assert!(reaches_issuer(&mut sim, through, &unmarked), "an unmarked join is refused without a flood");
    }
}

#[test]
fn presence_question_is_answered_during_a_flood() {
    let mut sim = settled();
    let target = PresenceTarget { identity: key(ISSUER).public(), endpoints: vec![address(ISSUER)] };
    let check = PresenceCheck::new(&key(MEMBER), cluster_id("prod"), 0, &[target], [1; 32]);
    flood(&mut sim, ISSUER, &junk_introduce());
    assert_eq!(answers(&mut sim, address(9), &check.datagrams()[0].1).len(), 1);
}

#[test]
fn hello_on_a_stream_is_answered_during_a_flood() {
    let mut sim = settled();
    flood(&mut sim, ISSUER, &junk_introduce());
    let member = sim.id(MEMBER);
    let answered = answers(&mut sim, StreamId(7).address(), &hello(member));
    assert_eq!(answered.iter().map(|bytes| bytes[0]).collect::<Vec<_>>(), [INTRODUCE]);
    assert!(answers(&mut sim, StreamId(8).address(), &hello(key(9).host_id())).is_empty());
}
