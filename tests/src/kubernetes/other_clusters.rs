//! The parts of the installation guide that need a cluster of their own: the image, the settings, other directories and a restart.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Families, KubeProxy, Kubernetes, NAMESPACE, POD_RANGES, Spec};
use overlay_netns_harness::target_directory;
use serde_json::json;
use std::os::unix::fs::symlink;

use super::guide::{HOME, KUBERNETES, block};
use super::objects::{PODS, SERVICES, create_service};
use super::restarts::wait_rolled_out;
use super::site::{eventually, start_who, status, wait_connected, wait_for_problem, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

const SPEC: Spec = Spec { nodes: 2, control_planes: 0, families: Families::Ipv4, kube_proxy: KubeProxy::None };
const KUBEADM_FILE: &str = "/etc/kubernetes/kubelet.conf";
const K3S_DIRECTORY: &str = "/var/lib/rancher/k3s/agent";
/// Points containerd at another directory of plugins. The mount keeps that directory off the real machine.
const OTHER_CNI_DIRECTORY: &str = "
mount -t tmpfs tmpfs /usr/libexec
rm /opt/cni/bin/*
sed -i 's|/opt/cni/bin|/usr/libexec/cni|' /etc/containerd/config.toml";

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = Kubernetes::create(&lab_name("kother"), SPEC, run.binaries.clone())?;
    let parts: [fn(&Kubernetes) -> Result<()>; 5] =
        [rehearse_kubeadm, load_image, install_as_on_k3s, use_other_cni_directory, change_configuration];
    for part in parts {
        part(&cluster).with_context(|| cluster.describe())?;
    }
    Ok(vec![Figure::new("parts of the guide that work as written", parts.len() as f64, "parts", Bound::None)])
}

/// A lab has neither systemd nor the images of the control plane, so kubeadm only says what it would do.
fn rehearse_kubeadm(cluster: &Kubernetes) -> Result<()> {
    let [init] = block(KUBERNETES, "sudo kubeadm init")?;
    let version = cluster.host(API_HOST).run(&["kubeadm", "version", "-o", "short"])?;
    let dry_run =
        format!("kubeadm init --dry-run --ignore-preflight-errors all --kubernetes-version {}", version.trim());
    // It would take the node's own certificates for those of an existing control plane.
    let init = init.with(
        "kubeadm init",
        &format!("unshare --mount sh -ec 'mount -t tmpfs tmpfs /etc/kubernetes; \"$@\"' sh {dry_run}"),
    );
    let plan = init.run_on(cluster, "n1")?;
    for words in ["--allocate-node-cidrs=true", &format!("podSubnet: {}", POD_RANGES[0]), "addon: CoreDNS"] {
        ensure!(plan.contains(words), "kubeadm's plan lacks {words:?}:\n{plan}");
    }
    ensure!(!plan.contains("addon: kube-proxy"), "kubeadm would install kube-proxy");
    Ok(())
}

/// The nodes get our image in no other way.
fn load_image(cluster: &Kubernetes) -> Result<()> {
    let [build, import] = block(KUBERNETES, "cargo lab image")?;
    let archive = std::path::absolute(target_directory()?.join("dist/overlayd-image.tar"))?;
    let printed = build.run_in_workspace()?;
    ensure!(printed.contains("dist/overlayd-image.tar"), "{printed}");
    for node in SPEC.node_names() {
        symlink(&archive, cluster.host(&node).on_disk(HOME).join("overlayd-image.tar"))?;
    }
    import.run(cluster).map(drop)
}

/// Without kube-proxy, our pods find the API server only in the kubelet's file, which is moved to where k3s has it.
fn install_as_on_k3s(cluster: &Kubernetes) -> Result<()> {
    let k3s_file = format!("{K3S_DIRECTORY}/kubelet.kubeconfig");
    on_each_node(cluster, &format!("mkdir -p {K3S_DIRECTORY}; mv {KUBEADM_FILE} {k3s_file}"))?;
    let [install] = block(KUBERNETES, "helm install")?;
    install.run(cluster)?;
    cluster.wait_ready()?;
    start_who(cluster)?;
    wait_healthy(cluster)?;
    on_each_node(cluster, &format!("cp {k3s_file} {KUBEADM_FILE}"))?;
    ensure_setting_replaces_discovery(cluster)
}

/// A ClusterIP from a further ServiceCIDR lies outside the range of the setting, and is reported.
fn ensure_setting_replaces_discovery(cluster: &Kubernetes) -> Result<()> {
    let api = cluster.api();
    let range = json!({ "metadata": { "name": "more" }, "spec": { "cidrs": ["10.112.0.0/24"] } });
    api.create("/apis/networking.k8s.io/v1/servicecidrs", &range)?;
    let spec = json!({ "clusterIP": "10.112.0.9" });
    eventually("the range to be ready", || create_service(&api, "beyond", spec.clone()))?;
    wait_for_problem(cluster, "n1", "default/beyond is outside the Service ranges")?;
    api.delete(&format!("{SERVICES}/beyond"))
}

fn use_other_cni_directory(cluster: &Kubernetes) -> Result<()> {
    on_each_node(cluster, OTHER_CNI_DIRECTORY)?;
    for node in SPEC.node_names() {
        cluster.host(&node).kill("containerd")?;
        cluster.host(&node).start("containerd", &["containerd"])?;
    }
    let [upgrade, _] = block(KUBERNETES, "helm upgrade")?;
    upgrade.with("config.limits.conntrack_entries=500000", "cni.binDir=/usr/libexec/cni").run(cluster)?;
    wait_rolled_out(cluster)?;
    // Only new pods show that containerd finds the plugin.
    cluster.api().delete(&format!("{PODS}?labelSelector=app=who"))?;
    wait_connected(cluster).map(drop)
}

/// The values that were set before stay.
fn change_configuration(cluster: &Kubernetes) -> Result<()> {
    block::<2>(KUBERNETES, "helm upgrade")?.iter().try_for_each(|line| line.run(cluster).map(drop))?;
    wait_rolled_out(cluster)?;
    for node in SPEC.node_names() {
        let limit = status(cluster, &node)?.flows.limit;
        ensure!(limit == 500_000, "{node} has room for {limit} flows");
    }
    let pods = cluster.kubectl(&["-n", NAMESPACE, "get", "pods", "-o", "yaml"])?;
    ensure!(pods.contains("/usr/libexec/cni") && pods.contains(K3S_DIRECTORY), "earlier values are lost");
    Ok(())
}

fn on_each_node(cluster: &Kubernetes, script: &str) -> Result<()> {
    SPEC.node_names().iter().try_for_each(|node| cluster.host(node).run(&["sh", "-ec", script]).map(drop))
}
