//! The Deployment of a set of proxies.

use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_routes::gateway::READY_PORT;
use overlay_routes::kubernetes::lenient;
use serde_json::{Value, json};

use crate::gateway::kind::Kind;
use crate::gateway::objects::Objects;
use crate::gateway::outcome::ProxyGroup;
use crate::gateway::settings::GatewaySettings;
use crate::gateway::shape::{StringMap, WorkloadShape};

/// The user that images without one of their own use by convention.
const USER: u32 = 70_532;
const DEFAULT_REPLICAS: u32 = 2;
/// How long a deleted pod still accepts connections. A balancer needs a few failed health checks to stop sending to its node.
const DEFAULT_SHUTDOWN_DELAY_SECONDS: u16 = 10;
/// The time that the proxy then needs at most to become unready and to finish its connections.
const DRAIN_SECONDS: u32 = 65;
/// The volume for buffered uploads.
const UPLOADS: &str = "uploads";
const NODE_LABEL: &str = "kubernetes.io/hostname";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The address at which proxies find the controller.
#[derive(Debug, Clone, Copy)]
pub(in crate::gateway) struct ControllerEndpoint<'a> {
    pub(in crate::gateway) address: std::net::SocketAddr,
    /// Its certificate, in PEM.
    pub(in crate::gateway) certificate: &'a str,
}

pub(super) struct ProxyDeployment<'a> {
    pub(super) name: &'a str,
    pub(super) selector: &'a Value,
    pub(super) proxies: &'a ProxyGroup,
    pub(super) shape: &'a WorkloadShape,
    pub(super) settings: &'a GatewaySettings,
    pub(super) controller: ControllerEndpoint<'a>,
}

impl ProxyDeployment<'_> {
    pub(super) fn spec(&self, objects: &Objects, mut pod_metadata: Value) -> Value {
        if self.may_buffer_uploads() {
            pod_metadata["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"] =
                json!(UPLOADS);
        }

        json!({
            "replicas": self.shape.replicas.unwrap_or(DEFAULT_REPLICAS),
            "selector": { "matchLabels": self.selector },
            "strategy": { "rollingUpdate": self.rolling_update(objects) },
            // The nodes learn of a new pod before its predecessor goes.
            "minReadySeconds": 2,
            "revisionHistoryLimit": 2,
            "template": { "metadata": pod_metadata, "spec": self.pod_spec() },
        })
    }

    /// The fields that no value has set.
    pub(super) fn defaults(&self) -> Vec<&'static str> {
        let mut fields = vec![
            "spec.strategy",
            "spec.minReadySeconds",
            "spec.revisionHistoryLimit",
            "spec.template.spec.affinity",
            "spec.template.spec.securityContext",
            "spec.template.spec.containers.proxy.securityContext",
            "spec.template.spec.containers.proxy.startupProbe",
            "spec.template.spec.containers.proxy.livenessProbe",
            "spec.template.spec.containers.proxy.readinessProbe",
        ];
        if self.shape.node_selector.as_ref().is_none_or(StringMap::is_empty) {
            fields.push("spec.template.spec.nodeSelector");
        }
        if self.shape.tolerations.as_ref().is_none_or(Vec::is_empty) {
            fields.push("spec.template.spec.tolerations");
        }
        if self.shape.shutdown_delay_seconds.is_none() {
            fields.push("spec.template.spec.terminationGracePeriodSeconds");
        }
        fields
    }

    /// An old pod stays until a new one is ready, so a wrong value costs none.
    ///
    /// A new pod may need the host ports of an old one, which must then go first. That is pointless if no node would take the new one.
    fn rolling_update(&self, objects: &Objects) -> Value {
        let required = self.node_selector();
        let is_selected = |labels: &StringMap| required.iter().all(|(name, value)| labels.get(name) == Some(value));
        let must_free_host_ports =
            !self.shape.host_ports.is_empty() && objects.nodes.iter().any(|node| is_selected(&node.meta.labels));
        json!({ "maxSurge": 1, "maxUnavailable": u8::from(must_free_host_ports) })
    }

    fn node_selector(&self) -> StringMap {
        let mut labels = self.shape.node_selector.clone().unwrap_or_default();
        labels.entry("kubernetes.io/os".to_owned()).or_insert_with(|| "linux".to_owned());
        labels
    }

    fn shutdown_delay_seconds(&self) -> u32 {
        self.shape.shutdown_delay_seconds.unwrap_or(DEFAULT_SHUTDOWN_DELAY_SECONDS).into()
    }

    /// Only Ingresses buffer uploads. Other proxies get no `emptyDir`, because `kubectl drain` stops at one unless it is told otherwise.
    fn may_buffer_uploads(&self) -> bool {
        self.proxies.owner.kind == Kind::IngressClass
    }

    fn pod_spec(&self) -> Value {
        let token = json!({ "path": "token", "audience": GATEWAY_CONTROLLER, "expirationSeconds": 3607 });
        let mut volumes =
            vec![json!({ "name": "token", "projected": { "sources": [{ "serviceAccountToken": token }] } })];
        volumes.extend(self.may_buffer_uploads().then(|| json!({ "name": UPLOADS, "emptyDir": {} })));

        let mut spec = json!({
            "serviceAccountName": self.name,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "imagePullSecrets": lenient::read::<Vec<Value>>(&self.settings.image_pull_secrets),
            "nodeSelector": self.node_selector(),
            "tolerations": self.shape.tolerations.as_deref().unwrap_or_default(),
            "terminationGracePeriodSeconds": self.shutdown_delay_seconds() + DRAIN_SECONDS,
            "affinity": self.affinity(),
            "securityContext": {
                "runAsNonRoot": true,
                "seccompProfile": { "type": "RuntimeDefault" },
                "sysctls": [{ "name": "net.ipv4.ip_unprivileged_port_start", "value": "0" }],
            },
            "containers": [self.container()],
            "volumes": volumes,
        });
        if !self.settings.assigned_user_ids {
            spec["securityContext"]["runAsUser"] = json!(USER);
            spec["securityContext"]["runAsGroup"] = json!(USER);
        }
        if let Some(name) = self.shape.priority_class_name.as_ref().filter(|name| !name.is_empty()) {
            spec["priorityClassName"] = json!(name);
        }
        spec
    }

    /// Replicas avoid each other's nodes and zones. In a rollout each goes to the node of an old one, so that the address does not have
    /// to move. A topology spread constraint is scored separately, and would outweigh that.
    fn affinity(&self) -> Value {
        let preference = |weight: u8, label_keys: &str, topology: &str| {
            let term = json!({
                "labelSelector": { "matchLabels": self.selector },
                label_keys: ["pod-template-hash"],
                "topologyKey": topology,
            });
            json!({ "weight": weight, "podAffinityTerm": term })
        };

        let apart = [preference(100, "matchLabelKeys", NODE_LABEL), preference(20, "matchLabelKeys", ZONE_LABEL)];
        let beside = [preference(50, "mismatchLabelKeys", NODE_LABEL)];
        json!({
            "podAntiAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": apart },
            "podAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": beside },
        })
    }

    fn container_ports(&self) -> Vec<Value> {
        let mut ports = vec![json!({ "name": "metrics", "containerPort": READY_PORT, "protocol": "TCP" })];
        for port in &self.proxies.ports {
            if let Some(host_port) = self.shape.host_ports.leading_to(port.number) {
                ports.push(json!({ "containerPort": port.number, "hostPort": host_port, "protocol": "TCP" }));
            }
        }
        ports
    }

    fn container(&self) -> Value {
        let mut mounts = vec![json!({ "name": "token", "mountPath": "/var/run/secrets/overlay", "readOnly": true })];
        mounts.extend(self.may_buffer_uploads().then(|| json!({ "name": UPLOADS, "mountPath": "/tmp" })));

        json!({
            "name": "proxy",
            "image": self.settings.image,
            "imagePullPolicy": self.settings.image_pull_policy,
            "command": ["overlay-proxy", format!("--controller={}", self.controller.address)],
            "env": [
                { "name": "OVERLAY_CONTROLLER_CERTIFICATE", "value": self.controller.certificate },
                { "name": "OVERLAY_SHUTDOWN_DELAY_SECONDS", "value": self.shutdown_delay_seconds().to_string() },
            ],
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "ports": self.container_ports(),
            // The port opens with the first routes, and a restart would not bring those sooner.
            "startupProbe": {
                "tcpSocket": { "port": READY_PORT },
                "periodSeconds": 1,
                "timeoutSeconds": 5,
                "failureThreshold": 86_400,
            },
            "livenessProbe": {
                "httpGet": { "path": "/healthz", "port": READY_PORT },
                "periodSeconds": 10,
                "timeoutSeconds": 5,
                "failureThreshold": 3,
            },
            // A deleted proxy closes this port 10 s before the others, and the nodes must learn of it in that time.
            "readinessProbe": {
                "tcpSocket": { "port": READY_PORT },
                "periodSeconds": 1,
                "timeoutSeconds": 5,
                "failureThreshold": 2,
            },
            "resources": self.shape.resources,
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
            },
            "volumeMounts": mounts,
        })
    }
}
