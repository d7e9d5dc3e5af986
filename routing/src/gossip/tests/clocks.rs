//! Wrong clocks, and hosts that return after their certificates have expired.

use overlay_wire::membership::{Certificate, SerialNumber};

use super::certified::{DAY, NOW, SECOND, all_know_all, ca, certify, cluster, issuer, said, set_time};
use super::sim::{Sim, key};
use crate::gossip::{CertificateStatus, GossipEvent};
use crate::membership::Issuer;

/// Runs for some seconds, in which the hosts tell these times, and the issuer renews whoever asks.
fn run(sim: &mut Sim, issuer: &mut Issuer, clocks: &[u64], seconds: u64) {
    for second in 0..seconds {
        for (index, unix) in clocks.iter().map(|unix| unix + second).enumerate() {
            let now = sim.now;
            let node = &mut sim.nodes[index];
            node.gossip.set_unix_time(unix, now);

            for (_, event) in std::mem::take(&mut node.events) {
                match event {
                    GossipEvent::ClockAsked { host, nonce } => node.gossip.answer_clock(host, nonce, unix * 1000),
                    GossipEvent::CertificateRequested { host, nonce, held } => {
                        let pending = issuer.renew(&held, unix).expect("known");
                        node.gossip.answer_certificate_request(
                            host,
                            nonce,
                            issuer.commit(pending).expect("fresh"),
                            now,
                        );
                    }
                    _ => {}
                }
            }
        }
        sim.run_for(SECOND);
    }
}

fn started() -> (Sim, Issuer) {
    let mut sim = cluster(3, 104);
    sim.run_until(SECOND * 10, all_know_all);
    let issuer = issuer(&sim);
    (sim, issuer)
}

fn valid_at(sim: &Sim, unix: u64) -> Vec<bool> {
    sim.nodes.iter().map(|node| node.gossip.certificate().expect("certified").certificate.is_valid_at(unix)).collect()
}

#[test]
fn hosts_that_return_after_two_months_are_renewed_by_an_issuer_that_never_doubts() {
    let (mut sim, mut issuer) = started();
    (1..3).for_each(|away| sim.nodes[away].alive = false);
    sim.run_for(SECOND * 60);

    let late = NOW + 54 * DAY;
    let renewed =
        Certificate { serial: SerialNumber(700), not_before: late - 12 * DAY, not_after: late + 18 * DAY, ..said(0) };
    let now = sim.now;
    sim.nodes[0].gossip.set_certificate(certify(&ca(1), renewed), now).expect("its own");
    set_time(&mut sim, late);

    (1..3).for_each(|back| sim.nodes[back].alive = true);
    for second in 0..60 {
        run(&mut sim, &mut issuer, &[late + second; 3], 1);
        assert!(!sim.nodes[0].gossip.is_clock_suspect());
    }
    assert_eq!(valid_at(&sim, late + 60), [true; 3]);
}

#[test]
fn cluster_that_was_off_renews_itself_only_if_its_clocks_agree() {
    let late = NOW + 40 * DAY;
    for (clocks, is_renewed) in [([late; 3], true), ([late, NOW, NOW], false), ([0; 3], false)] {
        let (mut sim, mut issuer) = started();
        let before = sim.nodes[0].gossip.certificate().cloned();
        run(&mut sim, &mut issuer, &clocks, 60);

        assert_eq!(sim.nodes[0].gossip.certificate() != before.as_ref(), is_renewed, "{clocks:?}");
        assert!(!is_renewed || valid_at(&sim, late + 60) == [true; 3]);
    }
}

#[test]
fn host_in_1970_knows_the_time_only_from_members_whose_clocks_are_possible() {
    let (mut sim, mut issuer) = started();
    run(&mut sim, &mut issuer, &[0; 3], 10);
    assert_eq!(sim.nodes[2].gossip.time_for_expiry(10, sim.now), None);

    run(&mut sim, &mut issuer, &[NOW + DAY, 0, 0], 10);
    let time = sim.nodes[2].gossip.time_for_expiry(20, sim.now).expect("a member has told it");
    assert!(time.abs_diff(NOW + DAY) < 20, "{time}");
}

#[test]
fn time_does_not_go_back_unless_the_members_confirm_the_clock() {
    let (mut sim, mut issuer) = started();
    run(&mut sim, &mut issuer, &[NOW + 2 * DAY; 3], 1);
    run(&mut sim, &mut issuer, &[NOW + 2 * DAY, NOW + 2 * DAY, NOW], 10);
    assert!(sim.nodes[2].gossip.time_for_expiry(NOW, sim.now) >= Some(NOW + 2 * DAY));

    run(&mut sim, &mut issuer, &[NOW; 3], 10);
    assert!(sim.nodes[2].gossip.time_floor() < NOW + 60);
}

#[test]
fn expired_member_does_not_regain_its_rights_on_a_host_in_1970() {
    let (mut sim, _) = started();
    let now = sim.now;
    let short = Certificate { serial: SerialNumber(700), not_before: NOW - 200, not_after: NOW + DAY, ..said(1) };
    sim.nodes[1].gossip.set_certificate(certify(&ca(1), short), now).expect("its own");
    sim.run_for(SECOND * 5);

    for unix in [NOW + 2 * DAY, 0] {
        let now = sim.now;
        sim.nodes[2].gossip.set_unix_time(unix, now);
        assert_eq!(sim.nodes[2].gossip.member(key(1).host_id()).expect("known").standing, CertificateStatus::Expired);
    }
}
