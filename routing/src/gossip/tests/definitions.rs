//! The exchange of definitions between certified members. Only the first two have the permission.

use std::sync::Arc;
use std::time::Duration;

use overlay_wire::definition::message::{DefinitionMessage, IdSubtree, OfferAck, OfferReply};
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, DefinitionVersion};
use overlay_wire::gossip::GossipMessage;
use overlay_wire::membership::MemberRights;

use super::certified::{NOW, SECOND, all_know_all, bare, ca, certify, issuer, membership, revoke, said};
use super::sim::{Sim, address};
use crate::definitions::{DefinitionEdit, DefinitionEntry, DefinitionReplica, EditError};
use crate::gossip::{DeliveryOutcome, SentRecords};

pub(super) fn join(sim: &mut Sim) {
    let index = sim.nodes.len();
    let mut certificate = said(index);
    if index == 1 {
        certificate.rights = MemberRights::POLICY;
    }

    let mut gossip = bare(index, index as u8 + 1, sim.now, 1000);
    gossip.set_membership(membership(index, certify(&ca(1), certificate), &[0]), sim.now).unwrap();
    sim.push(gossip, address(index));
}

pub(super) fn cluster(count: usize) -> Sim {
    let mut sim = Sim::new(0, 1);
    (0..count).for_each(|_| join(&mut sim));
    sim.run_until(20 * SECOND, all_know_all);
    sim
}

fn site(number: usize) -> DefinitionId {
    DefinitionId::new(DefinitionKind::SITE, format!("{number}.test"))
}

fn write(
    sim: &mut Sim,
    node: usize,
    sites: std::ops::Range<usize>,
    text: Option<&str>,
) -> Result<Arc<DefinitionEntry>, EditError> {
    let now_ms = NOW * 1000 + (sim.now - sim.start).as_millis() as u64;
    let gossip = &mut sim.nodes[node].gossip;
    let edits = sites.map(site).map(|key| DefinitionEdit::Write {
        base: gossip.definitions().current(&key).map(|entry| entry.id()),
        key,
        content: Content { text: text.map(str::to_owned), trial: None },
    });

    let mut entries = gossip.sign_edits(edits.collect(), now_ms)?;
    gossip.commit_definitions(entries.clone(), sim.now);
    Ok(entries.remove(0))
}

fn text(sim: &Sim, node: usize) -> Option<&str> {
    sim.nodes[node].gossip.definitions().text(&site(0), 0)
}

/// Makes a member offer this entry and nothing else.
fn plant(sim: &mut Sim, node: usize, entry: Arc<DefinitionEntry>) {
    let replica = &mut sim.nodes[node].gossip.replication.replica;
    let signers = replica.signers().clone();
    *replica = DefinitionReplica::default();
    replica.set_signers(signers);
    sim.nodes[node].gossip.commit_definitions(vec![entry], sim.now);
}

/// Returns a newer version with the signature of the original.
fn forge(original: &DefinitionEntry) -> Arc<DefinitionEntry> {
    let newer = DefinitionVersion { rank: original.version().rank + 1000, ..original.version().clone() };
    Arc::new(DefinitionEntry::new(newer, original.signature().copied()))
}

fn send(sim: &mut Sim, from: usize, to: usize, message: DefinitionMessage) {
    let receiver = sim.id(to);
    sim.nodes[from].gossip.transport.send(receiver, &GossipMessage::Definitions(message));
}

#[test]
fn member_without_rights_passes_a_definition_on_after_its_author_has_died() {
    let mut sim = cluster(4);
    sim.partition(&[0, 2], &[1, 3]);
    write(&mut sim, 0, 0..1, Some("shop")).unwrap();
    sim.run_until(SECOND, |sim| text(sim, 2).is_some());

    sim.nodes[0].alive = false;
    sim.nodes[1].alive = false;
    sim.cut.clear();
    sim.run_until(20 * SECOND, |sim| text(sim, 3) == Some("shop"));
}

#[test]
fn member_without_rights_can_neither_forge_nor_bring_back() {
    let mut sim = cluster(4);
    assert_eq!(write(&mut sim, 2, 0..1, Some("own")), Err(EditError::NoRight(site(0))));
    let removed = write(&mut sim, 0, 0..1, Some("shop")).unwrap();
    write(&mut sim, 0, 0..1, None).unwrap();
    sim.run_for(SECOND);

    let forged = forge(&removed);
    for entry in [removed, forged] {
        plant(&mut sim, 2, entry);
        sim.run_for(5 * SECOND);
        assert_eq!([0, 1, 3].map(|node| text(&sim, node)), [None; 3]);
    }

    let deliveries = sim.nodes[2].gossip.deliveries().unwrap();
    assert_eq!(deliveries[&sim.id(3)], DeliveryOutcome::Confirmed(OfferAck::Refused));
}

#[test]
fn revoked_author_s_definitions_reach_a_new_member_but_its_later_ones_do_not() {
    let mut sim = cluster(3);
    write(&mut sim, 1, 0..1, Some("before")).unwrap();
    sim.run_for(SECOND);

    sim.partition(&[0], &[1, 2]);
    let mut issuer = issuer(&sim);
    revoke(&mut sim, &mut issuer, 1);
    write(&mut sim, 1, 0..1, Some("after")).unwrap();
    sim.run_for(SECOND);
    sim.cut.clear();
    join(&mut sim);
    sim.run_for(30 * SECOND);
    assert_eq!([0, 2, 3].map(|node| text(&sim, node)), ["before", "after", "before"].map(Some));

    assert_eq!(sim.nodes[2].gossip.unconfirmed_definitions(0).len(), 1);
    sim.nodes[2].gossip.discard_unconfirmed(&[site(0)], sim.now);
    assert_eq!(text(&sim, 2), Some("before"));
}

#[test]
fn thousands_of_definitions_arrive_together_and_one_change_costs_little() {
    let mut sim = cluster(2);
    write(&mut sim, 0, 0..5000, Some(&"x".repeat(150))).unwrap();
    sim.run_until(10 * SECOND, |sim| text(sim, 1).is_some());
    assert_eq!(sim.nodes[1].gossip.definitions().of_kind(DefinitionKind::SITE).count(), 5000);
    assert_eq!(sim.nodes[1].gossip.transport.outbox.counters.rate_limited, 0);

    sim.run_for(5 * SECOND);
    sim.sent.clear();
    write(&mut sim, 0, 0..1, Some("changed")).unwrap();
    sim.run_until(SECOND, |sim| text(sim, 1) == Some("changed"));
    assert!(sim.sent.iter().map(|(.., bytes)| bytes.len()).sum::<usize>() < 5000);
}

#[test]
fn successor_gets_the_definitions_that_are_not_saved_yet() {
    let mut sim = cluster(2);
    write(&mut sim, 0, 0..1, Some("shop")).unwrap();
    sim.run_until(SECOND, |sim| text(sim, 1).is_some());

    let mut successor = bare(1, 9, sim.now, 1000);
    successor.load(sim.nodes[1].gossip.save(&mut SentRecords::default(), sim.now), sim.now);
    assert_eq!(successor.definitions().text(&site(0), 0), Some("shop"));
}

#[test]
fn largest_definition_arrives_under_loss() {
    let mut sim = cluster(3);
    sim.loss_percent = 20;
    sim.duplicate_percent = 10;
    let large = "x".repeat(1 << 20);
    write(&mut sim, 0, 0..1, Some(&large)).unwrap();
    sim.run_until(30 * SECOND, |sim| text(sim, 2) == Some(&large));
}

#[test]
fn author_learns_who_has_saved_its_change() {
    let mut sim = cluster(5);
    sim.nodes[4].alive = false;
    sim.run_for(20 * SECOND);
    write(&mut sim, 0, 0..1, Some("shop")).unwrap();
    sim.run_for(SECOND);

    sim.nodes[1].gossip.handle_definitions_saved(u64::MAX, sim.now);
    sim.nodes[2].gossip.handle_definitions_unsaved(u64::MAX, sim.now);
    sim.run_until(5 * SECOND, |sim| sim.nodes[0].gossip.deliveries().is_some());

    let deliveries = sim.nodes[0].gossip.deliveries().unwrap();
    let expected = [
        DeliveryOutcome::Confirmed(OfferAck::Saved),
        DeliveryOutcome::Confirmed(OfferAck::Unsaved),
        DeliveryOutcome::Unconfirmed,
        DeliveryOutcome::Unreachable,
    ];
    assert_eq!([1, 2, 3, 4].map(|node| deliveries[&sim.id(node)]), expected);
}

#[test]
fn authors_take_turns_and_a_dead_holder_blocks_nobody() {
    for owner in [0, 1] {
        let waiter = 1 - owner;
        let may_write = |sim: &Sim, node: usize| sim.nodes[node].gossip.may_write(sim.now);
        let mut sim = cluster(3);

        sim.nodes[owner].gossip.request_write_lock(sim.now);
        sim.run_until(SECOND, |sim| may_write(sim, owner));
        sim.nodes[waiter].gossip.request_write_lock(sim.now);
        sim.run_for(10 * SECOND);
        assert!(!may_write(&sim, waiter));

        write(&mut sim, owner, 0..1, Some("first")).unwrap();
        sim.nodes[owner].gossip.release_write_lock();
        sim.run_until(SECOND, |sim| may_write(sim, waiter));
        assert_eq!(text(&sim, waiter), Some("first"));

        sim.nodes[waiter].alive = false;
        sim.nodes[owner].gossip.request_write_lock(sim.now);
        sim.run_until(6 * SECOND, |sim| may_write(sim, owner));
    }
}

#[test]
fn delayed_offer_causes_no_receipt_for_a_change_that_has_not_arrived() {
    let mut sim = cluster(2);
    sim.delay = (SECOND / 50, SECOND / 50);
    sim.nodes[1].gossip.handle_definitions_saved(u64::MAX, sim.now);
    let old_digest = sim.nodes[0].gossip.replication.replica.index().digest(IdSubtree::ROOT);

    write(&mut sim, 0, 0..1, Some(&"x".repeat(1 << 20))).unwrap();
    sim.run_for(SECOND / 4);
    send(&mut sim, 0, 1, DefinitionMessage::Offer(old_digest, OfferReply::None));

    sim.run_until(5 * SECOND, |sim| sim.nodes[0].gossip.deliveries().is_some());
    assert!(text(&sim, 1).is_some());
}

#[test]
fn pull_that_brings_nothing_does_not_put_half_a_command_in_force() {
    let mut sim = cluster(3);
    write(&mut sim, 0, 0..500, Some("shop")).unwrap();
    sim.run_until(SECOND, |sim| sim.nodes[1].gossip.is_receiving_definitions());
    send(&mut sim, 2, 1, DefinitionMessage::Offer([1; 16], OfferReply::None));

    sim.run_until(SECOND, |sim| !sim.nodes[1].gossip.definitions().is_empty());
    assert_eq!(sim.nodes[1].gossip.definitions().of_kind(DefinitionKind::SITE).count(), 500);
}

#[test]
fn replayed_versions_do_not_count_as_arriving() {
    let mut sim = cluster(3);
    write(&mut sim, 0, 0..200, Some("old")).unwrap();
    let old: Vec<Arc<DefinitionEntry>> =
        sim.nodes[0].gossip.definitions().of_kind(DefinitionKind::SITE).cloned().collect();
    write(&mut sim, 0, 0..200, Some("new")).unwrap();
    sim.run_for(SECOND);

    plant(&mut sim, 2, Arc::clone(&old[0]));
    sim.nodes[2].gossip.commit_definitions(old, sim.now);
    sim.run_until(5 * SECOND, |sim| {
        assert!(!sim.nodes[0].gossip.is_receiving_definitions());
        sim.nodes[2].gossip.deliveries().is_some()
    });
}

#[test]
fn death_of_the_only_other_member_does_not_leave_a_host_behind() {
    let mut sim = cluster(2);
    send(&mut sim, 1, 0, DefinitionMessage::Offer([1; 16], OfferReply::None));
    sim.run_for(Duration::ZERO);
    sim.nodes[1].alive = false;

    sim.run_until(10 * SECOND, |sim| sim.nodes[0].gossip.lacks_definitions_since().is_some());
    sim.run_until(30 * SECOND, |sim| sim.nodes[0].gossip.lacks_definitions_since().is_none());
}

#[test]
fn members_that_agree_with_each_other_stay_behind_an_author_but_not_behind_a_forger() {
    let is_behind = |sim: &Sim| {
        let since = sim.nodes[3].gossip.lacks_definitions_since();
        since.is_some_and(|since| sim.now >= since + 25 * SECOND)
    };
    let mut sim = cluster(4);
    let genuine = write(&mut sim, 0, 0..1, Some("shop")).unwrap();
    sim.run_for(SECOND);

    plant(&mut sim, 2, forge(&genuine));
    sim.run_for(30 * SECOND);
    assert!(!is_behind(&sim));

    plant(&mut sim, 1, forge(&genuine));
    sim.run_for(30 * SECOND);
    assert!(is_behind(&sim));

    plant(&mut sim, 1, genuine);
    sim.run_until(SECOND, |sim| !is_behind(sim));
}
