//! The Deployment, Service and ServiceAccount of one set of proxies.
//!
//! Each carries a hash of what was applied, and is applied again only when that changes. So `kubectl scale`, an autoscaler and
//! `kubectl rollout restart` work as usual.

use blake2::{Blake2s256, Digest as _};
use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_routes::gateway::READY_PORT;
use serde_json::{Value, json};

use super::objects::{Key, Kind, Object, PROXY_LABEL, list, text};
use super::outcome::Proxies;
use super::settings::GatewaySettings;

/// The annotation with the hash.
pub(super) const APPLIED: &str = "overlay/applied";
/// The kinds of the objects, in the order in which they are made.
pub(super) const KINDS: [Kind; 3] = [Kind::ServiceAccount, Kind::Service, Kind::Deployment];
/// The longest name of a Service, and the longest value of a label.
const MAX_NAME_BYTES: usize = 63;
/// The user that images without one of their own use by convention.
const USER: u32 = 65_532;

/// How proxies find the controller.
#[derive(Debug, Clone, Copy)]
pub(super) struct Contact<'a> {
    pub(super) address: std::net::SocketAddr,
    /// Its certificate, in PEM.
    pub(super) certificate: &'a str,
}

pub(super) fn hash(given: &str) -> String {
    Blake2s256::digest(given)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The name of a Gateway's proxies. It is the Gateway's with `-overlay`, unless a Service cannot have that.
pub(super) fn name_for(gateway: &Key) -> Key {
    let (given, plain) = (&gateway.name, format!("{}-overlay", gateway.name));
    if plain.len() <= MAX_NAME_BYTES && !given.contains('.') && given.starts_with(|c: char| c.is_ascii_lowercase()) {
        return Key::new(&gateway.namespace, &plain);
    }
    let start: String = given.chars().take(32).map(|c| if c == '.' { '-' } else { c }).collect();
    // No other name ends like this one.
    Key::new(&gateway.namespace, &format!("overlay-{start}-{}", hash(given)))
}

/// One of the objects, as it is applied.
pub(super) fn object(
    kind: Kind,
    (name, proxies, owner): (&Key, &Proxies, &Object),
    settings: &GatewaySettings,
    contact: Contact<'_>,
) -> Value {
    let given = |key: &str| Value::Object(owner.spec["infrastructure"][key].as_object().cloned().unwrap_or_default());
    let (mut labels, annotations, selector) =
        (given("labels"), given("annotations"), json!({ PROXY_LABEL: name.name }));
    labels[PROXY_LABEL] = json!(name.name);
    labels["app.kubernetes.io/name"] = json!("overlay-proxy");
    if proxies.owner.0 == Kind::Gateway {
        let as_label = |name: &str| if name.len() <= MAX_NAME_BYTES { name.to_owned() } else { hash(name) };
        labels["gateway.networking.k8s.io/gateway-name"] = as_label(&owner.key.name).into();
        labels["gateway.networking.k8s.io/gateway-class-name"] = as_label(text(&owner.spec["gatewayClassName"])).into();
    }
    let owned_by = json!({
        "apiVersion": proxies.owner.0.api_version("v1"), "kind": proxies.owner.0.name(),
        "name": owner.key.name, "uid": owner.uid, "controller": true,
    });
    let mut object = json!({
        "apiVersion": kind.api_version("v1"),
        "kind": kind.name(),
        "metadata": {
            "name": name.name, "namespace": name.namespace, "labels": labels, "annotations": annotations,
            "ownerReferences": [owned_by],
        },
    });
    match kind {
        Kind::Service => {
            let port = |(port, is_udp): &(u16, bool)| {
                let protocol = if *is_udp { "UDP" } else { "TCP" };
                json!({ "name": format!("{}-{port}", protocol.to_lowercase()), "port": port, "protocol": protocol })
            };
            let own = &mut object["metadata"]["annotations"];
            if let (Kind::IngressClass, Some(more)) =
                (proxies.owner.0, settings.ingress_service_annotations.as_object())
            {
                more.iter().for_each(|(key, value)| own[key] = value.clone());
            }
            if !proxies.addresses.is_empty() {
                own["overlay/addresses"] = proxies.addresses.join(",").into();
            }
            // With `Local`, the proxies see the clients' addresses.
            object["spec"] = json!({
                "type": "LoadBalancer", "externalTrafficPolicy": "Local", "ipFamilyPolicy": "PreferDualStack",
                "selector": selector, "ports": proxies.ports.iter().map(port).collect::<Vec<_>>(),
            });
        }
        Kind::Deployment => {
            object["spec"] = json!({
                "replicas": settings.replicas,
                "selector": { "matchLabels": selector },
                "strategy": { "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 0 } },
                // The nodes learn of a new pod before its predecessor goes.
                "minReadySeconds": 2,
                "revisionHistoryLimit": 2,
                "template": {
                    "metadata": { "labels": labels, "annotations": annotations },
                    "spec": pod((name, &selector), settings, contact),
                },
            });
        }
        _ => object["automountServiceAccountToken"] = false.into(),
    }
    object["metadata"]["annotations"][APPLIED] = hash(&object.to_string()).into();
    object
}

fn pod((name, selector): (&Key, &Value), settings: &GatewaySettings, contact: Contact<'_>) -> Value {
    let beside = |weight: u8, keys: &str| {
        let term = json!({
            "labelSelector": { "matchLabels": selector }, keys: ["pod-template-hash"], "topologyKey": "kubernetes.io/hostname",
        });
        json!({ "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": weight, "podAffinityTerm": term }] })
    };
    let token = json!({ "serviceAccountToken": { "path": "token", "audience": GATEWAY_CONTROLLER, "expirationSeconds": 3607 } });
    let mut nodes = json!({ "kubernetes.io/os": "linux" });
    settings.node_selector.as_object().into_iter().flatten().for_each(|(label, value)| nodes[label] = value.clone());
    json!({
        "serviceAccountName": name.name,
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "imagePullSecrets": list(&settings.image_pull_secrets),
        "nodeSelector": nodes,
        "tolerations": list(&settings.tolerations),
        "terminationGracePeriodSeconds": 60,
        // Replicas avoid each other. In a rollout each goes to the node of an old one, so that the address does not have to move.
        "affinity": { "podAntiAffinity": beside(100, "matchLabelKeys"), "podAffinity": beside(50, "mismatchLabelKeys") },
        "securityContext": {
            "runAsNonRoot": true, "runAsUser": USER, "runAsGroup": USER, "seccompProfile": { "type": "RuntimeDefault" },
            "sysctls": [{ "name": "net.ipv4.ip_unprivileged_port_start", "value": "0" }],
        },
        "containers": [{
            "name": "proxy",
            "image": settings.image,
            "imagePullPolicy": settings.image_pull_policy,
            "command": ["overlay-proxy", format!("--controller={}", contact.address)],
            "env": [{ "name": "OVERLAY_CONTROLLER_CERTIFICATE", "value": contact.certificate }],
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "readinessProbe": { "tcpSocket": { "port": READY_PORT }, "periodSeconds": 2, "timeoutSeconds": 5, "failureThreshold": 5 },
            "resources": settings.resources,
            "securityContext": { "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": { "drop": ["ALL"] } },
            "volumeMounts": [{ "name": "token", "mountPath": "/var/run/secrets/overlay", "readOnly": true }],
        }],
        "volumes": [{ "name": "token", "projected": { "sources": [token] } }],
    })
}
