//! Random Kubernetes clusters: what each node's compiled policies say to every connection, against the reference model.
//!
//! `OVERLAY_SEED=N` judges only the cluster with that seed, and prints its objects if there is a difference.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_dataplane::EndClass;
use overlay_dataplane::policy::pod_policy::{
    DenialSource, FlowAge, LearnedNames, NetworkPolicySet, PodAddresses, PodPolicyBuilder, PodVerdict,
};
use overlay_dataplane::policy::{CompiledPolicy, FlowTuple, KubernetesNode};
use overlay_formats::objects::{NodeObject, PolicyObject};
use overlay_tests::kubernetes::policy::generator::Generator;
use overlay_tests::kubernetes::policy::model::{DnsAnswer, Model, Objects, Protocol, Reason, Traffic, Verdict};
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::{NamedPort, Pod, PolicyDirection, PolicyTables, Workload};
use overlay_wire::policy::PolicySet;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const CLUSTERS: u64 = 1000;

#[test]
fn random_clusters_are_judged_as_the_model_does() {
    if let Ok(seed) = std::env::var("OVERLAY_SEED") {
        let (generator, objects) = make(seed.parse().unwrap());
        let outcome = compare(&generator, &objects, &objects, &mut Mix::default());
        return outcome.unwrap_or_else(|difference| {
            panic!("{difference}\n{}", json!([objects.namespaces, objects.nodes, objects.pods, objects.policies]))
        });
    }
    let half = |first: u64| {
        let mut mix = Mix::default();
        for seed in (first..CLUSTERS).step_by(2) {
            let (generator, objects) = make(seed);
            compare(&generator, &objects, &objects, &mut mix).unwrap_or_else(|it| panic!("OVERLAY_SEED={seed}: {it}"));
        }
        mix
    };
    std::thread::scope(|scope| {
        let other = scope.spawn(|| half(1));
        half(0).assert_healthy();
        other.join().unwrap().assert_healthy();
    });
}

/// The control: the comparison notices when the product is given other objects than the model.
#[test]
fn missing_policy_label_or_dns_answer_is_a_difference() {
    let changes: [fn(&mut Objects); 5] = [
        |objects| drop(objects.policies.pop()),
        |objects| objects.pods[0]["metadata"]["labels"] = json!({}),
        |objects| objects.namespaces[0]["metadata"]["labels"] = json!({}),
        |objects| objects.nodes[0]["metadata"]["labels"] = json!({}),
        |objects| objects.answers.clear(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let is_noticed = (0..CLUSTERS).any(|seed| {
            let (generator, objects) = make(seed);
            let mut changed = objects.clone();
            change(&mut changed);
            compare(&generator, &objects, &changed, &mut Mix::default()).is_err()
        });
        assert!(is_noticed, "change {number} makes no difference in any cluster");
    }
}

/// Some clusters have so many rules that the sets of rules need more than one word, and more than one word of words.
fn make(seed: u64) -> (Generator, Objects) {
    let mut generator = Generator::new(seed);
    let mut objects = generator.cluster();
    match (seed % 499, seed % 47) {
        (497.., _) => objects.policies = generator.crowd(6000),
        (_, 46) => objects.policies = generator.crowd(200),
        _ => {}
    }
    (generator, objects)
}

/// Compares every connection. The model gets `objects` and the product gets `given`.
fn compare(generator: &Generator, objects: &Objects, given: &Objects, mix: &mut Mix) -> Result<(), String> {
    let (model, nodes) = (Model::new(objects).map_err(|error| error.to_string())?, Enforcer::all(given));
    let ports = |protocol| generator.ports.iter().map(move |port| (protocol, *port));
    let traffic = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter().flat_map(ports);
    let traffic: Vec<Traffic> = traffic.chain([(Protocol::Icmp, 0)]).collect();
    // A node calls pods from its address on the overlay.
    let on_overlay = nodes.iter().flat_map(|node| &node.prefixes).filter_map(|prefix| prefix.nth(1));
    for src in generator.addresses.iter().copied().chain(on_overlay) {
        for dst in generator.addresses.iter().copied().filter(|dst| *dst != src && dst.is_ipv4() == src.is_ipv4()) {
            let involved = nodes.iter().filter(|node| node.pods.contains(&src) || node.pods.contains(&dst));
            let mut verdicts = None;
            for node in involved {
                let verdicts = verdicts.get_or_insert_with(|| model.judge(src, dst, &traffic));
                node.check(src, dst, &traffic, verdicts, mix)?;
            }
        }
    }
    Ok(())
}

/// The product on one node.
struct Enforcer {
    prefixes: Vec<Prefix>,
    underlay: Vec<IpAddr>,
    pods: Vec<IpAddr>,
    /// It knows the labels of all pods.
    informed: CompiledPolicy,
    /// It knows only those of its own.
    uninformed: CompiledPolicy,
}

impl Enforcer {
    fn all(objects: &Objects) -> Vec<Enforcer> {
        let tables = tables(objects);
        let policies = Arc::new(NetworkPolicySet::compile(&tables));
        let ranges = |node: &Value| read::<Vec<Prefix>>(&node["spec"]["podCIDRs"]);
        let occupants: Vec<_> = objects.pods.iter().flat_map(occupants).collect();
        let enforcer = |node: &Value| {
            let prefixes = ranges(node);
            let underlay = read::<NodeObject>(node).reduce().1.addresses;
            let is_own = |address: &IpAddr| prefixes.iter().any(|prefix| prefix.contains(*address));
            let underlay: Vec<_> = underlay.into_iter().filter(|address| !is_own(address)).collect();
            let own: Vec<_> = occupants.iter().filter(|(address, _)| is_own(address)).cloned().collect();
            let mut builder = PodPolicyBuilder::new(Arc::new(Answers(objects.answers.clone())));
            let [uninformed, informed] = [own.clone(), occupants.clone()].map(|occupants| {
                let node_prefixes = objects.nodes.iter().flat_map(ranges).collect();
                let population = PodAddresses {
                    own_prefixes: prefixes.clone(),
                    node_prefixes,
                    occupants,
                    ..PodAddresses::default()
                };
                CompiledPolicy::compile(&PolicySet::default(), &|_: &str| None)
                    .with_node(Some(KubernetesNode { pods: prefixes.clone(), addresses: underlay.clone() }))
                    .with_pod_policy(Some(Arc::new(builder.build(&policies, &population))))
            });
            let pods = own.iter().map(|(address, _)| *address).collect();
            Enforcer { prefixes, underlay, pods, informed, uninformed }
        };
        objects.nodes.iter().map(enforcer).collect()
    }

    fn check(
        &self,
        src: IpAddr,
        dst: IpAddr,
        traffic: &[Traffic],
        verdicts: &[[Verdict; 2]],
        mix: &mut Mix,
    ) -> Result<(), String> {
        let (from, to) = (self.end(src), self.end(dst));
        let is_here = [self.pods.contains(&src), self.pods.contains(&dst) && from != EndClass::Host];
        let gates = self.informed.pod_policy().expect("it was given gates");
        for (&(protocol, dst_port), verdicts) in traffic.iter().zip(verdicts) {
            let tuple = FlowTuple { src, dst, protocol: number(protocol, src), src_port: 40_000, dst_port };
            let differs = |what: String| {
                Err(format!("{tuple} on the node of {}: {what}; the model says {verdicts:?}", self.prefixes[0]))
            };
            let allows = (!is_here[0] || verdicts[0].allows) && (!is_here[1] || verdicts[1].allows);
            let (informed, uninformed) =
                (self.informed.decide(&tuple, from, to), self.uninformed.decide(&tuple, from, to));
            if informed.allows() != allows || informed.missing().is_some() {
                return differs(format!("{informed:?}"));
            }
            match uninformed.missing().map(|end| end.address_in(&tuple)) {
                Some(awaited) if self.end(awaited) == EndClass::Member && !self.pods.contains(&awaited) => {
                    mix.waits += 1
                }
                None if uninformed.allows() == allows => {}
                _ => return differs(format!("without the labels of other nodes' pods, {uninformed:?}")),
            }
            let passage = gates.judge(&tuple, FlowAge::New);
            for (gate, ruling) in
                [(PolicyDirection::Egress, passage.egress), (PolicyDirection::Ingress, passage.ingress)]
            {
                let (true, verdict) = (is_here[gate as usize], verdicts[gate as usize]) else { continue };
                let is_audited = matches!(ruling, Some(PodVerdict::Audited(_)));
                if ruling.map(PodVerdict::allows) != Some(verdict.allows)
                    || is_audited != (verdict.allows && verdict.is_audited)
                {
                    return differs(format!("{gate}: {ruling:?}"));
                }
                mix.count(verdict, ruling.and_then(|ruling| rules_before(gates.policies(), gate, ruling)));
            }
        }
        Ok(())
    }

    fn end(&self, address: IpAddr) -> EndClass {
        if self.underlay.contains(&address) || self.prefixes.iter().any(|prefix| prefix.nth(1) == Some(address)) {
            return EndClass::Host;
        }
        let is_on_overlay = match address {
            IpAddr::V4(v4) => v4.octets()[0] == 10,
            IpAddr::V6(v6) => v6.is_unique_local(),
        };
        if is_on_overlay { EndClass::Member } else { EndClass::Outside }
    }
}

fn tables(objects: &Objects) -> PolicyTables {
    let mut tables = PolicyTables::default();
    for object in &objects.policies {
        let reduced = read::<PolicyObject>(object).reduce();
        assert!(reduced.flaws.is_empty(), "{:?} in {object}", reduced.flaws);
        tables.policies.insert(reduced.key, Arc::new(reduced.policy));
    }
    for object in &objects.nodes {
        let (name, node) = read::<NodeObject>(object).reduce();
        tables.nodes.insert(name, Arc::new(node));
    }
    for metadata in objects.namespaces.iter().map(|object| &object["metadata"]) {
        tables.namespaces.insert(read(&metadata["name"]), Arc::new(read(&metadata["labels"])));
    }
    tables
}

/// The addresses of a Pod object, each with what the agent makes of the pod.
fn occupants(object: &Value) -> Vec<(IpAddr, Workload)> {
    let list = |value: &Value| read::<Vec<Value>>(value);
    let ports = list(&object["spec"]["containers"]).into_iter().flat_map(|container| list(&container["ports"]));
    let named = ports.filter(|port| port["name"].is_string()).map(|port| NamedPort {
        name: read(&port["name"]),
        protocol: read::<Option<_>>(&port["protocol"]).unwrap_or_default(),
        port: read(&port["containerPort"]),
    });
    let pod = Arc::new(Pod { ports: named.collect(), ..read(&object["metadata"]) });
    list(&object["status"]["podIPs"]).iter().map(|it| (read(&it["ip"]), Workload::Pod(Arc::clone(&pod)))).collect()
}

fn read<T: DeserializeOwned>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_else(|error| panic!("{error}: {value}"))
}

fn number(protocol: Protocol, address: IpAddr) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
        Protocol::Sctp => 132,
        Protocol::Icmp if address.is_ipv4() => 1,
        Protocol::Icmp => 58,
    }
}

/// How many rules the policies before the deciding one have.
fn rules_before(policies: &NetworkPolicySet, gate: PolicyDirection, ruling: PodVerdict) -> Option<usize> {
    let (PodVerdict::Accepted(rule) | PodVerdict::Denied(DenialSource::Rule(rule))) = ruling else { return None };
    Some(policies.all()[..rule.policy as usize].iter().map(|(_, it)| it.rules(gate).map_or(0, <[_]>::len)).sum())
}

#[derive(Debug)]
struct Answers(Vec<DnsAnswer>);

impl LearnedNames for Answers {
    fn visit(&self, pod: IpAddr, address: IpAddr, _: FlowAge, visit: &mut dyn FnMut(&str)) {
        self.0.iter().filter(|it| it.address == address && it.pod.contains(&pod)).for_each(|it| visit(&it.name));
    }
}

/// How the compared connections were decided.
#[derive(Debug, Default)]
struct Mix {
    /// By the reason, and by whether they are allowed.
    verdicts: [[u64; 2]; 5],
    audited: u64,
    waits: u64,
    past_64_rules: u64,
    past_4096_rules: u64,
}

impl Mix {
    fn count(&mut self, verdict: Verdict, rules_before: Option<usize>) {
        self.verdicts[verdict.reason as usize][usize::from(verdict.allows)] += 1;
        self.audited += u64::from(verdict.is_audited);
        self.past_64_rules += u64::from(rules_before >= Some(64));
        self.past_4096_rules += u64::from(rules_before >= Some(4096));
    }

    fn assert_healthy(&self) {
        let all: u64 = self.verdicts.iter().flatten().sum();
        let mut counts = BTreeMap::from([("audited".to_owned(), self.audited), ("waits".to_owned(), self.waits)]);
        for reason in [Reason::Admin, Reason::NetworkPolicy, Reason::Baseline] {
            let [denied, allowed] = self.verdicts[reason as usize];
            counts.extend([(format!("{reason:?} denies"), denied), (format!("{reason:?} allows"), allowed)]);
        }
        println!(
            "{all} verdicts: {counts:?}, {} and {} past 64 and 4,096 rules",
            self.past_64_rules, self.past_4096_rules
        );
        assert!(
            counts.values().all(|count| count * 100 >= all),
            "something decides less than 1 % of {all}: {counts:?}"
        );
        assert!(self.past_64_rules >= 100 && self.past_4096_rules >= 10, "too few late rules decide: {self:?}");
    }
}
