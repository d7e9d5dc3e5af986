//! Packets go through a real engine, and the observer gets its flow events.

use std::collections::BTreeSet;

use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelOperator, LabelRequirement, LabelSelector, NamespaceSelector, ObjectLabels, Pod, PodSet,
    PolicyChanges, PolicyPeer, PolicyPorts, PolicyRule, PolicyTables, PolicyTier, RuleAction, SelectableNode, Workload,
};

use super::*;
use crate::policy::pod_policy::{LearnedNames, NetworkPolicySet, PodAddresses, PodPolicyBuilder};
use crate::policy::{FLOW_EVENT_DELAY, FlowTuple};
use crate::testing::{ACK, H2, World, ip, prefix, segment, udp};
use crate::verdict::Verdict;

const WEB: &str = "10.42.1.5";
const OTHER_WEB: &str = "10.42.1.6";
const SCANNER: &str = "10.42.1.7";
/// On another node.
const DB: &str = "10.42.2.5";
const NAMED: &str = "203.0.113.1";

/// Every pod has learned one name.
#[derive(Debug)]
struct OneName;

impl LearnedNames for OneName {
    fn visit(&self, _pod: IpAddr, address: IpAddr, _age: FlowAge, visit: &mut dyn FnMut(&str)) {
        if address == ip(NAMED) {
            visit("api.example.com");
        }
    }
}

struct Node {
    world: World,
    tables: PolicyTables,
    pods: BTreeMap<IpAddr, Pod>,
    observer: FlowObserver,
    lines: Vec<String>,
    next_port: u16,
}

fn labels(pairs: &[(&str, &str)]) -> ObjectLabels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn pod(name: &str, pairs: &[(&str, &str)]) -> Pod {
    Pod { namespace: "shop".into(), name: name.into(), labels: labels(pairs), ports: Vec::new() }
}

fn selector(key: &str, value: &str) -> LabelSelector {
    LabelSelector(vec![LabelRequirement {
        key: key.into(),
        operator: LabelOperator::In,
        values: BTreeSet::from([value.into()]),
    }])
}

fn app(name: &str) -> PodSet {
    PodSet { namespaces: NamespaceSelector::Named("shop".into()), pods: selector("app", name) }
}

fn allowing(parties: Vec<PolicyPeer>) -> Option<Vec<PolicyRule>> {
    Some(vec![PolicyRule { name: String::new(), action: RuleAction::Accept, parties, ports: vec![PolicyPorts::All] }])
}

fn ingress(name: &str, parties: Vec<PolicyPeer>) -> KubernetesPolicy {
    KubernetesPolicy {
        tier: PolicyTier::Namespace,
        subject: app(name),
        egress: None,
        ingress: allowing(parties),
        audit: false,
        http: None,
    }
}

fn egress(name: &str, parties: Vec<PolicyPeer>) -> KubernetesPolicy {
    KubernetesPolicy { egress: allowing(parties), ingress: None, ..ingress(name, Vec::new()) }
}

fn audited(policy: KubernetesPolicy) -> KubernetesPolicy {
    KubernetesPolicy { audit: true, ..policy }
}

impl Node {
    fn new(rules: &str) -> Self {
        let world = World::new(rules);
        let web = |name| pod(name, &[("app", "web"), ("pod-template-hash", "5d9")]);
        let pods = [
            (WEB, web("web-5d9-aaaaa")),
            (OTHER_WEB, web("web-5d9-bbbbb")),
            (SCANNER, pod("scanner", &[("app", "scanner")])),
            (DB, pod("db", &[("app", "db")])),
        ];
        let (pods, observer) = (pods.map(|(address, pod)| (ip(address), pod)).into(), FlowObserver::new(world.now));
        let mut node = Self { world, tables: PolicyTables::default(), pods, observer, lines: Vec::new(), next_port: 0 };
        node.tables.namespaces.insert("shop".into(), Arc::new(labels(&[("team", "red")])));
        node.rebuild();
        node
    }

    fn rebuild(&mut self) {
        let population = PodAddresses {
            own_prefixes: vec![prefix("10.42.1.0/24")],
            node_prefixes: vec![prefix("10.42.2.0/24")],
            occupants: self
                .pods
                .iter()
                .map(|(address, pod)| (*address, Workload::Pod(Arc::new(pod.clone()))))
                .collect(),
            awaited: Vec::new(),
        };
        let pod_policy = PodPolicyBuilder::new(Arc::new(OneName))
            .build(&Arc::new(NetworkPolicySet::compile(&self.tables)), &population);
        self.world.tables.policy = self.world.tables.policy.clone().with_pod_policy(Some(Arc::new(pod_policy)));
        self.world.tables.revision += 1;
    }

    fn apply(&mut self, key: &str, policy: KubernetesPolicy) {
        self.tables.apply(PolicyChanges { policies: [(key.into(), Some(policy))].into(), ..Default::default() });
        self.rebuild();
    }

    /// Sends a datagram from a new port.
    fn send(&mut self, src: &str, dst: &str, port: u16) -> Verdict {
        self.next_port = (self.next_port + 1) % 30_000;
        let mut packet = udp(src, 33_000 + self.next_port, dst, port, 1);
        if src.starts_with("10.42.2.") { self.world.from(H2, &mut packet) } else { self.world.out(&mut packet) }
    }

    /// Does what the daemon does a moment later.
    fn step(&mut self) {
        self.world.now += FLOW_EVENT_DELAY;
        let World { tables, engine, now, .. } = &mut self.world;
        let pod_policy = tables.policy.pod_policy().unwrap();
        if let Some(batch) = engine.take_flow_events(*now) {
            self.observer.handle_flow_events(&batch, pod_policy, *now);
        }
        self.observer.handle_timeout(tables, engine.conntrack(), *now);
        self.lines.extend(self.observer.poll_audit(pod_policy, *now).into_iter().map(|line| match line {
            AuditLine::Flow { subject, cause } => format!("{subject} {cause}"),
            AuditLine::LeftOut(count) => format!("{count} more"),
        }));
    }

    fn wait(&mut self, seconds: u64) {
        self.world.advance(seconds);
        self.step();
    }

    fn report(&mut self, key: &str, policy: Option<KubernetesPolicy>) -> NodeDryRun {
        self.step();
        let flows = self.observer.recall(self.world.now).flows;
        try_policies(&self.tables, [(key.into(), policy)].into(), BTreeMap::new(), flows)
    }

    fn tried(&mut self, key: &str, policy: Option<KubernetesPolicy>) -> Vec<String> {
        let describe = |DryRunFinding { flow, effect, .. }| {
            format!("{effect:?} {} {} {} x{}", flow.from, flow.to, flow.tuple.dst_port, flow.connections)
        };
        let mut found: Vec<_> = self.report(key, policy).findings.into_iter().map(describe).collect();
        found.sort();
        found
    }
}

#[test]
fn denied_flow_is_noted_with_its_rule_and_not_again_as_a_drop() {
    let mut world = World::new("deny udp/53 from any to any");
    let mut packet = udp(WEB, 40_000, DB, 53, 1);
    let reason = world.out(&mut packet).drop_reason().unwrap();
    let headers = overlay_wire::packet::Headers::parse(&packet).unwrap();
    world.engine.note_drop(&headers, reason, world.now);
    world.engine.note_drop(&headers, crate::DropReason::RateLimit, world.now);
    let batch = world.engine.take_flow_events(world.now + FLOW_EVENT_DELAY).unwrap();
    let rules: Vec<_> = batch.sightings.iter().map(|it| it.fate.decision.by).collect();
    let reasons: Vec<_> = batch.drops.iter().map(|it| it.fate).collect();
    assert_eq!((rules, reasons), (vec![crate::policy::DecidedBy::Rule(0)], vec![crate::DropReason::RateLimit]));
    assert!(batch.gates.is_none());
}

#[test]
fn flows_that_differ_in_the_source_port_are_one_sighting() {
    let mut node = Node::new("default members");
    (0..50).for_each(|_| assert_eq!(node.send(WEB, DB, 53), Verdict::Forward(H2)));
    node.send(WEB, DB, 54);
    assert!(node.world.engine.take_flow_events(node.world.now).is_none());
    let due = node.world.engine.flow_events_due_at().unwrap();
    let batch = node.world.engine.take_flow_events(due).unwrap();
    assert_eq!(batch.sightings.iter().map(|it| (it.tuple.dst_port, it.count)).collect::<Vec<_>>(), [(53, 50), (54, 1)]);
    assert_eq!(node.world.engine.flow_events_due_at(), None);
}

#[test]
fn closing_policy_forbids_only_the_flows_that_it_does_not_allow() {
    let mut node = Node::new("default members");
    for source in [WEB, WEB, SCANNER] {
        node.send(source, DB, 5432);
    }
    let policy = ingress("db", vec![PolicyPeer::Pods(app("scanner"))]);
    assert_eq!(node.tried("shop/db", Some(policy.clone())), ["Forbidden shop/web-* shop/db 5432 x2"]);
    let report = node.report("shop/db", Some(audited(policy)));
    assert_eq!(report.findings[0].why, "NetworkPolicy shop/db isolates the pod, and no ingress rule allows it");
    assert_eq!(report.unchanged, 1);
}

#[test]
fn denied_flow_is_newly_allowed_only_if_both_gates_open() {
    let mut node = Node::new("default members");
    node.apply("shop/web", egress("web", Vec::new()));
    assert!(matches!(node.send(WEB, DB, 5432), Verdict::Drop(_)));
    assert_eq!(node.tried("shop/web", None), ["Allowed shop/web-* shop/db 5432 x1"]);
    let opened = node.report("shop/more", Some(egress("web", vec![PolicyPeer::Pods(app("db"))])));
    assert_eq!(opened.findings[0].why, "NetworkPolicy shop/more, egress rule 1 allows it");
    node.apply("shop/db", ingress("db", Vec::new()));
    assert_eq!(node.tried("shop/web", None), [""; 0]);
}

#[test]
fn flows_that_the_overlays_rules_settle_are_not_affected() {
    let mut node = Node::new("allow udp/53 from any to any\ndefault deny");
    node.apply("shop/web", egress("web", Vec::new()));
    node.send(SCANNER, DB, 53);
    node.send(WEB, DB, 80);
    for report in [node.report("shop/web", None), node.report("shop/db", Some(ingress("db", Vec::new())))] {
        assert_eq!((report.findings.len(), report.decided_by_rules), (0, 2));
    }
}

#[test]
fn masked_flow_is_exempt_and_an_outside_client_is_not() {
    let mut node = Node::new("default members");
    for (src, port) in [("10.42.1.2", 2000), ("10.42.1.2", 40_000), ("10.42.1.3", 2000)] {
        node.world.out(&mut udp(src, port, WEB, 80, 1));
    }
    assert_eq!(node.tried("shop/web", Some(ingress("web", Vec::new()))), ["Forbidden 10.42.1.3 shop/web-* 80 x1"]);
}

#[test]
fn ended_pod_counts_as_it_was_and_its_namespace_as_it_is() {
    let mut node = Node::new("default members");
    node.send(SCANNER, DB, 5432);
    // It ends before the worker hands over its flow events.
    node.pods.remove(&ip(SCANNER));
    node.rebuild();
    node.step();
    node.pods.insert(ip(SCANNER), pod("heir", &[("app", "heir")]));
    node.tables.namespaces.insert("shop".into(), Arc::new(labels(&[("team", "blue")])));
    node.rebuild();
    let team = |name| {
        PolicyPeer::Pods(PodSet { namespaces: NamespaceSelector::Selected(selector("team", name)), ..app("scanner") })
    };
    let forbidden = |node: &mut Node, name| node.tried("shop/db", Some(ingress("db", vec![team(name)])));
    assert_eq!(forbidden(&mut node, "blue"), [""; 0]);
    assert_eq!(forbidden(&mut node, "red"), ["Forbidden shop/scanner shop/db 5432 x1"]);
    node.tables.namespaces.remove("shop");
    assert_eq!(forbidden(&mut node, "red"), [""; 0], "a namespace that is gone counts as it was");
}

#[test]
fn pods_of_one_workload_stay_apart_for_an_ip_block() {
    let mut node = Node::new("default members");
    node.send(WEB, DB, 5432);
    node.send(OTHER_WEB, DB, 5432);
    let block = PolicyPeer::Block { range: prefix("10.42.1.5/32"), except: Vec::new() };
    let report = node.report("shop/db", Some(ingress("db", vec![block])));
    assert_eq!((report.findings.len(), report.findings[0].flow.tuple.src, report.unchanged), (1, ip(OTHER_WEB), 1));
}

#[test]
fn churning_workload_takes_little_room_and_keeps_its_count() {
    let mut node = Node::new("default members");
    for number in 10..100 {
        let address = format!("10.42.1.{number}");
        node.pods.insert(ip(&address), Pod { name: format!("web-5d9-{number}"), ..node.pods[&ip(WEB)].clone() });
        node.rebuild();
        node.send(&address, DB, 5432);
        node.step();
    }
    let flows = node.observer.recall(node.world.now).flows;
    assert_eq!((flows.len(), flows.iter().map(|flow| flow.connections).sum()), (4, 90));
}

#[test]
fn unknown_pod_is_asked_for_once_and_filled_in_unless_it_comes_late() {
    for (delay, expected) in [(1, vec!["Forbidden shop/web-* shop/late 80 x1"]), (60, Vec::new())] {
        let mut node = Node::new("default members");
        node.send(WEB, "10.42.2.9", 80);
        let closing = || Some(ingress("late", Vec::new()));
        assert_eq!(node.report("shop/late", closing()).unknown_pods, 1);
        assert_eq!(node.observer.poll_pod_queries(node.world.now), [ip("10.42.2.9")]);
        assert!(node.observer.poll_pod_queries(node.world.now).is_empty());
        node.wait(delay);
        node.pods.insert(ip("10.42.2.9"), pod("late", &[("app", "late")]));
        node.rebuild();
        assert_eq!(node.tried("shop/late", closing()), expected);
        assert!(!node.observer.awaits_pods());
    }
}

#[test]
fn connection_from_another_node_is_listed_here_and_counted_there() {
    let mut node = Node::new("default members");
    node.send(DB, WEB, 80);
    assert_eq!(node.tried("shop/web", Some(ingress("web", Vec::new()))), ["Forbidden shop/db shop/web-* 80 x1"]);
    assert_eq!(node.report("shop/none", None).unchanged, 0);
}

#[test]
fn flows_and_their_counts_end_after_an_hour() {
    let mut node = Node::new("default members");
    let closing = || Some(ingress("db", Vec::new()));
    for count in [5, 2] {
        (0..count).for_each(|_| assert_eq!(node.send(WEB, DB, 53), Verdict::Forward(H2)));
        node.step();
        node.wait(1500);
    }
    assert_eq!(node.tried("shop/db", closing()), ["Forbidden shop/web-* shop/db 53 x7"]);
    node.wait(700);
    assert_eq!(node.tried("shop/db", closing()), ["Forbidden shop/web-* shop/db 53 x2"]);
    node.wait(1500);
    assert_eq!(node.tried("shop/db", closing()), [""; 0]);
}

#[test]
fn connection_that_is_older_than_an_hour_counts_while_it_was_used_within_it() {
    let mut node = Node::new("default members");
    node.world.connect(WEB, 40_000, DB, 5432);
    node.step();
    node.wait(7200);
    let closing = || Some(ingress("db", Vec::new()));
    assert_eq!(node.tried("shop/db", closing()), [""; 0]);
    assert_eq!(node.world.out(&mut segment(WEB, 40_000, DB, 5432, ACK, 1001, 5001, 0)), Verdict::Forward(H2));
    for seconds in [60, 60, 3000] {
        node.wait(seconds);
        assert_eq!(node.tried("shop/db", closing()), ["Forbidden shop/web-* shop/db 5432 x1"]);
    }
}

#[test]
fn scanning_pod_pushes_out_only_its_own_history_and_every_loss_is_counted() {
    let mut node = Node::new("default members");
    node.send(WEB, DB, 1);
    for round in 0..40 {
        for port in 0..1500 {
            node.send(SCANNER, DB, 1 + round * 1500 + port);
        }
        node.send(WEB, DB, 2);
        node.step();
    }
    let HistorySnapshot { flows, missed, .. } = node.observer.recall(node.world.now);
    assert!((store::CAPACITY / 2..=store::CAPACITY).contains(&flows.len()), "{}", flows.len());
    assert_eq!(flows.iter().map(|flow| flow.connections).sum::<u64>() + missed, 1 + 40 * 1501);
    let findings = node.report("shop/db", Some(ingress("db", Vec::new()))).findings;
    let first_of_web = findings[..4].iter().filter(|it| it.flow.tuple.src == ip(WEB));
    assert_eq!(first_of_web.map(|it| it.flow.connections).collect::<Vec<_>>(), [40, 1]);
}

#[test]
fn kind_of_connection_after_the_16384th_evicts_others() {
    let Node { world, mut observer, .. } = Node::new("default members");
    let pod_policy: &CompiledPodPolicy = world.tables.policy.pod_policy().unwrap();
    let mut remember = |ports: std::ops::RangeInclusive<u16>| {
        for dst_port in ports {
            let tuple = FlowTuple { src: ip(WEB), dst: ip(DB), protocol: 17, src_port: 40_000, dst_port };
            observer.store.insert(
                [pod_policy, pod_policy],
                &tuple,
                DecidingPolicy::Gates,
                FlowObservation::Opened(1),
                world.now,
            );
        }
        let HistorySnapshot { flows, missed, .. } = observer.recall(world.now);
        (flows.len() as u64, missed)
    };
    assert_eq!(remember(1..=16_384), (16_384, 0));
    let (kept, missed) = remember(16_385..=16_385);
    assert!(missed > 0 && kept + missed == 16_385, "{kept} kept, {missed} missed");
}

#[test]
fn crowd_of_outside_clients_pushes_out_no_pods_history() {
    let mut node = Node::new("default open");
    (1..=20).for_each(|port| assert_eq!(node.send(WEB, DB, port), Verdict::Forward(H2)));
    for round in 0..100 {
        node.step();
        for client in 0..200 {
            node.send(&format!("198.18.{round}.{client}"), WEB, 80);
        }
    }
    assert_eq!(node.tried("shop/db", Some(ingress("db", Vec::new()))).len(), 20);
    assert!(node.observer.recall(node.world.now).missed > 0);
}

#[test]
fn domain_rule_goes_by_the_names_that_the_source_had_learned() {
    let mut node = Node::new("default members");
    node.send(WEB, NAMED, 443);
    node.send(WEB, "203.0.113.2", 443);
    // The other node knows whether its pod has learned such a name for this one.
    node.send(DB, WEB, 443);
    let to = |name, domain: &str| Some(egress(name, vec![PolicyPeer::Domain(domain.into())]));
    assert_eq!(node.tried("shop/web", to("web", "*.example.com")), ["Forbidden shop/web-* 203.0.113.2 443 x1"]);
    assert_eq!(node.tried("shop/web", to("web", "example.com")).len(), 2);
    assert_eq!(node.tried("shop/db", to("db", "*.example.com")), [""; 0]);
    assert_eq!(node.tried("shop/db", Some(egress("db", Vec::new()))).len(), 1);
}

#[test]
fn rule_that_selects_nodes_uses_those_of_the_request() {
    let mut node = Node::new("default members");
    node.send(WEB, "192.0.2.2", 6443);
    let policy = Some(egress("web", vec![PolicyPeer::Nodes(LabelSelector::default())]));
    assert_eq!(node.tried("shop/web", policy.clone()).len(), 1);
    let nodes = [("n2".into(), SelectableNode { labels: labels(&[]), addresses: vec![ip("192.0.2.2")] })].into();
    let flows = node.observer.recall(node.world.now).flows;
    assert_eq!(try_policies(&node.tables, [("shop/web".into(), policy)].into(), nodes, flows).unchanged, 1);
}

#[test]
fn audited_flow_passes_and_is_logged_once_a_minute() {
    let mut node = Node::new("allow udp/53 from any to any\ndefault members");
    node.apply("shop/web", audited(egress("web", Vec::new())));
    for seconds in [0, 10, 60, 0] {
        for (source, port) in [(WEB, 5432), (WEB, 53), (SCANNER, 5432)] {
            assert_eq!(node.send(source, DB, port), Verdict::Forward(H2));
        }
        node.wait(seconds);
    }
    let line = "shop/web-5d9-aaaaa (10.42.1.5) -> shop/db (10.42.2.5) udp/5432 would be dropped: \
                NetworkPolicy shop/web isolates the pod, and no egress rule allows it";
    assert_eq!((&node.lines[..], node.observer.audited()), (&[line.to_owned(), line.to_owned()][..], [4, 0]));
}

#[test]
fn flood_of_audited_flows_is_summed_up_and_hides_no_other_source() {
    let mut node = Node::new("default members");
    node.apply("shop/web", audited(egress("web", Vec::new())));
    node.step();
    for port in 1..=100 {
        node.send(WEB, DB, port);
    }
    node.send(OTHER_WEB, DB, 1);
    node.step();
    let [.., other, summary] = &node.lines[..] else { panic!("{:?}", node.lines) };
    assert!(other.starts_with("shop/web-5d9-bbbbb") && summary == "70 more", "{other}, {summary}");
    assert_eq!(node.lines.len(), audit::MAX_LINES_PER_SOURCE + 2);
}

#[test]
fn live_connection_is_logged_once_when_an_audited_policy_arrives_even_if_its_pod_must_be_asked_for() {
    let mut node = Node::new("default members");
    let db = node.pods.remove(&ip(DB)).unwrap();
    node.rebuild();
    node.world.connect(WEB, 40_000, DB, 5432);
    node.step();
    node.wait(100);
    node.apply("shop/web", audited(egress("web", vec![PolicyPeer::Pods(app("cache"))])));
    node.step();
    assert_eq!((node.lines.len(), node.observer.poll_pod_queries(node.world.now)), (0, vec![ip(DB)]));
    node.pods.insert(ip(DB), db);
    node.rebuild();
    node.wait(2);
    node.wait(100);
    node.apply("shop/other", ingress("scanner", Vec::new()));
    node.wait(100);
    let [line] = &node.lines[..] else { panic!("{:?}", node.lines) };
    assert!(line.contains("shop/db (10.42.2.5) tcp/5432 is open and would be cut: NetworkPolicy shop/web"), "{line}");
}

#[test]
fn pods_of_controllers_are_named_by_their_workload() {
    for (name, label, stem) in [
        ("web-5d9-aaaaa", ("pod-template-hash", "5d9"), Some("web")),
        ("db-0", ("controller-revision-hash", "db-7f"), Some("db")),
        ("backup-29123456-x7", ("batch.kubernetes.io/job-name", "backup-29123456"), Some("backup")),
        ("migrate-2-x7", ("job-name", "migrate-2"), Some("migrate-2")),
        ("by-hand", ("app", "x"), None),
    ] {
        assert_eq!(ends::workload_stem(&pod(name, &[label])), stem);
    }
}
