//! The recovery key: pinning and replacing it, and taking a cluster back from a thief.

use std::net::{IpAddr, SocketAddr};

use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::{
    AuthorityBody, CaId, Certificate, EPHEMERAL_LABEL, MemberRights, SerialNumber, SerialRanges,
};
use rand_chacha::ChaCha20Rng;
use rand_core::SeedableRng as _;

use super::certified::{
    NOW, SECOND, all_know_all, bare, ca, certify, cluster, is_member, issuer, membership, owner, said, set_time,
};
use super::sim::{Nat, NatKind, Sim, address, key, prefix};
use super::trust::{publish, restart, revocation, statement, trusted};
use crate::gossip::store::encode_records;
use crate::gossip::{GossipEvent, MemberIntroduction, MemberState, MembershipConfig, cluster_id};
use crate::membership::{Issuer, IssuerConfig, RecoveryError, RecoveryKey, RecoveryPlan};

/// The time of the theft.
const THEFT: u64 = NOW + 1000;
/// The authority's key after a recovery.
const RECOVERED: u8 = 7;

fn recovery_key(number: u64) -> RecoveryKey {
    RecoveryKey::generate(&mut ChaCha20Rng::seed_from_u64(number))
}

fn pinned(sim: &Sim, at: usize) -> Option<CaId> {
    sim.nodes[at].gossip.authority_view().recovery_key
}

fn announce_key(sim: &mut Sim, at: usize, key: &RecoveryKey) {
    let now = sim.now;
    sim.nodes[at].gossip.pin_recovery_key(key.id(), now);
    publish(sim, at, vec![key.announce(&cluster_id("prod"), None)]);
}

/// A cluster in which all hosts have pinned the first recovery key.
fn prepared(count: usize, seed: u64) -> Sim {
    let mut sim = cluster(count, seed);
    sim.run_until(SECOND * 10, all_know_all);
    announce_key(&mut sim, 0, &recovery_key(1));
    sim.run_until(SECOND * 10, |sim| (0..count).all(|at| pinned(sim, at) == Some(recovery_key(1).id())));
    set_time(&mut sim, THEFT);
    sim
}

fn plan(sim: &Sim, at: usize, keep: &[&str], without: &[&str]) -> Result<RecoveryPlan, RecoveryError> {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let members = sim.nodes[at].gossip.members_since(THEFT).expect("the history began before");
    RecoveryPlan::new(sim.id(at), members, &names(keep), &names(without))
}

/// Does what the daemon does for `ca recover`.
fn recover(sim: &mut Sim, at: usize, key: &RecoveryKey) -> Issuer {
    let plan = plan(sim, at, &[], &[]).expect("no names are given");
    let settings = issuer(sim).settings().clone();
    let config = IssuerConfig { settings, subnet_v4: 24, subnet_v6: 64, validity_secs: 30 * 86_400 };
    let revoked: Vec<_> = plan.left_out.iter().map(|member| member.host).collect();
    let issuer = Issuer::recovered(ca(RECOVERED), config, &plan, &revoked, 0, THEFT).expect("valid");
    let certificate_of = |member: &crate::gossip::PastMember| {
        issuer.issued().find(|signed| signed.certificate.name == member.name()).expect("it is kept").clone()
    };

    let now = sim.now;
    let gossip = &mut sim.nodes[at].gossip;
    let last = gossip.authority_view().recovery_statement;
    gossip.publish_authority(vec![key.recover(&cluster_id("prod"), &ca(RECOVERED).public(), last.as_ref(), 0)], now);
    gossip.publish_authority(issuer.authority_records().expect("they fit"), now);
    gossip.set_certificate(certificate_of(plan.own.as_ref().expect("it is certified")), now).expect("trusted now");
    gossip.set_issuer(true);
    let introduction = |member| MemberIntroduction {
        certificate: certificate_of(member),
        endpoints: member.contact.endpoints.clone(),
    };
    gossip.introduce_all(plan.kept.iter().map(introduction).collect(), now);
    issuer
}

/// Answers requests for certificates until these hosts all reach each other.
fn serve_until_united(sim: &mut Sim, at: usize, issuer: &mut Issuer, hosts: &[usize]) {
    let reaches = |sim: &Sim, a: usize, b: usize| a == b || is_member(sim, b, a) && sim.state(b, a) == MemberState::Up;
    for _ in 0..90 {
        sim.run_for(SECOND);
        for (_, event) in std::mem::take(&mut sim.nodes[at].events) {
            if let GossipEvent::CertificateRequested { host, nonce, held } = event {
                let renewed = issuer.commit(issuer.renew(&held, THEFT).expect("it is kept")).expect("fresh");
                let now = sim.now;
                sim.nodes[at].gossip.answer_certificate_request(host, nonce, renewed, now);
            }
        }
        let is_renewed =
            |host: &usize| sim.nodes[*host].gossip.certificate().is_some_and(|own| own.certificate.ca == issuer.ca());
        if hosts.iter().all(|a| is_renewed(a) && hosts.iter().all(|b| reaches(sim, *a, *b))) {
            return;
        }
    }
    panic!("the hosts {hosts:?} did not come together");
}

/// Has a host publish its own announcement, as only an issuer should.
fn forge_announcement(sim: &mut Sim, at: usize, statements: &[Record]) {
    let key = RecordKey { owner: sim.id(at), kind: RecordKind::RECOVERY, shard: 0 };
    let now = sim.now;
    sim.nodes[at].gossip.publish(key, encode_records(statements), now);
}

#[test]
fn recovery_undoes_a_thiefs_admissions_revocations_and_rotation() {
    let mut sim = prepared(5, 1);
    let mut intruder = bare(5, 40, sim.now, 1000);
    let certificate = certify(&ca(1), Certificate { name: "h3".to_owned(), ..said(5) });
    intruder.set_membership(membership(5, certificate, &[0]), sim.now).expect("valid");
    sim.push(intruder, address(5));
    let now = sim.now;
    let promoted = Certificate { serial: SerialNumber(900), rights: MemberRights::POLICY, ..said(2) };
    sim.nodes[2].gossip.set_certificate(certify(&ca(1), promoted), now).expect("its own");
    sim.run_until(SECOND * 10, all_know_all);

    sim.nodes[4].alive = false;
    publish(&mut sim, 0, vec![revocation(1, 5, &[1, 2])]);
    sim.run_until(SECOND * 5, |sim| !is_member(sim, 1, 3));
    publish(&mut sim, 0, vec![statement(1, 9, Some(9), &[])]);
    for at in 1..4 {
        publish(
            &mut sim,
            at,
            vec![revocation(1, 5, &[1, 2]), statement(1, 9, Some(9), &[]), statement(9, 3, None, &[1])],
        );
        assert_eq!(trusted(&sim.nodes[at].gossip), [9]);
        restart(&mut sim, at);
    }
    assert!(matches!(plan(&sim, 1, &["h3"], &[]), Err(RecoveryError::Ambiguous { .. })));
    assert_eq!(plan(&sim, 1, &[], &["h2"]), Err(RecoveryError::OwnHost));
    assert_eq!(plan(&sim, 1, &["h1"], &["h4"]).expect("valid").kept.len(), 3);

    let mut issuer = recover(&mut sim, 1, &recovery_key(1));
    serve_until_united(&mut sim, 1, &mut issuer, &[1, 2, 3]);
    // A host that slept through everything follows too.
    sim.nodes[4].alive = true;
    serve_until_united(&mut sim, 1, &mut issuer, &[1, 2, 3, 4]);

    // The thief's keys and a replay change nothing, also after a restart.
    restart(&mut sim, 3);
    publish(&mut sim, 3, vec![statement(9, 20, Some(10), &[1]), revocation(9, 9, &[2]), revocation(1, 9, &[2])]);
    serve_until_united(&mut sim, 1, &mut issuer, &[1, 2, 3, 4]);
    sim.run_for(SECOND * 15);
    for at in 1..5 {
        assert_eq!(trusted(&sim.nodes[at].gossip), [RECOVERED]);
        assert!(!is_member(&sim, 0, at) && !is_member(&sim, 5, at), "the stolen issuer and the intruder are out");
        assert!(owner(&sim, at, "10.42.3.1").is_some() && owner(&sim, at, "10.42.6.1").is_none());
    }
    assert_eq!(sim.nodes[2].gossip.certificate().expect("certified").certificate.rights, MemberRights::NONE);
    assert!(!issuer.slice().is_free(&prefix("10.42.1.0/24")) && issuer.slice().is_free(&prefix("10.42.6.0/24")));
}

#[test]
fn host_behind_nat_that_has_dropped_everybody_is_reached() {
    let mut sim = prepared(3, 2);
    publish(&mut sim, 2, vec![statement(1, 9, Some(9), &[]), statement(9, 3, None, &[1])]);
    sim.nodes[2].nat = Some(Nat::new(IpAddr::from([203, 0, 113, 7]), NatKind::Symmetric));
    let mut issuer = recover(&mut sim, 1, &recovery_key(1));
    serve_until_united(&mut sim, 1, &mut issuer, &[1, 2]);
}

#[test]
fn first_key_stays_pinned_and_a_rival_is_shown() {
    let mut sim = prepared(3, 3);
    announce_key(&mut sim, 0, &recovery_key(2));
    let competing = vec![(sim.id(0), recovery_key(2).id())];
    sim.run_until(SECOND * 10, |sim| sim.nodes[1].gossip.authority_view().competing_recovery_keys == competing);
    publish(&mut sim, 1, vec![recovery_key(2).recover(&cluster_id("prod"), &ca(9).public(), None, 99)]);
    restart(&mut sim, 1);
    assert_eq!((pinned(&sim, 1), trusted(&sim.nodes[1].gossip)), (Some(recovery_key(1).id()), vec![1]));

    let now = sim.now;
    sim.nodes[1].gossip.pin_recovery_key(recovery_key(2).id(), now);
    let view = sim.nodes[1].gossip.authority_view();
    assert!(view.competing_recovery_keys.is_empty() && view.recovery_statement.is_some());
}

#[test]
fn only_an_issuer_with_a_genuine_statement_gives_the_first_pin() {
    let mut sim = cluster(3, 4);
    sim.run_until(SECOND * 10, all_know_all);
    let genuine = recovery_key(1).announce(&cluster_id("prod"), None);
    forge_announcement(&mut sim, 1, std::slice::from_ref(&genuine));
    forge_announcement(&mut sim, 0, &[Record { version: 2, ..genuine.clone() }]);
    sim.run_until(SECOND * 10, Sim::converged);
    assert_eq!(pinned(&sim, 2), None);

    forge_announcement(&mut sim, 0, &[genuine]);
    sim.run_until(SECOND * 10, |sim| pinned(sim, 2).is_some());
}

#[test]
fn replaced_key_is_powerless_and_a_sleeper_follows_its_replacement() {
    let mut sim = prepared(4, 5);
    let cluster = cluster_id("prod");
    sim.nodes[3].alive = false;
    let last = sim.nodes[0].gossip.authority_view().recovery_statement;
    let next = recovery_key(2);
    publish(&mut sim, 0, vec![recovery_key(1).replace(&cluster, &next), next.announce(&cluster, last.as_ref())]);
    sim.run_until(SECOND * 10, |sim| (0..3).all(|at| pinned(sim, at) == Some(next.id())));

    let old = recovery_key(1);
    publish(
        &mut sim,
        2,
        vec![old.replace(&cluster, &recovery_key(3)), old.recover(&cluster, &ca(9).public(), None, 99)],
    );
    assert_eq!((pinned(&sim, 2), trusted(&sim.nodes[2].gossip)), (Some(next.id()), vec![1]));

    let mut issuer = recover(&mut sim, 1, &next);
    sim.nodes[0].alive = false;
    sim.nodes[3].alive = true;
    serve_until_united(&mut sim, 1, &mut issuer, &[1, 2, 3]);
}

#[test]
fn earlier_recovery_does_not_bring_its_retired_key_back() {
    let mut sim = prepared(2, 6);
    let recovery = recovery_key(1).recover(&cluster_id("prod"), &ca(1).public(), None, 99);
    publish(&mut sim, 1, vec![statement(1, 2, Some(2), &[]), statement(2, 3, None, &[1]), revocation(2, 1, &[30])]);
    publish(&mut sim, 1, vec![recovery]);
    assert_eq!(trusted(&sim.nodes[1].gossip), [2]);
    assert!(sim.nodes[1].gossip.revoked().contains(&key(30).host_id()));
}

#[test]
fn pinning_again_does_not_go_back_to_an_earlier_recovery() {
    let mut sim = prepared(3, 8);
    let recovery =
        |authority: u8, unix_ms| recovery_key(1).recover(&cluster_id("prod"), &ca(authority).public(), None, unix_ms);
    publish(&mut sim, 0, vec![recovery(1, 200)]);
    sim.run_until(SECOND * 10, |sim| sim.nodes[1].gossip.authority_view().recovery_statement == Some(recovery(1, 200)));
    forge_announcement(&mut sim, 2, &[recovery(9, 100)]);
    sim.run_until(SECOND * 10, Sim::converged);
    publish(&mut sim, 1, vec![revocation(1, 1, &[0])]);

    let now = sim.now;
    sim.nodes[1].gossip.pin_recovery_key(recovery_key(1).id(), now);
    assert_eq!(trusted(&sim.nodes[1].gossip), [1]);
}

#[test]
fn pinning_the_same_key_again_keeps_revocations() {
    let mut sim = prepared(3, 10);
    let mut issuer = recover(&mut sim, 1, &recovery_key(1));
    serve_until_united(&mut sim, 1, &mut issuer, &[1, 2]);
    publish(&mut sim, 2, vec![revocation(RECOVERED, 50, &[30]), revocation(RECOVERED, 51, &[31])]);

    let now = sim.now;
    sim.nodes[2].gossip.pin_recovery_key(recovery_key(1).id(), now);
    assert!(sim.nodes[2].gossip.revoked().contains(&key(30).host_id()));
}

#[test]
fn thiefs_key_that_names_the_owners_does_not_outrank_it() {
    let mut sim = cluster(2, 11);
    sim.run_until(SECOND * 10, all_know_all);
    let cluster = cluster_id("prod");
    let (thief, owner) = (recovery_key(9), recovery_key(1));
    let highest = Record { version: u64::MAX, ..thief.announce(&cluster, None) };
    forge_announcement(&mut sim, 0, &[thief.announce(&cluster, Some(&highest))]);
    sim.run_until(SECOND * 10, |sim| pinned(sim, 1).is_some());

    let recovery = owner.recover(&cluster, &ca(RECOVERED).public(), None, 99);
    publish(&mut sim, 1, vec![thief.replace(&cluster, &owner), recovery]);
    assert_eq!(trusted(&sim.nodes[1].gossip), [RECOVERED]);
}

#[test]
fn authority_that_poses_as_a_replaced_recovery_key_still_revokes() {
    let mut sim = cluster(2, 12);
    sim.run_until(SECOND * 10, all_know_all);
    let body = AuthorityBody::Recovery { key: *ca(8).public().as_bytes(), authority: None };
    let announcement = ca(8).record(&cluster_id("prod"), 0, 1, &body).expect("it fits");
    forge_announcement(&mut sim, 0, &[statement(1, 1, Some(8), &[]), announcement]);
    sim.run_until(SECOND * 10, |sim| pinned(sim, 1).is_some());

    publish(&mut sim, 1, vec![revocation(1, 1, &[30])]);
    assert!(sim.nodes[1].gossip.revoked().contains(&key(30).host_id()));
}

#[test]
fn first_pin_waits_until_its_recovery_explains_the_trusted_key() {
    let mut sim = cluster(2, 13);
    sim.run_until(SECOND * 10, all_know_all);
    let recovery = recovery_key(1).recover(&cluster_id("prod"), &ca(RECOVERED).public(), None, 99);
    forge_announcement(&mut sim, 0, &[recovery]);
    sim.run_until(SECOND * 10, Sim::converged);
    assert_eq!(pinned(&sim, 1), None, "it would show the owner's key, and yet trust the thief's");

    publish(&mut sim, 1, vec![statement(1, 5, None, &[RECOVERED]), statement(RECOVERED, 2, Some(1), &[])]);
    sim.run_until(SECOND * 10, |sim| pinned(sim, 1).is_some());
    assert_eq!(trusted(&sim.nodes[1].gossip), [1]);
}

#[test]
fn former_member_with_port_zero_does_not_spoil_the_saved_decisions() {
    let mut sim = prepared(3, 14);
    let host = sim.id(2);
    let peer = sim.nodes[1].gossip.transport.peers.get_mut(&host).expect("a member");
    peer.endpoint = Some(SocketAddr::new(address(2).ip(), 0));
    publish(&mut sim, 1, vec![revocation(1, 1, &[2]), revocation(1, 2, &[30])]);

    restart(&mut sim, 1);
    assert!(sim.nodes[1].gossip.revoked().contains(&host));
    assert_eq!(plan(&sim, 1, &[], &[]).expect("no names are given").kept.len(), 1);
}

#[test]
fn damaged_decisions_are_refused() {
    let sim = prepared(2, 15);
    let before = &sim.nodes[1].gossip;
    let mut remembered = before.records_to_save();
    remembered.iter_mut().filter(|record| record.key.kind == RecordKind::DECISIONS).for_each(|it| it.body.truncate(9));

    let saved = MembershipConfig { trusted: before.trusted().to_vec(), remembered, ..MembershipConfig::default() };
    let error = bare(1, 50, sim.now, 9000).set_membership(saved, sim.now).expect_err("revocations would be lost");
    assert!(error.to_string().contains("retired keys and revocations"), "{error}");
}

#[test]
fn member_that_a_thief_removes_as_short_lived_is_kept() {
    let mut sim = prepared(3, 9);
    let labels = [(EPHEMERAL_LABEL.to_owned(), "60".to_owned())].into();
    let short_lived = certify(&ca(1), Certificate { serial: SerialNumber(900), labels, ..said(2) });
    let now = sim.now;
    sim.nodes[0].gossip.publish_reissued(&short_lived, now);
    sim.run_until(SECOND * 10, Sim::converged);

    let mut ranges = SerialRanges::default();
    ranges.insert(said(2).admitted, said(2).admitted);
    let removal = ca(1).record(&cluster_id("prod"), 192, 1, &AuthorityBody::Removed(ranges)).expect("it fits");
    publish(&mut sim, 1, vec![removal]);
    restart(&mut sim, 1);
    assert!(!is_member(&sim, 2, 1));
    let kept = plan(&sim, 1, &[], &[]).expect("no names are given").kept;
    assert_eq!(kept.iter().map(|member| member.certificate.certificate.labels.len()).collect::<Vec<_>>(), [0]);
}

#[test]
fn flood_of_admissions_and_changes_pushes_no_rightful_member_out_of_the_history() {
    let mut sim = prepared(3, 7);
    assert_eq!(sim.nodes[1].gossip.members_since(NOW - 1).map(drop), Err(Some(NOW)));
    for change in 0..40 {
        set_time(&mut sim, THEFT + change);
        let labels = [("change".to_owned(), change.to_string())].into();
        let certificate = certify(&ca(1), Certificate { serial: SerialNumber(100 + change), labels, ..said(2) });
        let now = sim.now;
        sim.nodes[2].gossip.set_certificate(certificate, now).expect("its own");
        sim.run_until(SECOND * 10, Sim::converged);
    }
    publish(&mut sim, 1, vec![revocation(1, 1, &[2])]);

    let now = sim.now;
    for batch in 0..20 {
        let hosts: Vec<usize> = (100 + batch * 60..160 + batch * 60).collect();
        let introduction = |host: &usize| MemberIntroduction {
            certificate: certify(&ca(1), Certificate { identity: *key(*host).public().as_bytes(), ..said(9) }),
            endpoints: Vec::new(),
        };
        sim.nodes[1].gossip.introduce_all(hosts.iter().map(introduction).collect(), now);
        publish(&mut sim, 1, vec![revocation(1, 2 + batch as u64, &hosts)]);
    }

    restart(&mut sim, 1);
    let plan = plan(&sim, 1, &[], &[]).expect("no names are given");
    assert_eq!(
        plan.kept.iter().map(|member| &member.certificate.certificate.serial).collect::<Vec<_>>(),
        [&said(2).serial]
    );
    assert!(plan.left_out.len() <= 1025, "{}", plan.left_out.len());
}
