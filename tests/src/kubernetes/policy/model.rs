//! The verdict on a connection according to the API references of NetworkPolicy and ClusterNetworkPolicy, worked out in the
//! plainest way.
//!
//! It walks the objects for every question and shares no code with the product. Where the references are silent, it follows
//! our manual: ICMP matches only rules without ports, and a policy on audit drops nothing.

use anyhow::Result;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::net::IpAddr;

pub use super::schema::Protocol;
use super::schema::{
    Action, Cidr, ClusterPeer, ClusterPolicy, ClusterPort, ClusterProtocol, ClusterRule, Direction, Labels, Metadata,
    Namespace, NetworkPolicy, Node, NumberOrName, Operator, Peer, Pod, Port, Rule, Selector, Tier,
};

/// The objects of a cluster as JSON, and the answers that its DNS has given.
#[derive(Debug, Clone, Default)]
pub struct Objects {
    /// Its namespaces.
    pub namespaces: Vec<Value>,
    /// Its nodes.
    pub nodes: Vec<Value>,
    /// Its pods.
    pub pods: Vec<Value>,
    /// Its policies of both kinds.
    pub policies: Vec<Value>,
    /// The DNS answers that pods have received.
    pub answers: Vec<DnsAnswer>,
}

/// An address that a pod was given for a name.
#[derive(Debug, Clone)]
pub struct DnsAnswer {
    /// The addresses of the pod.
    pub pod: Vec<IpAddr>,
    /// The name, in lower case and without a final dot.
    pub name: String,
    /// The address.
    pub address: IpAddr,
}

/// The protocol and the destination port of a connection.
pub type Traffic = (Protocol, u16);

/// The reason for the verdict at one end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The end is not a pod, or its own node calls it.
    Exempt,
    /// A rule of the admin tier.
    Admin,
    /// The NetworkPolicies that select the pod.
    NetworkPolicy,
    /// A rule of the baseline tier.
    Baseline,
    /// No policy decides.
    Default,
}

/// The verdict of the policies at one end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the connection passes.
    pub allows: bool,
    /// The reason for it.
    pub reason: Reason,
    /// Whether a policy on audit would have dropped it before.
    pub is_audited: bool,
}

/// The reference model of one cluster.
#[derive(Debug)]
pub struct Model {
    namespaces: Vec<Namespace>,
    nodes: Vec<Node>,
    pods: Vec<Pod>,
    policies: Vec<NetworkPolicy>,
    /// By priority.
    cluster_policies: Vec<ClusterPolicy>,
    answers: Vec<DnsAnswer>,
}

impl Model {
    /// Reads the objects.
    pub fn new(objects: &Objects) -> Result<Model> {
        let of_kind = |kind: &'static str| objects.policies.iter().filter(move |policy| policy["kind"] == kind);
        let mut cluster_policies: Vec<ClusterPolicy> = read(of_kind("ClusterNetworkPolicy"))?;
        cluster_policies.sort_by_key(|policy| policy.spec.priority);
        Ok(Model {
            namespaces: read(&objects.namespaces)?,
            nodes: read(&objects.nodes)?,
            pods: read(&objects.pods)?,
            policies: read(of_kind("NetworkPolicy"))?,
            cluster_policies,
            answers: objects.answers.clone(),
        })
    }

    /// Judges connections between two addresses. For each kind of traffic it returns the verdicts for egress and for ingress.
    pub fn judge(&self, source: IpAddr, destination: IpAddr, traffic: &[Traffic]) -> Vec<[Verdict; 2]> {
        let (from, to) = (self.end(source), self.end(destination));
        let is_own_node = |pod: &Pod| from.pod.is_none() && self.is_node(&pod.spec.node_name, source);
        let egress = from.pod.map(|pod| self.side(Direction::Egress, pod, &to));
        let ingress = to.pod.filter(|pod| !is_own_node(pod)).map(|pod| self.side(Direction::Ingress, pod, &from));
        let judge = |side: &Option<Side<'_>>, traffic: Traffic| match side {
            Some(side) => side.judge(traffic, to.pod),
            None => Verdict { allows: true, reason: Reason::Exempt, is_audited: false },
        };
        traffic.iter().map(|traffic| [judge(&egress, *traffic), judge(&ingress, *traffic)]).collect()
    }

    fn end(&self, address: IpAddr) -> End<'_> {
        End { address, pod: self.pods.iter().find(|pod| pod.status.addresses.iter().any(|it| it.ip == address)) }
    }

    /// Whether an address that no pod has belongs to this node.
    fn is_node(&self, name: &str, address: IpAddr) -> bool {
        self.nodes
            .iter()
            .filter(|node| node.metadata.name == name)
            .any(|node| has_address(node, address) || node.spec.pod_ranges.iter().any(|range| contains(range, address)))
    }

    /// Collects the rules that apply to a pod and name the other end.
    fn side<'a>(&'a self, direction: Direction, pod: &Pod, other: &End<'_>) -> Side<'a> {
        let mut side = Side::default();
        let own = End { address: other.address, pod: Some(pod) };
        for policy in self.cluster_policies.iter().filter(|it| self.is_cluster_peer(&it.spec.subject, pod, &own)) {
            let rules = if direction == Direction::Ingress { &policy.spec.ingress } else { &policy.spec.egress };
            let tier = if policy.spec.tier == Tier::Admin { &mut side.admin } else { &mut side.baseline };
            for rule in rules.iter().filter(|rule| rule.peers.iter().any(|it| self.is_cluster_peer(it, pod, other))) {
                tier.push((rule, &policy.metadata));
            }
        }
        for policy in self.policies.iter().filter(|policy| isolates(policy, direction, pod)) {
            side.isolating.push(&policy.metadata);
            let rules = if direction == Direction::Ingress { &policy.spec.ingress } else { &policy.spec.egress };
            let is_peer = |peer| self.is_peer(peer, &policy.metadata.namespace, other);
            side.allowing.extend(rules.iter().filter(|rule| rule.peers.is_empty() || rule.peers.iter().any(is_peer)));
        }
        side
    }

    fn is_peer(&self, peer: &Peer, policy_namespace: &str, other: &End<'_>) -> bool {
        if let Some(block) = &peer.ip_block {
            return contains(&block.cidr, other.address) && !block.except.iter().any(|it| contains(it, other.address));
        }
        let Some(pod) = other.pod else { return false };
        let is_in_namespace = match &peer.namespace_selector {
            Some(selector) => self.selects_namespace(selector, pod),
            None => pod.metadata.namespace == policy_namespace,
        };
        is_in_namespace && peer.pod_selector.as_ref().is_none_or(|selector| selects(selector, &pod.metadata.labels))
    }

    fn is_cluster_peer(&self, peer: &ClusterPeer, subject: &Pod, other: &End<'_>) -> bool {
        match peer {
            ClusterPeer::Namespaces(selector) => other.pod.is_some_and(|pod| self.selects_namespace(selector, pod)),
            ClusterPeer::Pods { namespace_selector, pod_selector } => other.pod.is_some_and(|pod| {
                self.selects_namespace(namespace_selector, pod) && selects(pod_selector, &pod.metadata.labels)
            }),
            ClusterPeer::Nodes(selector) => self
                .nodes
                .iter()
                .any(|node| selects(selector, &node.metadata.labels) && has_address(node, other.address)),
            ClusterPeer::Networks(ranges) => ranges.iter().any(|range| contains(range, other.address)),
            ClusterPeer::DomainNames(patterns) => self.answers.iter().any(|answer| {
                answer.address == other.address
                    && answer.pod.contains(&subject.status.addresses[0].ip)
                    && patterns.iter().any(|pattern| is_domain(pattern, &answer.name))
            }),
        }
    }

    fn selects_namespace(&self, selector: &Selector, pod: &Pod) -> bool {
        let namespace = self.namespaces.iter().find(|it| it.metadata.name == pod.metadata.namespace);
        selects(selector, &namespace.expect("every pod has its namespace").metadata.labels)
    }
}

struct End<'a> {
    address: IpAddr,
    pod: Option<&'a Pod>,
}

/// The rules of one pod and direction that name the other end. Only their ports are left to check.
#[derive(Default)]
struct Side<'a> {
    admin: Vec<(&'a ClusterRule, &'a Metadata)>,
    isolating: Vec<&'a Metadata>,
    allowing: Vec<&'a Rule>,
    baseline: Vec<(&'a ClusterRule, &'a Metadata)>,
}

impl Side<'_> {
    fn judge(&self, traffic: Traffic, destination: Option<&Pod>) -> Verdict {
        let mut is_audited = false;
        if let Some(allows) = judge_tier(&self.admin, traffic, destination, &mut is_audited) {
            return Verdict { allows, reason: Reason::Admin, is_audited };
        }
        if !self.isolating.is_empty() {
            let allows = self
                .allowing
                .iter()
                .any(|rule| rule.ports.is_empty() || rule.ports.iter().any(|port| is_port(port, traffic, destination)));
            if allows || !self.isolating.iter().all(|policy| is_on_audit(policy)) {
                return Verdict { allows, reason: Reason::NetworkPolicy, is_audited };
            }
            is_audited = true;
        }
        match judge_tier(&self.baseline, traffic, destination, &mut is_audited) {
            Some(allows) => Verdict { allows, reason: Reason::Baseline, is_audited },
            None => Verdict { allows: true, reason: Reason::Default, is_audited },
        }
    }
}

/// Whether a tier allows a connection, or `None` if it leaves it to the next.
fn judge_tier(
    rules: &[(&ClusterRule, &Metadata)],
    traffic: Traffic,
    destination: Option<&Pod>,
    is_audited: &mut bool,
) -> Option<bool> {
    // A policy on audit that would have denied the connection has no further say.
    let mut silenced = None;
    for (rule, policy) in rules {
        if silenced == Some(&policy.name)
            || rule.protocols.as_ref().is_some_and(|all| !all.iter().any(|it| is_protocol(it, traffic, destination)))
        {
            continue;
        }
        match rule.action {
            Action::Accept => return Some(true),
            Action::Deny if is_on_audit(policy) => (*is_audited, silenced) = (true, Some(&policy.name)),
            Action::Deny => return Some(false),
            Action::Pass => return None,
        }
    }
    None
}

/// Without `policyTypes`, a policy is about ingress, and about egress too if it has a rule for that.
fn isolates(policy: &NetworkPolicy, direction: Direction, pod: &Pod) -> bool {
    let has_type = match policy.spec.policy_types.as_slice() {
        [] => direction == Direction::Ingress || !policy.spec.egress.is_empty(),
        types => types.contains(&direction),
    };
    has_type
        && policy.metadata.namespace == pod.metadata.namespace
        && selects(&policy.spec.pod_selector, &pod.metadata.labels)
}

fn is_on_audit(policy: &Metadata) -> bool {
    policy.annotations.get("overlay/audit").is_some_and(|value| value == "true")
}

fn selects(selector: &Selector, labels: &Labels) -> bool {
    selector.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
        && selector.match_expressions.iter().all(|expression| {
            let value = labels.get(&expression.key);
            let is_listed = value.is_some_and(|value| expression.values.contains(value));
            match expression.operator {
                Operator::In => is_listed,
                Operator::NotIn => !is_listed,
                Operator::Exists => value.is_some(),
                Operator::DoesNotExist => value.is_none(),
            }
        })
}

fn is_port(port: &Port, traffic: Traffic, destination: Option<&Pod>) -> bool {
    port.protocol == traffic.0
        && match &port.port {
            None => true,
            Some(NumberOrName::Number(first)) => *first <= traffic.1 && traffic.1 <= port.end_port.unwrap_or(*first),
            Some(NumberOrName::Name(name)) => has_named_port(destination, name, traffic),
        }
}

fn is_protocol(wanted: &ClusterProtocol, traffic: Traffic, destination: Option<&Pod>) -> bool {
    let (protocol, port) = match wanted {
        ClusterProtocol::Tcp { destination_port } => (Protocol::Tcp, destination_port),
        ClusterProtocol::Udp { destination_port } => (Protocol::Udp, destination_port),
        ClusterProtocol::Sctp { destination_port } => (Protocol::Sctp, destination_port),
        ClusterProtocol::DestinationNamedPort(name) => return has_named_port(destination, name, traffic),
    };
    protocol == traffic.0
        && match *port {
            ClusterPort::Number(number) => number == traffic.1,
            ClusterPort::Range { start, end } => start <= traffic.1 && traffic.1 <= end,
        }
}

fn has_named_port(pod: Option<&Pod>, name: &str, traffic: Traffic) -> bool {
    let mut ports = pod.iter().flat_map(|pod| &pod.spec.containers).flat_map(|container| &container.ports);
    ports.any(|port| (port.protocol, port.container_port) == traffic && port.name.as_deref() == Some(name))
}

fn has_address(node: &Node, address: IpAddr) -> bool {
    node.status.addresses.iter().any(|it| it.address.parse() == Ok(address))
}

fn is_domain(pattern: &str, name: &str) -> bool {
    let pattern = pattern.trim_end_matches('.').to_lowercase();
    pattern.strip_prefix('*').map_or(pattern == name, |suffix| name.ends_with(suffix))
}

fn contains(range: &Cidr, address: IpAddr) -> bool {
    match (range.address, address) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros() >= range.length,
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros() >= range.length,
        _ => false,
    }
}

fn read<'a, T: DeserializeOwned>(objects: impl IntoIterator<Item = &'a Value>) -> Result<Vec<T>> {
    objects
        .into_iter()
        .map(|object| T::deserialize(object).map_err(|error| anyhow::anyhow!("{error}: {object}")))
        .collect()
}
