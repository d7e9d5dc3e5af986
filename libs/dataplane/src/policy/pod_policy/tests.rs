//! Tests of the pod policy on the packet path. The comparison with a reference model is in the crate `tests`.

use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelOperator, LabelRequirement, LabelSelector, NamespaceSelector, PodSet, PolicyPeer,
    PolicyPorts, PolicyProtocol, PolicyRule, PolicyTables, PolicyTier, RequestLimit, RuleAction, Workload,
};

use super::*;
use crate::policy::{KubernetesNode, RequestInspection};
use crate::testing::{ACK, H2, SYN, World, ip, policy, prefix, segment};
use crate::{DropReason, Verdict, explain};

/// Two pods of this node.
const DB: &str = "10.42.1.5";
const WEB: &str = "10.42.1.6";
/// On another node: a pod like [`WEB`], a pod with other labels, and an address that it has said nothing about.
const WEB_THERE: &str = "10.42.2.5";
const JOB_THERE: &str = "10.42.2.6";
const UNKNOWN: &str = "10.42.2.9";

const FORBIDDEN: Verdict = Verdict::Drop(DropReason::NetworkPolicy);

fn app(name: &str) -> PodSet {
    let demand =
        LabelRequirement { key: "app".to_owned(), operator: LabelOperator::In, values: [name.to_owned()].into() };
    PodSet { namespaces: NamespaceSelector::Named("shop".to_owned()), pods: LabelSelector(vec![demand]) }
}

fn rule(action: RuleAction, party: PolicyPeer, port: u16) -> PolicyRule {
    let ports = vec![PolicyPorts::Numbered { protocol: PolicyProtocol::Tcp, first: port, last: port }];
    PolicyRule { name: String::new(), action, parties: vec![party], ports }
}

fn into_db(tier: PolicyTier, rules: Vec<PolicyRule>) -> KubernetesPolicy {
    KubernetesPolicy { tier, subject: app("db"), egress: None, ingress: Some(rules), audit: false, http: None }
}

/// Only `web` reaches `db`, at port 5432.
fn web_to_db() -> KubernetesPolicy {
    into_db(PolicyTier::Namespace, vec![rule(RuleAction::Accept, PolicyPeer::Pods(app("web")), 5432)])
}

fn pod_addresses() -> PodAddresses {
    let pod = |(address, name): (&str, &str)| {
        let labels = [("app".to_owned(), name.to_owned())].into();
        let pod = Pod { namespace: "shop".to_owned(), name: name.to_owned(), labels, ports: Vec::new() };
        (ip(address), Workload::Pod(Arc::new(pod)))
    };
    PodAddresses {
        own_prefixes: vec![prefix("10.42.1.0/24")],
        node_prefixes: vec![prefix("10.42.2.0/24")],
        occupants: [(DB, "db"), (WEB, "web"), (WEB_THERE, "web"), (JOB_THERE, "job")].map(pod).to_vec(),
        awaited: Vec::new(),
    }
}

fn pod_policy(policies: Vec<KubernetesPolicy>, pod_addresses: &PodAddresses) -> Arc<CompiledPodPolicy> {
    let tables = PolicyTables {
        policies: policies.into_iter().enumerate().map(|(at, it)| (format!("shop/p{at}"), Arc::new(it))).collect(),
        namespaces: [("shop".to_owned(), Arc::default())].into(),
        ..PolicyTables::default()
    };
    Arc::new(PodPolicyBuilder::default().build(&Arc::new(NetworkPolicySet::compile(&tables)), pod_addresses))
}

fn enforce(world: &mut World, rules: &str, policies: Vec<KubernetesPolicy>, pod_addresses: &PodAddresses) {
    let node = KubernetesNode { pods: pod_addresses.own_prefixes.clone(), addresses: Vec::new() };
    world.tables.policy =
        policy(rules).with_node(Some(node)).with_pod_policy(Some(pod_policy(policies, pod_addresses)));
    world.tables.revision += 1;
}

fn node_with(rules: &str, policies: Vec<KubernetesPolicy>) -> World {
    let mut world = World::new(rules);
    enforce(&mut world, rules, policies, &pod_addresses());
    world
}

fn syn(src: &str, dst: &str, port: u16) -> Vec<u8> {
    segment(src, 1000, dst, port, SYN, 1000, 0, 0)
}

fn tuple(src: &str, dst: &str, dst_port: u16) -> FlowTuple {
    FlowTuple { src: ip(src), dst: ip(dst), protocol: 6, src_port: 1000, dst_port }
}

/// A scenario for the test that reaches every drop reason.
pub(crate) fn forbidden_packet(world: &mut World) -> Verdict {
    enforce(world, "", vec![web_to_db()], &pod_addresses());
    world.from(H2, &mut syn(JOB_THERE, DB, 5432))
}

#[test]
fn isolated_pod_takes_only_what_a_rule_allows() {
    let mut world = node_with("", vec![web_to_db()]);
    assert_eq!(world.from(H2, &mut syn(WEB_THERE, DB, 5432)), Verdict::Deliver);
    assert_eq!(world.out(&mut syn(WEB, DB, 5432)), Verdict::Deliver);
    assert_eq!(world.out(&mut syn(WEB, DB, 22)), FORBIDDEN);
    assert_eq!(world.from(H2, &mut syn(JOB_THERE, DB, 5432)), FORBIDDEN);
    assert_eq!(world.from(H2, &mut syn(JOB_THERE, WEB, 22)), Verdict::Deliver, "it is not isolated");
    assert_eq!(world.out(&mut syn(DB, JOB_THERE, 22)), Verdict::Forward(H2), "nor is its egress");
}

#[test]
fn unknown_pod_waits_only_where_its_labels_matter() {
    let mut world = node_with("", vec![web_to_db()]);
    assert_eq!(world.from(H2, &mut syn(UNKNOWN, DB, 5432)), Verdict::PendingLabels(ip(UNKNOWN)));
    assert_eq!(world.from(H2, &mut syn(UNKNOWN, DB, 22)), FORBIDDEN);
    assert_eq!(world.from(H2, &mut syn("10.42.2.1", DB, 5432)), FORBIDDEN, "another node is not a pod");
    let block = PolicyPeer::Block { range: prefix("10.42.2.0/24"), except: Vec::new() };
    let mut world =
        node_with("", vec![web_to_db(), into_db(PolicyTier::Namespace, vec![rule(RuleAction::Accept, block, 5432)])]);
    assert_eq!(world.from(H2, &mut syn(UNKNOWN, DB, 5432)), Verdict::Deliver);
}

#[test]
fn address_without_a_known_pod_is_closed_while_there_are_policies() {
    assert_eq!(node_with("", vec![web_to_db()]).from(H2, &mut syn(WEB_THERE, "10.42.1.77", 80)), FORBIDDEN);
    let mut world = node_with("", Vec::new());
    assert_eq!(world.from(H2, &mut syn(WEB_THERE, "10.42.1.77", 80)), Verdict::Deliver);
    enforce(&mut world, "", Vec::new(), &PodAddresses { awaited: vec![ip(WEB)], ..pod_addresses() });
    assert_eq!(world.from(H2, &mut syn(WEB_THERE, WEB, 80)), Verdict::PendingLabels(ip(WEB)));
    assert_eq!(world.out(&mut syn(WEB, WEB_THERE, 80)), Verdict::PendingLabels(ip(WEB)));
}

#[test]
fn changed_policy_cuts_the_flows_that_it_forbids() {
    let mut world = node_with("", Vec::new());
    world.connect(DB, 1000, WEB_THERE, 80);
    world.connect(DB, 1000, JOB_THERE, 80);
    let egress = Some(vec![rule(RuleAction::Accept, PolicyPeer::Pods(app("web")), 80)]);
    enforce(&mut world, "", vec![KubernetesPolicy { egress, ..web_to_db() }], &pod_addresses());
    let answer = |from| segment(from, 80, DB, 1000, ACK, 5001, 1001, 0);
    assert_eq!(world.from(H2, &mut answer(WEB_THERE)), Verdict::Deliver);
    assert_eq!(world.from(H2, &mut answer(JOB_THERE)), Verdict::Drop(DropReason::PolicyRevoked));
}

#[test]
fn rules_written_by_hand_come_first_and_the_default_last() {
    let mut world = node_with("allow tcp/22 from any to any\ndeny tcp from 10.42.2.5 to any", vec![web_to_db()]);
    assert_eq!(world.from(H2, &mut syn(JOB_THERE, DB, 22)), Verdict::Deliver);
    assert_eq!(world.from(H2, &mut syn(WEB_THERE, DB, 5432)), Verdict::Drop(DropReason::PolicyDeny));
    let mut world = node_with("default deny", vec![web_to_db()]);
    assert_eq!(world.from(H2, &mut syn(WEB_THERE, DB, 5432)), Verdict::Drop(DropReason::PolicyDefault));
}

#[test]
fn only_the_node_and_the_translator_pass_a_closed_gate() {
    let mut world = node_with("", vec![web_to_db()]);
    let mut from = |src, port| world.out(&mut segment(src, port, DB, 22, SYN, 1000, 0, 0));
    assert_eq!(from("10.42.1.1", 40_000), Verdict::Deliver);
    assert_eq!(from("10.42.1.2", 2000), Verdict::Deliver);
    assert_eq!(from("10.42.1.2", 40_000), Verdict::Deliver, "the kernel has judged the pod that it masks");
    assert_eq!(from("10.42.1.3", 2000), FORBIDDEN, "an outside client");
}

#[test]
fn audit_replaces_only_the_drops_of_its_own_policy() {
    let ingress =
        |policies, port| pod_policy(policies, &pod_addresses()).judge(&tuple(WEB, DB, port), FlowAge::New).ingress;
    let audited = |policy| KubernetesPolicy { audit: true, ..policy };
    let first = RuleRef { policy: 0, place: 0 };
    assert_eq!(ingress(vec![audited(web_to_db())], 22), Some(PodVerdict::Audited(DenialSource::Isolation(0))));
    let closed = || into_db(PolicyTier::Namespace, Vec::new());
    assert_eq!(ingress(vec![audited(web_to_db()), closed()], 22), Some(PodVerdict::Denied(DenialSource::Isolation(1))));
    assert_eq!(ingress(vec![audited(web_to_db()), closed()], 5432), Some(PodVerdict::Accepted(first)));
    let deny = || into_db(PolicyTier::Admin(1), vec![rule(RuleAction::Deny, PolicyPeer::Anyone, 5432)]);
    assert_eq!(ingress(vec![deny(), web_to_db()], 5432), Some(PodVerdict::Denied(DenialSource::Rule(first))));
    assert_eq!(ingress(vec![audited(deny()), web_to_db()], 5432), Some(PodVerdict::Audited(DenialSource::Rule(first))));
    assert_eq!(ingress(vec![audited(deny()), closed()], 5432), Some(PodVerdict::Denied(DenialSource::Isolation(1))));
}

#[test]
fn audited_denial_does_not_let_the_rest_of_its_policy_open_a_gate() {
    let rules = [RuleAction::Deny, RuleAction::Accept].map(|action| rule(action, PolicyPeer::Anyone, 22)).to_vec();
    let audited = KubernetesPolicy { audit: true, ..into_db(PolicyTier::Admin(1), rules) };
    assert_eq!(node_with("", vec![audited, web_to_db()]).out(&mut syn(WEB, DB, 22)), FORBIDDEN);
}

#[test]
fn policy_on_audit_never_holds_a_packet_back() {
    let mut world = node_with("", vec![KubernetesPolicy { audit: true, ..web_to_db() }]);
    assert_eq!(world.from(H2, &mut syn(UNKNOWN, DB, 5432)), Verdict::Deliver);
}

#[test]
fn explanation_names_the_policy_and_the_rule() {
    let ssh = PolicyRule { name: "no-ssh".to_owned(), ..rule(RuleAction::Deny, PolicyPeer::Anyone, 22) };
    let world = node_with("", vec![web_to_db(), into_db(PolicyTier::Admin(7), vec![ssh])]);
    let text = |port| explain(&world.tables, &tuple(WEB_THERE, DB, port), |_| false).pop().unwrap().detail;
    assert!(text(5432).starts_with("ingress to shop/db: NetworkPolicy shop/p0, ingress rule 1 allows it; "));
    assert_eq!(text(80), "ingress to shop/db: NetworkPolicy shop/p0 isolates the pod, and no ingress rule allows it");
    assert!(text(22).ends_with("shop/p1 (Admin, priority 7), ingress rule 1 \"no-ssh\" denies it"), "{}", text(22));
}

/// A NetworkPolicy that allows a party only some requests at port 80 of `db`.
fn limited(party: PolicyPeer, lines: &[&str]) -> KubernetesPolicy {
    let http = Some(RequestLimit { requests: lines.iter().map(|it| it.parse().unwrap()).collect(), audit: false });
    KubernetesPolicy { http, ..into_db(PolicyTier::Namespace, vec![rule(RuleAction::Accept, party, 80)]) }
}

fn web_reads() -> KubernetesPolicy {
    limited(PolicyPeer::Pods(app("web")), &["GET /items"])
}

fn on_port_80(tier: PolicyTier, action: RuleAction, party: PolicyPeer) -> KubernetesPolicy {
    into_db(tier, vec![rule(action, party, 80)])
}

/// The inspection of a connection to port 80 of `db`, and its checks as text.
fn checks(policies: Vec<KubernetesPolicy>, src: &str) -> (RequestInspection, Vec<String>) {
    let (tables, tuple) = (node_with("", policies).tables, tuple(src, DB, 80));
    let text = tables.request_checks(&tuple).into_iter().map(|it| {
        let requests = it.requests.map_or_else(|| "the rest".to_owned(), |it| it.to_string());
        format!("{} {requests}{}", it.action, if it.is_audited { " on audit" } else { "" })
    });
    (tables.inspection(&tuple), text.collect())
}

fn expected(inspection: RequestInspection, text: &[&str]) -> (RequestInspection, Vec<String>) {
    (inspection, text.iter().map(|it| (*it).to_owned()).collect())
}

#[test]
fn limits_of_the_policies_that_admit_a_connection_add_up() {
    let both = || vec![web_reads(), limited(PolicyPeer::Anyone, &["HEAD", "PUT /a"]), web_to_db()];
    let all = ["allow GET /items", "allow HEAD", "allow PUT /a", "deny the rest"];
    assert_eq!(checks(both(), WEB), expected(RequestInspection::Enforced, &all));
    assert_eq!(checks(both(), WEB_THERE), expected(RequestInspection::Enforced, &all));
    assert_eq!(checks(both(), JOB_THERE), expected(RequestInspection::Enforced, &all[1..]));
    let world = node_with("", both());
    assert_eq!(world.tables.request_checks(&tuple(WEB, DB, 80))[0].by, "NetworkPolicy shop/p0");
    for other in [tuple(WEB, DB, 5432), tuple(DB, WEB, 80), tuple(WEB, WEB_THERE, 80), tuple("10.42.1.1", DB, 80)] {
        assert_eq!(world.tables.inspection(&other), RequestInspection::None, "{other:?}");
    }
    assert!(world.tables.policy.has_request_rules());
    assert!(!node_with("", vec![web_to_db()]).tables.policy.has_request_rules());
}

#[test]
fn only_an_unlimited_policy_or_the_admin_tier_lifts_a_limit() {
    let anyone = |tier, action| on_port_80(tier, action, PolicyPeer::Anyone);
    let audited_denial = || KubernetesPolicy { audit: true, ..anyone(PolicyTier::Admin(1), RuleAction::Deny) };
    for (others, inspection) in [
        (vec![anyone(PolicyTier::Namespace, RuleAction::Accept)], RequestInspection::None),
        (vec![anyone(PolicyTier::Admin(1), RuleAction::Accept)], RequestInspection::None),
        (vec![audited_denial(), anyone(PolicyTier::Admin(2), RuleAction::Accept)], RequestInspection::None),
        (vec![audited_denial()], RequestInspection::Enforced),
        (
            vec![anyone(PolicyTier::Admin(1), RuleAction::Pass), anyone(PolicyTier::Admin(2), RuleAction::Accept)],
            RequestInspection::Enforced,
        ),
        (vec![anyone(PolicyTier::Baseline(1), RuleAction::Accept)], RequestInspection::Enforced),
        (
            vec![on_port_80(PolicyTier::Namespace, RuleAction::Accept, PolicyPeer::Pods(app("job")))],
            RequestInspection::Enforced,
        ),
    ] {
        assert_eq!(checks([vec![web_reads()], others.clone()].concat(), WEB).0, inspection, "{others:?}");
    }
}

#[test]
fn limit_on_audit_refuses_nothing_even_beside_an_enforced_one() {
    let http = web_reads().http.map(|limit| RequestLimit { audit: true, ..limit });
    for audited in [KubernetesPolicy { audit: true, ..web_reads() }, KubernetesPolicy { http, ..web_reads() }] {
        let both = || vec![audited.clone(), limited(PolicyPeer::Anyone, &["HEAD"])];
        let text = ["allow GET /items on audit", "allow HEAD on audit", "deny the rest"];
        assert_eq!(checks(both(), WEB), expected(RequestInspection::Audited, &text));
        assert_eq!(checks(both(), JOB_THERE).0, RequestInspection::Enforced);
    }
}

#[test]
fn unknown_client_waits_if_its_labels_decide_about_its_requests() {
    let verdict = |policies| node_with("", policies).from(H2, &mut syn(UNKNOWN, DB, 80));
    let (anyone_peeks, open_to) = (
        || limited(PolicyPeer::Anyone, &["HEAD"]),
        |party| on_port_80(PolicyTier::Namespace, RuleAction::Accept, party),
    );
    let waits = Verdict::PendingLabels(ip(UNKNOWN));
    assert_eq!(verdict(vec![web_reads()]), waits);
    assert_eq!(verdict(vec![anyone_peeks(), web_reads()]), waits);
    assert_eq!(verdict(vec![open_to(PolicyPeer::Pods(app("web"))), anyone_peeks()]), waits);
    assert_eq!(verdict(vec![anyone_peeks(), web_reads(), open_to(PolicyPeer::Anyone)]), Verdict::Deliver);
    let ingress =
        pod_policy(vec![anyone_peeks(), anyone_peeks()], &pod_addresses()).judge(&tuple(UNKNOWN, DB, 80), FlowAge::New);
    assert_eq!(ingress.obstacle(), None);
}

#[test]
fn rule_that_only_might_match_allows_no_request() {
    assert_eq!(checks(vec![web_reads()], UNKNOWN), expected(RequestInspection::Enforced, &["deny any"]));
    let web = || PolicyPeer::Pods(app("web"));
    for perhaps in [
        vec![on_port_80(PolicyTier::Namespace, RuleAction::Accept, web())],
        vec![on_port_80(PolicyTier::Admin(1), RuleAction::Accept, web())],
        vec![
            on_port_80(PolicyTier::Admin(1), RuleAction::Pass, web()),
            on_port_80(PolicyTier::Admin(2), RuleAction::Accept, PolicyPeer::Anyone),
        ],
    ] {
        let policies = [vec![limited(PolicyPeer::Anyone, &["HEAD"])], perhaps].concat();
        assert_eq!(checks(policies, UNKNOWN), expected(RequestInspection::Enforced, &["allow HEAD", "deny the rest"]));
    }
}

#[test]
fn limited_port_is_closed_on_the_paths_that_only_the_kernel_judges() {
    let permits = |policy| {
        let pod_policy = pod_policy(vec![policy], &pod_addresses());
        let on_node = PodsOnNode::of(&pod_policy);
        [on_node.entered_from_overlay(), on_node.entered_by_neighbours(&[(6, ip(DB), 80)])].map(|groups| {
            let is_from_others = |permit: &&PodPermit| permit.others != Some(vec![ip(DB)]);
            groups.iter().flat_map(|group| &group.permits).filter(is_from_others).count()
        })
    };
    let policy = limited(PolicyPeer::Anyone, &["GET"]);
    assert_eq!(permits(KubernetesPolicy { http: None, ..policy.clone() }), [1, 1]);
    assert_eq!(
        permits(KubernetesPolicy {
            http: policy.http.clone().map(|it| RequestLimit { audit: true, ..it }),
            ..policy.clone()
        }),
        [1, 1]
    );
    assert_eq!(permits(policy), [0, 0]);
}
