//! Ledgers that know less than the members because they were rolled back or imported twice.

use overlay_wire::gossip::{GrantKind, RecordKind};
use overlay_wire::membership::authority::KEYS_SHARD;
use overlay_wire::membership::{IssuerBody, REVOKED_PER_RECORD};

use super::*;

/// The cluster as its members remember it.
#[derive(Default)]
struct Members {
    certificates: Vec<(HostId, SignedCertificate)>,
    authority: Vec<Record>,
    issuers: BTreeMap<HostId, (u64, IssuerBody)>,
}

impl Members {
    fn take(&mut self, signed: &SignedCertificate) {
        let host = ca::subject(&signed.certificate).expect("a key");
        self.certificates.retain(|(known, _)| *known != host);
        self.certificates.push((host, signed.clone()));
    }

    /// As gossip does: the higher version stays.
    fn publish(&mut self, records: Vec<Record>) {
        for record in records {
            let held = self.authority.iter().position(|held| held.key == record.key);
            match held {
                Some(at) if self.authority[at].version < record.version => self.authority[at] = record,
                Some(_) => {}
                None => self.authority.push(record),
            }
        }
    }

    fn know(&mut self, host: HostId, issuer: &Issuer) {
        let said = issuer.said();
        let known = self.issuers.entry(host).or_insert_with(|| said.clone());
        if said.0 > known.0 {
            *known = said;
        }
    }

    fn tell(&self, host: HostId, issuer: &mut Issuer) {
        let others = self.issuers.iter().filter(|(other, _)| **other != host);
        issuer.hear(ClusterState {
            host: Some(host),
            certificates: self.certificates.clone(),
            outdated: Vec::new(),
            authority: self.authority.clone(),
            own: self.issuers.get(&host).cloned(),
            issuers: others.map(|(host, (_, body))| (*host, body.clone())).collect(),
        });
    }

    fn revoked(&self) -> BTreeSet<HostId> {
        let bodies = self.authority.iter().map(|record| AuthorityBody::decode(&record.body).expect("a body of ours"));
        let lists = bodies.filter_map(|body| if let AuthorityBody::Revoked(hosts) = body { Some(hosts) } else { None });
        lists.flatten().collect()
    }
}

fn admit(issuer: &mut Issuer, n: u8) -> SignedCertificate {
    let pending = issuer.admit(&key(n).public(), &format!("h{n}"), &request(1), NOW).expect("room");
    issuer.commit(pending).expect("fresh")
}

fn subnet(signed: &SignedCertificate) -> Prefix {
    let mut explicit = signed.certificate.grants.iter().filter(|grant| grant.kind() == GrantKind::Explicit);
    explicit.next().expect("a subnet").prefix()
}

fn revoke(issuer: &mut Issuer, members: &mut Members, host: HostId) {
    let pending = issuer.revoke(host).expect("room");
    members.publish(issuer.commit(pending).expect("fresh"));
}

#[test]
fn restored_issuer_gives_nothing_again_and_takes_no_token_of_before() {
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let (first, mut members) = (key(200).host_id(), Members::default());
    members.take(&bench.certificate);
    let token = bench.invite(request(1), 1);
    let snapshot = bench.issuer.state_bytes();
    let (mut spender, datagram) = joiner(&token, 1, "h1");
    let decision = bench.ask(&datagram, NOW);
    let answer = bench.commit_join(decision);
    let held = admitted(&mut spender, &answer);
    members.take(&held);
    members.know(first, &bench.issuer);

    bench.issuer = Issuer::restore(&snapshot).expect("whole");
    let (_, second) = joiner(&token, 2, "h2");
    assert!(matches!(bench.ask(&second, NOW), JoinDecision::Admit { .. }), "the control: nothing was heard");
    let again = bench.issuer.admit(&key(3).public(), "h3", &request(1), NOW).expect("room");
    let mut unheard = Issuer::restore(&snapshot).expect("whole");
    assert_eq!(subnet(&unheard.commit(again).expect("fresh")), subnet(&held), "the control: nothing was heard");

    members.tell(first, &mut bench.issuer);
    let pending = bench.issuer.catch_up().expect("the ledger is behind");
    assert_eq!(bench.issuer.commit(pending), Ok(LedgerFindings { is_behind: true, withdrawn: 1 }));
    assert!(bench.issuer.catch_up().is_none(), "once is enough");
    assert_eq!(refusal(&bench.ask(&second, NOW)), Some(JoinRefusal::Revoked));
    let next = admit(&mut bench.issuer, 3);
    assert_ne!(subnet(&next), subnet(&held));
    assert!(next.certificate.serial > held.certificate.serial);
    let (_, taken) = joiner(&bench.invite(request(1), 2), 4, "h1");
    assert_eq!(refusal(&bench.ask(&taken, NOW)), Some(JoinRefusal::NameTaken));
    // It owns its earlier admissions again: once such a host is forgotten, its subnet eventually becomes free.
    let pending = bench.issuer.forget(key(1).host_id(), NOW).expect("room");
    assert_eq!(bench.issuer.commit(pending).expect("fresh").freed.len(), 1);
}

/// In the previous release, members do not keep the ledger's version and issuers do not publish it.
#[test]
fn unknown_serial_proves_a_restore_unless_another_issuer_has_the_slot() {
    for (rights, withdrawn) in [(MemberRights::NONE, 1), (MemberRights::ISSUER, 0)] {
        let mut bench = Bench::new(&["10.42.0.0/16"]);
        let (first, mut members) = (key(200).host_id(), Members::default());
        bench.invite(request(1), 1);
        members.know(first, &bench.issuer);
        let mut other = Issuer::restore(&bench.issuer.state_bytes()).expect("whole");
        let pending = other.admit(&key(1).public(), "h1", &TokenRequest { rights, ..request(1) }, NOW).expect("room");
        members.take(&other.commit(pending).expect("fresh"));
        members.tell(first, &mut bench.issuer);
        let pending = bench.issuer.catch_up().expect("a certificate is unknown");
        assert_eq!(bench.issuer.commit(pending).expect("fresh").withdrawn, withdrawn);
    }
}

/// The only trace that a withdrawn token leaves among the members is the ledger's version.
#[test]
fn token_withdrawn_after_the_snapshot_stays_withdrawn() {
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let (first, mut members) = (key(200).host_id(), Members::default());
    let token = bench.invite(request(1), 1);
    let snapshot = bench.issuer.state_bytes();
    members.know(first, &bench.issuer);
    members.tell(first, &mut bench.issuer);
    assert!(bench.issuer.catch_up().is_none(), "the control: nothing was put back");
    let pending = bench.issuer.revoke_token(token.id).expect("known");
    bench.issuer.commit(pending).expect("fresh");
    members.know(first, &bench.issuer);
    bench.issuer = Issuer::restore(&snapshot).expect("whole");
    members.tell(first, &mut bench.issuer);
    let pending = bench.issuer.catch_up().expect("the ledger is behind");
    bench.issuer.commit(pending).expect("fresh");
    let (_, datagram) = joiner(&token, 1, "h1");
    assert_eq!(refusal(&bench.ask(&datagram, NOW)), Some(JoinRefusal::Revoked));
    members.know(first, &bench.issuer);
    members.tell(first, &mut bench.issuer);
    assert!(bench.issuer.catch_up().is_none(), "it goes on above what members know");
}

#[test]
fn revocation_by_a_restored_issuer_is_added_to_those_of_before() {
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let (first, mut members) = (key(200).host_id(), Members::default());
    let snapshot = bench.issuer.state_bytes();
    let [a, b, c, d] = [1, 2, 3, 4].map(|n| key(n).host_id());
    revoke(&mut bench.issuer, &mut members, a);
    revoke(&mut bench.issuer, &mut members, b);
    bench.issuer = Issuer::restore(&snapshot).expect("whole");
    // Before it hears from the members, which drop this one.
    revoke(&mut bench.issuer, &mut members, c);
    assert_eq!(members.revoked(), BTreeSet::from([a, b]));
    members.tell(first, &mut bench.issuer);
    members.publish(bench.issuer.authority_records().expect("they fit"));
    let pending = bench.issuer.catch_up().expect("two are unknown");
    bench.issuer.commit(pending).expect("fresh");
    members.tell(first, &mut bench.issuer);
    members.publish(bench.issuer.authority_records().expect("they fit"));
    assert_eq!(members.revoked(), BTreeSet::from([a, b, c]));
    revoke(&mut bench.issuer, &mut members, d);
    assert_eq!(members.revoked(), BTreeSet::from([a, b, c, d]));
    members.tell(first, &mut bench.issuer);
    assert_eq!(bench.issuer.authority_records(), Ok(Vec::new()), "members hold all of it");
}

#[test]
fn two_issuers_of_one_export_share_its_part_and_their_revocations() {
    let mut bench = Bench::new(&["10.42.0.0/20"]);
    let pending = bench.issuer.export(b"passphrase", CHEAP, &[9; 40]).expect("room");
    let file = bench.issuer.commit(pending).expect("fresh");
    let mut twins = [10, 11].map(|n| (key(n).host_id(), Issuer::import(&file, b"passphrase").expect("right")));
    let (mut members, capacity) = (Members::default(), twins[0].1.remaining_capacity());
    let unheard = twins.each_ref().map(|(_, issuer)| {
        let pending = issuer.admit(&key(1).public(), "h1", &request(1), NOW).expect("room");
        Issuer::restore(&issuer.state_bytes()).expect("whole").commit(pending).expect("fresh")
    });
    assert_eq!(subnet(&unheard[0]), subnet(&unheard[1]), "the control: neither knows of the other");
    let mut given = BTreeSet::new();
    for round in 0..8u8 {
        for (host, issuer) in &twins {
            members.know(*host, issuer);
        }
        // Both at once: neither knows what the other is allocating.
        let at_once = twins.each_mut().map(|(host, issuer)| {
            members.tell(*host, issuer);
            let n = 20 + 2 * round + u8::from(*host == key(11).host_id());
            let pending = issuer.admit(&key(n).public(), &format!("h{n}"), &request(1), NOW);
            pending.ok().map(|pending| issuer.commit(pending).expect("fresh"))
        });
        for signed in at_once.iter().flatten() {
            assert!(given.insert(subnet(signed)), "{} was given twice", subnet(signed));
            members.take(signed);
        }
    }
    assert_eq!(given.len() as u64, capacity, "together they give all of it");
    assert!(twins[0].1.twin() == Some(twins[1].0) && twins[1].1.twin() == Some(twins[0].0));
    let gone = [1, 2].map(|n| key(n).host_id());
    for ((_, issuer), host) in twins.iter_mut().zip(gone) {
        revoke(issuer, &mut members, host);
    }
    for (host, issuer) in &mut twins {
        members.tell(*host, issuer);
        if let Some(pending) = issuer.catch_up() {
            issuer.commit(pending).expect("fresh");
        }
        members.publish(issuer.authority_records().expect("they fit"));
    }
    assert_eq!(members.revoked(), BTreeSet::from(gone));
}

#[test]
fn renewal_does_not_bring_back_a_right_that_was_taken_away() {
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let admit = |bench: &mut Bench, rights, at| {
        let pending = bench.issuer.admit(&key(1).public(), "h1", &TokenRequest { rights, ..request(1) }, at);
        bench.issuer.commit(pending.expect("room")).expect("fresh")
    };
    let before = admit(&mut bench, MemberRights::POLICY, NOW);
    let since = admit(&mut bench, MemberRights::NONE, NOW + 60);
    let renew = |shown| bench.issuer.renew(shown, NOW + 120).map(drop);
    assert_eq!((renew(&before), renew(&since)), (Ok(()), Ok(())));
    let pending = bench.issuer.renew(&before, NOW + 120).expect("known");
    let renewed = bench.issuer.commit(pending).expect("fresh").certificate;
    assert_eq!((renewed.rights, renewed.serial > since.certificate.serial), (MemberRights::NONE, true));
}

/// Members keep 512 records of one authority, and the highest shards go first.
#[test]
fn issuers_do_not_repeat_what_others_revoked() {
    const HOSTS: usize = 9_000;
    let mut bench = Bench::new(&["10.42.0.0/16"]);
    let hosts: Vec<HostId> = (0..HOSTS as u128).map(|n| HostId(n.to_be_bytes())).collect();
    let pending = bench.issuer.begin_rotation(&CaKey::from_bytes(&[0xcb; 32]), &hosts).expect("none under way");
    let mut members = Members::default();
    members.publish(bench.issuer.commit(pending).expect("fresh"));
    for n in 1..=4 {
        let pending = bench.issuer.export(b"passphrase", CHEAP, &[n; 40]).expect("room");
        let file = bench.issuer.commit(pending).expect("fresh");
        let mut other = Issuer::import(&file, b"passphrase").expect("right");
        members.know(key(n).host_id(), &other);
        members.tell(key(200).host_id(), &mut bench.issuer);
        members.tell(key(n).host_id(), &mut other);
        members.publish(other.authority_records().expect("they fit"));
        revoke(&mut other, &mut members, key(n).host_id());
    }
    assert_eq!(members.revoked().len(), HOSTS + 4);
    let lists = members.authority.iter().filter(|record| record.key.shard != KEYS_SHARD).count();
    assert!(lists <= HOSTS.div_ceil(REVOKED_PER_RECORD) + 4, "{lists} records");
    assert!(members.authority.iter().all(|record| record.key.kind == RecordKind::AUTHORITY));
}

#[test]
fn forgetting_or_renewing_by_a_clock_that_is_ahead_frees_nothing() {
    let mut bench = Bench::new(&["10.42.0.0/23"]);
    let held = admit(&mut bench.issuer, 1);
    let pending = bench.issuer.forget(key(1).host_id(), NOW).expect("room");
    bench.issuer.commit(pending).expect("fresh");
    let ahead = held.certificate.not_after + 365 * 24 * 3600;
    let pending = bench.issuer.forget(key(2).host_id(), ahead).expect("room");
    bench.issuer.commit(pending).expect("fresh");
    let pending = bench.issuer.renew(&bench.certificate, ahead).expect("known");
    bench.issuer.commit(pending).expect("fresh");
    let admit = |at| bench.issuer.admit(&key(3).public(), "h3", &request(1), at).map(drop);
    assert_eq!((admit(NOW), admit(ahead)), (Err(IssuerError::NoSubnet), Ok(())));
}

fn back_up(issuer: &mut Issuer) -> Issuer {
    let pending = issuer.export(b"passphrase", CHEAP, &[9; 40]).expect("a good passphrase");
    let saved = pending.state_bytes();
    let file = issuer.commit(pending).expect("fresh");
    *issuer = Issuer::restore(&saved).expect("whole");
    Issuer::import(&file, b"passphrase").expect("right")
}

#[test]
fn ten_years_of_nightly_backups_take_one_reserve_and_any_of_them_restores() {
    let mut issuer = Bench::new(&["10.42.0.0/16"]).issuer;
    let mut members = Members::default();
    let mut kept = vec![back_up(&mut issuer)];
    let capacity = issuer.remaining_capacity();

    for night in 1..=3650_u32 {
        let backup = back_up(&mut issuer);
        if night.is_multiple_of(365) {
            members.take(&admit(&mut issuer, (night / 365) as u8));
            kept.push(backup);
        }
    }
    assert_eq!(issuer.remaining_capacity(), capacity - 10);

    // No backup needs to hear of the hosts that came after it.
    let given: Vec<Prefix> =
        members.certificates.iter().map(|(_, signed)| signed.certificate.grants[0].prefix()).collect();
    for mut backup in kept {
        assert!(backup.remaining_capacity() >= 64 && given.iter().all(|subnet| !backup.slice().is_free(subnet)));
        assert_ne!(admit(&mut backup, 99).certificate.serial.slot(), issuer.slot());
    }
}

#[test]
fn backup_after_an_import_has_a_reserve_of_its_own() {
    let mut issuer = Bench::new(&["10.42.0.0/16"]).issuer;
    let imported = back_up(&mut issuer);
    let mut members = Members::default();
    members.know(key(1).host_id(), &imported);
    members.tell(key(200).host_id(), &mut issuer);

    let next = back_up(&mut issuer);
    assert_ne!(next.slot(), imported.slot());
    assert!(next.slice().free().all(|block| imported.slice().free().all(|other| !other.overlaps(&block))));
}

#[test]
fn issuer_that_has_used_up_its_slots_can_still_be_backed_up() {
    let mut issuer = Bench::new(&["10.0.0.0/8"]).issuer;
    while let Ok(pending) = issuer.split() {
        issuer.commit(pending).expect("fresh");
    }

    let mut backup = back_up(&mut issuer);
    let [later, restored] = [&mut issuer, &mut backup].map(|issuer| admit(issuer, 1).certificate);
    assert!(later.serial != restored.serial && later.grants != restored.grants);
}

#[test]
fn recovery_holds_back_what_the_old_issuers_did_not_list_as_free() {
    let pool = [prefix("10.42.0.0/22")];
    let mut plan = RecoveryPlan::default();
    plan.hold_back_unknown(&pool, &[prefix("10.42.2.0/23")], NOW);
    let recovered = Issuer::recovered(CaKey::from_bytes(&[1; 32]), config(&["10.42.0.0/22"]), &plan, &[], 0, NOW);
    let mut issuer = recovered.expect("valid");
    assert_eq!(admit(&mut issuer, 1).certificate.grants[0].prefix(), prefix("10.42.2.0/24"));

    // Naming one subnet frees only that one.
    let named = TokenRequest { subnets: vec![prefix("10.42.0.0/24")], ..request(1) };
    let pending = issuer.admit(&key(2).public(), "h2", &named, NOW).expect("it may be named");
    issuer.commit(pending).expect("fresh");
    assert_eq!(Vec::from_iter(issuer.held_back().iter().map(|(_, subnet)| *subnet)), [prefix("10.42.1.0/24")]);
}
