//! Data that does not fit in records, which members fetch in chunks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_wire::edge::EdgeRole;
use overlay_wire::gossip::document::ChunkMessage;
use overlay_wire::gossip::edge::{EdgeRoles, EgressSources};
use overlay_wire::gossip::identities::{LabelsByAddress, MAX_LABELS};
use overlay_wire::gossip::names::ContainerNames;
use overlay_wire::gossip::sites::{EntryParts, SitesTable};
use overlay_wire::gossip::{GossipMessage, IdentitiesBody, LabelSet, RecordKind, WeakLabels};
use overlay_wire::service::{Health, Instance, Registration};

use super::sim::Sim;
use crate::gossip::GossipShortfalls;
use crate::gossip::documents::document_key;

const SECOND: Duration = Duration::from_secs(1);

fn started(count: usize) -> Sim {
    let mut sim = Sim::new(count, 7);
    sim.run_until(SECOND * 10, |sim| sim.all_up() && sim.converged());
    sim
}

fn converge(sim: &mut Sim) -> Duration {
    let is_whole = |sim: &Sim| sim.nodes.iter().all(|node| node.gossip.shortfalls().missing.is_empty());
    let digests_agree = |sim: &Sim| sim.nodes.iter().all(|node| node.gossip.digest() == sim.nodes[0].gossip.digest());
    let took = sim.run_until(SECOND * 120, |sim| digests_agree(sim) && is_whole(sim));
    sim.run_for(SECOND);
    took
}

fn ip(n: usize) -> IpAddr {
    IpAddr::from([10, 42, 1, 4 + (n % 251) as u8])
}

fn names(count: usize) -> ContainerNames {
    (0..count).map(|n| (format!("project{n}-worker-1"), vec![ip(n)])).collect()
}

fn instance(n: usize) -> (String, Instance) {
    let registration = Registration { id: format!("i{n:05}"), ..Registration::new(&format!("service-{n}"), ip(n), 80) };
    let mut instance = registration.instance(|_| Health::Passing);
    instance.meta.insert("note".into(), "x".repeat(40));
    (registration.id, instance)
}

/// Two dozen labels of a router, and one that sorts after them.
fn routed(n: usize) -> LabelSet {
    let rule = |at| (format!("traefik.http.routers.site{n}-{at}.entrypoints"), "websecure".to_owned());
    (0..24).map(rule).chain([("zone".to_owned(), "guest".to_owned())]).collect()
}

#[test]
fn everything_at_once_reaches_every_member_despite_loss() {
    let mut sim = started(3);
    (sim.loss_percent, sim.duplicate_percent) = (5, 5);
    let labels: LabelsByAddress = (0..251).map(|n| (ip(n), routed(n))).collect();
    let instances: BTreeMap<_, _> = (0..2000).map(instance).collect();
    let sources = (0..251).map(|n| (ip(n), (0..40).map(|m| IpAddr::from([192, 0, 2, m])).collect())).collect();
    let roles = (0..200).map(|n| (IpAddr::from([192, 0, 2, n + 1]), EdgeRole::Standby)).collect();
    let (now, host, owner) = (sim.now, sim.id(0), &mut sim.nodes[0].gossip);
    // These come first and have the highest keys, so later records displace them.
    owner.publish_table::<EgressSources>(&sources, &[], now);
    owner.publish_table::<EdgeRoles>(&roles, &[], now);
    owner.publish_names(names(1004), now);
    owner.publish_labels(&labels, now);
    owner.publish_services(&instances, now);
    // Routes in further shards are ignored, and only take up space here.
    for shard in 1..94 {
        owner.publish(
            overlay_wire::gossip::RecordKey { shard, ..owner.local.key(RecordKind::ROUTES) },
            Vec::new(),
            now,
        );
    }
    sim.run_for(SECOND * 2);
    converge(&mut sim);
    assert!(sim.nodes[0].gossip.shortfalls().left_out.is_empty());
    let head = sim.nodes[0].gossip.record(&document_key(host, RecordKind::EGRESS_SOURCES));
    assert!(head.is_some_and(|head| !head.is_withdrawal()));
    for node in &mut sim.nodes[1..] {
        assert_eq!(node.gossip.names()[&host], names(1004));
        let known = node.gossip.address_labels();
        assert!((0..251).all(|n| known.of_member(host, ip(n)).is_some_and(|it| **it == routed(n))));
        let heard = &node.gossip.services()[&host];
        assert!(heard.instances.iter().eq(instances.values()));
        assert!(
            node.gossip.table_of::<EgressSources>(host) == sources && node.gossip.table_of::<EdgeRoles>(host) == roles
        );
    }
}

#[test]
fn one_more_entry_costs_a_few_datagrams_and_a_shrunk_document_is_withdrawn() {
    let mut sim = started(2);
    let host = sim.id(0);
    let publish = |sim: &mut Sim, names: ContainerNames| {
        let (now, sent) = (sim.now, sim.sent.len());
        sim.nodes[0].gossip.publish_names(names.clone(), now);
        converge(sim);
        assert_eq!(sim.nodes[1].gossip.names()[&host], names);
        sim.sent.len() - sent
    };
    assert!(publish(&mut sim, names(8000)) > 200);
    assert!(publish(&mut sim, names(8001)) < 50);
    // Those that remain were all in the document. They move into records.
    publish(&mut sim, names(8001).split_off("project99"));
    assert_eq!(sim.nodes[0].gossip.shortfalls(), GossipShortfalls::default());
}

#[test]
fn member_that_cannot_reach_the_owner_fetches_from_another() {
    let mut sim = started(3);
    sim.partition(&[0], &[2]);
    let (now, host) = (sim.now, sim.id(0));
    sim.nodes[0].gossip.publish_names(names(3000), now);
    converge(&mut sim);
    assert_eq!(sim.nodes[2].gossip.names()[&host], names(3000));
}

#[test]
fn document_that_nobody_supplies_is_reported_and_forged_pieces_are_ignored() {
    let mut sim = started(2);
    let (now, host) = (sim.now, sim.id(0));
    sim.nodes[0].gossip.publish_names(names(3000), now);
    sim.nodes[0].gossip.documents.forget(host);
    sim.run_for(SECOND * 5);
    let (key, member) = (document_key(host, RecordKind::NAMES), sim.id(1));
    sim.nodes[0].gossip.transport.send(member, &GossipMessage::Pieces(ChunkMessage::Piece(key, vec![0; 1024])));
    sim.run_for(SECOND * 5);
    let missing = sim.nodes[1].gossip.shortfalls().missing;
    assert_eq!(missing.iter().map(|it| (it.owner, it.kind)).collect::<Vec<_>>(), [(host, RecordKind::NAMES)]);
    assert!((400..3000).contains(&sim.nodes[1].gossip.names()[&host].len()), "the records count meanwhile");
}

#[test]
fn records_hold_the_labels_that_rules_name() {
    let mut sim = Sim::new(3, 7);
    sim.run_until(SECOND * 10, |sim| sim.all_up() && sim.converged());
    let (now, host) = (sim.now, sim.id(0));
    let has_zone = |sim: &Sim| {
        let record = sim.nodes[0].gossip.records().find(|it| it.key.kind == RecordKind::IDENTITIES).unwrap();
        IdentitiesBody::decode(&record.body).unwrap().iter().any(|(_, labels)| labels.contains_key("zone"))
    };
    let long: LabelSet =
        (0..MAX_LABELS - 1).map(|n| (format!("k{n}"), "v".into())).chain([("zone".into(), "a".into())]).collect();
    sim.nodes[0].gossip.publish_labels(&[(ip(0), long.clone())].into(), now);
    assert!(!has_zone(&sim));
    sim.nodes[0].gossip.prefer_labels(["zone".to_owned()].into(), now);
    assert!(has_zone(&sim));
    converge(&mut sim);
    assert_eq!(sim.nodes[1].gossip.address_labels().of_member(host, ip(0)), Some(&long.into()));
}

#[test]
fn labels_whose_remainder_is_missing_are_unknown() {
    let mut sim = started(2);
    let (now, host) = (sim.now, sim.id(0));
    sim.nodes[0].gossip.publish_labels(&[(ip(0), routed(0)), (ip(1), LabelSet::new())].into(), now);
    sim.nodes[0].gossip.documents.forget(host);
    sim.run_for(SECOND * 3);
    let known = sim.nodes[1].gossip.address_labels();
    assert!(known.of_member(host, ip(0)).is_none() && known.of_member(host, ip(1)).is_some());
}

#[test]
fn weak_labels_arrive_at_once_and_leave_other_containers_known() {
    let mut sim = started(2);
    let host = sim.id(0);
    let of_image = |n: usize| WeakLabels::from(vec![format!("version={n}")]).joined_with(LabelSet::new());
    let is_known =
        |sim: &Sim, n| sim.nodes[1].gossip.address_labels().of_member(host, ip(n)) == Some(&of_image(n).into());

    for newest in 0..5 {
        let now = sim.now;
        sim.nodes[0].gossip.publish_labels(&(0..=newest).map(|n| (ip(n), of_image(n))).collect(), now);
        for _ in 0..100 {
            sim.run_for(SECOND / 500);
            assert!((0..newest).all(|n| is_known(&sim, n)));
        }
        assert!(is_known(&sim, newest), "container {newest}");
    }
}

#[test]
fn instance_with_many_tags_arrives_whole() {
    let mut sim = started(2);
    let (id, mut large) = instance(1);
    large.tags = (0..80).map(|n| format!("urlprefix-shop.example.com/{n:070}")).collect();
    large.meta.insert("overlay.more".into(), "mine".into());
    large.check().unwrap();
    let (now, host) = (sim.now, sim.id(0));
    assert_eq!(sim.nodes[0].gossip.publish_services(&[(id, large.clone())].into(), now), 0);
    converge(&mut sim);
    assert_eq!(sim.nodes[1].gossip.services()[&host].instances, [large]);
}

#[test]
fn entries_beyond_a_full_document_are_counted() {
    let mut sim = Sim::new(1, 7);
    let long = |n: usize| (format!("{n:063}"), vec![ip(n)]);
    let (now, owner) = (sim.now, &mut sim.nodes[0].gossip);
    owner.publish_names((0..512 * 14).map(long).collect(), now);
    assert!(owner.shortfalls().left_out.is_empty());
    owner.publish_names((0..512 * 14 + 1).map(long).collect(), now);
    assert_eq!(owner.shortfalls().left_out, [(RecordKind::NAMES, 1)].into());
}

#[test]
fn sites_of_a_restarted_host_stay_until_it_publishes_again() {
    let mut sim = started(2);
    let owner = sim.id(0);
    let parts = EntryParts::from([((1, 0), vec![7])]);
    sim.nodes[0].gossip.publish_table::<SitesTable>(&parts, &[], sim.now);
    converge(&mut sim);

    sim.restart(0);
    sim.run_for(SECOND * 10);
    assert_eq!(sim.nodes[1].gossip.table_of::<SitesTable>(owner), parts);

    sim.nodes[0].gossip.publish_table::<SitesTable>(&EntryParts::new(), &[], sim.now);
    converge(&mut sim);
    assert_eq!(sim.nodes[1].gossip.table_of::<SitesTable>(owner), EntryParts::new());
}
