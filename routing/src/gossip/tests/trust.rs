//! Final decisions about keys and revocations, competing successors, and members that are cut off when they expire.

use overlay_wire::gossip::{Record, RecordKind};
use overlay_wire::membership::{AuthorityBody, CaId, Certificate, EPHEMERAL_LABEL, SerialNumber, SerialRanges};

use super::certified::{
    DAY, NOW, SECOND, all_know_all, bare, ca, certify, cluster, is_member, issuer, membership, owner, revoke, said,
    set_time,
};
use super::sim::{Sim, key};
use crate::gossip::{ExpiredMembers, Gossip, GossipEvent, MembershipConfig, cluster_id};
use crate::membership::{Issuer, ca_id};

/// A statement of the key `by`.
pub(super) fn statement(by: u8, version: u64, successor: Option<u8>, retires: &[u8]) -> Record {
    let mut retired: Vec<CaId> = retires.iter().map(|key| ca(*key).id()).collect();
    retired.sort_unstable();
    let successor = successor.map(|next| *ca(next).public().as_bytes());
    let body = AuthorityBody::Keys { key: *ca(by).public().as_bytes(), successor, retired };
    ca(by).record(&cluster_id("prod"), 0, version, &body).expect("it fits")
}

pub(super) fn revocation(by: u8, version: u64, hosts: &[usize]) -> Record {
    let mut hosts: Vec<_> = hosts.iter().map(|host| key(*host).host_id()).collect();
    hosts.sort_unstable();
    ca(by).record(&cluster_id("prod"), 1, version, &AuthorityBody::Revoked(hosts)).expect("it fits")
}

pub(super) fn publish(sim: &mut Sim, at: usize, records: Vec<Record>) {
    let now = sim.now;
    sim.nodes[at].gossip.publish_authority(records, now);
}

/// The numbers of the keys that a host trusts.
pub(super) fn trusted(gossip: &Gossip) -> Vec<u8> {
    (1..=20).filter(|number| gossip.trusted().contains(&ca(*number).public())).collect()
}

/// Starts a host again from what its daemon would have saved.
pub(super) fn restart(sim: &mut Sim, index: usize) {
    let before = &sim.nodes[index].gossip;
    let saved = MembershipConfig {
        unix_now: before.trust.unix_now(sim.now).expect("the clock is set"),
        trusted: before.trusted().to_vec(),
        certificate: before.certificate().cloned(),
        remembered: before.records_to_save(),
        ..MembershipConfig::default()
    };
    let epoch = before.boot_epoch() + 1000;
    let mut gossip = bare(index, (epoch / 1000) as u8 * 16 + index as u8, sim.now, epoch);
    gossip.set_membership(saved, sim.now).expect("it starts with what it saved");
    sim.nodes[index].gossip = gossip;
}

fn renew_with(sim: &mut Sim, by: u8, index: usize) {
    let serial = SerialNumber(u64::from(by) * 100 + index as u64);
    let now = sim.now;
    let certificate = certify(&ca(by), Certificate { serial, ..said(index) });
    sim.nodes[index].gossip.set_certificate(certificate, now).expect("its key is trusted");
}

/// The keys that a host trusts after these statements, with or without a restart after each.
fn trusted_after(pinned: &[u8], statements: &[Record]) -> Vec<u8> {
    let outcomes = [false, true].map(|restarts| {
        let mut sim = Sim::new(0, 1);
        let mut gossip = bare(1, 1, sim.now, 1000);
        let trusted_keys = pinned.iter().map(|key| ca(*key).public()).collect();
        let joined = MembershipConfig { trusted: trusted_keys, ..membership(1, certify(&ca(1), said(1)), &[]) };
        gossip.set_membership(joined, sim.now).expect("valid");
        sim.push(bare(0, 2, sim.now, 1000), super::sim::address(0));
        sim.push(gossip, super::sim::address(1));
        for record in statements {
            publish(&mut sim, 1, vec![record.clone()]);
            if restarts {
                restart(&mut sim, 1);
            }
        }
        trusted(&sim.nodes[1].gossip)
    });
    assert_eq!(outcomes[0], outcomes[1], "a restart changes nothing");
    outcomes[0].clone()
}

#[test]
fn retirement_counts_only_from_a_successor() {
    let begun = statement(1, 2, Some(2), &[]);
    assert_eq!(trusted_after(&[1], std::slice::from_ref(&begun)), [1, 2]);
    assert_eq!(trusted_after(&[1], &[begun.clone(), statement(2, 3, None, &[1])]), [2]);
    assert_eq!(
        trusted_after(&[1], &[begun.clone(), statement(2, 4, Some(3), &[1]), statement(3, 5, None, &[1, 2])]),
        [3]
    );
    assert_eq!(trusted_after(&[1], &[statement(1, 2, Some(2), &[2])]), [1, 2], "the old key cannot retire the new one");
    assert_eq!(trusted_after(&[1, 4], &[statement(4, 3, None, &[1])]), [1, 4], "nor can an unrelated one");
    assert_eq!(trusted_after(&[1], &[begun, statement(2, 2, Some(1), &[1])]), [1, 2], "nor one in a circle");
}

#[test]
fn retired_key_never_counts_again() {
    let finished = [statement(1, 2, Some(2), &[]), statement(2, 3, None, &[1])];
    let attempts = [
        vec![statement(1, 9, Some(9), &[]), statement(9, 3, None, &[1, 2])],
        vec![statement(1, 9, None, &[])],
        // Even the successor cannot take the retirement back.
        vec![statement(2, 9, None, &[])],
        vec![statement(2, 9, Some(1), &[])],
    ];
    for attempt in attempts {
        assert_eq!(trusted_after(&[1], &[&finished[..], &attempt].concat()), [2], "{attempt:?}");
    }
}

#[test]
fn finished_rotation_ends_rivals_however_they_were_named() {
    let finish = statement(2, 3, None, &[1]);
    let beside = [statement(1, 9, Some(9), &[]), statement(1, 2, Some(2), &[]), finish.clone()];
    assert_eq!(trusted_after(&[1], &beside), [2]);

    // A host that joined during the rotation hears first that the thief's key lies between the two.
    let between = [finish, statement(1, 9, Some(9), &[]), statement(9, 2, Some(2), &[])];
    assert_eq!(trusted_after(&[1, 2], &between), [2]);
}

#[test]
fn retired_key_leads_no_sleeper_astray_through_a_later_member() {
    let mut sim = Sim::new(0, 1);
    let mut gossip = bare(0, 1, sim.now, 1000);
    let joined = MembershipConfig { trusted: vec![ca(2).public()], ..membership(0, certify(&ca(2), said(0)), &[]) };
    gossip.set_membership(joined, sim.now).expect("valid");
    sim.push(gossip, super::sim::address(0));

    let rightful = statement(1, 2, Some(2), &[]);
    publish(&mut sim, 0, vec![statement(2, 3, None, &[1]), statement(1, 9, Some(9), &[]), rightful.clone()]);
    assert_eq!(sim.nodes[0].gossip.record(&rightful.key), Some(&rightful));
}

#[test]
fn revocation_outlasts_its_rewritten_record_a_restart_and_a_take_over() {
    let mut sim = cluster(3, 2);
    sim.run_until(SECOND * 10, all_know_all);
    let mut issuer = issuer(&sim);
    revoke(&mut sim, &mut issuer, 2);
    sim.run_until(SECOND * 5, |sim| !is_member(sim, 2, 1));

    let rewritten = revocation(1, u64::MAX, &[30]);
    publish(&mut sim, 1, vec![rewritten.clone()]);
    sim.run_until(SECOND * 5, |sim| sim.nodes[0].gossip.record(&rewritten.key) == Some(&rewritten));
    restart(&mut sim, 0);
    sim.take_over(1, Vec::new(), |successor, now| {
        successor.set_membership(membership(1, certify(&ca(1), said(1)), &[]), now).expect("valid");
    });
    sim.run_for(SECOND * 20);
    assert!(is_member(&sim, 1, 0) && !is_member(&sim, 2, 0) && !is_member(&sim, 2, 1));
    assert!(
        sim.nodes[1].gossip.records().all(|record| record.key.kind != RecordKind::DECISIONS),
        "they are not gossiped"
    );
}

#[test]
fn removal_outlasts_its_rewritten_record_and_a_restart() {
    let mut sim = cluster(3, 7);
    let labels = [(EPHEMERAL_LABEL.to_owned(), "60".to_owned())].into();
    let now = sim.now;
    sim.nodes[2].gossip.set_certificate(certify(&ca(1), Certificate { labels, ..said(2) }), now).expect("its own");
    sim.run_until(SECOND * 10, all_know_all);
    let removal = |version, serial| {
        let mut ranges = SerialRanges::default();
        ranges.insert(serial, serial);
        ca(1).record(&cluster_id("prod"), 192, version, &AuthorityBody::Removed(ranges)).expect("it fits")
    };

    for at in 0..2 {
        publish(&mut sim, at, vec![removal(1, said(2).admitted), removal(2, SerialNumber(99))]);
        restart(&mut sim, at);
    }
    sim.run_for(SECOND * 20);
    assert!(is_member(&sim, 1, 0) && !is_member(&sim, 2, 0) && !is_member(&sim, 2, 1));
}

fn commit_and_publish(sim: &mut Sim, at: usize, issuer: &mut Issuer, successor: Option<u8>) {
    issuer.hear(sim.nodes[at].gossip.heard());
    let pending = match successor {
        Some(next) => issuer.begin_rotation(&ca(next), &[]),
        None => issuer.finish_rotation(&[]),
    };
    let records = issuer.commit(pending.expect("it is allowed")).expect("fresh");
    publish(sim, at, records);
}

#[test]
fn rival_successors_reach_all_hosts_and_the_first_to_finish_wins() {
    let mut sim = cluster(4, 3);
    sim.run_until(SECOND * 10, all_know_all);
    let mut issuers = [issuer(&sim), issuer(&sim)];
    commit_and_publish(&mut sim, 0, &mut issuers[0], Some(2));
    commit_and_publish(&mut sim, 1, &mut issuers[1], Some(3));

    let mut competing_keys = vec![ca(2).id(), ca(3).id()];
    competing_keys.sort_unstable();
    sim.run_until(SECOND * 20, |sim| {
        sim.nodes.iter().all(|node| node.gossip.authority_view().competing_keys == competing_keys)
    });
    issuers[0].hear(sim.nodes[0].gossip.heard());
    assert!(!issuers[0].is_followed(sim.nodes[0].gossip.trusted()), "it can still renew, and so finish");

    (0..4).for_each(|index| renew_with(&mut sim, 2, index));
    sim.run_until(SECOND * 10, Sim::converged);
    commit_and_publish(&mut sim, 0, &mut issuers[0], None);
    sim.run_until(SECOND * 20, |sim| sim.nodes.iter().all(|node| trusted(&node.gossip) == [2]) && all_know_all(sim));
    assert_eq!(sim.nodes[3].gossip.authority_view().competing_keys, []);
}

#[test]
fn unfinished_rotation_is_abandoned_by_another() {
    let mut sim = cluster(3, 4);
    sim.run_until(SECOND * 10, all_know_all);
    let mut lost = issuer(&sim);
    commit_and_publish(&mut sim, 0, &mut lost, Some(2));
    sim.run_until(SECOND * 10, |sim| sim.nodes.iter().all(|node| trusted(&node.gossip) == [1, 2]));
    renew_with(&mut sim, 2, 2);
    sim.run_until(SECOND * 10, Sim::converged);

    let mut other = issuer(&sim);
    commit_and_publish(&mut sim, 1, &mut other, Some(3));
    let stored = sim.nodes[1].gossip.record(&statement(1, 1, None, &[]).key);
    assert_eq!(stored, Some(&statement(1, 3, Some(3), &[])), "the store keeps the higher version");
    sim.run_until(SECOND * 10, |sim| sim.nodes.iter().all(|node| trusted(&node.gossip) == [1, 2, 3]));

    other.hear(sim.nodes[1].gossip.heard());
    for index in 0..3 {
        let held = sim.nodes[index].gossip.certificate().expect("certified").clone();
        let waiting = other.not_renewed([(key(index).host_id(), &held.certificate)], &Default::default());
        assert!(waiting.contains(&held.certificate.name.as_str()), "{waiting:?}");
        let renewed = other.commit(other.renew(&held, NOW).expect("also from the lost key")).expect("fresh");
        let now = sim.now;
        sim.nodes[index].gossip.set_certificate(renewed, now).expect("trusted");
    }
    sim.run_until(SECOND * 10, Sim::converged);
    commit_and_publish(&mut sim, 1, &mut other, None);
    let has_only_the_last = |gossip: &Gossip| gossip.trusted().iter().map(ca_id).eq([ca(3).id()]);
    sim.run_until(SECOND * 10, |sim| sim.nodes.iter().all(|node| has_only_the_last(&node.gossip)) && all_know_all(sim));
}

#[test]
fn expired_member_is_cut_off_on_request_until_it_renews() {
    let mut sim = cluster(3, 5);
    let now = sim.now;
    let short = certify(&ca(1), Certificate { not_after: NOW + DAY, ..said(2) });
    sim.nodes[2].gossip.set_certificate(short.clone(), now).expect("its own");
    sim.nodes[0].gossip.set_expired_members(ExpiredMembers::CutOff, now);
    sim.run_until(SECOND * 10, all_know_all);
    assert!(owner(&sim, 0, "10.42.3.1").is_some());

    set_time(&mut sim, NOW + 2 * DAY);
    assert!(owner(&sim, 0, "10.42.3.1").is_none());
    assert!(owner(&sim, 1, "10.42.3.1").is_some(), "it is off by default");

    // It learns nothing from this host any more.
    sim.partition(&[1], &[2]);
    super::certified::announce(&mut sim, 0, &["172.20.1.0/24"]);
    sim.run_for(SECOND * 10);
    assert!(owner(&sim, 1, "172.20.1.1").is_some() && owner(&sim, 2, "172.20.1.1").is_none());

    let request = sim.nodes[0].events.iter().rev().find_map(|(_, event)| match event {
        GossipEvent::CertificateRequested { host, nonce, .. } => Some((*host, *nonce)),
        _ => None,
    });
    let (host, nonce) = request.expect("it can still ask");
    let renewed = certify(&ca(1), Certificate { serial: SerialNumber(500), ..said(2) });
    let now = sim.now;
    sim.nodes[0].gossip.answer_certificate_request(host, nonce, renewed, now);
    sim.run_until(SECOND * 70, |sim| owner(sim, 0, "10.42.3.1").is_some() && owner(sim, 2, "172.20.1.1").is_some());
}

#[test]
fn expired_majority_stays_cut_off_but_a_clock_in_1970_cuts_nobody_off() {
    let mut sim = cluster(3, 6);
    let now = sim.now;
    sim.nodes[0].gossip.set_expired_members(ExpiredMembers::CutOff, now);
    sim.run_until(SECOND * 10, all_know_all);
    for (unix, has_route) in [(0, true), (NOW + 31 * DAY, false), (NOW, true)] {
        set_time(&mut sim, unix);
        assert_eq!(owner(&sim, 0, "10.42.2.1").is_some(), has_route, "{unix}");
    }
}
