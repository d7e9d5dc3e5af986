//! Recognises the distributions of Kubernetes that differ from kubeadm, and adds the values that they need.

use overlay_wire::Prefix;
use serde_json::{Value, json};

use super::api::{Node, NodeInfo, Workload};
use super::model::{CheckFinding, CheckSeverity, ClusterObjects, known};
use crate::command::kubernetes::objects::NAMESPACE;

/// The default pod range of Talos, which no object of its clusters names.
const TALOS_PODS: &str = "10.244.0.0/16";
const REFERENCE: &str = "docs/reference/gateway.md";

/// A kind of nodes with a preset of the chart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChartPreset {
    K3s,
    Rke2,
    Talos,
    Kind,
    Crio,
    Debian,
}

impl ChartPreset {
    pub(super) fn of(cluster: &ClusterObjects) -> Option<Self> {
        let all = [Self::K3s, Self::Rke2, Self::Talos, Self::Kind, Self::Crio, Self::Debian];
        all.into_iter().find(|preset| cluster.nodes.iter().any(|node| preset.fits(node)))
    }

    fn fits(self, node: &Node) -> bool {
        let NodeInfo { kubelet_version, os_image, container_runtime_version: runtime, .. } = &node.status.node_info;
        match self {
            Self::K3s => kubelet_version.contains("+k3s"),
            Self::Rke2 => kubelet_version.contains("+rke2"),
            Self::Talos => os_image.contains("Talos"),
            Self::Kind => node.provider() == Some("kind"),
            Self::Crio => runtime.contains("cri-o://"),
            Self::Debian => runtime.contains("~ds"),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::K3s => "k3s",
            Self::Rke2 => "rke2",
            Self::Talos => "talos",
            Self::Kind => "kind",
            Self::Crio => "crio",
            Self::Debian => "debian",
        }
    }

    /// The reason why the overlay would not work without it, unless it is installed so that it does.
    fn blocker(self, cluster: &ClusterObjects) -> Option<&'static str> {
        let pod = cluster.own_pod();
        let mounts = |part| pod.is_some_and(|pod| pod.host_paths().any(|path| path.contains(part)));
        let finds_server = cluster.setting("OVERLAY_API_SERVER").is_some()
            || mounts("/var/lib/rancher/")
            || mounts("/kubeconfig-kubelet");
        let is_privileged = pod.is_some_and(|pod| pod.containers.iter().any(|it| it.security_context.privileged));

        match self {
            Self::K3s | Self::Rke2 | Self::Talos if !finds_server => {
                Some("the kubelet's kubeconfig, which names the API server, is not where kubeadm has it")
            }
            Self::Crio if !is_privileged => {
                Some("CRI-O usually runs crun, which denies /dev/net/tun to a container that is not privileged")
            }
            Self::Debian if pod.is_none() => Some("Debian's own containerd looks for plugins in /usr/lib/cni"),
            _ => None,
        }
    }
}

/// The default pod range of Talos, if the nodes run that and have their podCIDRs from it.
pub(super) fn talos_pods(cluster: &ClusterObjects) -> Option<Prefix> {
    let range: Prefix = TALOS_PODS.parse().ok()?;
    let fits = cluster.linux_nodes().flat_map(Node::pod_cidrs).all(|cidr| range.covers(&cidr));
    (ChartPreset::of(cluster) == Some(ChartPreset::Talos) && fits).then_some(range)
}

/// Adds the preset to the values, and says why.
pub(super) fn for_network(cluster: &ClusterObjects, values: &mut Value) -> Option<CheckFinding> {
    let preset = ChartPreset::of(cluster)?;
    let mut options = format!("--set preset={}", preset.name());
    // An engine that already runs the overlay needs no change, and the preset of CRI-O would give it more privileges.
    if cluster.own_pod().is_none() || !matches!(preset, ChartPreset::Crio | ChartPreset::Debian) {
        values["preset"] = json!(preset.name());
    }
    if let Some(range) =
        talos_pods(cluster).filter(|_| cluster.setting("OVERLAY_POD_RANGES").is_none_or(|set| set == TALOS_PODS))
    {
        values["ranges"]["pods"] = json!([range.to_string()]);
        options += &format!(" --set 'ranges.pods={{{range}}}'");
    }

    match preset.blocker(cluster) {
        Some(why) => {
            Some(CheckSeverity::Warning.because(preset.name(), why, format!("add `{options}` to `helm install`")))
        }
        None => (preset == ChartPreset::Kind)
            .then(|| CheckFinding::ok("kind", format!("the nodes are kind's; use `{options}`"))),
    }
}

/// The DaemonSet by which the load balancer of k3s holds port 80 or 443 of the nodes for somebody else's Service.
pub(super) fn owner_of_web_ports(cluster: &ClusterObjects) -> Option<&Workload> {
    known(&cluster.daemon_sets).iter().find(|set| {
        let mut ports = set.spec.template.spec.containers.iter().flat_map(|container| &container.ports);
        let is_foreign = set.name().starts_with("svclb-") && !set.name().starts_with("svclb-overlay-");
        is_foreign && ports.any(|port| matches!(port.host_port, Some(80 | 443)))
    })
}

/// Adds the values that the gateway needs here, and says why.
pub(super) fn for_gateway(cluster: &ClusterObjects, values: &mut Value) -> Vec<CheckFinding> {
    let mut findings = Vec::new();
    if cluster.nodes.is_empty() {
        findings.push(CheckFinding::unreadable(
            "distribution",
            "no Node could be read, so OpenShift and GKE Autopilot are not recognised",
        ));
    }

    if let Some(owner) = owner_of_web_ports(cluster) {
        values["gateway"]["service"]["type"] = json!("NodePort");
        let why = format!(
            "{} holds port 80 or 443 of the nodes, so a second LoadBalancer would get no address; the values use node ports",
            owner.full_name()
        );
        let next = format!("remove their service.type once the old controller is gone; see {REFERENCE}");
        findings.push(CheckSeverity::Warning.because("k3s-ports", why, next));
    }

    if cluster.nodes.iter().any(|node| node.metadata.labels.contains_key("node.openshift.io/os_id")) {
        values["gateway"]["assignedUserIds"] = json!(true);
        findings.push(CheckFinding::ok(
            "openshift",
            "OpenShift assigns the user ids of pods, and the values leave them to it",
        ));
    }

    let is_installed = !known(&cluster.gateway_controller).is_empty();
    if !is_installed && cluster.nodes.iter().any(|node| node.name().starts_with("gk3-")) {
        let next = format!("give `helm install` the options `-n {NAMESPACE} --create-namespace`");
        findings.push(CheckSeverity::Warning.because(
            "autopilot",
            "GKE Autopilot does not allow writes to kube-system",
            next,
        ));
    }
    findings
}
