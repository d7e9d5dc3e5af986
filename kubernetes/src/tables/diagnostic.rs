//! The possible diagnostics for an object, and their messages.

use std::net::IpAddr;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_formats::objects;

use super::limits::{MAX_CLUSTER_ENTRIES, MAX_NAMESPACE_ENTRIES, MAX_POOLS, MAX_RULE_PORTS};

/// A reason why an object, or a part of it, is not in the tables as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ObjectDiagnostic {
    /// It is not an object of its kind. Holds the parser's message.
    Unparsable(String),
    /// It does not fit into a request to overlayd.
    TooLarge,
    /// It has a port of another protocol than TCP and UDP.
    Protocol { protocol: String, port: i32 },
    /// It has a port whose number is out of range.
    PortNumber(i32),
    /// It has an address that is malformed, or of the wrong family.
    Malformed(String),
    /// It has a loopback, link-local, multicast or unspecified address.
    Reserved(IpAddr),
    /// Its endpoints are not addresses. Holds its `addressType`.
    AddressType(String),
    /// It has a range that cannot be used. Holds the reason.
    Range(String),
    /// It has an endpoint in the Service ranges.
    ServiceAddress(IpAddr),
    /// An older Service has its ClusterIP.
    AddressTaken { address: IpAddr, owner: String },
    /// Its ClusterIP is in none of the Service ranges.
    OutsideRanges(IpAddr),
    /// It has an external address, and no ClusterIP of that family.
    OtherFamily(IpAddr),
    /// It has an external address in a range of Services or pods.
    InsideCluster(IpAddr),
    /// Another Service has one of its NodePorts, or a port of one of its external addresses.
    ExternalPortTaken { lost: String, shared: String, owner: String },
    /// It has more external addresses than this.
    TooManyAddresses(usize),
    /// It has a malformed source range.
    SourceRange(String),
    /// It is a policy with a part that cannot be enforced as it was written.
    Policy(objects::PolicyDiagnostic),
    /// It is a policy that does not fit into a request to overlayd.
    PolicyTooLarge,
    /// It is a policy with a rule that has too many ports.
    TooManyRulePorts,
    /// It is a NetworkPolicy beyond the budget of its namespace, or of all namespaces.
    OverBudget { isolates_namespace: bool },
    /// It is a pod, a namespace or a node that does not fit into a request to overlayd.
    TooManyLabels,
    /// It is an AddressPool beyond their limit.
    TooManyPools,
    /// It is an EgressAddress whose pods are known, but not how they should leave. Holds the reason.
    NoGateway(String),
    /// It is an EgressAddress that does not fit into a request to overlayd beside the older ones.
    EgressTooLarge,
}

impl ObjectDiagnostic {
    /// The problem of the object of this kind and key.
    pub(crate) fn problem(&self, kind: &str, key: &str) -> Problem {
        let object = format!("{kind} {key}");
        let correct = "correct the object, or the controller that writes it";
        let (what, why, next) = match self {
            Self::Unparsable(why) => (format!("{object} is left out"), format!("it cannot be parsed: {why}"), correct),
            Self::TooLarge => (
                format!("{object} is left out"),
                "it has too many ports or endpoints".to_owned(),
                "split it into several objects",
            ),
            Self::Protocol { protocol, port } => (
                format!("{protocol} port {port} of {object} is not carried"),
                "Services are translated for TCP, UDP and SCTP only".to_owned(),
                "use a headless Service, so that clients connect to the pods' own addresses",
            ),
            Self::PortNumber(port) => {
                (format!("port {port} of {object} is left out"), "ports go from 1 to 65535".to_owned(), correct)
            }
            Self::Malformed(text) => (
                format!("address {text:?} of {object} is left out"),
                "it is not a well-formed address of the object's family".to_owned(),
                correct,
            ),
            Self::Reserved(address) => (
                format!("address {address} of {object} is left out"),
                "loopback, link-local, multicast and unspecified addresses mean something else on every node"
                    .to_owned(),
                correct,
            ),
            Self::AddressType(kind) => (
                format!("{object} is left out"),
                format!("its addressType is {kind}, and only IPv4 and IPv6 endpoints get traffic"),
                "list addresses instead, or use a Service of type ExternalName",
            ),
            Self::Range(why) => (format!("a range of {object} is left out"), why.clone(), correct),
            Self::ServiceAddress(address) => (
                format!("endpoint {address} of {object} is left out"),
                "it is a Service address, and one Service cannot lead to another".to_owned(),
                "list the other Service's endpoints instead, or use a Service of type ExternalName",
            ),
            Self::AddressTaken { address, owner } => (
                format!("{object} is not reachable at {address}"),
                format!("the older Service {owner} has the same ClusterIP and keeps it"),
                "delete one of the two and create it again, so that it gets another address",
            ),
            Self::OutsideRanges(address) => (
                format!("ClusterIP {address} of {object} is outside the Service ranges"),
                "no range covers it, so only pods and nodes reach it, and no member outside the cluster".to_owned(),
                "add its range as a ServiceCIDR, or to OVERLAY_SERVICE_RANGES if that is set; or create the Service again",
            ),
            Self::OtherFamily(address) => (
                format!("{object} is not reachable at {address}"),
                "it has no ClusterIP of that family".to_owned(),
                "set its ipFamilyPolicy to PreferDualStack, or remove the address",
            ),
            Self::InsideCluster(address) => (
                format!("{object} is not reachable at {address}"),
                "Services or pods get their addresses from that range, and it would take their traffic".to_owned(),
                "give it an external address outside the cluster's ranges",
            ),
            Self::ExternalPortTaken { lost, shared, owner } => (
                format!("{object} is not reachable at {lost}"),
                format!("the Service {owner} has {shared} and keeps it"),
                "give one of the two another port or address",
            ),
            Self::TooManyAddresses(capacity) => (
                format!("some external addresses of {object} are left out"),
                format!("with its number of ports and source ranges the limit is {capacity}"),
                "split it into several objects",
            ),
            Self::SourceRange(text) => (
                format!("source range {text:?} of {object} admits no client"),
                "it is not a range like 192.0.2.0/24".to_owned(),
                correct,
            ),
            Self::Policy(diagnostic) => {
                (format!("{} of {object} is not active as it was written", diagnostic.part), diagnostic.to_string(), correct)
            }
            Self::PolicyTooLarge => (
                format!("{object} allows nothing"),
                "it is too large, so it only isolates its pods, or denies all their traffic in each direction in which \
                 it has a Deny or a Pass"
                    .to_owned(),
                "split it into several objects",
            ),
            Self::TooManyRulePorts => (
                format!("{object} allows nothing"),
                format!(
                    "one of its rules has more than {MAX_RULE_PORTS} ports and ranges, so it only isolates its pods, or \
                     denies all their traffic in each direction in which it has a Deny or a Pass"
                ),
                "join the ports into ranges, or split the rule",
            ),
            Self::OverBudget { isolates_namespace } => (
                format!("{object} allows nothing"),
                format!(
                    "the NetworkPolicies of its namespace have too many rules, peers, ports and selector values (at most \
                     {MAX_NAMESPACE_ENTRIES}, and fewer for the largest namespaces once all together have \
                     {MAX_CLUSTER_ENTRIES}), so it only isolates {}",
                    if *isolates_namespace { "all pods of the namespace" } else { "its pods" }
                ),
                "delete or shorten NetworkPolicies of this namespace, the largest first; it becomes active again automatically",
            ),
            Self::TooManyLabels => (
                format!("{object} is left out"),
                "it has too many labels or ports; a pod gets no traffic if it or its namespace is left out, and no rule \
                 selects such a node"
                    .to_owned(),
                "remove some of them",
            ),
            Self::TooManyPools => (
                format!("{object} is left out"),
                format!("a cluster has at most {MAX_POOLS} AddressPools, and the others are older"),
                "move its ranges into another pool",
            ),
            Self::NoGateway(why) => (
                format!("{object} has no gateway, so its pods cannot reach its destinations"),
                why.clone(),
                "correct or delete the object",
            ),
            Self::EgressTooLarge => (
                format!("{object} is left out, so its pods leave with the addresses of their nodes"),
                "it does not fit into overlayd's tables beside the older EgressAddresses".to_owned(),
                "shorten the selectors of the EgressAddresses, or delete some",
            ),
        };
        let is_policy =
            matches!(self, Self::Policy(_) | Self::PolicyTooLarge | Self::TooManyRulePorts | Self::OverBudget { .. });
        let code = if is_policy { ProblemCode::KubernetesPolicy } else { ProblemCode::KubernetesObject };
        Problem { code: code.into(), what, why, next: next.to_owned() }
    }
}
