//! Kubernetes' network policies in the kernel's table, against the same policies in the filter.

use std::time::Duration;

use overlay_dataplane::PublishedPortTable;
use overlay_dataplane::policy::KubernetesNode;
use overlay_dataplane::policy::pod_policy::{CompiledPodPolicy, FlowAge, PodVerdict};
use overlay_routing::networks::ClusterNetworks;
use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, PolicyPeer, PolicyPorts, PolicyProtocol, PolicyRule, PolicyTier, RuleAction,
};
use proptest::collection::vec;
use proptest::option;
use proptest::sample::select;

use super::*;
use crate::tests::host::on_host;
use crate::tests::pod_policy::{accept, addresses_of, app, network_policy, pod_policy_of, tcp};

/// The pods from `.4` on. The labels of `.6` are awaited.
const APPS: [Option<&str>; 4] = [Some("a"), Some("b"), None, Some("a")];
const OWN: [&str; 6] = ["10.42.1.1", NIC, "172.17.0.1", "10.42.2.1", "fd42:0:0:1::1", "2001:db8::1"];

fn own_addresses() -> Vec<IpAddr> {
    OWN.map(|address| address.parse().unwrap()).to_vec()
}

fn party() -> impl Strategy<Value = PolicyPeer> {
    let ranges = ["0.0.0.0/0", "::/0", "192.0.2.0/24", "10.42.0.0/16", "10.42.1.0/30", "10.42.1.3/32", "fd42::/48"];
    let range = select(ranges.map(|range| range.parse::<Prefix>().unwrap()).to_vec());
    prop_oneof![
        2 => Just(PolicyPeer::Anyone),
        2 => select(vec!["a", "b"]).prop_map(|name| PolicyPeer::Pods(app(name))),
        4 => (range.clone(), vec(range, 0..2)).prop_map(|(range, except)| PolicyPeer::Block { range, except }),
        1 => Just(PolicyPeer::Domain("example.org".to_owned())),
    ]
}

fn port() -> impl Strategy<Value = u16> {
    prop_oneof![8 => 0u16..12, 1 => 65_533u16..=65_535]
}

fn policy_rule(tier: PolicyTier) -> impl Strategy<Value = PolicyRule> {
    let numbered = (select(PolicyProtocol::ALL.to_vec()), port(), port());
    let ports = prop_oneof![
        1 => Just(PolicyPorts::All),
        1 => Just(PolicyPorts::Named { protocol: None, name: "web".to_owned() }),
        5 => numbered.prop_map(|(protocol, a, b)| PolicyPorts::Numbered { protocol, first: a.min(b), last: a.max(b) }),
    ];
    let actions = [RuleAction::Accept, RuleAction::Deny, RuleAction::Pass];
    let actions = select(actions[..if tier == PolicyTier::Namespace { 1 } else { 3 }].to_vec());
    (actions, vec(party(), 1..3), vec(ports, 1..3))
        .prop_map(|(action, parties, ports)| PolicyRule { action, ..accept(parties, ports) })
}

fn policies() -> impl Strategy<Value = Vec<KubernetesPolicy>> {
    let policy =
        select(vec![PolicyTier::Admin(1), PolicyTier::Namespace, PolicyTier::Namespace, PolicyTier::Baseline(1)])
            .prop_flat_map(|tier| {
                let rules = || option::of(vec(policy_rule(tier), 0..4));
                (select(vec!["a", "b"]), rules(), rules(), prop::bool::weighted(0.3)).prop_map(
                    move |(name, egress, ingress, audit)| KubernetesPolicy {
                        tier,
                        subject: app(name),
                        egress,
                        ingress,
                        audit,
                        http: None,
                    },
                )
            });
    vec(policy, 1..6)
}

/// Whether a pod policy in the kernel lets a flow pass, and if so whether on audit.
fn listed(policy: &HostPolicy, crossing: KernelPath, flow: &FlowTuple) -> Option<bool> {
    let Some(group) = policy.groups(crossing).iter().find(|group| group.pods.contains(&flow.dst)) else {
        return Some(false);
    };
    let mut permits = group.permits.iter().filter(|permit| {
        permit.others.as_ref().is_none_or(|others| others.contains(&flow.src))
            && permit.traffic.protocol == PolicyProtocol::from_number(flow.protocol)
            && permit.traffic.ports.iter().any(|(first, last)| (*first..=*last).contains(&flow.dst_port))
    });
    let found = permits.next().map(|permit| permit.traffic.is_audited);
    assert_eq!(permits.next(), None);
    found
}

proptest! {
    #[test]
    fn every_packet_between_a_pod_and_its_node_fares_as_the_filter_says(
        rules in vec(rule(), 0..3),
        default in select(vec![DefaultPolicy::Members, DefaultPolicy::Members, DefaultPolicy::Deny]),
        policies in policies(),
        flows in vec((0usize..4, select(own_addresses()), select(vec![1u8, 6, 17, 132, 50]), port()), 1..60),
    ) {
        let (set, config) = (PolicySet { default, rules }, config(Path::new("/nowhere")));
        let pod_policy = Arc::new(pod_policy_of(policies, &APPS));
        let node = KubernetesNode { pods: config.own_prefixes.clone(), addresses: own_addresses() };
        let compiled = compiled(&set).with_node(Some(node)).with_pod_policy(Some(pod_policy.clone()));
        let policy = HostPolicy::of_node(&set, &known(), &config.own_prefixes, &ClusterNetworks::default());
        let ruleset = Ruleset::read(&script(&config, &policy.with_pod_policy(&pod_policy, &own_addresses())));
        let mut seen = HashSet::new();
        for (pod, dst, protocol, port) in flows {
            let src = addresses_of(pod)[usize::from(dst.is_ipv6())];
            let protocol = if protocol == 1 && src.is_ipv6() { 58 } else { protocol };
            let dst_port = if matches!(protocol, 6 | 17 | 132) { port } else { 0 };
            let flow = FlowTuple { src, dst, protocol, src_port: 40_000, dst_port };
            check(&set, &ruleset, &compiled, flow, HostDirection::ToHost);
            let is_gated = !matches!(compiled.decide(&flow, EndClass::Member, EndClass::Host).by, DecidedBy::Rule(_));
            let is_audited = is_gated && matches!(pod_policy.judge(&flow, FlowAge::New).egress, Some(PodVerdict::Audited(_)));
            // A flow that is remembered does not get to the pod policy again.
            prop_assert!(ruleset.audited.take() == is_audited || !seen.insert(flow), "{flow}");
            seen.insert(flow);
            check(&set, &ruleset, &compiled, flow.reversed(), HostDirection::ToContainer);
        }
    }

    #[test]
    fn translated_flow_into_a_pod_fares_as_its_ingress_gate_says(
        policies in policies(),
        flows in vec((0usize..4, 0usize..4, 0usize..2, select(vec![6u8, 17, 132]), port()), 1..60),
    ) {
        let pod_policy = pod_policy_of(policies, &APPS);
        let targets = flows.iter().map(|&(_, to, family, protocol, port)| ((protocol, addresses_of(to)[family], port), true));
        let published = PublishedPortTable::new(targets.collect(), Vec::new(), Vec::new());
        let policy = HostPolicy::default().with_pod_policy(&pod_policy, &[]).with_host_ports(&pod_policy, &published);
        for (from, to, family, protocol, dst_port) in flows {
            let gateway = ["10.42.1.3", "fd42:0:0:1::3"][family].parse().unwrap();
            for (crossing, src) in [(KernelPath::FromOverlay, gateway), (KernelPath::FromNeighbour, addresses_of(from)[family])] {
                let flow = FlowTuple { src, dst: addresses_of(to)[family], protocol, src_port: 40_000, dst_port };
                let expected = match pod_policy.judge(&flow, FlowAge::New).ingress.unwrap() {
                    PodVerdict::AwaitsSubject => None,
                    _ if src == flow.dst => Some(false),
                    verdict => verdict.allows().then_some(matches!(verdict, PodVerdict::Audited(_))),
                };
                prop_assert_eq!(listed(&policy, crossing, &flow), expected, "{:?} {}", crossing, flow);
            }
        }
    }
}

fn with_pod_policy(pod_policy: &CompiledPodPolicy) -> HostPolicy {
    HostPolicy::of_node(&PolicySet::default(), &known(), &[], &ClusterNetworks::default())
        .with_pod_policy(pod_policy, &own_addresses())
}

#[test]
fn policies_that_restrict_no_pod_here_change_nothing() {
    let pod_policy = pod_policy_of(vec![network_policy("elsewhere", Some(Vec::new()), Some(Vec::new()))], &[Some("a")]);
    assert_eq!(
        with_pod_policy(&pod_policy),
        HostPolicy::of_node(&PolicySet::default(), &known(), &[], &ClusterNetworks::default())
    );
    assert!(!script(&config(Path::new("/nowhere")), &with_pod_policy(&pod_policy)).contains("network policy"));
}

#[test]
fn pod_that_gets_an_egress_gate_replaces_the_table_and_one_with_an_ingress_gate_is_an_element() {
    let config = config(Path::new("/nowhere"));
    let policies = [network_policy("out", Some(Vec::new()), None), network_policy("in", None, Some(Vec::new()))];
    let text = |third| {
        script(&config, &with_pod_policy(&pod_policy_of(policies.to_vec(), &[Some("out"), Some("in"), Some(third)])))
    };
    assert_eq!(crate::nft::parts::difference(&text("free"), &text("out")), None);
    assert!(crate::nft::parts::difference(&text("free"), &text("in")).unwrap().starts_with("add element"));
}

/// Processor time of this thread and of the programs that have ended. Unlike the clock, it does not grow on a busy machine.
fn processor_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
    // Fields 14 to 17 of proc_pid_stat(5), in hundredths of a second.
    let ticks = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(4);
    Duration::from_millis(10 * ticks.map(|ticks| ticks.parse::<u64>().unwrap()).sum::<u64>())
}

/// Each of 110 pods has 90 policies of its own, and 100 more apply to all of them. Every policy opens another port.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ten_thousand_policies_give_the_same_table_every_time_and_the_kernel_takes_it_quickly() {
    on_host(|config| async move {
        let names: Vec<String> = (0..110).map(|number| format!("app{number}")).collect();
        let policy = |number: u16| {
            let rules = || Some(vec![accept(vec![PolicyPeer::Anyone], vec![tcp(2 * number + 1)])]);
            let mut policy = network_policy(&names[usize::from(number) % 110], rules(), rules());
            policy.subject.pods.0.retain(|_| number >= 100);
            policy
        };
        let apps: Vec<Option<&str>> = names.iter().map(|name| Some(name.as_str())).collect();
        let [pod_policy, again] = [(); 2].map(|()| pod_policy_of((0..10_000).map(policy).collect(), &apps));
        let start = processor_time();
        let policy = with_pod_policy(&pod_policy);
        let derived = processor_time() - start;
        assert!(policy == with_pod_policy(&again) && policy.groups(KernelPath::ToNode).len() == 110);
        let start = processor_time();
        let output = crate::nft::run(&["-f", "-"], &script(&config, &policy)).unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let installed = processor_time() - start;
        println!("derived in {derived:.1?}, installed in {installed:.1?}");
        assert!(derived + installed < Duration::from_secs(30));
    });
}
