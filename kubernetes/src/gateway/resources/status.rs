//! The statuses that the controller reads and writes.

use overlay_routes::kubernetes::lenient;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use super::CONTROLLER;
use super::condition::{Condition, ConditionStatus, ConditionType};
use super::gateway::AddressType;
use super::reference::{ObjectRef, VerbatimValue};

/// The status of any kind. It is sent as a merge patch, so fields that it lacks stay as they are.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum ObjectStatus {
    GatewayClass(GatewayClassStatus),
    Gateway(GatewayStatus),
    ListenerSet(ListenerSetStatus),
    Route(RouteStatus),
    Policy(AncestorStatuses),
    Ingress(AddressStatus),
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GatewayClassStatus {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) supported_features: Vec<SupportedFeature>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SupportedFeature {
    pub(crate) name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GatewayStatus {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) listeners: Vec<ListenerStatus>,
    pub(crate) addresses: Vec<GatewayAddress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) attached_listener_sets: Option<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct GatewayAddress {
    pub(crate) r#type: AddressType,
    pub(crate) value: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListenerSetStatus {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) listeners: Vec<ListenerStatus>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListenerStatus {
    pub(crate) name: String,
    pub(crate) supported_kinds: Vec<ObjectRef>,
    pub(crate) attached_routes: usize,
    pub(crate) conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RouteStatus {
    pub(crate) parents: Vec<StatusEntry>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct AncestorStatuses {
    pub(crate) ancestors: Vec<StatusEntry>,
}

/// An entry of a list that several controllers write.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub(crate) struct StatusEntry {
    pub(crate) status: ParentStatus,
    /// The original of another controller's entry, which is written back unchanged.
    foreign: Option<Value>,
}

impl StatusEntry {
    pub(crate) fn own(status: ParentStatus) -> Self {
        Self { status: ParentStatus { controller_name: CONTROLLER.to_owned(), ..status }, foreign: None }
    }

    pub(crate) fn is_own(&self) -> bool {
        self.foreign.is_none()
    }
}

impl From<Value> for StatusEntry {
    fn from(original: Value) -> Self {
        let status: ParentStatus = lenient::read(&original);
        Self { foreign: (status.controller_name != CONTROLLER).then_some(original), status }
    }
}

impl Serialize for StatusEntry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.foreign {
            Some(original) => original.serialize(serializer),
            None => self.status.serialize(serializer),
        }
    }
}

/// The status of a route for one parent, or of a policy for one ancestor.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ParentStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) parent_ref: Option<VerbatimValue<ObjectRef>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ancestor_ref: Option<VerbatimValue<ObjectRef>>,
    pub(crate) controller_name: String,
    pub(crate) conditions: Vec<Condition>,
}

impl ParentStatus {
    pub(crate) fn is_for(&self, reference: &VerbatimValue<ObjectRef>) -> bool {
        self.parent_ref.as_ref().or(self.ancestor_ref.as_ref()) == Some(reference)
    }

    /// The status of its condition `Accepted`, if that was written for this generation.
    pub(crate) fn acceptance(&self, generation: i64) -> Option<ConditionStatus> {
        let accepted = self.conditions.iter().find(|condition| condition.r#type == ConditionType::Accepted)?;
        (accepted.observed_generation == Some(generation)).then_some(accepted.status)
    }
}

/// The status of a Service or an Ingress.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AddressStatus {
    pub(crate) load_balancer: LoadBalancer,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoadBalancer {
    pub(crate) ingress: Vec<LoadBalancerAddress>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoadBalancerAddress {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ip: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) hostname: Option<String>,
    /// We write no ports. They are read so that those of an earlier controller count as a difference.
    #[serde(skip_serializing)]
    pub(crate) ports: Option<Value>,
}
