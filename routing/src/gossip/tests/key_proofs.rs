//! Members prove their WireGuard keys, and a thief cannot.

use overlay_wire::gossip::key_proof::{self, KeyProof};
use overlay_wire::gossip::{GossipMessage, PlainStatus};
use x25519_dalek::{PublicKey, StaticSecret};

use super::certified::SECOND;
use super::sim::{Sim, address, key, member, own_host};
use crate::gossip::{Gossip, GossipEvent, OwnHost};
use crate::peering::KeyOwners;

const JUDGE: usize = 0;
const VICTIM: usize = 1;
const THIEF: usize = 2;

fn public(secret: u8) -> [u8; 32] {
    PublicKey::from(&StaticSecret::from([secret; 32])).to_bytes()
}

/// Gives a host one secret, and has it publish the key of another.
fn set_keys(gossip: &mut Gossip, index: usize, held: u8, published: u8, now: std::time::Instant) {
    let own = OwnHost { wireguard_key: public(published), ..own_host(index) };
    gossip.set_own_host(own, now).unwrap();
    gossip.set_wireguard_secret([held; 32]);
}

/// A cluster in which the thief publishes the victim's key.
fn contested() -> Sim {
    let mut sim = Sim::new(3, 1);
    for (index, held, published) in [(JUDGE, 10, 10), (VICTIM, 20, 20), (THIEF, 30, 20)] {
        set_keys(&mut sim.nodes[index].gossip, index, held, published, sim.now);
    }
    sim.run_until(SECOND * 5, |sim| sim.all_up() && sim.converged());
    sim.run_for(SECOND * 2);
    sim
}

fn is_proven(sim: &Sim, of: usize) -> bool {
    sim.nodes[JUDGE].gossip.has_proven_key(sim.id(of))
}

/// Whether the judge gives the key to the victim, although its tunnel to the thief has it already.
fn victim_holds(sim: &Sim, secret: u8) -> bool {
    let judge = &sim.nodes[JUDGE].gossip;
    let members = judge.members();
    let claims = members.iter().map(|view| (view, (view.host == sim.id(THIEF)).then(|| public(secret))));
    let owners = KeyOwners::with_proofs([], claims, |host| judge.has_proven_key(host));
    owners.other_owner(&public(secret), sim.id(VICTIM)).is_none()
}

fn proof(sim: &mut Sim, from: usize, to: usize) -> KeyProof {
    let gossip = &mut sim.nodes[from].gossip;
    gossip.transport.wireguard_keys.proof_for(&gossip.local, key(to).host_id()).unwrap()
}

/// Sends the judge a probe with this proof, on the sender's own channel.
fn present(sim: &mut Sim, from: usize, proof: &KeyProof) {
    let mut bytes = Vec::new();
    key_proof::encode(proof, &mut bytes);
    GossipMessage::Probe { nonce: 1, plain: PlainStatus::Unknown }.encode(&mut bytes);

    let gossip = &mut sim.nodes[from].gossip;
    let pair = gossip.transport.peers.get_mut(&key(JUDGE).host_id()).unwrap().channel.as_mut().unwrap();
    let datagram = pair.seal(&bytes, gossip.local.boot_epoch, &mut gossip.transport.rng).unwrap();
    sim.deliver(address(from), address(JUDGE), &datagram);
}

#[test]
fn proven_key_beats_a_thief_that_was_heard_first() {
    let mut sim = contested();
    assert!(victim_holds(&sim, 20) && !is_proven(&sim, THIEF));
    let event = GossipEvent::WireguardKeyProven { host: sim.id(VICTIM) };
    assert_eq!(sim.nodes[JUDGE].events.iter().filter(|(_, it)| *it == event).count(), 1);

    // The victim restarts with a new key, which the judge learns from records alone.
    sim.partition(&[JUDGE], &[VICTIM]);
    sim.restart(VICTIM);
    set_keys(&mut sim.nodes[VICTIM].gossip, VICTIM, 40, 40, sim.now);
    set_keys(&mut sim.nodes[THIEF].gossip, THIEF, 30, 40, sim.now);
    sim.run_until(SECOND * 10, Sim::converged);
    assert!(!victim_holds(&sim, 40), "the proof of the old key counts for the new one");

    sim.cut.clear();
    sim.run_until(SECOND * 10, |sim| victim_holds(sim, 40));
    assert!(!is_proven(&sim, THIEF));
}

#[test]
fn copied_relayed_or_reflected_proof_proves_nothing() {
    let mut sim = contested();
    let mut stolen = vec![proof(&mut sim, VICTIM, JUDGE), proof(&mut sim, JUDGE, THIEF)];

    // With the judge's key in its record, the thief gets a proof under the very secret that it needs.
    set_keys(&mut sim.nodes[THIEF].gossip, THIEF, 30, 10, sim.now);
    sim.run_until(SECOND * 5, Sim::converged);
    stolen.push(proof(&mut sim, VICTIM, THIEF));
    set_keys(&mut sim.nodes[THIEF].gossip, THIEF, 30, 20, sim.now);
    sim.run_until(SECOND * 5, Sim::converged);

    for proof in &stolen {
        present(&mut sim, THIEF, proof);
        assert!(!is_proven(&sim, THIEF));
    }

    sim.nodes[THIEF].gossip.set_wireguard_secret([20; 32]);
    let genuine = proof(&mut sim, THIEF, JUDGE);
    present(&mut sim, THIEF, &genuine);
    assert!(is_proven(&sim, THIEF), "the test cannot present a proof");
}

#[test]
fn successor_knows_the_proofs_before_any_probe() {
    let mut sim = contested();
    sim.take_over(JUDGE, (0..3).map(member).collect(), |gossip, now| set_keys(gossip, JUDGE, 10, 10, now));
    assert!(victim_holds(&sim, 20) && !is_proven(&sim, THIEF));
}
