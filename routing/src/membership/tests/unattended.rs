//! Tokens that machines redeem with nobody watching.

use overlay_wire::membership::EPHEMERAL_LABEL;

use super::*;

const DAY: u64 = 24 * 3600;

fn for_runners(uses: u32, ttl_secs: u64) -> TokenRequest {
    TokenRequest { ttl_secs, labels: [(EPHEMERAL_LABEL.to_owned(), "600".to_owned())].into(), ..request(uses) }
}

fn join(bench: &mut Bench, token: &Token, n: u8, name: &str) -> Result<SignedCertificate, JoinRefusal> {
    let (mut joiner, datagram) = joiner(token, n, name);
    let decision = bench.ask(&datagram, NOW);
    refusal(&decision).map_or(Ok(()), Err)?;
    Ok(admitted(&mut joiner, &bench.commit_join(decision)))
}

fn subnet(signed: &SignedCertificate) -> Prefix {
    signed.certificate.grants[0].prefix()
}

#[test]
fn reserved_subnet_goes_only_to_its_host() {
    let mut bench = Bench::new(&["10.42.0.0/22"]);
    let reserved = prefix("10.42.1.0/24");
    bench.issuer.set_reservations(SubnetReservations(vec![(reserved, "h2".to_owned())]));

    let runners = bench.invite(for_runners(10, DAY), 1);
    let impostor = join(&mut bench, &runners, 1, "h2").unwrap();
    assert_eq!(impostor.certificate.name, distinct_name("h2", key(1).host_id()));
    assert_ne!(subnet(&impostor), reserved);

    let asking = TokenRequest { subnets: vec![reserved], ..request(1) };
    let named = TokenRequest { name: Some("h3".to_owned()), ..asking.clone() };
    let refused = bench.issuer.invite(named, &bench.identity.public(), &endpoints(), &[9; 24], NOW).err();
    assert_eq!(refused, Some(IssuerError::Reserved { subnet: reserved, host: "h2".to_owned() }));

    let token = bench.invite(asking, 2);
    assert_ne!(subnet(&join(&mut bench, &runners, 2, "b").unwrap()), reserved);
    assert_eq!(join(&mut bench, &runners, 3, "c"), Err(JoinRefusal::NoSubnet));
    assert_eq!(join(&mut bench, &token, 4, "h3"), Err(JoinRefusal::NoSubnet));
    assert_eq!(subnet(&join(&mut bench, &token, 5, "h2").unwrap()), reserved);
}

#[test]
fn only_short_lived_hosts_with_one_name_are_told_apart() {
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let runners = bench.invite(for_runners(10, DAY), 1);
    let longest = "r".repeat(63);
    let names: BTreeSet<_> =
        (1..4).map(|n| join(&mut bench, &runners, n, &longest).unwrap().certificate.name).collect();
    assert!(names.len() == 3 && names.contains(&longest), "{names:?}");

    let lasting = bench.invite(request(1), 2);
    assert_eq!(join(&mut bench, &lasting, 9, &longest), Err(JoinRefusal::NameTaken));
}

#[test]
fn expired_token_stays_expired_when_the_clock_goes_back() {
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let token = bench.invite(for_runners(10, DAY), 1);
    bench.issuer.set_time_floor(NOW + 2 * DAY);
    assert_eq!(join(&mut bench, &token, 1, "a"), Err(JoinRefusal::Expired));
}

#[test]
fn every_end_of_a_token_in_use_is_foreseen() {
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let ends = |bench: &Bench, days: u64| -> Vec<TokenEnd> {
        bench.issuer.tokens_in_use().iter().filter_map(|token| token.end(NOW + days * DAY)).collect()
    };

    let token = bench.invite(for_runners(10, 365 * DAY), 1);
    assert_eq!(ends(&bench, 364), []);
    join(&mut bench, &token, 1, "a").unwrap();
    let by_day = [334, 335, 365, 373].map(|days| ends(&bench, days));
    assert_eq!(by_day, [vec![], vec![TokenEnd::Expiring], vec![TokenEnd::Expired], vec![]]);

    (2..10).for_each(|n| _ = join(&mut bench, &token, n, "a").unwrap());
    assert_eq!(ends(&bench, 0), [TokenEnd::FewUses(1)]);

    let pending = bench.issuer.begin_rotation(&CaKey::from_bytes(&[0xcb; 32]), &[]).unwrap();
    bench.issuer.commit(pending).unwrap();
    assert_eq!(ends(&bench, 0), [TokenEnd::Rotating]);
    let pending = bench.issuer.finish_rotation(&[]).unwrap();
    bench.issuer.commit(pending).unwrap();
    assert_eq!(ends(&bench, 0), [TokenEnd::Retired]);
    assert!(bench.issuer.tokens()[0].is_revoked);

    let pending = bench.issuer.revoke_token(token.id).unwrap();
    bench.issuer.commit(pending).unwrap();
    assert_eq!(ends(&bench, 0), []);
}
