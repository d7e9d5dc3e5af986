//! The nodes of a Kubernetes cluster in the ledger.

use overlay_wire::kubernetes::{DNS_LABEL, GATEWAY_LABEL, NODE_LABEL};
use overlay_wire::membership::{Certificate, GrantAction};

use super::*;

/// Pods have 10.42.0.0/16 and fd42::/48, and outside members the rest of the pool.
fn bench() -> Bench {
    let mut bench = Bench::new(&["10.9.0.0/16", "10.42.0.0/16", "fd09::/48", "fd42::/48"]);
    for range in ["10.42.0.0/16", "fd42::/48"] {
        let pending = bench.issuer.reserve(prefix(range)).expect("in the pool");
        bench.issuer.commit(pending).expect("fresh");
    }
    bench
}

fn node(name: &str, subnets: &[&str]) -> NodeAttributes {
    NodeAttributes {
        name: name.into(),
        label: format!("uid-{name}"),
        subnets: subnets.iter().map(|text| prefix(text)).collect(),
    }
}

fn invite(bench: &mut Bench, node: &NodeAttributes) -> Result<Token, IssuerError> {
    let mut random = [0; 24];
    random[..8].copy_from_slice(&bench.issuer.generation().to_be_bytes());
    let pending = bench.issuer.invite_node(node, &bench.identity.public(), &endpoints(), &random, NOW)?;
    Ok(bench.issuer.commit(pending).expect("fresh"))
}

/// Host `n` joins as a node, and gossip hears of it.
fn join(bench: &mut Bench, node: &NodeAttributes, n: u8) -> Certificate {
    let token = invite(bench, node).expect("an invitation");
    let decision = bench.ask(&joiner(&token, n, "any").1, NOW);
    assert_eq!(refusal(&decision), None);
    bench.commit_join(decision);
    bench.names.insert(node.name.clone(), key(n).host_id());
    held(bench, n).certificate
}

fn held(bench: &Bench, n: u8) -> SignedCertificate {
    bench.issuer.nodes().find(|(host, _)| *host == key(n).host_id()).expect("a node").1.clone()
}

fn apply(bench: &mut Bench, change: Result<Option<PendingChange<()>>, IssuerError>) {
    bench.issuer.commit(change.expect("possible").expect("a change")).expect("fresh");
}

fn gateways(hosts: &[u8]) -> GatewayAssignment {
    GatewayAssignment {
        hosts: hosts.iter().map(|n| key(*n).host_id()).collect(),
        ranges: vec![prefix("10.96.0.0/12")],
        domain: "cluster.local".into(),
        dns: Some("10.96.0.10".into()),
    }
}

#[test]
fn node_gets_its_name_and_exactly_its_subnets() {
    let (mut bench, node) = (bench(), node("n1", &["10.42.1.64/26"]));
    let capacity = bench.issuer.remaining_capacity();
    let certificate = join(&mut bench, &node, 1);
    assert_eq!(NodeAttributes::of(&certificate, &bench.issuer.settings().pool), Some(node));
    assert_eq!(
        (certificate.grants.len(), certificate.rights, bench.issuer.remaining_capacity()),
        (1, MemberRights::NONE, capacity)
    );
}

#[test]
fn subnet_or_name_of_somebody_else_is_refused() {
    let mut bench = bench();
    join(&mut bench, &node("n1", &["10.42.1.0/24"]), 1);
    // Outside the pool, free for outside members, and given to one.
    for subnet in ["10.43.0.0/24", "10.9.7.0/24", "10.9.0.0/24"] {
        assert_eq!(invite(&mut bench, &node("n2", &[subnet])), Err(IssuerError::OutsidePool(prefix(subnet))));
    }
    let overlapping = invite(&mut bench, &node("n2", &["10.42.1.128/25"]));
    assert!(matches!(overlapping, Err(IssuerError::Grant(GrantRefusal::Held { .. }))));
    assert_eq!(invite(&mut bench, &node("first", &["10.42.2.0/24"])), Err(IssuerError::NameTaken));
    assert!(invite(&mut bench, &node("n2", &[])).is_err());
}

#[test]
fn invitation_by_a_person_has_neither_labels_nor_subnets_of_nodes() {
    let bench = bench();
    let invite = |request| bench.issuer.invite(request, &bench.identity.public(), &endpoints(), &[1; 24], NOW).err();
    assert_eq!(invite(request(1)), None);
    assert_eq!(
        invite(TokenRequest { subnets: vec![prefix("10.42.1.0/24")], ..request(1) }),
        Some(IssuerError::NoSubnet)
    );
    for label in [NODE_LABEL, GATEWAY_LABEL, DNS_LABEL] {
        assert!(
            invite(TokenRequest { labels: MemberLabels::from([(label.into(), "x".into())]), ..request(1) }).is_some()
        );
    }
}

#[test]
fn earlier_identity_is_revoked_only_when_another_one_joins() {
    let (mut bench, node) = (bench(), node("n1", &["10.42.1.0/24"]));
    join(&mut bench, &node, 1);
    let withdrawn = invite(&mut bench, &node).expect("an invitation");
    join(&mut bench, &node, 1);
    assert_eq!(bench.issuer.revoked(), []);
    assert!(matches!(bench.ask(&joiner(&withdrawn, 3, "any").1, NOW), JoinDecision::Silent(_)));
    join(&mut bench, &node, 2);
    assert_eq!(bench.issuer.revoked(), [key(1).host_id()]);
    assert_eq!((bench.issuer.nodes().count(), bench.issuer.tokens().len()), (1, 1));
}

#[test]
fn removed_node_leaves_only_its_revocation_and_frees_its_subnet_at_once() {
    let mut bench = bench();
    let (size, slice) = (bench.issuer.state_bytes().len(), bench.issuer.slice().clone());
    join(&mut bench, &node("n1", &["10.42.1.0/24"]), 1);
    let pending = bench.issuer.remove_nodes(&[key(1).host_id(), key(200).host_id()], NOW).expect("room");
    bench.issuer.commit(pending).expect("fresh");
    assert_eq!(bench.issuer.revoked(), [key(1).host_id()], "host 200 is not a node");
    assert_eq!((bench.issuer.state_bytes().len(), bench.issuer.slice()), (size + 16, &slice));
    join(&mut bench, &node("n2", &["10.42.1.0/24"]), 2);
}

#[test]
fn new_issuer_takes_the_rights_of_the_former_one() {
    let (mut bench, first, second) = (bench(), node("n1", &["10.42.1.0/24"]), node("n2", &["10.42.2.0/24"]));
    let change = bench.issuer.take_over(&key(1).public(), &first, NOW);
    apply(&mut bench, change);
    join(&mut bench, &second, 2);
    let shown = held(&bench, 1);
    assert!(shown.certificate.rights.contains(MemberRights::ISSUER | MemberRights::POLICY));
    assert!(bench.issuer.take_over(&key(1).public(), &first, NOW).expect("possible").is_none());

    let change = bench.issuer.take_over(&key(2).public(), &second, NOW);
    apply(&mut bench, change);
    assert_eq!(
        [1, 2].map(|n| held(&bench, n).certificate.rights),
        [MemberRights::NONE, MemberRights::ISSUER | MemberRights::POLICY]
    );
    let certificates = vec![(key(1).host_id(), shown), (key(2).host_id(), held(&bench, 2))];
    bench.issuer.hear(ClusterState { certificates, ..ClusterState::default() });
    assert_eq!(bench.issuer.unpublished(), [held(&bench, 1)]);
}

#[test]
fn new_issuer_replaces_the_nodes_with_its_name_or_subnet() {
    let mut bench = bench();
    for (n, subnet) in [(1, "10.42.1.0/24"), (2, "10.42.2.0/24"), (3, "10.42.3.0/24")] {
        join(&mut bench, &node(&format!("n{n}"), &[subnet]), n);
    }
    let change = bench.issuer.take_over(&key(4).public(), &node("n1", &["10.42.2.0/24"]), NOW);
    apply(&mut bench, change);
    assert_eq!(bench.issuer.revoked(), [2, 1].map(|n| key(n).host_id()));
}

#[test]
fn gateway_keeps_its_ranges_through_renewals_and_loses_nothing_else() {
    let mut bench = bench();
    for (n, subnet) in [(1, "10.42.1.0/24"), (2, "10.42.2.0/24")] {
        join(&mut bench, &node(&format!("n{n}"), &[subnet]), n);
    }
    let pending =
        bench.issuer.regrant(&held(&bench, 1), prefix("192.168.7.0/24"), GrantAction::Give, NOW).expect("free");
    let before = bench.issuer.commit(pending).expect("fresh");
    let change = bench.issuer.set_gateways(&gateways(&[1, 2]), NOW);
    apply(&mut bench, change);
    let pending = bench.issuer.renew(&before, NOW + 60).expect("a member");
    bench.issuer.commit(pending).expect("fresh");
    for SignedCertificate { certificate, .. } in [held(&bench, 1), held(&bench, 2)] {
        assert!(certificate.grants.iter().any(|grant| grant.permits(&prefix("10.96.0.0/12"))));
        assert_eq!([GATEWAY_LABEL, DNS_LABEL].map(|key| &certificate.labels[key]), ["cluster.local", "10.96.0.10"]);
    }
    assert!(bench.issuer.set_gateways(&gateways(&[1, 2]), NOW).expect("possible").is_none());

    let change =
        bench.issuer.set_gateways(&GatewayAssignment { ranges: vec![prefix("10.200.0.0/16")], ..gateways(&[2]) }, NOW);
    apply(&mut bench, change);
    let after = held(&bench, 1).certificate;
    assert_eq!((after.grants, after.labels), (before.certificate.grants, before.certificate.labels));
    assert_eq!(held(&bench, 2).certificate.grants.len(), 2);
    assert!(
        bench
            .issuer
            .set_gateways(&GatewayAssignment { ranges: vec![prefix("10.0.0.0/8")], ..gateways(&[2]) }, NOW)
            .is_err()
    );
}

#[test]
fn thousand_nodes_with_the_longest_names_and_open_tokens_fit_a_secret() {
    let mut bench = bench();
    let size = bench.issuer.state_bytes().len();
    let longest =
        NodeAttributes { label: "0".repeat(16), ..node(&"n".repeat(63), &["10.42.1.0/24", "fd42:0:0:1::/64"]) };
    join(&mut bench, &longest, 1);
    let each = bench.issuer.state_bytes().len() - size;
    assert!(size + 1000 * each + 10_000 * 16 < 740_000, "{each} bytes for each node");
    let change = bench.issuer.set_gateways(
        &GatewayAssignment { ranges: vec![prefix("10.96.0.0/12"), prefix("fd96::/112")], ..gateways(&[1]) },
        NOW,
    );
    apply(&mut bench, change);
}

#[test]
fn revoked_host_with_the_all_zero_key_stops_no_invitation() {
    let (mut bench, first) = (bench(), node("n1", &["10.42.1.0/24"]));
    join(&mut bench, &first, 0);
    join(&mut bench, &first, 1);
    assert_eq!(bench.issuer.revoked(), [key(0).host_id()]);
    join(&mut bench, &node("n2", &["10.42.2.0/24"]), 2);
    bench.invite(request(1), 9);
}

#[test]
fn each_of_many_certificates_within_a_second_supersedes_the_one_before() {
    let mut bench = bench();
    let mut before = join(&mut bench, &node("n1", &["10.42.1.0/24"]), 1);
    for round in 0..BACKDATE_SECS + 3 {
        let change = bench.issuer.set_gateways(&gateways(if round % 2 == 0 { &[1] } else { &[] }), NOW);
        apply(&mut bench, change);
        let after = held(&bench, 1).certificate;
        assert!(supersedes(&after, &before) && after.is_valid_at(NOW), "round {round}");
        before = after;
    }
}

#[test]
fn state_from_before_a_finished_rotation_is_known_as_retired() {
    let mut issuer = bench().issuer;
    let old = Issuer::restore(&issuer.state_bytes()).expect("whole");
    let pending = issuer.begin_rotation(&CaKey::from_bytes(&[1; 32]), &[]).expect("none under way");
    let records = issuer.commit(pending).expect("fresh");
    assert!(!old.is_retired(&issuer.trusted(), &records));
    let pending = issuer.finish_rotation(&[]).expect("under way");
    let records = issuer.commit(pending).expect("fresh");
    assert!(old.is_retired(&issuer.trusted(), &records));
    assert!(!issuer.is_retired(&issuer.trusted(), &records));

    let founded_again = Issuer::found(CaKey::from_bytes(&[2; 32]), config(&["10.9.0.0/16"])).expect("valid");
    assert!(!founded_again.is_retired(&issuer.trusted(), &records));
    assert!(!old.is_retired(&founded_again.trusted(), &records), "their signer is not trusted");
}

#[test]
fn pod_ranges_are_the_part_of_the_pool_that_outside_members_never_get() {
    let mut bench = bench();
    join(&mut bench, &node("n1", &["10.42.1.0/24"]), 1);
    assert_eq!(bench.issuer.pod_ranges(), ["10.42.0.0/16", "fd42::/48"].map(prefix));
}

#[test]
fn only_the_join_of_an_outside_member_may_allocate() {
    let mut bench = bench();
    let of_node = invite(&mut bench, &node("n1", &["10.42.1.0/24"])).expect("an invitation");
    let of_outsider = bench.invite(request(1), 9);
    assert!(bench.issuer.may_allocate(&joiner(&of_outsider, 2, "laptop").1));
    assert!(!bench.issuer.may_allocate(&joiner(&of_node, 1, "any").1));
    assert!(!bench.issuer.may_allocate(b"noise"));
}
