//! The scratch objects of one run: a pod on every node, a Service that leads to them, and a NetworkPolicy that closes one port.

use serde_json::{Value, json};

use super::pod::OPEN_PORT;
use crate::command::kubernetes::objects::{DAEMON_SET, NAMESPACE};

/// Their kinds, for `kubectl delete`.
pub(super) const KINDS: &str = "daemonsets,services,networkpolicies,pods";

/// Makes them, each with `name` as its name and as its label `app`. The pods take their image from `daemon_set`, which is ours.
pub(super) fn all(name: &str, daemon_set: &Value) -> Value {
    let ours = &daemon_set["spec"]["template"]["spec"];
    let mut containers = ours["containers"].as_array().into_iter().flatten();
    let image = containers.find(|container| container["name"] == DAEMON_SET).map(|container| &container["image"]);
    let labels = json!({ "app": name });
    let object = |version: &str, kind: &str, spec: Value| {
        let metadata = json!({ "name": name, "namespace": NAMESPACE, "labels": labels });
        json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec })
    };
    let container = json!({
        "name": DAEMON_SET,
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["overlayctl", "kubernetes", "selftest-pod"],
        "readinessProbe": { "tcpSocket": { "port": OPEN_PORT }, "periodSeconds": 1 },
        "securityContext": {
            "runAsUser": 65534,
            "runAsNonRoot": true,
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": { "drop": ["ALL"] },
        },
    });
    let pod = json!({
        "containers": [container],
        "imagePullSecrets": ours["imagePullSecrets"],
        "nodeSelector": ours["nodeSelector"],
        "affinity": ours["affinity"],
        "tolerations": [{ "operator": "Exists" }],
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": 0,
    });
    let selector = json!({ "matchLabels": labels });
    let ports = ["TCP", "UDP"].map(|protocol| json!({ "protocol": protocol, "port": OPEN_PORT }));
    let items = [
        object(
            "networking.k8s.io/v1",
            "NetworkPolicy",
            json!({ "podSelector": selector, "ingress": [{ "ports": ports }] }),
        ),
        object(
            "v1",
            "Service",
            json!({ "selector": labels, "ipFamilyPolicy": "PreferDualStack", "ports": [{ "port": OPEN_PORT }] }),
        ),
        object(
            "apps/v1",
            "DaemonSet",
            json!({ "selector": selector, "template": { "metadata": { "labels": labels }, "spec": pod } }),
        ),
    ];
    json!({ "apiVersion": "v1", "kind": "List", "items": items })
}
