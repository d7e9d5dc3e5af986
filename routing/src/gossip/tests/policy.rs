//! The cluster's policy in the store. The first two members have the permission.

use overlay_wire::membership::{PolicyDocument, RevisionOrigin};

use super::certified::{NOW, SECOND, issuer, revoke};
use super::definitions::{cluster, join};
use super::sim::Sim;
use crate::definitions::{DefinitionEdit, DefinitionEditor, DefinitionReplica, EditError};
use crate::gossip::GossipEvent;
use crate::policy::{ClusterPolicy, PolicyTracker, stored};

fn document(port: u16) -> String {
    let rules = Some(format!("deny tcp/{port} from any to any\n"));
    PolicyDocument { made: RevisionOrigin::Applied, rules, trial: None }.emit().unwrap()
}

pub(super) fn write_policy(sim: &mut Sim, node: usize, document: &str) -> Result<(), EditError> {
    let gossip = &mut sim.nodes[node].gossip;
    let base = gossip.definitions().current(&stored::key()).map(|entry| entry.id());
    let edit = DefinitionEdit::Write { key: stored::key(), base, content: stored::content(document) };
    let entries = gossip.sign_edits(vec![edit], NOW * 1000)?;
    gossip.commit_definitions(entries, sim.now);
    Ok(())
}

fn apply(sim: &mut Sim, node: usize, port: u16) {
    write_policy(sim, node, &document(port)).unwrap();
    sim.run_for(SECOND);
}

/// Gives a node a policy as if it had been saved with the membership alone.
fn restore(sim: &mut Sim, node: usize, revision: u64, port: u16) {
    let text = document(port);
    let policy = ClusterPolicy { revision, hash: stored::policy_hash(&text), author: sim.id(1), text };
    sim.nodes[node].gossip.restore_policy(&policy);
}

fn has(sim: &Sim, node: usize, revision: u64, port: u16) -> bool {
    sim.nodes[node].gossip.policy().is_some_and(|policy| policy.revision == revision && policy.text == document(port))
}

#[test]
fn author_that_forgot_a_revision_converges_on_the_greater_hash() {
    for ports in [[1, 2], [2, 1]] {
        let mut sim = cluster(3);
        apply(&mut sim, 0, ports[0]);
        sim.partition(&[0], &[1, 2]);
        sim.nodes[0].gossip.replication.replica = DefinitionReplica::default();
        sim.nodes[0].gossip.replication.editor = DefinitionEditor::default();
        sim.run_for(SECOND);
        apply(&mut sim, 0, ports[1]);
        sim.cut.clear();

        let winner = ports.into_iter().max_by_key(|port| stored::policy_hash(&document(*port))).unwrap();
        let is_settled =
            |sim: &Sim, node| has(sim, node, 1, winner) && sim.nodes[node].gossip.definitions().lost(0).count() == 1;
        sim.run_until(30 * SECOND, |sim| (0..3).all(|node| is_settled(sim, node)));
    }
}

#[test]
fn healed_partition_marks_only_the_losing_sides_revisions_as_overwritten() {
    let mut sim = cluster(2);
    apply(&mut sim, 0, 1);
    sim.partition(&[0], &[1]);
    (2..=3).for_each(|port| apply(&mut sim, 0, port));
    (12..=14).for_each(|port| apply(&mut sim, 1, port));
    sim.cut.clear();
    sim.run_for(30 * SECOND);

    let overwritten = |node: usize| {
        let mut tracker = PolicyTracker::default();
        for (_, event) in &sim.nodes[node].events {
            if let GossipEvent::PolicyChanged(policy) = event {
                tracker.sync_from(policy, NOW, sim.now);
            }
        }
        stored::overwritten_revisions(sim.nodes[node].gossip.definitions(), tracker.history())
    };
    assert_eq!(overwritten(0), [2, 3].into());
    assert!(overwritten(1).is_empty());
}

#[test]
fn policy_of_a_revoked_author_reaches_a_new_member_under_its_revision() {
    let mut sim = cluster(3);
    apply(&mut sim, 1, 1);

    let mut issuer = issuer(&sim);
    revoke(&mut sim, &mut issuer, 1);
    join(&mut sim);
    sim.run_until(20 * SECOND, |sim| has(sim, 3, 1, 1));
}

#[test]
fn saved_revision_reaches_the_store_unless_it_is_impossible() {
    let mut sim = cluster(3);
    for (revision, port) in [(7, 1), (1 << 50, 2)] {
        restore(&mut sim, 1, revision, port);
        sim.run_for(5 * SECOND);
        assert!(has(&sim, 2, 7, 1));
    }

    apply(&mut sim, 0, 3);
    assert!(has(&sim, 2, 8, 3));
    assert_eq!(sim.nodes[2].gossip.definitions().lost(0).count(), 0);
}

#[test]
fn dropping_the_only_version_ends_the_policy() {
    let mut sim = cluster(3);
    sim.nodes[0].alive = false;
    restore(&mut sim, 2, 1, 1);
    assert!(has(&sim, 2, 1, 1));

    let gossip = &mut sim.nodes[2].gossip;
    gossip.discard_unconfirmed(&[stored::key()], sim.now);
    assert_eq!(PolicyDocument::parse(&gossip.policy().unwrap().text).unwrap().rules, None);
}
