//! The pods that clear the nodes: their manifests and their progress.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::command::kubernetes::objects::{NAMESPACE, list, name, text};

/// The name of their account, the start of their own names, and their label `app`.
pub(super) const NAME: &str = "overlay-remove";

/// The DaemonSet's settings that a user may have changed and that the pods must follow.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct DaemonSetSettings {
    pub(super) image: String,
    pull_secrets: Vec<Value>,
    /// The node's directory of plugins, where it is known.
    plugins: Option<String>,
    /// The node's directory of networks, where it is known.
    networks: Option<String>,
    /// The namespace and the name of the release, if Helm has installed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) helm_release: Option<[String; 2]>,
}

impl DaemonSetSettings {
    /// Reads it from the DaemonSet, if there is one.
    pub(super) fn of(daemon_set: &Value) -> Option<Self> {
        let pod = &daemon_set["spec"]["template"]["spec"];
        let daemon = list(&pod["containers"]).iter().find(|container| container["name"] == "overlayd")?;
        let path = |name: &str| {
            let volume = list(&pod["volumes"]).iter().find(|volume| volume["name"] == name)?;
            volume["hostPath"]["path"].as_str().map(str::to_owned)
        };
        Some(Self {
            helm_release: helm_release(daemon_set),
            image: daemon["image"].as_str()?.to_owned(),
            pull_secrets: list(&pod["imagePullSecrets"]).to_vec(),
            plugins: path("cni-plugins"),
            networks: path("cni-networks"),
        })
    }
}

/// The namespace and the name of the release that an object belongs to.
pub(super) fn helm_release(object: &Value) -> Option<[String; 2]> {
    let of_helm =
        |key: &str| object["metadata"]["annotations"][format!("meta.helm.sh/{key}")].as_str().map(str::to_owned);
    Some([of_helm("release-namespace")?, of_helm("release-name")?])
}

/// The namespace, with the installation noted in an annotation, and the pods' account, which has no rights.
pub(super) fn prerequisites(annotation: &str, installation: &DaemonSetSettings) -> Vec<Value> {
    let metadata = json!({
        "name": NAMESPACE,
        "labels": { "pod-security.kubernetes.io/enforce": "privileged" },
        "annotations": { annotation: json!(installation).to_string() },
    });
    vec![
        json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }),
        json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": { "name": NAME, "namespace": NAMESPACE } }),
    ]
}

/// The pod that runs `overlay-kubernetes remove` once on a node. It waits at most `wait` for overlayd to stop.
pub(super) fn pod(installation: &DaemonSetSettings, node: &str, wait: Duration) -> Value {
    let directories = [
        ("cni-plugins", installation.plugins.as_deref().unwrap_or("/opt/cni/bin"), "/host/opt/cni/bin"),
        ("cni-networks", installation.networks.as_deref().unwrap_or("/etc/cni/net.d"), "/host/etc/cni/net.d"),
        // For the plugin directory of Debian's containerd.
        ("containerd-config", "/etc/containerd", "/host/etc/containerd"),
        ("usr-lib", "/usr/lib", "/host/usr/lib"),
        ("state", "/var/lib/overlay", "/var/lib/overlay"),
        ("sysctl", "/proc/sys/net", "/host/proc/sys/net"),
        // Our own directories can only be removed from their parents.
        ("run", "/run", "/host/run"),
        ("var-lib", "/var/lib", "/host/var/lib"),
    ];
    let volumes = directories
        .map(|(name, path, _)| json!({ "name": name, "hostPath": { "path": path, "type": "DirectoryOrCreate" } }));
    let container = json!({
        "name": "remove",
        "image": installation.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["overlay-kubernetes", "remove"],
        "env": [
            { "name": "OVERLAY_SYSCTL_DIR", "value": "/host/proc/sys" },
            { "name": "OVERLAY_WAIT_SECONDS", "value": wait.as_secs().to_string() },
        ],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {
            "runAsUser": 0,
            "seLinuxOptions": { "type": "spc_t" },
            "capabilities": { "drop": ["ALL"], "add": ["NET_ADMIN", "DAC_OVERRIDE"] },
        },
        "volumeMounts": directories.map(|(name, _, path)| json!({ "name": name, "mountPath": path })),
    });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "generateName": format!("{NAME}-"), "namespace": NAMESPACE, "labels": { "app": NAME } },
        "spec": {
            "nodeName": node,
            "hostNetwork": true,
            "dnsPolicy": "Default",
            "restartPolicy": "Never",
            "priorityClassName": "system-node-critical",
            "tolerations": [{ "operator": "Exists" }],
            "serviceAccountName": NAME,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "imagePullSecrets": installation.pull_secrets,
            "containers": [container],
            "volumes": volumes,
        },
    })
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CleanupProgress {
    /// It has not ended, for this reason.
    Waiting(String),
    Done,
    /// It has ended with this message.
    Failed(String),
}

impl CleanupProgress {
    pub(super) fn of(pod: &Value) -> Self {
        let status = &pod["status"];
        let state = &status["containerStatuses"][0]["state"];
        // The log comes before the error.
        let describe = |part: &Value| {
            let last_line = text(&part["message"]).lines().rfind(|line| !line.trim().is_empty());
            last_line.or(part["reason"].as_str()).map(|line| line.trim_start_matches("error: ").to_owned())
        };
        let why = describe(&state["terminated"]).or_else(|| describe(&state["waiting"])).or_else(|| describe(status));
        match (text(&status["phase"]), why) {
            ("Succeeded", _) => Self::Done,
            ("Failed", why) => Self::Failed(why.unwrap_or_else(|| format!("the pod {} failed", name(pod)))),
            (_, Some(why)) => Self::Waiting(format!("its pod did not start: {why}")),
            _ if state.is_null() => Self::Waiting("its kubelet did not answer in time".to_owned()),
            (_, None) => Self::Waiting("its pod did not finish in time".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_follows_the_daemon_set_also_after_that_is_gone() {
        let spec = json!({
            "containers": [{ "name": "sidecar", "image": "other" }, { "name": "overlayd", "image": "r.example/o:2" }],
            "imagePullSecrets": [{ "name": "login" }],
            "volumes": [{ "name": "cni-plugins", "hostPath": { "path": "/usr/lib/cni" } }],
        });
        let installation = DaemonSetSettings::of(&json!({ "spec": { "template": { "spec": spec } } })).unwrap();
        let namespace = &prerequisites("note", &installation)[0];
        let noted = serde_json::from_str(text(&namespace["metadata"]["annotations"]["note"])).unwrap();
        let spec = &pod(&noted, "n1", Duration::ZERO)["spec"];
        assert_eq!(spec["containers"][0]["image"], "r.example/o:2");
        assert_eq!(spec["imagePullSecrets"][0]["name"], "login");
        assert_eq!([0, 1].map(|at| text(&spec["volumes"][at]["hostPath"]["path"])), ["/usr/lib/cni", "/etc/cni/net.d"]);
        assert_eq!(DaemonSetSettings::of(&Value::Null), None);
    }

    #[test]
    fn pod_that_failed_or_waits_says_why() {
        let of = |phase: &str, state: Value| {
            CleanupProgress::of(&json!({ "status": { "phase": phase, "containerStatuses": [{ "state": state }] } }))
        };
        assert_eq!(of("Succeeded", json!({ "terminated": { "reason": "Completed" } })), CleanupProgress::Done);
        let ended = json!({ "terminated": { "reason": "Error", "message": "INFO links=0\nerror: overlayd runs\n" } });
        assert_eq!(of("Failed", ended), CleanupProgress::Failed("overlayd runs".into()));
        let waiting = of("Pending", json!({ "waiting": { "reason": "ErrImagePull" } }));
        assert_eq!(waiting, CleanupProgress::Waiting("its pod did not start: ErrImagePull".into()));
    }
}
