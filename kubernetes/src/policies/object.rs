//! Reduces one object to what the policy tables need of it. Every result fits into a request to overlayd.

use std::sync::Arc;

use overlay_formats::objects::{ClusterPolicyObject, NetworkPolicyObject, NodeObject, ReducedPolicy};
use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelSelector, NamedPort, NamespaceSelector, ObjectLabels, Pod, PolicyProtocol, PolicyRule,
    PolicyTier, RuleAction, SelectableNode,
};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::problems::printable;
use crate::tables::ObjectDiagnostic;
use crate::tables::chunks::{MAX_ENTRY_BYTES, json_bytes};
use crate::tables::limits::MAX_RULE_PORTS;
use crate::tables::reduce::{MAX_DIAGNOSTICS, MAX_QUOTED_BYTES};

/// The annotation of a mirror pod. Its value is the UID under which the kubelet runs the static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// An object as the API server sent it, reduced. Parsing never fails, so one bad object cannot end a list or a watch.
#[derive(Debug, Clone)]
pub(crate) struct ReducedObject<T> {
    /// `NAMESPACE/NAME`, or the name of an object without a namespace.
    pub(crate) key: String,
    pub(crate) entry: ListEntry<T>,
}

/// The stored form of an object.
#[derive(Debug, Clone)]
pub(crate) struct ListEntry<T> {
    pub(super) uid: Option<String>,
    /// Its `resourceVersion`.
    pub(crate) version: String,
    /// Absent if the object is not in the tables.
    pub(super) value: Option<Arc<T>>,
    pub(super) diagnostics: Vec<ObjectDiagnostic>,
}

/// A pod of this node that has its own network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReducedPod {
    pub(super) uid: String,
    /// For a mirror pod, the UID of its static pod.
    pub(super) mirrors: Option<String>,
    /// When it was created, in a form that sorts by time.
    pub(super) created: String,
    pub(super) pod: Arc<Pod>,
}

/// Reduces one kind of object to the fields that the tables need.
pub(crate) trait ReduceForPolicies: Clone + Sized {
    /// Reduces an object, and adds its faults to `flaws`. `None` leaves it out.
    fn reduce(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> serde_json::Result<Option<Self>>;
}

/// The key of an object.
pub(crate) fn key_of(namespace: Option<&str>, name: &str) -> String {
    namespace.map_or_else(|| name.to_owned(), |namespace| format!("{namespace}/{name}"))
}

impl<'de, T: ReduceForPolicies> Deserialize<'de> for ReducedObject<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let object = Value::deserialize(deserializer)?;
        let mut diagnostics = Vec::new();
        let value = T::reduce(&object, &mut diagnostics).unwrap_or_else(|error| {
            diagnostics.push(ObjectDiagnostic::Unparsable(printable(&error.to_string(), MAX_QUOTED_BYTES)));
            None
        });
        diagnostics.dedup();
        diagnostics.truncate(MAX_DIAGNOSTICS);
        diagnostics.shrink_to_fit();
        let entry = ListEntry {
            uid: metadata(&object, "uid").map(str::to_owned),
            version: metadata(&object, "resourceVersion").unwrap_or_default().to_owned(),
            value: value.map(Arc::new),
            diagnostics,
        };
        Ok(Self { key: key_of(metadata(&object, "namespace"), metadata(&object, "name").unwrap_or_default()), entry })
    }
}

fn metadata<'a>(object: &'a Value, field: &str) -> Option<&'a str> {
    object["metadata"][field].as_str().filter(|text| !text.is_empty())
}

fn labels(object: &Value) -> serde_json::Result<ObjectLabels> {
    Option::deserialize(&object["metadata"]["labels"]).map(Option::unwrap_or_default)
}

fn if_it_fits<T: Serialize>(value: T, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<T> {
    let fits = json_bytes(&value) <= MAX_ENTRY_BYTES;
    diagnostics.extend((!fits).then_some(ObjectDiagnostic::TooManyLabels));
    fits.then_some(value)
}

impl ReduceForPolicies for KubernetesPolicy {
    fn reduce(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> serde_json::Result<Option<Self>> {
        // The items of a list need not have a `kind`, and only a NetworkPolicy has a namespace.
        let ReducedPolicy { mut policy, flaws: found, .. } = match metadata(object, "namespace") {
            Some(_) => NetworkPolicyObject::deserialize(object)?.reduce(),
            None => ClusterPolicyObject::deserialize(object)?.reduce(),
        };
        if json_bytes(&policy) > MAX_ENTRY_BYTES {
            close(&mut policy);
            diagnostics.push(ObjectDiagnostic::PolicyTooLarge);
        } else if policy.egress.iter().chain(&policy.ingress).flatten().any(|rule| rule.ports.len() > MAX_RULE_PORTS) {
            close(&mut policy);
            diagnostics.push(ObjectDiagnostic::TooManyRulePorts);
        }
        diagnostics.extend(found.into_iter().map(ObjectDiagnostic::Policy));
        Ok(Some(policy))
    }
}

/// Makes a policy small. It then allows nothing, and forbids at least what it forbade.
pub(super) fn close(policy: &mut KubernetesPolicy) {
    policy.http = None;
    for rules in [&mut policy.egress, &mut policy.ingress].into_iter().flatten() {
        let denies = policy.tier != PolicyTier::Namespace && rules.iter().any(|rule| rule.action != RuleAction::Accept);
        *rules = Vec::from_iter(denies.then(|| PolicyRule::denying_all(String::new())));
    }
    if json_bytes(policy) > MAX_ENTRY_BYTES {
        policy.subject.pods = LabelSelector::default();
    }
    if json_bytes(policy) > MAX_ENTRY_BYTES {
        policy.subject.namespaces = NamespaceSelector::Selected(LabelSelector::default());
    }
}

impl ReduceForPolicies for ObjectLabels {
    fn reduce(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> serde_json::Result<Option<Self>> {
        Ok(if_it_fits(labels(object)?, diagnostics))
    }
}

impl ReduceForPolicies for SelectableNode {
    fn reduce(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> serde_json::Result<Option<Self>> {
        Ok(if_it_fits(NodeObject::deserialize(object)?.reduce().1, diagnostics))
    }
}

impl ReduceForPolicies for ReducedPod {
    fn reduce(object: &Value, diagnostics: &mut Vec<ObjectDiagnostic>) -> serde_json::Result<Option<Self>> {
        let spec = &object["spec"];
        if spec["hostNetwork"] == true {
            return Ok(None);
        }
        let required = |field| metadata(object, field).map(str::to_owned).ok_or_else(|| missing(field));
        // Other init containers have ended by the time the pod serves.
        let sidecars = items(&spec["initContainers"]).filter(|container| container["restartPolicy"] == "Always");
        let ports = items(&spec["containers"]).chain(sidecars).flat_map(|container| items(&container["ports"]));
        let mut ports: Vec<NamedPort> = ports.filter_map(named_port).collect();
        ports.sort_unstable();
        ports.dedup();
        let pod = Pod { namespace: required("namespace")?, name: required("name")?, labels: labels(object)?, ports };
        let uid = required("uid")?;
        let mirrors = object["metadata"]["annotations"][MIRROR_ANNOTATION].as_str().map(str::to_owned);
        let created = metadata(object, "creationTimestamp").unwrap_or_default().to_owned();
        Ok(if_it_fits((pod, mirrors), diagnostics).map(|(pod, mirrors)| Self {
            uid,
            mirrors,
            created,
            pod: Arc::new(pod),
        }))
    }
}

fn missing(field: &'static str) -> serde_json::Error {
    serde::de::Error::missing_field(field)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn named_port(port: &Value) -> Option<NamedPort> {
    Some(NamedPort {
        name: port["name"].as_str().filter(|name| !name.is_empty())?.to_owned(),
        protocol: Option::<PolicyProtocol>::deserialize(&port["protocol"]).ok()?.unwrap_or_default(),
        port: port["containerPort"].as_u64()?.try_into().ok()?,
    })
}
