//! Members and their issuers: grants, wrong clocks, shares, and the wait after a start.

use overlay_wire::membership::{
    Certificate, GrantAction, MemberRights, RegrantRequest, SerialNumber, SignedCertificate,
};

use super::certified::{
    DAY, NOW, SECOND, all_know_all, announce, bare, ca, certify, cluster, issuer, membership, owner, said, set_time,
};
use super::sim::{Sim, address, grant, prefix};
use crate::gossip::{CertificateStatus, GossipEvent, MembershipConfig};
use crate::membership::{GrantRefusal, Issuer, TakenRanges, grants_after};
use crate::ownership::PrefixOwner;

const LAN: &str = "192.168.7.0/24";

fn running_cluster(count: usize, seed: u64) -> Sim {
    let mut sim = cluster(count, seed);
    sim.run_until(SECOND * 10, all_know_all);
    sim
}

/// Node 0 changes the grants of node 1.
fn regrant(sim: &mut Sim, issuer: &mut Issuer, network: &str, action: GrantAction) -> SignedCertificate {
    issuer.hear(sim.nodes[0].gossip.heard());
    let grantee = sim.nodes[0].gossip.member(sim.id(1)).expect("a member");
    let pending = issuer.regrant(grantee.authority.certificate().expect("certified"), prefix(network), action, NOW);
    let signed = issuer.commit(pending.expect("free")).expect("fresh");
    sim.nodes[0].gossip.publish_reissued(&signed, sim.now);
    signed
}

fn count(sim: &Sim, is_meant: impl Fn(&GossipEvent) -> bool) -> usize {
    sim.nodes[0].events.iter().filter(|(_, event)| is_meant(event)).count()
}

/// Node 1 asks for a renewal, and node 0 answers with a certificate that begins at this time.
fn renew(sim: &mut Sim, serial: u64, not_before: u64) {
    sim.nodes[0].events.clear();
    sim.nodes[1].gossip.renew_certificate(sim.now);
    sim.run_for(SECOND);
    for (_, event) in std::mem::take(&mut sim.nodes[0].events) {
        let GossipEvent::CertificateRequested { host, nonce, .. } = event else { continue };
        let renewed =
            Certificate { serial: SerialNumber(serial), not_before, not_after: not_before + 31 * DAY, ..said(1) };
        sim.nodes[0].gossip.answer_certificate_request(host, nonce, certify(&ca(1), renewed), sim.now);
    }
    sim.run_for(SECOND * 2);
}

/// The serial and status of node 1, as node 2 sees them.
fn seen(sim: &Sim) -> (SerialNumber, CertificateStatus) {
    let view = sim.nodes[2].gossip.member(sim.id(1)).expect("a member");
    (view.authority.certificate().expect("certified").certificate.serial, view.standing)
}

#[test]
fn ended_grant_stays_ended_whatever_its_holder_publishes() {
    let mut sim = running_cluster(4, 301);
    let (mut issuer, grantee) = (issuer(&sim), Some(PrefixOwner::Member(sim.id(1))));
    let all_say = |sim: &Sim, expected| [0, 2, 3].iter().all(|at| owner(sim, *at, "192.168.7.9") == expected);
    announce(&mut sim, 1, &[LAN]);
    sim.run_for(SECOND * 3);
    assert!(all_say(&sim, None));
    let granted = regrant(&mut sim, &mut issuer, LAN, GrantAction::Give);
    sim.run_until(SECOND * 3, |sim| all_say(sim, grantee) && sim.nodes[1].gossip.certificate() == Some(&granted));
    sim.nodes[1].alive = false;
    regrant(&mut sim, &mut issuer, LAN, GrantAction::End);
    sim.run_until(SECOND * 3, |sim| all_say(sim, None));
    sim.nodes[1].alive = true;
    sim.run_until(SECOND * 20, all_know_all);
    sim.nodes[1].gossip.set_certificate(granted, sim.now).expect("its own");
    // A host that joins later hears the grantee's version first.
    let mut late = bare(4, 9, sim.now, 1000);
    late.set_membership(membership(4, certify(&ca(1), said(4)), &[1]), sim.now).expect("valid");
    sim.push(late, address(4));
    sim.run_until(SECOND * 20, all_know_all);
    assert!(all_say(&sim, None) && owner(&sim, 4, "192.168.7.9").is_none());
}

#[test]
fn grant_is_refused_where_it_would_take_something_from_others() {
    let other = Certificate { grants: vec![grant(LAN)], ..said(2) };
    let taken = TakenRanges { overlay: vec![prefix("10.42.0.0/16"), prefix("fd42::/48")], certificates: vec![&other] };
    let give = |held: &Certificate, text: &str| grants_after(held, prefix(text), GrantAction::Give, &taken);
    let end = |held: &Certificate, text: &str| grants_after(held, prefix(text), GrantAction::End, &taken);
    let mut held = said(1);
    for text in ["0.0.0.0/0", "128.0.0.0/1", "::/0", "2000::/3"] {
        assert_eq!(give(&held, text), Err(GrantRefusal::DefaultRoute));
    }
    for text in ["10.42.9.0/24", "10.0.0.0/8", "fd42:0:0:9::/64"] {
        assert!(matches!(give(&held, text), Err(GrantRefusal::Overlay(_))), "{text}");
    }
    assert_eq!(give(&held, "169.254.0.0/24"), Err(GrantRefusal::Reserved));
    assert_eq!(give(&held, "192.168.0.0/16"), Err(GrantRefusal::Held { prefix: prefix(LAN), member: "h3".into() }));
    assert!(matches!(end(&held, "10.42.2.0/24"), Err(GrantRefusal::Overlay(_))), "its own subnet");
    assert_eq!(end(&other, "192.168.7.0/25"), Err(GrantRefusal::Partly(prefix(LAN))));
    for n in 0..6 {
        held.grants = give(&held, &format!("10.9.{n}.0/24")).expect("room");
    }
    assert_eq!(give(&held, "10.9.6.0/24"), Err(GrantRefusal::Full));
    assert_eq!(give(&held, "10.9.0.0/16").map(|grants| grants.len()), Ok(3));
}

#[test]
fn only_members_that_may_write_policy_reach_the_issuer_with_a_grant() {
    let mut sim = running_cluster(3, 302);
    let request =
        RegrantRequest { member: sim.id(1), serial: said(1).serial, prefix: prefix(LAN), action: GrantAction::Give };
    assert!(!sim.nodes[1].gossip.request_regrant(request, 0), "an issuer without a record cannot grant");
    let (version, body) = issuer(&sim).said();
    sim.nodes[0].gossip.publish_issuer(version, &body, sim.now);
    sim.nodes[1].gossip.publish_issuer(version, &body, sim.now);
    let entitled = Certificate { serial: SerialNumber(90), rights: MemberRights::POLICY, ..said(2) };
    sim.nodes[2].gossip.set_certificate(certify(&ca(1), entitled), sim.now).expect("its own");
    sim.run_for(SECOND * 3);
    assert_eq!(sim.nodes[0].gossip.heard().issuers, [], "a plain member cannot claim a part of the pool");
    for (requester, expected) in [(1, 0), (2, 1)] {
        assert!(sim.nodes[requester].gossip.request_regrant(request, 0));
        sim.run_for(SECOND);
        assert_eq!(count(&sim, |event| matches!(event, GossipEvent::RegrantRequested { .. })), expected);
    }
}

#[test]
fn members_inside_an_announced_network_are_still_found() {
    let mut sim = running_cluster(3, 303);
    let (mut issuer, underlay) = (issuer(&sim), overlay_wire::Prefix::truncating(address(0).ip(), 24).expect("fits"));
    announce(&mut sim, 1, &[&underlay.to_string()]);
    regrant(&mut sim, &mut issuer, &underlay.to_string(), GrantAction::Give);
    sim.run_until(SECOND * 3, |sim| sim.nodes[2].gossip.rib().owner(address(0).ip()).is_some());
    sim.run_for(SECOND);
    let published = sim.nodes[2].gossip.transport.peers.get(&sim.id(0)).map(|peer| peer.published.clone());
    assert_eq!(published, Some(vec![address(0)]));
}

#[test]
fn certificate_from_a_clock_that_is_ahead_waits_until_it_begins() {
    let mut sim = running_cluster(3, 304);
    renew(&mut sim, 100, NOW + 5 * DAY);
    assert_eq!(seen(&sim), (said(1).serial, CertificateStatus::Full));
    set_time(&mut sim, NOW + 5 * DAY);
    sim.run_until(SECOND * 5, |sim| seen(sim) == (SerialNumber(100), CertificateStatus::Full));
}

#[test]
fn certificate_that_has_not_begun_gives_way_to_one_that_ends_earlier() {
    let mut sim = running_cluster(3, 305);
    let early =
        Certificate { serial: SerialNumber(100), not_before: NOW + 5 * DAY, not_after: NOW + 35 * DAY, ..said(1) };
    sim.nodes[1].gossip.set_certificate(certify(&ca(1), early), sim.now).expect("its own");
    sim.run_for(SECOND * 3);
    assert_eq!(seen(&sim), (SerialNumber(100), CertificateStatus::NotYet));
    assert_ne!(count(&sim, |event| matches!(event, GossipEvent::CertificateRequested { .. })), 0, "it asks by itself");
    renew(&mut sim, 101, NOW);
    assert_eq!(seen(&sim), (SerialNumber(101), CertificateStatus::Full));
}

#[test]
fn member_that_asks_for_certificates_all_the_time_gets_few() {
    let mut sim = running_cluster(3, 306);
    let requests = |sim: &Sim| count(sim, |event| matches!(event, GossipEvent::CertificateRequested { .. }));
    for _ in 0..100 {
        sim.nodes[1].gossip.renew_certificate(sim.now);
        sim.run_for(SECOND);
    }
    assert_eq!(requests(&sim), 11);
    sim.nodes[2].gossip.renew_certificate(sim.now);
    sim.run_for(SECOND);
    assert_eq!(requests(&sim), 12, "another member has its own share");
}

#[test]
fn issuer_restored_to_before_any_member_hears_them_before_it_acts() {
    let snapshot = cluster(1, 307).nodes[0].gossip.records_to_save();
    let mut sim = running_cluster(3, 307);
    let body = issuer(&sim).said().1;
    sim.nodes[0].gossip.publish_issuer(7, &body, sim.now);
    sim.run_for(SECOND * 3);
    let mut restored = bare(0, 50, sim.now, 2000);
    let entered = MembershipConfig { remembered: snapshot, ..membership(0, certify(&ca(1), said(0)), &[]) };
    restored.set_membership(entered, sim.now).expect("valid");
    sim.nodes[0].gossip = restored;
    sim.run_until(SECOND * 15, |sim| sim.nodes[0].gossip.has_caught_up());
    let heard = sim.nodes[0].gossip.heard();
    assert_eq!((heard.certificates.len(), heard.own), (3, Some((7, body))));
}

#[test]
fn member_that_has_not_adopted_its_reissued_certificate_still_needs_the_old_key() {
    let mut sim = running_cluster(2, 308);
    let mut issuer = issuer(&sim);
    let pending = issuer.begin_rotation(&ca(2), &[]).expect("none under way");
    sim.nodes[0].gossip.publish_authority(issuer.commit(pending).expect("fresh"), sim.now);
    let signed = regrant(&mut sim, &mut issuer, LAN, GrantAction::Give);
    for needs_old_key in [true, false] {
        issuer.hear(sim.nodes[0].gossip.heard());
        let names = issuer.not_renewed([(sim.id(1), &signed.certificate)], &Default::default());
        assert_eq!(names.contains(&"h2"), needs_old_key);
        sim.run_for(SECOND * 3);
    }
}

#[test]
fn reissued_certificate_counts_once_it_begins_and_only_from_an_issuer() {
    let mut sim = running_cluster(3, 309);
    let dated =
        |serial, not_before| certify(&ca(1), Certificate { serial: SerialNumber(serial), not_before, ..said(1) });
    sim.nodes[2].gossip.publish_reissued(&dated(100, NOW), sim.now);
    sim.nodes[0].gossip.publish_reissued(&dated(101, NOW + 600), sim.now);
    sim.run_for(SECOND * 3);
    assert_eq!(sim.nodes[1].gossip.certificate().map(|held| held.certificate.serial), Some(said(1).serial));
    set_time(&mut sim, NOW + 600);
    assert_eq!(seen(&sim), (SerialNumber(101), CertificateStatus::Full));
}
