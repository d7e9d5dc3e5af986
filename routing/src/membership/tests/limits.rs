//! The issuer at the limits that the manual states, and one past them.

use super::*;

fn host(number: u32) -> HostId {
    HostId(u128::from(number).to_be_bytes())
}

#[test]
fn cluster_of_1024_members_admits_nobody() {
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let (_, datagram) = joiner(&bench.invite(request(1), 1), 1, "late");
    bench.names.extend((1..1023).map(|number| (format!("h{number}"), host(number))));
    assert_eq!(bench.names.len(), 1023);
    assert!(matches!(bench.ask(&datagram, NOW), JoinDecision::Admit { .. }));
    bench.names.insert("last".to_owned(), host(1023));
    assert_eq!(refusal(&bench.ask(&datagram, NOW)), Some(JoinRefusal::Full));
}

#[test]
fn revocation_after_the_ten_thousandth_is_refused() {
    let mut state = state::LedgerState::decode(&Bench::new(&["10.42.0.0/16"]).issuer.state_bytes()).expect("whole");
    state.revoked = (1..10_000).map(host).collect();
    let mut issuer = Issuer::restore(&state.encode()).expect("whole");
    let pending = issuer.revoke(host(10_000)).expect("room");
    issuer.commit(pending).expect("fresh");
    assert_eq!(issuer.revoked().len(), 10_000);
    assert_eq!(issuer.revoke(host(10_001)).map(drop), Err(IssuerError::Full("revoked hosts")));
}

#[test]
fn pool_of_five_ranges_is_refused() {
    let ranges = ["10.42.0.0/16", "10.44.0.0/16", "10.46.0.0/16", "fd42::/48", "fd44::/48"];
    let is_founded = |count: usize| Issuer::found(CaKey::from_bytes(&[1; 32]), config(&ranges[..count])).is_ok();
    assert_eq!([4, 5].map(is_founded), [true, false]);
}
