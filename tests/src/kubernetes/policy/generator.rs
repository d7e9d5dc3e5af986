//! Random clusters as Kubernetes objects that a real API server accepts. The same seed gives the same objects.
//!
//! Keys, values, ports and ranges come from small pools, so that selectors often match and often just miss.

use overlay_wire::Prefix;
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::net::IpAddr;

use super::model::{DnsAnswer, Objects};
use super::store::{cluster_policy, network_policy};
use crate::sim::link::below;

/// The keys of random labels.
pub const KEYS: [&str; 3] = ["tier", "team", "example.org/stage"];
/// The namespaces of the pods.
pub const NAMESPACES: [&str; 3] = ["red", "green", "blue"];
const VALUES: [&str; 3] = ["a", "b", ""];
const NAME_LABEL: &str = "kubernetes.io/metadata.name";
const PORT_NAMES: [&str; 3] = ["http", "dns", "admin"];
const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];
/// The ends of the range of ports, and neighbours of powers of two.
const PORTS: [u16; 10] = [1, 53, 80, 255, 256, 1023, 4096, 8080, 32_768, 65_535];
const DOMAINS: [&str; 4] = ["example.org", "www.example.org", "a.b.example.org", "my-example.org"];
const PATTERNS: [&str; 6] =
    ["example.org", "*.example.org", "WWW.Example.org.", "*.b.example.org.", "b.example.org", "my-example.org"];
/// The most rules that a ClusterNetworkPolicy may have for one direction.
const MAX_RULES: usize = 25;

/// The random source, and the ports and addresses that its policies aim at.
#[derive(Debug)]
pub struct Generator {
    random: ChaCha8Rng,
    /// The ports that connections go to.
    pub ports: Vec<u16>,
    /// The addresses that connections use.
    pub addresses: Vec<IpAddr>,
    /// The priorities given so far. The API leaves the order of equal ones open, so none is used twice.
    priorities: BTreeSet<usize>,
    policies_made: usize,
}

impl Generator {
    /// The lowest priority of a random ClusterNetworkPolicy. A test can put its own before them.
    pub const FIRST_PRIORITY: usize = 2;

    /// A generator with three random ports and no addresses.
    pub fn new(seed: u64) -> Generator {
        let random = ChaCha8Rng::seed_from_u64(seed);
        let mut new = Generator {
            random,
            ports: Vec::new(),
            addresses: Vec::new(),
            priorities: BTreeSet::new(),
            policies_made: 0,
        };
        new.ports = (0..3).map(|_| new.pick(&PORTS)).collect();
        new
    }

    /// A whole cluster of two nodes and four pods. Two machines outside are added to [`Generator::addresses`] too.
    pub fn cluster(&mut self) -> Objects {
        let mut objects = Objects::default();
        let outside = self.new_addresses("198.51.100.7", "2001:db8:f::7");
        let neighbour = self.new_addresses("10.245.0.1", "fd00:10:245::1");
        for name in NAMESPACES {
            let mut labels = self.labels();
            labels[NAME_LABEL] = json!(name);
            objects.namespaces.push(json!({ "metadata": { "name": name, "labels": labels } }));
        }
        for node in 1..=2 {
            let [v4, v6] = self.new_addresses(&format!("192.0.2.{node}"), &format!("2001:db8::{node}"));
            objects.nodes.push(json!({
                "metadata": { "name": format!("n{node}"), "labels": self.labels() },
                "spec": { "podCIDRs": [format!("10.244.{node}.0/24"), format!("fd00:10:244:{node}::/64")] },
                "status": { "addresses": [{ "type": "InternalIP", "address": v4 }, { "type": "InternalIP", "address": v6 }] },
            }));
        }
        for number in 0..4 {
            let (node, host) = (1 + self.below(2), 4 + number * 60 + self.below(3));
            let own = self.new_addresses(&format!("10.244.{node}.{host}"), &format!("fd00:10:244:{node}::{host:x}"));
            let containers =
                ["one", "two"].map(|name| json!({ "name": name, "image": "who", "ports": self.container_ports() }));
            objects.pods.push(json!({
                "metadata": { "name": format!("p{number}"), "namespace": self.pick(&NAMESPACES), "labels": self.labels() },
                "spec": { "nodeName": format!("n{node}"), "containers": containers },
                "status": { "podIPs": [{ "ip": own[0] }, { "ip": own[1] }] },
            }));
            for _ in 0..self.below(4) {
                let (name, address) = (self.pick(&DOMAINS).to_owned(), self.pick(&[outside, neighbour].concat()));
                objects.answers.push(DnsAnswer { pod: own.to_vec(), name, address });
            }
        }
        objects.policies = self.policies();
        objects
    }

    /// Labels for any kind of object.
    pub fn labels(&mut self) -> Value {
        let label = |key: &&str| self.chance(65).then(|| ((*key).to_owned(), json!(self.pick(&VALUES))));
        Value::Object(KEYS.iter().filter_map(label).collect())
    }

    /// The ports of one container. Most have a name.
    pub fn container_ports(&mut self) -> Value {
        let (mut all, mut taken) = (Vec::new(), BTreeSet::new());
        for name in PORT_NAMES {
            let (number, protocol) = (self.probed_port(), self.pick(&PROTOCOLS));
            if self.chance(60) && taken.insert((number, protocol)) {
                let mut port = json!({ "containerPort": number });
                self.often(&mut port, "name", json!(name));
                self.set_protocol(&mut port, protocol);
                all.push(port);
            }
        }
        Value::Array(all)
    }

    /// The policies of a cluster: up to five NetworkPolicies and up to four ClusterNetworkPolicies.
    pub fn policies(&mut self) -> Vec<Value> {
        self.priorities.clear();
        let mut all = self.list(0..6, Self::network_policy);
        all.extend(self.list(0..5, Self::cluster_policy));
        all
    }

    /// More policies, with about this many rules in each direction. Nearly all rules just miss every connection, so the few that
    /// match lie far apart in the order of evaluation.
    pub fn crowd(&mut self, rules: usize) -> Vec<Value> {
        let sparse = |new: &mut Self| {
            let is_namespaced = new.chance(30);
            let mut policy = if is_namespaced { new.network_policy() } else { new.cluster_policy() };
            for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
                let rule = |new: &mut Self| {
                    let mut rule = if is_namespaced { new.rule(peers) } else { new.cluster_rule(peers) };
                    if new.below(rules) >= 30 {
                        new.spoil(&mut rule, peers);
                    }
                    rule
                };
                policy["spec"][direction] = Value::Array(new.list(MAX_RULES..MAX_RULES + 1, rule));
            }
            if is_namespaced {
                // The pods of other namespaces must get as far as the baseline tier.
                policy["metadata"]["namespace"] = json!(NAMESPACES[0]);
                policy["spec"]["policyTypes"] = json!(["Ingress", "Egress"]);
            }
            policy
        };
        self.list(rules / MAX_RULES..rules / MAX_RULES + 1, sparse)
    }

    /// Makes a rule miss, by its peers or by its ports.
    fn spoil(&mut self, rule: &mut Value, peers: &str) {
        let nobody = json!({ "podSelector": { "matchLabels": { "tier": format!("c{}", self.below(1000)) } } });
        let unused = self.probed_port() ^ 4;
        match (rule["action"].is_null(), self.chance(50)) {
            (true, true) => rule[peers] = json!([nobody]),
            (true, false) => rule["ports"] = json!([{ "port": unused }]),
            (false, true) => rule[peers] = json!([{ "pods": nobody }]),
            (false, false) => rule["protocols"] = json!([{ "udp": { "destinationPort": { "number": unused } } }]),
        }
    }

    fn network_policy(&mut self) -> Value {
        let mut spec = json!({});
        let subject = self.selector();
        self.often(&mut spec, "podSelector", subject);
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            let rules = self.list(0..4, |new| new.rule(peers));
            self.often(&mut spec, direction, Value::Array(rules));
        }
        let types = self.pick(&[&[][..], &["Ingress"], &["Egress"], &["Ingress", "Egress"]]);
        self.often(&mut spec, "policyTypes", json!(types));
        let policy = network_policy(self.pick(&NAMESPACES), &self.policy_name(), spec);
        self.annotate(policy)
    }

    fn rule(&mut self, peers: &str) -> Value {
        let mut rule = json!({});
        let (parties, ports) = (self.list(1..3, Self::peer), self.list(1..4, Self::port));
        for (key, list) in [(peers, parties), ("ports", ports)] {
            match self.below(10) {
                0 => {}
                1 => rule[key] = json!([]),
                _ => rule[key] = Value::Array(list),
            }
        }
        rule
    }

    fn peer(&mut self) -> Value {
        match self.below(5) {
            0 => json!({ "podSelector": self.selector() }),
            1 => json!({ "namespaceSelector": self.namespace_selector() }),
            2 => json!({ "namespaceSelector": self.namespace_selector(), "podSelector": self.selector() }),
            _ => {
                let range = self.range();
                let parts = (0..self.below(8)).map(|_| self.range());
                let parts = parts.filter(|part| range.covers(part) && *part != range).map(cidr).collect::<Vec<_>>();
                let mut block = json!({ "cidr": cidr(range) });
                self.often(&mut block, "except", json!(parts));
                json!({ "ipBlock": block })
            }
        }
    }

    fn port(&mut self) -> Value {
        let (first, last) = self.port_range();
        let mut port = match self.below(8) {
            0 => json!({}),
            1 | 2 => json!({ "port": self.pick(&PORT_NAMES) }),
            3 | 4 => json!({ "port": first, "endPort": last }),
            _ => json!({ "port": self.near_port() }),
        };
        let protocol = self.pick(&PROTOCOLS);
        self.set_protocol(&mut port, protocol);
        port
    }

    fn cluster_policy(&mut self) -> Value {
        let priority = loop {
            let priority = Self::FIRST_PRIORITY + self.below(1001 - Self::FIRST_PRIORITY);
            if self.priorities.insert(priority) {
                break priority;
            }
        };
        let mut spec =
            json!({ "tier": self.pick(&["Admin", "Baseline"]), "priority": priority, "subject": self.pods() });
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            let rules = self.list(0..5, |new| new.cluster_rule(peers));
            self.often(&mut spec, direction, Value::Array(rules));
        }
        let policy = cluster_policy(&self.policy_name(), spec);
        self.annotate(policy)
    }

    fn cluster_rule(&mut self, peers: &str) -> Value {
        let action = self.pick(&["Accept", "Accept", "Deny", "Deny", "Pass"]);
        let parties = self.list(1..3, |new| match if peers == "to" { new.below(7) } else { 6 } {
            0 => json!({ "nodes": new.selector() }),
            1 | 2 => json!({ "networks": BTreeSet::from_iter(new.list(1..4, |new| cidr(new.range()))) }),
            3 if action == "Accept" => {
                json!({ "domainNames": BTreeSet::from_iter(new.list(1..3, |new| new.pick(&PATTERNS))) })
            }
            _ => new.pods(),
        });
        // The API forbids a named port beside a peer that is not a pod.
        let may_name = parties.iter().all(|peer| peer["pods"].is_object() || peer["namespaces"].is_object());
        let mut rule = json!({ "action": action, peers: parties });
        self.often(&mut rule, "name", json!(action.to_lowercase()));
        if self.chance(65) {
            rule["protocols"] = Value::Array(self.list(1..5, |new| {
                if may_name && new.chance(25) {
                    json!({ "destinationNamedPort": new.pick(&PORT_NAMES) })
                } else {
                    new.protocol()
                }
            }));
        }
        rule
    }

    fn protocol(&mut self) -> Value {
        let port = match self.port_range() {
            (start, end) if start < end && self.chance(60) => json!({ "range": { "start": start, "end": end } }),
            _ => json!({ "number": self.near_port() }),
        };
        json!({ self.pick(&PROTOCOLS).to_lowercase(): { "destinationPort": port } })
    }

    /// The subject of a ClusterNetworkPolicy, or a peer of the same form.
    fn pods(&mut self) -> Value {
        let namespaces = self.namespace_selector();
        if self.chance(50) {
            return json!({ "namespaces": namespaces });
        }
        let mut pods = json!({ "podSelector": self.selector() });
        self.often(&mut pods, "namespaceSelector", namespaces);
        json!({ "pods": pods })
    }

    fn namespace_selector(&mut self) -> Value {
        if self.chance(20) { json!({ "matchLabels": { NAME_LABEL: self.pick(&NAMESPACES) } }) } else { self.selector() }
    }

    fn selector(&mut self) -> Value {
        let (mut labels, mut expressions) = (Map::new(), Vec::new());
        for _ in 0..self.pick(&[0, 0, 0, 1, 1, 1, 1, 2]) {
            let (key, values) = (self.pick(&KEYS), self.list(1..4, |new| new.pick(&VALUES)));
            match self.pick(&["In", "NotIn", "Exists", "DoesNotExist", "="]) {
                "=" => drop(labels.insert(key.to_owned(), json!(values[0]))),
                operator @ ("In" | "NotIn") => {
                    expressions.push(json!({ "key": key, "operator": operator, "values": values }))
                }
                operator => expressions.push(json!({ "key": key, "operator": operator })),
            }
        }
        let mut selector = Map::new();
        if !labels.is_empty() || self.chance(15) {
            selector.insert("matchLabels".to_owned(), Value::Object(labels));
        }
        if !expressions.is_empty() || self.chance(15) {
            selector.insert("matchExpressions".to_owned(), Value::Array(expressions));
        }
        Value::Object(selector)
    }

    /// A range around one of the addresses.
    fn range(&mut self) -> Prefix {
        let index = self.below(self.addresses.len());
        let address = self.addresses[index];
        let lengths =
            if address.is_ipv4() { [0, 0, 8, 15, 16, 24, 25, 31, 32] } else { [0, 0, 16, 47, 56, 64, 121, 127, 128] };
        Prefix::truncating(address, self.pick(&lengths)).expect("the lengths fit the family")
    }

    fn port_range(&mut self) -> (u16, u16) {
        let (one, other) = (self.near_port(), self.near_port());
        (one.min(other), one.max(other))
    }

    fn near_port(&mut self) -> u16 {
        self.probed_port().saturating_add_signed(self.pick(&[0, 0, 0, 0, -1, 1])).max(1)
    }

    fn probed_port(&mut self) -> u16 {
        let index = self.below(self.ports.len());
        self.ports[index]
    }

    /// TCP is the default, so it is sometimes left out.
    fn set_protocol(&mut self, port: &mut Value, protocol: &str) {
        if protocol != "TCP" || self.chance(50) {
            port["protocol"] = json!(protocol);
        }
    }

    fn annotate(&mut self, mut policy: Value) -> Value {
        if self.chance(20) {
            policy["metadata"]["annotations"] =
                json!({ "overlay/audit": self.pick(&["true", "true", "true", "false"]) });
        }
        policy
    }

    /// A new name whose place in the alphabet is random.
    fn policy_name(&mut self) -> String {
        self.policies_made += 1;
        format!("p{}-{}", self.below(100), self.policies_made)
    }

    fn new_addresses(&mut self, v4: &str, v6: &str) -> [IpAddr; 2] {
        let both = [v4, v6].map(|text| text.parse().expect("the generator writes valid addresses"));
        self.addresses.extend(both);
        both
    }

    /// Sets an optional field, most of the time.
    fn often(&mut self, object: &mut Value, key: &str, value: Value) {
        if self.chance(80) {
            object[key] = value;
        }
    }

    fn list<T>(&mut self, length: std::ops::Range<usize>, mut make: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..length.start + self.below(length.len())).map(|_| make(self)).collect()
    }

    fn pick<T: Copy>(&mut self, pool: &[T]) -> T {
        pool[self.below(pool.len())]
    }

    fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    fn below(&mut self, limit: usize) -> usize {
        below(&mut self.random, limit)
    }
}

fn cidr(range: Prefix) -> String {
    format!("{}/{}", range.addr(), range.len())
}
