//! The Deployment, Service and ServiceAccount of one set of proxies.
//!
//! Each carries a hash of what was applied, and is applied again only when that changes. So `kubectl scale`, an autoscaler and
//! `kubectl rollout restart` work as usual.

use std::collections::BTreeMap;

use blake2::{Blake2s256, Digest as _};
use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_routes::gateway::READY_PORT;
use overlay_routes::kubernetes::{Key, lenient};
use serde::Serialize;
use serde_json::{Value, json};

use super::kind::{Kind, PROXY_LABEL};
use super::object::Metadata;
use super::objects::Objects;
use super::outcome::{ExposedPort, Proxies};
use super::settings::GatewaySettings;

/// The annotation with the hash.
pub(super) const APPLIED: &str = "overlay/applied";
/// The kinds of the objects, in the order in which they are made.
pub(super) const KINDS: [Kind; 3] = [Kind::ServiceAccount, Kind::Service, Kind::Deployment];
/// The labels that the Gateway API asks for on generated objects (GEP-1762).
const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
const CLASS_LABEL: &str = "gateway.networking.k8s.io/gateway-class-name";
/// The longest name of a Service, and the longest value of a label.
const MAX_NAME_BYTES: usize = 63;
/// The user that images without one of their own use by convention.
const USER: u32 = 65_532;

/// The address at which proxies find the controller.
#[derive(Debug, Clone, Copy)]
pub(super) struct ControllerEndpoint<'a> {
    pub(super) address: std::net::SocketAddr,
    /// Its certificate, in PEM.
    pub(super) certificate: &'a str,
}

pub(super) fn hash(given: &str) -> String {
    Blake2s256::digest(given)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The name of a Gateway's proxies. It is the Gateway's with `-overlay`, unless a Service cannot have that.
pub(super) fn name_for(gateway: &Key) -> Key {
    let given = &gateway.name;
    let plain = format!("{given}-overlay");
    if plain.len() <= MAX_NAME_BYTES && !given.contains('.') && given.starts_with(|c: char| c.is_ascii_lowercase()) {
        return Key::new(&gateway.namespace, &plain);
    }

    let start: String = given.chars().take(32).map(|c| if c == '.' { '-' } else { c }).collect();
    // No other name ends like this one.
    Key::new(&gateway.namespace, &format!("overlay-{start}-{}", hash(given)))
}

/// One of the objects, as it is applied.
pub(super) struct Manifest {
    pub(super) object: Value,
    /// The value of its annotation [`APPLIED`].
    pub(super) hash: String,
}

/// Labels or annotations. Values from the chart are passed on as they are, for the API server to check.
type Entries = BTreeMap<String, Value>;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WorkloadObject<'a> {
    api_version: String,
    kind: &'static str,
    metadata: WorkloadMetadata<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    spec: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    automount_service_account_token: Option<bool>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WorkloadMetadata<'a> {
    name: &'a str,
    namespace: &'a str,
    labels: &'a BTreeMap<String, String>,
    annotations: Entries,
    owner_references: [Value; 1],
}

/// The inputs for the objects of one set of proxies.
pub(super) struct Workload<'a> {
    key: &'a Key,
    proxies: &'a Proxies,
    owner: &'a Metadata,
    settings: &'a GatewaySettings,
    controller: ControllerEndpoint<'a>,
    labels: BTreeMap<String, String>,
    annotations: Entries,
}

impl<'a> Workload<'a> {
    /// Returns `None` if the owner of the proxies is gone.
    pub(super) fn new(
        objects: &'a Objects,
        key: &'a Key,
        proxies: &'a Proxies,
        settings: &'a GatewaySettings,
        controller: ControllerEndpoint<'a>,
    ) -> Option<Self> {
        let owner = objects.metadata(proxies.owner.kind, &proxies.owner.key)?;
        let mut labels = BTreeMap::new();
        let mut annotations = Entries::new();

        if owner.kind == Kind::Gateway {
            let gateway = &objects.gateways.get(&owner.key)?.spec;
            for (name, value) in &gateway.infrastructure.annotations {
                annotations.insert(name.clone(), value.as_str().into());
            }
            labels = gateway.infrastructure.labels.clone();
            labels.insert(GATEWAY_LABEL.to_owned(), label_value(&owner.key.name));
            labels.insert(CLASS_LABEL.to_owned(), label_value(&gateway.gateway_class_name));
        }
        labels.insert(PROXY_LABEL.to_owned(), key.name.clone());
        labels.insert("app.kubernetes.io/name".to_owned(), "overlay-proxy".to_owned());

        Some(Self { key, proxies, owner, settings, controller, labels, annotations })
    }

    /// The object of one of the [`KINDS`].
    pub(super) fn manifest(&self, kind: Kind) -> Manifest {
        let mut object = WorkloadObject {
            api_version: kind.api_version("v1"),
            kind: kind.name(),
            metadata: self.metadata(),
            spec: None,
            automount_service_account_token: None,
        };
        match kind {
            Kind::Service => {
                object.metadata.annotations.extend(self.service_annotations());
                object.spec = Some(self.service_spec());
            }
            Kind::Deployment => object.spec = Some(self.deployment_spec()),
            _ => object.automount_service_account_token = Some(false),
        }

        let hash = hash(&json!(object).to_string());
        object.metadata.annotations.insert(APPLIED.to_owned(), hash.as_str().into());
        Manifest { object: json!(object), hash }
    }

    fn metadata(&self) -> WorkloadMetadata<'_> {
        let owner = json!({
            "apiVersion": self.owner.kind.api_version("v1"),
            "kind": self.owner.kind.name(),
            "name": self.owner.key.name,
            "uid": self.owner.uid,
            "controller": true,
        });
        WorkloadMetadata {
            name: &self.key.name,
            namespace: &self.key.namespace,
            labels: &self.labels,
            annotations: self.annotations.clone(),
            owner_references: [owner],
        }
    }

    fn selector(&self) -> Value {
        json!({ PROXY_LABEL: self.key.name })
    }

    fn service_annotations(&self) -> Entries {
        let mut annotations = match self.owner.kind {
            Kind::IngressClass => lenient::read(&self.settings.ingress_service_annotations),
            _ => Entries::new(),
        };
        if !self.proxies.addresses.is_empty() {
            annotations.insert("overlay/addresses".to_owned(), self.proxies.addresses.join(",").into());
        }
        annotations
    }

    fn service_spec(&self) -> Value {
        let port = |ExposedPort { number, transport }: &ExposedPort| {
            let name = format!("{transport}-{number}").to_lowercase();
            json!({ "name": name, "port": number, "protocol": transport.to_string() })
        };

        json!({
            "type": "LoadBalancer",
            // With `Local`, the proxies see the clients' addresses.
            "externalTrafficPolicy": "Local",
            "ipFamilyPolicy": "PreferDualStack",
            "selector": self.selector(),
            "ports": self.proxies.ports.iter().map(port).collect::<Vec<_>>(),
        })
    }

    fn deployment_spec(&self) -> Value {
        json!({
            "replicas": self.settings.replicas,
            "selector": { "matchLabels": self.selector() },
            "strategy": { "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 0 } },
            // The nodes learn of a new pod before its predecessor goes.
            "minReadySeconds": 2,
            "revisionHistoryLimit": 2,
            "template": {
                "metadata": { "labels": self.labels, "annotations": self.annotations },
                "spec": self.pod_spec(),
            },
        })
    }

    fn pod_spec(&self) -> Value {
        let mut node_selector: Entries = lenient::read(&self.settings.node_selector);
        node_selector.entry("kubernetes.io/os".to_owned()).or_insert("linux".into());
        let token = json!({ "path": "token", "audience": GATEWAY_CONTROLLER, "expirationSeconds": 3607 });

        json!({
            "serviceAccountName": self.key.name,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "imagePullSecrets": lenient::read::<Vec<Value>>(&self.settings.image_pull_secrets),
            "nodeSelector": node_selector,
            "tolerations": lenient::read::<Vec<Value>>(&self.settings.tolerations),
            "terminationGracePeriodSeconds": 60,
            "affinity": self.affinity(),
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": USER,
                "runAsGroup": USER,
                "seccompProfile": { "type": "RuntimeDefault" },
                "sysctls": [{ "name": "net.ipv4.ip_unprivileged_port_start", "value": "0" }],
            },
            "containers": [self.container()],
            "volumes": [{ "name": "token", "projected": { "sources": [{ "serviceAccountToken": token }] } }],
        })
    }

    /// Replicas avoid each other. In a rollout each goes to the node of an old one, so that the address does not have to move.
    fn affinity(&self) -> Value {
        let preference = |weight: u8, label_keys: &str| {
            let term = json!({
                "labelSelector": { "matchLabels": self.selector() },
                label_keys: ["pod-template-hash"],
                "topologyKey": "kubernetes.io/hostname",
            });
            let weighted = json!({ "weight": weight, "podAffinityTerm": term });
            json!({ "preferredDuringSchedulingIgnoredDuringExecution": [weighted] })
        };

        json!({
            "podAntiAffinity": preference(100, "matchLabelKeys"),
            "podAffinity": preference(50, "mismatchLabelKeys"),
        })
    }

    fn container(&self) -> Value {
        json!({
            "name": "proxy",
            "image": self.settings.image,
            "imagePullPolicy": self.settings.image_pull_policy,
            "command": ["overlay-proxy", format!("--controller={}", self.controller.address)],
            "env": [{ "name": "OVERLAY_CONTROLLER_CERTIFICATE", "value": self.controller.certificate }],
            "terminationMessagePolicy": "FallbackToLogsOnError",
            // The port opens with the first routes, and a restart would not bring those sooner.
            "startupProbe": {
                "tcpSocket": { "port": READY_PORT },
                "periodSeconds": 1,
                "timeoutSeconds": 5,
                "failureThreshold": 86_400,
            },
            // The port has a short queue, so it stops answering when the proxy hangs.
            "livenessProbe": {
                "tcpSocket": { "port": READY_PORT },
                "periodSeconds": 10,
                "timeoutSeconds": 5,
                "failureThreshold": 3,
            },
            "readinessProbe": {
                "tcpSocket": { "port": READY_PORT },
                "periodSeconds": 2,
                "timeoutSeconds": 5,
                "failureThreshold": 5,
            },
            "resources": self.settings.resources,
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
            },
            "volumeMounts": [{ "name": "token", "mountPath": "/var/run/secrets/overlay", "readOnly": true }],
        })
    }
}

fn label_value(name: &str) -> String {
    if name.len() <= MAX_NAME_BYTES { name.to_owned() } else { hash(name) }
}
