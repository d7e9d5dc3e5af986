//! Compares the cluster's objects with what they should be.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{GATEWAY_CONTROLLER, MESH_NAME};
use overlay_routes::kubernetes::ObjectKey;
use serde_json::{Value, json};

use crate::gateway::classes::IngressClasses;
use crate::gateway::kind::{Kind, ObjectId};
use crate::gateway::object::KubeMetadata;
use crate::gateway::objects::Staleness;
use crate::gateway::resources::CONTROLLER;
use crate::gateway::resources::builtin::DataKey;
use crate::gateway::settings::{FEED_PORT, GatewaySettings};
use crate::gateway::state::ControllerState;
use crate::gateway::status::{self, GracePeriod};
use crate::gateway::workload::{self, APPLIED, ControllerEndpoint, ProxyWorkload, WorkloadManifest};
use crate::tables::reduce::mesh::{MESH_LABEL, ROUTES_KEY};

/// The GatewayClass that the controller makes. The chart cannot, because the CRDs may come later.
const CLASS: &str = "overlay";
/// The kinds that have a status of ours, those that people wait for first.
const KINDS_WITH_STATUS: [Kind; 11] = [
    Kind::GatewayClass,
    Kind::Gateway,
    Kind::ListenerSet,
    Kind::RoutePolicy,
    Kind::BackendTlsPolicy,
    Kind::Ingress,
    Kind::TlsRoute,
    Kind::TcpRoute,
    Kind::UdpRoute,
    Kind::GrpcRoute,
    Kind::HttpRoute,
];

pub(in crate::gateway) struct ObjectChange {
    pub(in crate::gateway) object: ObjectId,
    pub(in crate::gateway) action: WriteAction,
}

pub(in crate::gateway) enum WriteAction {
    PatchStatus(Value),
    Create(Value),
    /// Applies an object that is known to be ours.
    Apply(Value),
    /// Applies an object of the proxies, unless somebody else has one of its name.
    ApplyUnlessForeign(WorkloadManifest),
    Delete {
        uid: String,
    },
}

impl ObjectChange {
    fn delete(object: &KubeMetadata) -> Self {
        Self { object: object.id(), action: WriteAction::Delete { uid: object.uid.clone() } }
    }
}

/// All changes, the most urgent first. `certificate` is the controller's own, in PEM.
pub(in crate::gateway) fn all(
    state: &ControllerState,
    settings: &GatewaySettings,
    certificate: &str,
    grace_period: GracePeriod,
) -> impl Iterator<Item = ObjectChange> {
    // Nothing is deleted by an outcome that is about to be replaced.
    let is_current = state.stale < Staleness::Routes;

    let mut changes = Vec::from_iter(missing_class(state));
    if let Some(address) = feed_address(state, settings).filter(|_| !settings.is_mesh_only) {
        changes.extend(workloads(state, settings, ControllerEndpoint { address, certificate }));
        if is_current {
            changes.extend(abandoned_workloads(state));
            changes.extend(removed_classes(state, settings));
        }
    }
    if is_current {
        changes.extend(mesh_config_maps(state, &settings.namespace));
    }
    changes.into_iter().chain(statuses(state, grace_period))
}

fn missing_class(state: &ControllerState) -> Option<ObjectChange> {
    let key = ObjectKey::new("", CLASS);
    if state.objects.gateway_classes.get(&key).is_some() {
        return None;
    }

    let class = json!({
        "apiVersion": Kind::GatewayClass.api_version("v1"),
        "kind": "GatewayClass",
        "metadata": { "name": CLASS },
        "spec": { "controllerName": CONTROLLER },
    });
    Some(ObjectChange { object: ObjectId { kind: Kind::GatewayClass, key }, action: WriteAction::Create(class) })
}

fn feed_address(state: &ControllerState, settings: &GatewaySettings) -> Option<SocketAddr> {
    let service = state.objects.services.get(&ObjectKey::new(&settings.namespace, GATEWAY_CONTROLLER))?;
    let address: IpAddr = service.spec.cluster_ip.parse().ok()?;
    Some(SocketAddr::new(address, FEED_PORT))
}

fn workloads(
    state: &ControllerState,
    settings: &GatewaySettings,
    controller: ControllerEndpoint<'_>,
) -> Vec<ObjectChange> {
    let mut changes = Vec::new();
    for (name, proxies) in state.outcome.proxies.iter().filter(|(_, proxies)| !proxies.ports.is_empty()) {
        let Some(workload) = ProxyWorkload::new(&state.objects, name, proxies, settings, controller) else { continue };

        for kind in workload::KINDS {
            let existing = state.objects.metadata(kind, name).filter(|existing| existing.is_of_proxies());
            let Some(manifest) = workload.manifest(kind) else {
                changes.extend(existing.map(ObjectChange::delete));
                continue;
            };

            // Only a write ends an error, also when the refused change has been taken back.
            let object = ObjectId::new(kind, name);
            let is_applied = existing.is_some_and(|existing| existing.annotation(APPLIED) == Some(&manifest.hash));
            if !is_applied || state.write_errors.contains_key(&object) {
                changes.push(ObjectChange { object, action: WriteAction::ApplyUnlessForeign(manifest) });
            }
        }
    }
    changes
}

/// Deletes the proxies of Gateways that have changed or lost their class. Kubernetes itself deletes those of a deleted Gateway.
fn abandoned_workloads(state: &ControllerState) -> impl Iterator<Item = ObjectChange> {
    // Our own class is created again if it is deleted, so its Gateways keep their proxies.
    let has_left = |name: &ObjectKey| {
        let mut gateways = state.objects.gateways.in_namespace(&name.namespace);
        gateways.any(|gateway| workload::name_for(gateway.key()) == *name && gateway.spec.gateway_class_name != CLASS)
    };

    unused_objects(state).filter(move |object| has_left(&object.key)).map(ObjectChange::delete)
}

/// Deletes the proxies of classes that have left the chart's values. They would go on serving the routes that they have.
fn removed_classes(state: &ControllerState, settings: &GatewaySettings) -> Vec<ObjectChange> {
    let classes = IngressClasses { objects: &state.objects, settings };
    let is_due = |object: &&KubeMetadata| {
        classes
            .removed_class_of(object)
            .is_some_and(|class| object.kind != Kind::Service || !classes.keeps_service(class))
    };
    unused_objects(state).filter(is_due).map(ObjectChange::delete).collect()
}

/// The objects of proxies that have no plan.
fn unused_objects(state: &ControllerState) -> impl Iterator<Item = &KubeMetadata> {
    let objects = workload::KINDS.into_iter().flat_map(|kind| state.objects.of_kind(kind).all_metadata());
    objects.filter(|object| object.is_of_proxies() && !state.outcome.proxies.contains_key(&object.key))
}

/// The chart's ConfigMap owns those with routes, so Kubernetes deletes them when the mesh is turned off.
fn mesh_config_maps(state: &ControllerState, namespace: &str) -> Vec<ObjectChange> {
    let config_maps = &state.objects.config_maps;
    let Some(owner) = config_maps.get(&ObjectKey::new(namespace, MESH_NAME)) else { return Vec::new() };
    let owner = json!({ "apiVersion": "v1", "kind": "ConfigMap", "name": MESH_NAME, "uid": owner.meta.uid });

    let mut changes = Vec::new();
    for (key, routes) in state.outcome.mesh.iter().filter(|(key, _)| !state.has_current_mesh_routes(key)) {
        let manifest = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": { "name": key.name, "labels": { MESH_LABEL: ROUTES_KEY }, "ownerReferences": [owner] },
            "data": { ROUTES_KEY: routes },
        });
        changes
            .push(ObjectChange { object: ObjectId::new(Kind::ConfigMap, key), action: WriteAction::Apply(manifest) });
    }

    for config_map in config_maps.in_namespace(namespace) {
        if config_map.spec.get(DataKey::MeshRoutes).is_some() && !state.outcome.mesh.contains_key(config_map.key()) {
            changes.push(ObjectChange::delete(&config_map.meta));
        }
    }
    changes
}

fn statuses(state: &ControllerState, grace_period: GracePeriod) -> impl Iterator<Item = ObjectChange> {
    let objects = KINDS_WITH_STATUS.into_iter().flat_map(|kind| state.objects.of_kind(kind).all_metadata());
    objects.filter_map(move |object| {
        let status = status::update(state, object, grace_period)?;
        let patch = json!({ "metadata": { "resourceVersion": object.resource_version }, "status": status });
        Some(ObjectChange { object: object.id(), action: WriteAction::PatchStatus(patch) })
    })
}
