//! The Helm chart, as the real `helm` renders it. `UPDATE_GOLDEN=1` writes the plain manifest anew.

mod gateway;

use overlay_config::Config;
use overlay_netns_harness::kubernetes::helm;
use overlay_netns_harness::workspace;
use overlay_packaging::process::feed;
use overlay_tests::can_have;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;

const HEADING: &str = "\
# The overlay as the network of a Kubernetes cluster, for `kubectl apply -f`. It is generated from the chart beside it, which has
# more settings. Those of this file go into the ConfigMap overlay-settings; docs/reference/kubernetes.md lists them.
";

/// The manifest for these values, or Helm's complaint. `None` if Helm cannot be had.
fn render(values: &Value) -> Option<Result<String, String>> {
    render_chart(&workspace().join("dist/kubernetes/chart"), &[], values)
}

fn render_chart(chart: &Path, options: &[&str], values: &Value) -> Option<Result<String, String>> {
    let mut command = Command::new(can_have("chart", helm())?);
    command.args(["template", "overlay", "--namespace", "kube-system", "--kube-version", "1.34.0", "--values", "-"]);
    let rendered = feed(command.args(options).arg(chart), &values.to_string());
    Some(rendered.map_err(|error| format!("{error:#}")))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn plain_manifest_is_generated_from_the_chart() {
    let Some(rendered) = render(&json!({ "plainManifest": true })) else { return };
    let lines: String = rendered
        .unwrap()
        .lines()
        .filter(|line| !line.starts_with("# Source: "))
        .flat_map(|line| [line, "\n"])
        .collect();
    let (wanted, path) = (HEADING.to_owned() + &lines, workspace().join("dist/kubernetes/overlayd.yaml"));
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, &wanted).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == wanted, "run `UPDATE_GOLDEN=1 cargo lab test tests/chart`");
    let chart = fs::read_to_string(workspace().join("dist/kubernetes/chart/Chart.yaml")).unwrap();
    assert!(chart.contains(concat!("\nversion: ", env!("CARGO_PKG_VERSION"), "\n")), "{chart}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn values_reach_the_manifest() {
    let digest = format!("sha256:{}", "0".repeat(64));
    for (values, present, absent) in [
        (json!({}), "path: /etc/kubernetes/kubelet.conf, type: File", "/usr/lib"),
        (json!({ "preset": "debian" }), "path: /usr/lib/cni,", "path: /usr/lib,"),
        (json!({ "preset": "k3s" }), "/var/lib/rancher/k3s/agent/kubelet.kubeconfig", "/etc/containerd"),
        (json!({ "preset": "rke2" }), "/var/lib/rancher/rke2/agent/kubelet.kubeconfig", "path: /etc/kubernetes"),
        (json!({ "preset": "talos" }), "path: /etc/kubernetes/kubeconfig-kubelet,", "/etc/containerd"),
        (json!({ "preset": "kind" }), "path: /etc/kubernetes/kubelet.conf,", "/etc/containerd"),
        (json!({ "gateway": { "enabled": true, "assignedUserIds": true } }), "runAsNonRoot", "65532"),
        (json!({ "preset": "crio" }), "privileged: true", "NET_ADMIN"),
        (json!({ "preset": "crio", "privileged": false }), "NET_ADMIN", "privileged: true"),
        (
            json!({ "apiServer": "https://api.example:6443" }),
            "API_SERVER, value: \"https://api.example:6443\"",
            "kubelet.conf",
        ),
        (json!({ "cni": { "binDir": "/usr/libexec/cni" } }), "path: /usr/libexec/cni,", "path: /opt/cni/bin"),
        (json!({ "ranges": { "pods": ["10.0.0.0/16", "fd00::/56"] } }), "\"10.0.0.0/16,fd00::/56\"", "SERVICE_RANGES"),
        (
            json!({ "image": { "repository": "r.example/o", "digest": digest } }),
            "image: r.example/o@sha256:0",
            "localhost/",
        ),
        (json!({ "imagePullSecrets": [{ "name": "key" }] }), r#"imagePullSecrets: [{"name":"key"}]"#, "PodMonitor"),
        (
            json!({ "resources": { "agent": { "limits": { "memory": "1Gi" } } } }),
            r#""limits":{"memory":"1Gi"}"#,
            "PodMonitor",
        ),
        (json!({ "metrics": { "podMonitor": { "enabled": true }, "address": "::" } }), "[::]:9821", "PrometheusRule"),
        (json!({ "metrics": { "alerts": { "enabled": true } } }), "{{ $labels.pool }}", "PodMonitor"),
        (json!({}), "name: overlay-issuer", "app: overlay-gateway"),
        (json!({ "gateway": { "enabled": true } }), "routepolicies.overlay.internal", "app: overlay-mesh"),
        (json!({ "mesh": { "enabled": true } }), "app: overlay-gateway", "namespaces, secrets"),
        (json!({ "mesh": { "enabled": true, "proxy": { "access_log": true } } }), "access_log", "IngressClass"),
    ] {
        let Some(manifest) = render(&values).map(Result::unwrap) else { return };
        assert!(manifest.contains(present) && !manifest.contains(absent), "{values}:\n{manifest}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn schema_refuses_mistakes_and_names_them() {
    for (values, named) in [
        (json!({ "preset": "k8s" }), "preset"),
        (json!({ "rnages": {} }), "rnages"),
        (json!({ "ranges": { "pods": "10.0.0.0/16" } }), "pods"),
        (json!({ "ranges": { "services": ["10.96.0.0"] } }), "services"),
        (json!({ "cni": { "binDir": "bin }, x: {" } }), "binDir"),
        (json!({ "apiServer": "192.0.2.1:6443" }), "apiServer"),
        (json!({ "metrics": { "port": ":9821" } }), "port"),
        (json!({ "gateway": { "replicas": "two" } }), "replicas"),
        (json!({ "network": { "enabled": "no" } }), "network"),
        (json!({ "mesh": { "proxy": { "acme": true } } }), "acme"),
    ] {
        let Some(complaint) = render(&values).map(Result::unwrap_err) else { return };
        assert!(complaint.contains("schema") && complaint.contains(named), "{values}: {complaint}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn configuration_becomes_toml_and_its_change_replaces_the_pods() {
    let config = json!({ "limits": { "conntrack_entries": 2_000_000 }, "plumbing": { "group": 7, "trusted_interfaces": ["vpn*"] } });
    let Some(manifest) = render(&json!({ "nodes": { "a.example": config } })).map(Result::unwrap) else { return };
    let value_of = |manifest: &str, key: &str| -> String {
        serde_json::from_str(manifest.lines().find_map(|line| line.trim().strip_prefix(key)).unwrap()).unwrap()
    };
    let read = Config::parse(&value_of(&manifest, "node-a.example.toml:"), "values").unwrap();
    assert_eq!((read.limits.conntrack_entries, read.plumbing.group), (2_000_000, 7));
    assert_eq!(read.plumbing.trusted_interfaces, ["vpn*"]);
    let aes = render(&json!({ "cipher": "aes-256-gcm" })).unwrap().unwrap();
    assert_eq!(Config::parse(&value_of(&aes, "values.toml:"), "values").unwrap().overlay.cipher.name(), "aes-256-gcm");
    let plain = render(&json!({})).unwrap().unwrap();
    assert_ne!(value_of(&manifest, "overlay/configuration:"), value_of(&plain, "overlay/configuration:"));
}
