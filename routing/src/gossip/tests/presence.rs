//! A copy of a host asks whether the original runs.

use std::time::Duration;

use super::sim::{Sim, address, key};
use crate::gossip::{PresenceCheck, PresenceReport, PresenceTarget};

const SECOND: Duration = Duration::from_secs(1);

fn cluster() -> Sim {
    let mut sim = Sim::new(2, 7);
    sim.run_until(SECOND, |sim| sim.all_up() && sim.converged());
    sim
}

/// Asks one host from a new address, with the key of `requester`.
fn ask(sim: &mut Sim, requester: usize, asked: usize) -> PresenceReport {
    let copy = address(9);
    let target = PresenceTarget { identity: key(asked).public(), endpoints: vec![address(asked)] };
    let mut check = PresenceCheck::new(&key(requester), sim.nodes[0].gossip.local.cluster, 0, &[target], [1; 32]);
    sim.sent.clear();
    for (to, datagram) in check.datagrams() {
        sim.deliver(copy, *to, datagram);
    }
    sim.run_for(SECOND);
    for (from, _, datagram) in sim.sent.iter().filter(|(_, to, _)| *to == copy) {
        check.handle_datagram(*from, datagram);
    }
    check.presence()
}

#[test]
fn original_answers_directly_and_through_a_member_and_keeps_its_place() {
    let mut sim = cluster();
    for asked in [0, 1] {
        assert_eq!(ask(&mut sim, 1, asked).running_at, Some(address(1).ip()));
    }
    assert!(sim.all_up());
    assert_eq!(sim.nodes[0].gossip.members()[0].endpoint, Some(address(1)));
}

#[test]
fn belief_of_a_member_is_no_proof_and_a_stranger_gets_no_answer() {
    let mut sim = cluster();
    sim.nodes[1].alive = false;
    let newest_epoch = sim.nodes[1].gossip.local.boot_epoch;

    assert_eq!(
        ask(&mut sim, 1, 0),
        PresenceReport { running_at: None, is_answered: true, is_believed_up: true, newest_epoch }
    );
    assert_eq!(ask(&mut sim, 5, 0), PresenceReport::default());
}
