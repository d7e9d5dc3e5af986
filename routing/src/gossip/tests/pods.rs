//! PODS records between Kubernetes nodes: on request, under loss, over restarts, and against members that lie.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_wire::gossip::pod_message::{PodRecordChunk, SendReason};
use overlay_wire::gossip::pods::{MAX_POD_BYTES, PodRecordHead, encode_workload};
use overlay_wire::gossip::{GossipMessage, PodMessage, RecordKind};
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::kubernetes::policy::{NamedPort, Pod, PolicyProtocol, Workload};
use overlay_wire::membership::{Certificate, SerialNumber};

use super::certified::{SECOND, all_know_all, announce, bare, ca, certify, issuer, membership, revoke, said};
use super::replacement::{DAY, age, box_key};
use super::sim::{Sim, address, key, own_host, prefix};
use crate::gossip::peer::ANSWER_RATE;
use crate::gossip::{Gossip, GossipEvent, OwnHost, cluster_id};

/// The issuer, which is not a node.
const OUTSIDER: usize = 0;
const OWNER: usize = 1;
const REQUESTER: usize = 2;
const THIRD: usize = 3;
/// A few round trips, and less than the pause before a repetition.
const AT_ONCE: Duration = Duration::from_millis(20);
const EPOCH: u64 = 1000;

fn boot(sim: &Sim, index: usize, epoch: u64) -> Gossip {
    let mut gossip = bare(index, (index as u64 + epoch % 200 * 8) as u8, sim.now, epoch);
    let mut certificate = said(index);
    certificate.labels.extend((index != OUTSIDER).then(|| (NODE_LABEL.to_owned(), "n".to_owned())));
    let remembered = sim.nodes.get(index).map(|node| node.gossip.records_to_save()).unwrap_or_default();
    let mut membership = membership(index, certify(&ca(1), certificate), if index == OUTSIDER { &[] } else { &[0] });
    membership.remembered = remembered;
    gossip.set_membership(membership, sim.now).unwrap();
    gossip
}

fn cluster(seed: u64) -> Sim {
    let mut sim = Sim::new(0, seed);
    (0..4).for_each(|index| sim.push(boot(&sim, index, EPOCH), address(index)));
    sim.run_until(SECOND * 10, all_know_all);
    sim.run_for(SECOND * 2);
    sim
}

/// A cluster in which the requester knows the owner's pods `a` and `b`, at the addresses 5 and 6.
fn subscribed(seed: u64) -> Sim {
    let mut sim = cluster(seed);
    publish(&mut sim, &[(5, pod("a")), (6, pod("b"))]);
    ask(&mut sim, REQUESTER, &[5, 6]);
    expect(&mut sim, AT_ONCE, &[(5, pod("a")), (6, pod("b"))]);
    sim
}

fn restart(sim: &mut Sim, index: usize) {
    sim.nodes[index].gossip = boot(sim, index, 2 * EPOCH + 1);
    sim.run_until(SECOND * 10, all_know_all);
}

/// One of the owner's addresses.
fn ip(last: u8) -> IpAddr {
    IpAddr::from([10, 42, OWNER as u8 + 1, last])
}

fn pod(name: &str) -> Workload {
    let labels = [("app".to_owned(), name.to_owned()), ("k".repeat(317), String::new())].into();
    let ports = vec![NamedPort { name: "http".into(), protocol: PolicyProtocol::Tcp, port: 8080 }];
    Workload::Pod(Arc::new(Pod { namespace: "shop".into(), name: name.into(), labels, ports }))
}

/// A pod whose body has exactly `bytes`, and whose every chunk depends on `letter`.
fn large(letter: &str, bytes: usize) -> Workload {
    let (count, rest) = ((bytes - 7) / 90, (bytes - 7) % 90);
    let labels = (0..count).map(|at| (format!("{at:023}"), letter.repeat(63))).collect();
    Workload::Pod(Arc::new(Pod { name: letter.repeat(rest), labels, ..Pod::default() }))
}

fn by_address(pods: &[(u8, Workload)]) -> BTreeMap<IpAddr, Workload> {
    pods.iter().map(|(last, workload)| (ip(*last), workload.clone())).collect()
}

fn publish(sim: &mut Sim, pods: &[(u8, Workload)]) -> Vec<IpAddr> {
    sim.nodes[OWNER].gossip.publish_pods(&by_address(pods), sim.now)
}

fn ask(sim: &mut Sim, at: usize, addresses: &[u8]) {
    sim.nodes[at].gossip.ask_pods(&addresses.iter().copied().map(ip).collect::<Vec<_>>(), sim.now);
}

fn known(sim: &Sim, at: usize) -> BTreeMap<IpAddr, Workload> {
    sim.nodes[at].gossip.pods().map(|(address, workload)| (address, workload.clone())).collect()
}

#[track_caller]
fn expect(sim: &mut Sim, limit: Duration, pods: &[(u8, Workload)]) {
    let expected = by_address(pods);
    sim.run_until(limit, |sim| known(sim, REQUESTER) == expected);
}

fn changes(sim: &mut Sim) -> usize {
    sim.run_for(Duration::ZERO);
    sim.nodes[REQUESTER].events.drain(..).filter(|(_, event)| *event == GossipEvent::PodsChanged).count()
}

/// How many datagrams a call makes a node send. They are lost.
fn sent_by(sim: &mut Sim, at: usize, call: impl FnOnce(&mut Sim)) -> usize {
    sim.run_for(Duration::ZERO);
    call(sim);
    std::iter::from_fn(|| sim.nodes[at].gossip.poll_transmit()).count()
}

fn send(sim: &mut Sim, from: usize, to: usize, message: PodMessage) {
    sim.nodes[from].gossip.transport.send(key(to).host_id(), &GossipMessage::Pods(message));
    sim.run_for(AT_ONCE);
}

fn head(owner: usize, address: IpAddr) -> PodRecordHead {
    PodRecordHead { owner: key(owner).host_id(), address, boot_epoch: EPOCH, version: 50 }
}

/// An update about an address, with a signature that `signer` has made over `head`.
fn update(address: IpAddr, signer: usize, head: PodRecordHead) -> PodMessage {
    let mut record = encode_workload(&pod("made-up")).unwrap();
    record.extend(key(signer).sign(&head.signed_bytes(&cluster_id("prod"), &record)));
    PodMessage::Records { occasion: SendReason::Update, version: 50, pieces: PodRecordChunk::cut(address, 50, &record) }
}

#[test]
fn subscriber_follows_changes_at_once_and_others_hear_nothing() {
    let mut sim = subscribed(1);
    changes(&mut sim);
    publish(&mut sim, &[(5, Workload::Other), (7, pod("c"))]);
    expect(&mut sim, AT_ONCE, &[(5, Workload::Other)]);
    assert_eq!(changes(&mut sim), 1);
    assert_eq!(sim.nodes[REQUESTER].gossip.pod(ip(5)), Some(&Workload::Other));
    sim.run_for(SECOND * 10);
    assert!(known(&sim, THIRD).is_empty());
    assert!(sim.nodes.iter().all(|node| node.gossip.records().all(|record| record.key.kind != RecordKind::PODS)));
    assert!(sim.nodes.iter().all(|node| node.gossip.pods.poll_timeout().is_none()), "nothing is repeated");
    assert_eq!(sent_by(&mut sim, OWNER, |sim| drop(publish(sim, &[(5, Workload::Other), (7, pod("c"))]))), 0);
}

#[test]
fn addresses_that_are_known_own_or_no_nodes_are_not_asked_for() {
    let mut sim = subscribed(2);
    announce(&mut sim, OWNER, &["172.20.1.0/24"]);
    sim.run_for(SECOND * 2);
    let asks = |sim: &mut Sim, text: &str| {
        sent_by(sim, REQUESTER, |sim| sim.nodes[REQUESTER].gossip.ask_pods(&[text.parse().unwrap()], sim.now))
    };
    for address in ["10.42.2.5", "10.42.3.5", "10.42.1.5", "172.20.1.5", "192.0.2.9"] {
        assert_eq!(asks(&mut sim, address), 0, "{address}");
    }
    assert_eq!(asks(&mut sim, "10.42.2.9"), 1);
    assert_eq!(sim.nodes[REQUESTER].gossip.node_prefixes(), [prefix("10.42.2.0/24"), prefix("10.42.4.0/24")]);
}

#[test]
fn pod_is_introduced_once_and_only_to_nodes() {
    let mut sim = cluster(3);
    publish(&mut sim, &[(5, pod("a"))]);
    let introduce = |sim: &mut Sim, to: usize, last| {
        sent_by(sim, OWNER, |sim| sim.nodes[OWNER].gossip.introduce_pod(key(to).host_id(), ip(last), sim.now))
    };
    let sent =
        [(OUTSIDER, 5), (REQUESTER, 6), (REQUESTER, 5), (REQUESTER, 5)].map(|(to, last)| introduce(&mut sim, to, last));
    assert_eq!(sent, [0, 0, 1, 0]);
    expect(&mut sim, SECOND, &[(5, pod("a"))]);
}

#[test]
fn early_request_is_answered_on_publication_but_not_for_ever() {
    let mut sim = subscribed(4);
    ask(&mut sim, REQUESTER, &[7, 8]);
    sim.run_for(SECOND * 3);
    publish(&mut sim, &[(7, pod("c"))]);
    expect(&mut sim, AT_ONCE, &[(7, pod("c"))]);
    sim.run_for(SECOND * 4);
    publish(&mut sim, &[(7, pod("c")), (8, pod("d"))]);
    sim.run_for(SECOND);
    expect(&mut sim, Duration::ZERO, &[(7, pod("c"))]);
}

#[test]
fn loss_and_reordering_never_bring_back_an_older_pod() {
    for seed in 0..8 {
        let mut sim = cluster(100 + seed);
        (sim.loss_percent, sim.duplicate_percent, sim.delay) = (25, 20, (SECOND / 1000, SECOND / 10));
        let (mut newest, mut seen) = (String::new(), 0);
        for round in 0..90 {
            let pods = [(5, pod(&format!("{round:02}")))];
            publish(&mut sim, &pods[..usize::from(round % 6 < 5)]);
            ask(&mut sim, REQUESTER, &[5]);
            for _ in 0..10 {
                sim.run_for(SECOND / 200);
                match sim.nodes[REQUESTER].gossip.pod(ip(5)) {
                    Some(Workload::Pod(pod)) => {
                        assert!(pod.name >= newest, "seed {seed}: {} after {newest}", pod.name);
                        seen += usize::from(pod.name != newest);
                        newest.clone_from(&pod.name);
                    }
                    // A pod that has been withdrawn must not come back either.
                    _ => newest.push('+'),
                }
            }
        }
        assert!(seen >= 3, "seed {seed}: only {seen} pods arrived");
        sim.run_for(SECOND * 10);
        assert!(known(&sim, REQUESTER).is_empty(), "seed {seed}");
    }
}

#[test]
fn update_overtaken_by_a_withdrawal_is_ignored() {
    let mut sim = subscribed(17);
    (0..60).for_each(|_| drop(publish(&mut sim, &[(5, pod("a")), (6, pod("b"))])));
    publish(&mut sim, &[]);
    expect(&mut sim, AT_ONCE, &[]);
    send(&mut sim, OWNER, REQUESTER, update(ip(5), OWNER, head(OWNER, ip(5))));
    assert!(known(&sim, REQUESTER).is_empty());
}

#[test]
fn pod_that_replaces_a_lost_withdrawal_is_followed_to_its_end() {
    let mut sim = subscribed(18);
    assert_eq!(sent_by(&mut sim, OWNER, |sim| drop(publish(sim, &[]))), 1);
    publish(&mut sim, &[(5, pod("reused"))]);
    expect(&mut sim, SECOND, &[(5, pod("reused"))]);
    sim.run_for(SECOND);
    publish(&mut sim, &[]);
    expect(&mut sim, AT_ONCE, &[]);
}

#[test]
fn subscription_outlasts_a_take_over_of_either_end() {
    let mut sim = subscribed(5);
    for (index, name) in [(OWNER, "c"), (REQUESTER, "d")] {
        let (before, mut certificate) = (known(&sim, REQUESTER), said(index));
        certificate.labels.insert(NODE_LABEL.to_owned(), "n".to_owned());
        sim.take_over(index, Vec::new(), |gossip, now| {
            gossip.set_membership(membership(index, certify(&ca(1), certificate), &[0]), now).unwrap();
        });
        assert!(sim.all_up() && known(&sim, REQUESTER) == before);
        publish(&mut sim, &[(5, pod("a")), (6, pod(name))]);
        expect(&mut sim, AT_ONCE, &[(5, pod("a")), (6, pod(name))]);
    }
}

#[test]
fn restarted_owner_withdraws_nothing_until_it_publishes() {
    let mut sim = subscribed(5);
    // The versions of the first run get far ahead of those of the second.
    for round in (0..50).rev() {
        publish(&mut sim, &[(5, pod("a")), (6, pod(&round.to_string())), (7, pod("c"))]);
    }
    ask(&mut sim, REQUESTER, &[7]);
    let old = [(5, pod("a")), (6, pod("0")), (7, pod("c"))];
    expect(&mut sim, SECOND, &old);
    let before = known(&sim, REQUESTER);
    changes(&mut sim);
    restart(&mut sim, OWNER);
    sim.run_for(SECOND * 60);
    assert_eq!((known(&sim, REQUESTER), changes(&mut sim)), (by_address(&old), 0));
    publish(&mut sim, &[(5, pod("a")), (6, pod("reused"))]);
    expect(&mut sim, AT_ONCE, &[(5, pod("a")), (6, pod("reused"))]);
    let (Workload::Pod(old), Workload::Pod(new)) = (&before[&ip(5)], &known(&sim, REQUESTER)[&ip(5)]) else { panic!() };
    assert!(Arc::ptr_eq(old, new));
    publish(&mut sim, &[]);
    expect(&mut sim, AT_ONCE, &[]);
}

#[test]
fn restarted_subscriber_is_introduced_again() {
    let mut sim = subscribed(6);
    restart(&mut sim, REQUESTER);
    sim.nodes[OWNER].gossip.introduce_pod(key(REQUESTER).host_id(), ip(5), sim.now);
    expect(&mut sim, SECOND, &[(5, pod("a"))]);
}

#[test]
fn address_reused_behind_a_partition_has_the_new_pod_when_it_ends() {
    let mut sim = subscribed(7);
    sim.partition(&[REQUESTER], &[OUTSIDER, OWNER, THIRD]);
    publish(&mut sim, &[]);
    publish(&mut sim, &[(5, pod("reused"))]);
    sim.run_for(SECOND * 15);
    assert_eq!(known(&sim, REQUESTER).len(), 2);
    sim.cut.clear();
    sim.run_until(SECOND * 10, Sim::all_up);
    expect(&mut sim, SECOND / 2, &[(5, pod("reused"))]);
    publish(&mut sim, &[(5, pod("changed"))]);
    expect(&mut sim, AT_ONCE, &[(5, pod("changed"))]);
}

#[test]
fn pods_of_a_node_out_of_reach_are_forgotten_before_addresses_cool_down() {
    for cut_off in [&[OWNER][..], &[OUTSIDER, OWNER, THIRD]] {
        let mut sim = subscribed(8);
        sim.partition(&[REQUESTER], cut_off);
        expect(&mut sim, SECOND * 35, &[]);
        sim.cut.clear();
        ask(&mut sim, REQUESTER, &[5]);
        expect(&mut sim, SECOND * 10, &[(5, pod("a"))]);
    }
}

#[test]
fn owner_that_had_removed_the_subscriber_is_asked_again() {
    let mut sim = subscribed(9);
    let owner = &mut sim.nodes[OWNER].gossip;
    owner.transport.remove_member(key(REQUESTER).host_id());
    owner.store.remove_owner(key(REQUESTER).host_id());
    owner.tables.invalidate();
    owner.rebuild_tables();
    publish(&mut sim, &[(5, pod("reused"))]);
    expect(&mut sim, SECOND * 10, &[(5, pod("reused"))]);
}

#[test]
fn largest_pods_arrive_whole_under_loss_and_a_larger_one_not_at_all() {
    let mut sim = cluster(10);
    // While a cluster forms, a record can arrive before its owner's certificate.
    let refused_at_start = sim.nodes[REQUESTER].gossip.counters().records_refused;
    (sim.loss_percent, sim.delay) = (20, (SECOND / 1000, SECOND / 50));
    let all = |letter| (10..30).map(|last| (last, large(letter, 16 * 1024))).collect::<Vec<_>>();
    assert!(publish(&mut sim, &all("a")).is_empty());
    ask(&mut sim, REQUESTER, &Vec::from_iter(10..30));
    expect(&mut sim, SECOND * 60, &all("a"));
    publish(&mut sim, &all("b"));
    sim.run_until(SECOND * 90, |sim| {
        assert_eq!(sim.nodes[REQUESTER].gossip.pods().count(), 20, "the old pod stays until the new one is complete");
        known(sim, REQUESTER) == by_address(&all("b"))
    });
    assert_eq!(publish(&mut sim, &[(10, large("c", 16 * 1024 + 1))]), [ip(10)]);
    expect(&mut sim, SECOND * 20, &[]);
    ask(&mut sim, REQUESTER, &[10]);
    sim.run_for(SECOND * 5);
    assert!(known(&sim, REQUESTER).is_empty());
    assert_eq!(sim.nodes[REQUESTER].gossip.counters().records_refused, refused_at_start);
}

#[test]
fn pod_with_more_than_200_labels_and_ports_is_left_out() {
    let with_labels = |count: usize| {
        let labels = (0..count).map(|at| (at.to_string(), String::new())).collect();
        let ports = vec![NamedPort { name: "web".into(), protocol: PolicyProtocol::Tcp, port: 80 }];
        Workload::Pod(Arc::new(Pod { labels, ports, ..Pod::default() }))
    };
    let mut sim = cluster(10);
    assert_eq!(publish(&mut sim, &[(5, with_labels(199)), (6, with_labels(200))]), [ip(6)]);
    ask(&mut sim, REQUESTER, &[5, 6]);
    expect(&mut sim, SECOND * 5, &[(5, with_labels(199))]);
}

#[test]
fn record_counts_only_with_the_owners_signature_over_all_of_it() {
    let right = head(OWNER, ip(5));
    let forged = [
        (THIRD, right),
        (OWNER, head(THIRD, ip(5))),
        (OWNER, head(OWNER, ip(6))),
        (OWNER, PodRecordHead { boot_epoch: EPOCH - 1, ..right }),
        (OWNER, PodRecordHead { version: 49, ..right }),
    ];
    let mut sim = subscribed(11);
    for (signer, head) in forged {
        send(&mut sim, OWNER, REQUESTER, update(ip(5), signer, head));
        assert_eq!(known(&sim, REQUESTER), by_address(&[(6, pod("b"))]), "{head:?}");
    }
    send(&mut sim, OWNER, REQUESTER, update(ip(5), OWNER, right));
    assert_eq!(known(&sim, REQUESTER)[&ip(5)], pod("made-up"));
}

#[test]
fn node_cannot_speak_for_addresses_outside_its_container_prefixes() {
    let mut sim = subscribed(12);
    announce(&mut sim, THIRD, &["172.20.1.0/24"]);
    sim.run_for(SECOND * 2);
    let before = known(&sim, REQUESTER);
    for address in [ip(5), ip(9), [10, 42, 3, 5].into(), [172, 20, 1, 5].into()] {
        send(&mut sim, THIRD, REQUESTER, update(address, THIRD, head(THIRD, address)));
        send(&mut sim, THIRD, REQUESTER, update(address, OWNER, head(OWNER, address)));
    }
    assert_eq!(known(&sim, REQUESTER), before);
    let own = [10, 42, 4, 5].into();
    send(&mut sim, THIRD, REQUESTER, update(own, THIRD, head(THIRD, own)));
    assert_eq!(known(&sim, REQUESTER).len(), 3, "the control");
}

#[test]
fn member_that_is_no_node_is_neither_believed_nor_answered() {
    let mut sim = subscribed(13);
    let own = [10, 42, 1, 5].into();
    send(&mut sim, OUTSIDER, REQUESTER, update(own, OUTSIDER, head(OUTSIDER, own)));
    assert_eq!(known(&sim, REQUESTER).len(), 2);
    let answers = [OUTSIDER, THIRD].map(|from| {
        sent_by(&mut sim, OWNER, |sim| {
            let (owner, request) = (&mut sim.nodes[OWNER].gossip, PodMessage::Request([ip(5)].into()));
            owner.pods.handle_message(&mut owner.transport, &owner.store, key(from).host_id(), request, sim.now);
        })
    });
    assert_eq!(answers, [0, 1]);
}

#[test]
fn pods_are_forgotten_when_their_node_loses_its_standing_or_prefix() {
    let losses: [fn(&mut Sim); 3] = [
        |sim| revoke(sim, &mut issuer(sim), OWNER),
        |sim| {
            let plain = certify(&ca(1), Certificate { serial: SerialNumber(900), ..said(OWNER) });
            sim.nodes[OWNER].gossip.set_certificate(plain, sim.now).unwrap();
        },
        |sim| {
            let moved = OwnHost { prefixes: vec![prefix("172.20.9.0/24")], ..own_host(OWNER) };
            sim.nodes[OWNER].gossip.set_own_host(moved, sim.now).unwrap();
        },
    ];
    for lose in losses {
        let mut sim = subscribed(14);
        changes(&mut sim);
        lose(&mut sim);
        expect(&mut sim, SECOND * 3, &[]);
        assert!(changes(&mut sim) > 0);
        assert!(!sim.nodes[REQUESTER].gossip.node_prefixes().contains(&prefix("10.42.2.0/24")));
    }
}

#[test]
fn node_that_floods_requests_gets_its_budget_and_delays_nobody() {
    let mut sim = cluster(16);
    publish(&mut sim, &[(5, pod("a")), (6, large("a", MAX_POD_BYTES))]);
    sim.sent.clear();
    (0..100).for_each(|_| send(&mut sim, THIRD, OWNER, PodMessage::Request([ip(6)].into())));
    let answers = sim.sent.iter().filter(|(from, to, _)| (*from, *to) == (address(OWNER), address(THIRD)));
    let bytes = answers.map(|(_, _, bytes)| bytes.len() as u64).sum::<u64>();
    let budget = ANSWER_RATE.burst + 2 * ANSWER_RATE.per_second;
    assert!((budget / 2..budget * 11 / 10).contains(&bytes), "{bytes} bytes");
    ask(&mut sim, REQUESTER, &[5]);
    expect(&mut sim, AT_ONCE, &[(5, pod("a"))]);
}

#[test]
fn subscription_outlasts_a_new_box_key_of_the_asker() {
    let mut sim = subscribed(1);
    let before = box_key(&sim, REQUESTER, OWNER);
    age(&mut sim, REQUESTER, DAY);
    sim.run_until(SECOND * 10, |sim| box_key(sim, REQUESTER, OWNER) != before);
    sim.run_for(AT_ONCE);

    publish(&mut sim, &[(5, pod("c"))]);
    expect(&mut sim, AT_ONCE, &[(5, pod("c"))]);
}
