//! One object, as the API server sends it and as the controller keeps it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ObjectReference;
use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_routes::kubernetes::ingress::{Annotations, IngressObject, IngressSpec};
use overlay_routes::kubernetes::service::ServiceSpec;
use overlay_routes::kubernetes::{ObjectKey, lenient, maps};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::kind::{Kind, ObjectId, PROXY_LABEL};
use super::resources::builtin::{
    DataKey, DeploymentSpec, DeploymentStatus, DisruptionBudgetSpec, EndpointSlice, IngressClassSpec, NodeAddresses,
    ObjectData,
};
use super::resources::gateway::{GatewayClassSpec, GatewaySpec, ListenerSetSpec};
use super::resources::policy::{BackendTlsPolicySpec, RoutePolicySpec};
use super::resources::reference::ReferenceGrantSpec;
use super::resources::route::RouteSpec;
use super::resources::status::{
    AddressStatus, AncestorStatuses, GatewayClassStatus, GatewayStatus, ListenerSetStatus, RouteStatus,
};
use crate::tables::reduce::mesh::MESH_LABEL;
use crate::watch::HasResourceVersion;

/// The label that names the Service of an EndpointSlice.
pub(super) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

pub(super) type Gateway = KubeObject<GatewaySpec>;
pub(super) type ListenerSet = KubeObject<ListenerSetSpec>;
pub(super) type Route = KubeObject<RouteSpec>;
pub(super) type RoutePolicy = KubeObject<RoutePolicySpec>;
pub(super) type BackendTlsPolicy = KubeObject<BackendTlsPolicySpec>;

/// An object, reduced to the fields that the controller reads.
pub(super) struct KubeObject<S: ObjectSpec> {
    pub(super) meta: KubeMetadata,
    pub(super) spec: S,
    pub(super) status: S::Status,
}

impl<S: ObjectSpec> KubeObject<S> {
    /// Reduces an object; `None` if nothing can refer to it.
    pub(super) fn read(kind: Kind, raw: RawObject) -> Option<Self> {
        Some(Self {
            spec: S::read(kind, &raw)?,
            status: lenient::read(&raw.status),
            meta: KubeMetadata::read(kind, raw.metadata),
        })
    }

    pub(super) fn key(&self) -> &ObjectKey {
        &self.meta.key
    }

    pub(super) fn namespace(&self) -> &str {
        &self.meta.key.namespace
    }

    /// Whether two versions differ at most in their status.
    pub(super) fn translates_like(&self, other: &Self) -> bool {
        self.meta.uid == other.meta.uid
            && self.meta.generation == other.meta.generation
            && self.meta.labels == other.meta.labels
            && self.meta.annotations == other.meta.annotations
            && self.spec == other.spec
    }
}

impl KubeObject<IngressSpec> {
    /// The form in which the translation reads it.
    pub(super) fn view(&self) -> IngressObject<'_> {
        IngressObject {
            key: self.key(),
            created: &self.meta.created,
            annotations: &self.meta.annotations,
            spec: &self.spec,
            was_served: !self.status.load_balancer.ingress.is_empty(),
        }
    }
}

/// The manager that has written an object's status. Of several, the one that comes last here counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StatusAuthor {
    ThisController,
    /// One that gave no name. Our own statuses can be that old, because an unchanged one is never written again.
    Unnamed,
    Other,
}

/// The fields that objects of all kinds have.
pub(super) struct KubeMetadata {
    pub(super) kind: Kind,
    pub(super) key: ObjectKey,
    pub(super) uid: String,
    pub(super) resource_version: String,
    pub(super) generation: i64,
    /// The time of its creation, in a form that sorts by time.
    pub(super) created: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: Annotations,
    pub(super) status_author: Option<StatusAuthor>,
}

impl KubeMetadata {
    fn read(kind: Kind, raw: RawMetadata) -> Self {
        let mut labels = raw.labels.unwrap_or_default();
        let is_selectable = matches!(kind, Kind::Namespace | Kind::Node);
        labels.retain(|label, _| is_selectable || label == PROXY_LABEL || label == SERVICE_LABEL);

        let mut annotations: Annotations = lenient::read(&raw.annotations);
        annotations.retain(|name, _| match kind {
            Kind::IngressClass => true,
            Kind::Ingress => !name.starts_with("kubectl."),
            _ => name.starts_with("overlay/"),
        });

        Self {
            kind,
            key: ObjectKey { namespace: raw.namespace, name: raw.name },
            uid: raw.uid,
            resource_version: raw.resource_version,
            generation: raw.generation,
            created: raw.creation_timestamp.unwrap_or_default(),
            labels,
            // Unlike a map that has been emptied, a new one has no allocation.
            annotations: annotations.into_iter().collect(),
            status_author: raw.managed_fields.iter().flatten().filter_map(RawManager::status_author).max(),
        }
    }

    pub(super) fn id(&self) -> ObjectId {
        ObjectId::new(self.kind, &self.key)
    }

    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.get(name).map(String::as_str)
    }

    /// Whether it is one of the objects that make up a set of proxies.
    pub(super) fn is_of_proxies(&self) -> bool {
        self.labels.contains_key(PROXY_LABEL)
    }

    /// The order in which objects win a conflict: the older first, and then by name.
    pub(super) fn age(&self) -> (&str, &ObjectKey) {
        (&self.created, &self.key)
    }

    /// The reference to it in an event.
    pub(super) fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some(self.kind.api_version("v1")),
            kind: Some(self.kind.name().to_owned()),
            namespace: Some(self.key.namespace.clone()).filter(|namespace| !namespace.is_empty()),
            name: Some(self.key.name.clone()),
            uid: Some(self.uid.clone()),
            ..ObjectReference::default()
        }
    }
}

/// An object of any kind as the API server sends it. It has no `Debug`, because it may be a Secret.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct RawObject {
    metadata: RawMetadata,
    spec: Value,
    status: Value,
    data: Value,
    endpoints: Value,
    ports: Value,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RawMetadata {
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
    generation: i64,
    creation_timestamp: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Value,
    managed_fields: Option<Vec<RawManager>>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct RawManager {
    manager: String,
    subresource: String,
}

impl RawManager {
    fn status_author(&self) -> Option<StatusAuthor> {
        let author = match self.manager.as_str() {
            GATEWAY_CONTROLLER => StatusAuthor::ThisController,
            "unknown" => StatusAuthor::Unnamed,
            _ => StatusAuthor::Other,
        };
        (self.subresource == "status").then_some(author)
    }
}

impl RawObject {
    pub(super) fn key(&self) -> ObjectKey {
        ObjectKey::new(&self.metadata.namespace, &self.metadata.name)
    }

    pub(super) fn has_label(&self, label: &str) -> bool {
        self.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(label))
    }
}

impl HasResourceVersion for RawObject {
    fn version(&self) -> &str {
        &self.metadata.resource_version
    }
}

/// The contents of one kind of object.
pub(super) trait ObjectSpec: PartialEq + Sized + 'static {
    type Status: DeserializeOwned + Default;

    /// Reads the contents; `None` if the object need not be kept.
    fn read(kind: Kind, raw: &RawObject) -> Option<Self>;

    /// Whether it is a result of the translation, and no input.
    fn is_output(&self) -> bool {
        false
    }
}

/// Implements [`ObjectSpec`] for kinds that have their contents in `spec`.
macro_rules! specs {
    ($($spec:ty => $status:ty,)+) => {$(
        impl ObjectSpec for $spec {
            type Status = $status;

            fn read(_: Kind, raw: &RawObject) -> Option<Self> {
                Some(lenient::read(&raw.spec))
            }
        }
    )+};
}

specs! {
    GatewayClassSpec => GatewayClassStatus,
    GatewaySpec => GatewayStatus,
    ListenerSetSpec => ListenerSetStatus,
    RouteSpec => RouteStatus,
    ReferenceGrantSpec => (),
    BackendTlsPolicySpec => AncestorStatuses,
    RoutePolicySpec => AncestorStatuses,
    IngressClassSpec => (),
    DisruptionBudgetSpec => (),
    IngressSpec => AddressStatus,
    ServiceSpec => AddressStatus,
    DeploymentSpec => DeploymentStatus,
    MetadataOnly => (),
}

/// The contents of a kind whose metadata is all that counts.
#[derive(Default, PartialEq, Deserialize)]
pub(super) struct MetadataOnly {}

impl ObjectSpec for NodeAddresses {
    type Status = ();

    fn read(_: Kind, raw: &RawObject) -> Option<Self> {
        Some(lenient::read(&raw.status))
    }
}

impl ObjectSpec for EndpointSlice {
    type Status = ();

    fn read(_: Kind, raw: &RawObject) -> Option<Self> {
        Some(Self { ports: lenient::read(&raw.ports), endpoints: lenient::read(&raw.endpoints) })
    }
}

impl ObjectSpec for ObjectData {
    type Status = ();

    fn read(kind: Kind, raw: &RawObject) -> Option<Self> {
        let all = lenient::read(&raw.data);
        if kind == Kind::ConfigMap && raw.has_label(MESH_LABEL) {
            return Some(Self::select(all, &[DataKey::MeshRoutes, DataKey::MeshSettings]));
        }

        let is_map = if kind == Kind::Secret { maps::users(&all).is_some() } else { maps::headers(&all).is_some() };
        let map = is_map.then(|| maps::DataMap::clone(&all));
        let keys = [
            DataKey::Certificate,
            DataKey::PrivateKey,
            DataKey::Authorities,
            DataKey::Revocations,
            DataKey::Passwords,
            DataKey::Parameters,
        ];
        let mut data = Self::select(all, &keys);
        data.map = map.unwrap_or_default();
        (!data.is_empty()).then_some(data)
    }

    fn is_output(&self) -> bool {
        self.get(DataKey::MeshRoutes).is_some()
    }
}
