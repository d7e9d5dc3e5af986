//! NetworkPolicies and ClusterNetworkPolicies in one form, and the pods, namespaces and nodes that they select.
//!
//! The types are JSON on the control socket and in the state directory, so fields are only ever added, with a default.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::Prefix;
use crate::packet::protocol;
use crate::policy::RequestMatcher;

/// The annotation that puts a policy on audit, with the value `true`.
pub const AUDIT_ANNOTATION: &str = "overlay/audit";
/// The annotation that limits the ingress rules of a NetworkPolicy to some HTTP requests, with one `METHODS [PATHS]` per line.
pub const HTTP_ANNOTATION: &str = "overlay/http";
/// The annotation that puts only that limit on audit, with the value `true`.
pub const HTTP_AUDIT_ANNOTATION: &str = "overlay/http-audit";

/// The labels of a Kubernetes object. A value may be empty.
pub type ObjectLabels = BTreeMap<String, String>;

/// The comparison that a [`LabelRequirement`] applies to a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LabelOperator {
    /// The label has one of the values.
    In,
    /// The label is missing, or has none of the values.
    NotIn,
    /// The label is there.
    Exists,
    /// The label is missing.
    DoesNotExist,
}

/// One condition of a [`LabelSelector`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LabelRequirement {
    /// The label's key.
    pub key: String,
    /// The comparison.
    pub operator: LabelOperator,
    /// The values for `In` and `NotIn`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub values: BTreeSet<String>,
}

/// Selects the objects that meet all its requirements. Without any, it selects every object.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LabelSelector(pub Vec<LabelRequirement>);

impl LabelSelector {
    /// Whether it selects an object with these labels.
    #[must_use]
    pub fn matches(&self, labels: &ObjectLabels) -> bool {
        self.0.iter().all(|LabelRequirement { key, operator, values }| {
            let value = labels.get(key);
            match operator {
                LabelOperator::In => value.is_some_and(|value| values.contains(value)),
                LabelOperator::NotIn => value.is_none_or(|value| !values.contains(value)),
                LabelOperator::Exists => value.is_some(),
                LabelOperator::DoesNotExist => value.is_none(),
            }
        })
    }
}

/// The namespaces that a [`PodSet`] looks in.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NamespaceSelector {
    /// The one with this name.
    Named(String),
    /// Namespaces with these labels.
    Selected(LabelSelector),
}

/// Pods, by their namespace and labels. Pods with `hostNetwork` are in no set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PodSet {
    /// Where they are.
    pub namespaces: NamespaceSelector,
    /// Their labels.
    pub pods: LabelSelector,
}

/// The other end of a flow, as a rule names it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyPeer {
    /// Every address.
    Anyone,
    /// Pods of this cluster.
    Pods(PodSet),
    /// Addresses, regardless of their owner.
    Block {
        /// The range.
        range: Prefix,
        /// The parts of it that do not match.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        except: Vec<Prefix>,
    },
    /// The addresses of the nodes with these labels.
    Nodes(LabelSelector),
    /// The addresses that the cluster's DNS gave the pod for a name: lower case, without a final dot. A leading `*.` stands for
    /// one or more labels.
    Domain(String),
}

/// A protocol whose ports a policy can name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum PolicyProtocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl PolicyProtocol {
    /// All three.
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// The IP protocol number.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => protocol::TCP,
            Self::Udp => protocol::UDP,
            Self::Sctp => protocol::SCTP,
        }
    }

    /// The protocol with this IP protocol number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.number() == number)
    }
}

/// The traffic that a rule matches, by its destination port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyPorts {
    /// Every IP protocol and port.
    All,
    /// A range. 0 to 65,535 stands for the whole protocol.
    Numbered {
        /// The protocol.
        protocol: PolicyProtocol,
        /// The lowest port.
        first: u16,
        /// The highest port.
        last: u16,
    },
    /// The container port of this name in the destination pod.
    Named {
        /// The protocol that the container port must have; absent if any will do.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        protocol: Option<PolicyProtocol>,
        /// Its name.
        name: String,
    },
}

/// The action of a rule. The rules of a NetworkPolicy all accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RuleAction {
    /// Allows it in this direction.
    Accept,
    /// Drops it.
    Deny,
    /// Leaves it to the next tier.
    Pass,
}

/// One rule. It matches a flow that matches one of its parties and one of its ports, so an empty list matches nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRule {
    /// Its name in a ClusterNetworkPolicy; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its action.
    pub action: RuleAction,
    /// The sources of an ingress rule, or the destinations of an egress rule.
    pub parties: Vec<PolicyPeer>,
    /// The traffic.
    pub ports: Vec<PolicyPorts>,
}

impl PolicyRule {
    /// The rule that replaces a `Deny` or a `Pass` that cannot be enforced as it was written.
    #[must_use]
    pub fn denying_all(name: String) -> Self {
        Self { name, action: RuleAction::Deny, parties: vec![PolicyPeer::Anyone], ports: vec![PolicyPorts::All] }
    }
}

/// The tier of a policy. Tiers are evaluated in this order, and ties in the order of the policies' keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyTier {
    /// A ClusterNetworkPolicy before all NetworkPolicies, with its priority.
    Admin(i32),
    /// A NetworkPolicy.
    Namespace,
    /// A ClusterNetworkPolicy for pods that no NetworkPolicy isolates, with its priority.
    Baseline(i32),
}

/// The direction of a policy. A flow is checked once in each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyDirection {
    /// Out of the source pod, on its node.
    Egress,
    /// Into the destination pod, on its node.
    Ingress,
}

impl PolicyDirection {
    /// Both, in the order in which a flow meets them.
    pub const ALL: [Self; 2] = [Self::Egress, Self::Ingress];
}

impl fmt::Display for PolicyDirection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Egress => "egress",
            Self::Ingress => "ingress",
        })
    }
}

/// A NetworkPolicy, keyed `NAMESPACE/NAME`, or a ClusterNetworkPolicy, keyed `NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesPolicy {
    /// Its tier, which sets the order of evaluation.
    pub tier: PolicyTier,
    /// The pods that it applies to.
    pub subject: PodSet,
    /// Its egress rules, in the object's order. A NetworkPolicy isolates its pods if this is present, even as an empty list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Vec<PolicyRule>>,
    /// The same for ingress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Vec<PolicyRule>>,
    /// Whether its drops are only logged. Its accepts and passes count as usual.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub audit: bool,
    /// The HTTP requests that the ingress rules of a NetworkPolicy are limited to. Those rules then have only TCP ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<RequestLimit>,
}

/// The HTTP requests that a NetworkPolicy allows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestLimit {
    /// The lines of its annotation, at least one. A request passes if any of them covers it.
    pub requests: Vec<RequestMatcher>,
    /// Whether other requests are only reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub audit: bool,
}

impl RequestLimit {
    /// The number of its methods and paths, for the limits on the size of the tables.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.requests.iter().map(|line| line.to_string().split([' ', ',']).count()).sum()
    }
}

impl KubernetesPolicy {
    /// Its rules for one direction.
    #[must_use]
    pub fn rules(&self, direction: PolicyDirection) -> Option<&[PolicyRule]> {
        match direction {
            PolicyDirection::Egress => self.egress.as_deref(),
            PolicyDirection::Ingress => self.ingress.as_deref(),
        }
    }

    /// The kind of its Kubernetes object.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.tier == PolicyTier::Namespace { "NetworkPolicy" } else { "ClusterNetworkPolicy" }
    }
}

/// A container port that has a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamedPort {
    /// Its name. Several containers of a pod may use the same.
    pub name: String,
    /// Its protocol.
    pub protocol: PolicyProtocol,
    /// Its number.
    pub port: u16,
}

/// The properties of a pod that policies can use.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Pod {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: ObjectLabels,
    /// Its named ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<NamedPort>,
}

/// The workload that owns an address in a node's prefixes, as that node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Workload {
    /// A pod.
    Pod(Arc<Pod>),
    /// Something else, such as a container of Docker. Only its address can match.
    Other,
}

/// A node, for rules that select nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectableNode {
    /// Its labels.
    pub labels: ObjectLabels,
    /// The addresses in its status, and its own addresses on the overlay.
    pub addresses: Vec<IpAddr>,
}

/// Changes to the [`PolicyTables`]. An entry replaces the one with its key, and `None` removes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyChanges {
    /// Policies of both kinds.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<String, Option<KubernetesPolicy>>,
    /// The labels of namespaces, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub namespaces: BTreeMap<String, Option<ObjectLabels>>,
    /// Nodes, by name. They are sent only while a policy selects nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, Option<SelectableNode>>,
    /// This node's pods, by the UID that the kubelet gives the container engine. A pod is sent only together with or after its
    /// namespace and the policies that existed when it was created.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pods: BTreeMap<String, Option<Pod>>,
}

/// The tables that a node needs to enforce policies, keyed as in [`PolicyChanges`]. Copies share their entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyTables {
    /// All policies of the cluster.
    pub policies: BTreeMap<String, Arc<KubernetesPolicy>>,
    /// All namespaces.
    pub namespaces: BTreeMap<String, Arc<ObjectLabels>>,
    /// All nodes, or none.
    pub nodes: BTreeMap<String, Arc<SelectableNode>>,
    /// This node's pods.
    pub pods: BTreeMap<String, Arc<Pod>>,
}

impl PolicyTables {
    /// Whether these tables may forbid something that `older` ones allow. New and removed pods do not count, because an unknown pod
    /// is cut off.
    #[must_use]
    pub fn may_tighten(&self, older: &Self) -> bool {
        let is_changed = |(key, pod)| older.pods.get(key).is_some_and(|old| old != pod);
        (&self.policies, &self.namespaces, &self.nodes) != (&older.policies, &older.namespaces, &older.nodes)
            || self.pods.iter().any(is_changed)
    }

    /// Applies changes. An entry that is equal to the one it replaces keeps its allocation.
    pub fn apply(&mut self, changes: PolicyChanges) {
        apply(&mut self.policies, changes.policies);
        apply(&mut self.namespaces, changes.namespaces);
        apply(&mut self.nodes, changes.nodes);
        apply(&mut self.pods, changes.pods);
    }
}

fn apply<T: PartialEq>(table: &mut BTreeMap<String, Arc<T>>, changes: BTreeMap<String, Option<T>>) {
    for (key, entry) in changes {
        match entry {
            Some(entry) if table.get(&key).is_some_and(|known| **known == entry) => {}
            Some(entry) => drop(table.insert(key, Arc::new(entry))),
            None => drop(table.remove(&key)),
        }
    }
}
