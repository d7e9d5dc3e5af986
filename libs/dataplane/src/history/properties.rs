//! Two properties of the filter, on random policies: a stricter one never permits more, and every way of asking gives one verdict.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_wire::policy::recorded::{RecordedEnd, RecordedEndKind, RecordedOutcome, RecordingCoverage, RecordingData};
use overlay_wire::policy::{DefaultPolicy, FilterAction, FilterRule, PolicySet, Selector};
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::{ActiveRecording, BaselineFilters, FlowDescription, HostRecording, replay_all};
use crate::learned::tests::response;
use crate::learned::{LearnedTable, LocalPod};
use crate::policy::{CompiledShadow, FlowTuple, LookupVerdict};
use crate::testing::{World, identities, ip, policy_with, udp};
use crate::{StepOutcome, Verdict, explain};

/// The containers with their labels. The first two are replicas, and the last is on h2.
const CONTAINERS: [(&str, &str); 4] =
    [("10.42.1.5", "role=web"), ("10.42.1.7", "role=web"), ("10.42.1.6", "role=job"), ("10.42.2.5", "role=db")];
/// The outside names, each with its alias and its address. The last is in the LAN.
const SERVERS: [(&str, &str, &str); 3] = [
    ("a.test", "edge.cdn.test", "198.51.100.7"),
    ("www.b.test", "b.cdn.test", "198.51.100.8"),
    ("nas.test", "box.test", "172.16.0.9"),
];
const PORTS: [u16; 2] = [53, 443];

fn rule() -> impl Strategy<Value = FilterRule> {
    let sources = ["any", "role=web", "role=job", "10.42.1.7", "10.42.1.0/24", "host:h2"];
    let destinations = [
        "any",
        "any",
        "0.0.0.0/0",
        "::/0",
        "role=db",
        "role=web",
        "host:h2",
        "10.42.1.7",
        "198.51.100.8",
        "172.16.0.0/12",
        "domain:*",
        "domain:a.test",
        "domain:*.b.test",
        "domain:*.cdn.test",
        "domain:nas.test",
    ];
    let parts = (
        select(vec!["allow", "allow", "deny", "reject"]),
        select(vec!["any", "any", "udp", "udp/443", "tcp/443"]),
        select(sources.to_vec()),
        select(destinations.to_vec()),
    );
    parts.prop_filter_map("one family", |(action, traffic, from, to)| {
        format!("{action} {traffic} from {from} to {to}").parse().ok()
    })
}

fn policy() -> impl Strategy<Value = PolicySet> {
    (select(DefaultPolicy::ALL.to_vec()), prop::collection::vec(rule(), 0..6))
        .prop_map(|(default, rules)| PolicySet { default, rules })
}

/// A host whose containers have asked for every name, and have got the answers that the policy lets them have.
fn host(policy: &PolicySet) -> World {
    let mut world = World::new("default open");
    let learned = Arc::new(LearnedTable::new(world.now, Duration::ZERO));
    learned.set_pods(
        CONTAINERS[..3].iter().map(|(it, _)| LocalPod { id: (*it).to_owned(), addresses: vec![ip(it)] }).collect(),
    );
    world.tables.policy = policy_with(&policy.to_string(), identities(&CONTAINERS))
        .with_learned(Some(learned.clone()), &world.tables.owners);

    for (container, _) in &CONTAINERS[..3] {
        for (name, alias, address) in SERVERS.into_iter().filter(|(name, ..)| is_answered(&world, container, name)) {
            learned.handle_answer(
                &[ip(container)],
                &response(name, &[(name, 60, alias), (alias, 60, address)]),
                world.now,
            );
        }
    }
    world
}

fn is_answered(world: &World, container: &str, name: &str) -> bool {
    !matches!(world.tables.policy.judge_lookup(&[ip(container)], name), LookupVerdict::Refused(_))
}

/// Every call of this host's containers, with the name of its destination.
fn calls() -> impl Iterator<Item = (FlowTuple, Option<&'static str>)> {
    let destinations =
        CONTAINERS.map(|(it, _)| (it, None)).into_iter().chain(SERVERS.map(|(name, _, it)| (it, Some(name))));
    let pairs =
        destinations.flat_map(|(dst, name)| CONTAINERS[..3].iter().map(move |(src, _)| (ip(src), ip(dst), name)));
    let pairs = pairs.filter(|(src, dst, _)| src != dst);
    pairs.flat_map(|(src, dst, name)| {
        PORTS.map(|dst_port| (FlowTuple { src, dst, protocol: 17, src_port: 40_000, dst_port }, name))
    })
}

/// Whether a container gets the address that it calls, and a real packet passes.
fn works(world: &mut World, tuple: &FlowTuple, name: Option<&str>) -> bool {
    let src = tuple.src.to_string();
    let mut packet = udp(&src, tuple.src_port, &tuple.dst.to_string(), tuple.dst_port, 1);
    name.is_none_or(|name| is_answered(world, &src, name))
        && matches!(world.out(&mut packet), Verdict::Forward(_) | Verdict::Deliver)
}

fn end(world: &World, source: IpAddr, address: IpAddr) -> RecordedEnd {
    let answers = world.tables.policy.learned_about(source, address);
    let Some((_, label)) = CONTAINERS.into_iter().find(|(it, _)| ip(it) == address) else {
        let role = if world.tables.is_public(address) { RecordedEndKind::Server } else { RecordedEndKind::Machine };
        return RecordedEnd { domains: answers.asked, aliases: answers.aliases, ..RecordedEnd::at(role, address) };
    };
    let labels = label.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).into_iter().collect();
    let host = if label == "role=db" { "h2" } else { "h1" }.to_owned();
    RecordedEnd { labels, host, ..RecordedEnd::at(RecordedEndKind::Container, address) }
}

/// A recording that has both replicas, and then one call.
fn recording(open: &World, tuple: &FlowTuple) -> [HostRecording; 1] {
    let coverage = RecordingCoverage { is_detailed: true, ..RecordingCoverage::default() };
    let mut recording = ActiveRecording::resume(RecordingData { coverage, ..RecordingData::default() });
    let replicas = FlowTuple { src: ip(CONTAINERS[0].0), dst: ip(CONTAINERS[1].0), dst_port: 1, ..*tuple };
    for tuple in [&replicas, tuple] {
        let (defaults, _) = BaselineFilters::of(&open.tables).judge(&open.tables, tuple, |_| false).unwrap();
        let ends = [tuple.src, tuple.dst].map(|address| end(open, tuple.src, address));
        recording.record(
            &FlowDescription { ends, defaults, is_counted: true, refused_by: None },
            tuple,
            (RecordedOutcome::Answered, 1),
            0,
        );
    }
    [HostRecording { host: "h1".to_owned(), recorded: recording.recorded().clone() }]
}

proptest! {
    #[test]
    fn stricter_policy_permits_no_packet_and_no_query(before in policy(), added in rule(), index: Index) {
        let mut after = before.clone();
        let allows = Vec::from_iter((0..before.rules.len()).filter(|it| before.rules[*it].action == FilterAction::Allow));
        match added.action {
            FilterAction::Allow if allows.is_empty() => return Ok(()),
            FilterAction::Allow => drop(after.rules.remove(*index.get(&allows))),
            _ => after.rules.insert(index.index(before.rules.len() + 1), added),
        }

        let (mut looser, mut stricter) = (host(&before), host(&after));
        for name in SERVERS.map(|(name, ..)| name).into_iter().chain(["other.test"]) {
            for (container, _) in &CONTAINERS[..3] {
                prop_assert!(is_answered(&looser, container, name) || !is_answered(&stricter, container, name), "{before}\n{after}");
            }
        }
        // The exception in the reference: a refusal by domain cannot stop a container that knows the address without DNS.
        let refuses_domain = before.rules.iter().any(|it| it.action != FilterAction::Allow && matches!(it.to, Selector::Domain(_)));
        for (tuple, name) in calls() {
            let [before_works, after_works] = [&mut looser, &mut stricter].map(|world| {
                let is_known = name.is_none_or(|name| !refuses_domain || is_answered(world, &tuple.src.to_string(), name));
                is_known && works(world, &tuple, None)
            });
            prop_assert!(before_works || !after_works, "{tuple}\n{before}\n{after}");
        }
    }

    #[test]
    fn try_shadow_trace_and_packets_agree(policy in policy()) {
        let (mut enforcing, mut open) = (host(&policy), host(&PolicySet { default: DefaultPolicy::Open, rules: Vec::new() }));
        let candidate = CompiledShadow { revision: 1, policy: policy_with(&policy.to_string(), identities(&CONTAINERS)) };
        open.tables.policy = open.tables.policy.with_shadow(Some(candidate));
        let shadow = open.tables.policy.shadow_filter(&open.tables.owners).unwrap();

        for (tuple, name) in calls() {
            let real = works(&mut enforcing, &tuple, name);
            prop_assert!(works(&mut open, &tuple, name), "the shadow policy refuses {tuple}");
            let has_answer = |filter: &crate::CompiledPolicy| name.is_none_or(|name| !matches!(filter.judge_lookup(&[tuple.src], name), LookupVerdict::Refused(_)));

            let traced = explain(&enforcing.tables, &tuple, |_| false).pop().unwrap().outcome == StepOutcome::Pass;
            let (ends, labels) = open.tables.classes_of(&tuple, |_| false);
            let foreseen = shadow.foresee(&tuple, ends, labels, false).allows();
            let replay = replay_all(&recording(&open, &tuple), &policy);
            let tried = replay.changed.iter().all(|it| it.traffic == "udp/1");

            let verdicts = [traced && has_answer(&enforcing.tables.policy), foreseen && has_answer(&shadow), tried];
            prop_assert_eq!((verdicts, replay.unknown), ([real; 3], Vec::new()), "{}\n{}", tuple, policy);
        }
    }
}
