//! Issuers that follow the first: a promoted member, and the first host of a rebuilt cluster.

use super::*;

#[test]
fn rebuilt_cluster_reaches_its_old_size_and_takes_old_subnets_last() {
    let mut old = Bench::new(&["10.42.0.0/20"]);
    old.issuer.commit(old.issuer.revoke(key(99).host_id()).unwrap()).unwrap();
    let file = old.issuer.commit(old.issuer.export(b"passphrase", CHEAP, &[1; 40]).unwrap()).unwrap();

    let backup = Issuer::import(&file, b"passphrase").unwrap();
    let mut issuer = backup.rebuilt(NOW);
    assert_eq!(issuer.ca(), old.issuer.ca());
    assert_eq!(issuer.revoked(), [key(99).host_id()]);

    let mut subnets = backup.spare_subnets();
    for number in 1..=16 {
        let request = TokenRequest { subnets: std::mem::take(&mut subnets), ..request(1) };
        let pending = issuer.admit(&key(number).public(), &format!("h{number}"), &request, NOW).unwrap();
        let certificate = issuer.commit(pending).unwrap().certificate;

        assert!(certificate.serial > old.certificate.certificate.serial);
        assert_eq!(prefix("10.42.0.0/21").covers(&certificate.grants[0].prefix()), number > 8);
    }
}

#[test]
fn blocks_of_a_demoted_issuer_return_without_subnets_in_use() {
    let mut first = Bench::new(&["10.42.0.0/16"]).issuer;
    let second = Issuer::restore(&first.commit(first.split().unwrap()).unwrap()).unwrap();
    assert_eq!(first.remaining_capacity() + second.remaining_capacity(), 255);
    assert_eq!(first.exports(), 0, "a second issuer is not a backup");

    let mut blocks: Vec<Prefix> = second.slice().free().collect();
    blocks.extend([prefix("10.42.0.0/24"), prefix("10.43.0.0/16")]);
    first.commit(first.reclaim(&blocks)).unwrap();
    assert_eq!(first.remaining_capacity(), 255);
}

#[test]
fn renewal_of_an_old_certificate_brings_no_right_back() {
    let Bench { mut issuer, certificate, .. } = Bench::new(&["10.42.0.0/16"]);
    issuer.commit(issuer.renew_without(&certificate, MemberRights::POLICY, NOW).unwrap()).unwrap();

    let renewed = issuer.commit(issuer.renew(&certificate, NOW).unwrap()).unwrap();
    assert_eq!(renewed.certificate.rights, MemberRights::ISSUER);
}
