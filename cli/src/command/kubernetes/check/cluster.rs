//! Checks a cluster's nodes, and what else runs in it.

use overlay_wire::Prefix;
use overlay_wire::ShellWord;

use super::api::{Node, Taint, Workload};
use super::distribution::ChartPreset;
use super::model::{CheckFinding, CheckSeverity, ClusterObjects, how_to_set, known};
use crate::command::kubernetes::objects::some_of;

/// The names of other network plugins' DaemonSets. Distributions add endings, such as `-ds-amd64`.
const OTHER_PLUGINS: [&str; 12] = [
    "antrea-agent",
    "aws-node",
    "calico-node",
    "canal",
    "cilium",
    "flannel",
    "kindnet",
    "kube-flannel",
    "kube-ovn-cni",
    "kube-router",
    "ovnkube-node",
    "weave-net",
];
/// The label that every Node gets before a move from flannel.
const FLANNEL_LABEL: &str = "node-restriction.kubernetes.io/overlay-flannel";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The taints that the issuer's Deployment tolerates.
pub(super) const TOLERATED: [&str; 8] = [
    CONTROL_PLANE,
    "node-role.kubernetes.io/master",
    "node-role.kubernetes.io/etcd",
    "CriticalAddonsOnly",
    "node.kubernetes.io/unschedulable",
    "node.kubernetes.io/not-ready",
    "node.kubernetes.io/network-unavailable",
    "node.cloudprovider.kubernetes.io/uninitialized",
];
/// The oldest kernel that the overlay is tested on: Debian 12's.
const TESTED_KERNEL: (u32, u32) = (6, 1);
/// The overhead of WireGuard over IPv6, in bytes.
const OVERHEAD: u32 = 80;

pub(super) fn check(cluster: &ClusterObjects) -> Vec<CheckFinding> {
    let mut findings = vec![
        other_plugin(cluster),
        kube_proxy(cluster),
        node_ports(cluster),
        mtu(cluster),
        kernels(cluster),
        issuer_node(cluster),
    ];
    findings.push(network_policies(cluster));
    findings.extend(node_addresses(cluster));
    findings
}

/// Whether another plugin, and not ours, gives pods their network.
pub(super) fn has_other_network(cluster: &ClusterObjects) -> bool {
    cluster.own_pod().is_none() && matches!(other_plugin(cluster).status, CheckSeverity::Warning | CheckSeverity::Bad)
}

fn other_plugin(cluster: &ClusterObjects) -> CheckFinding {
    let check = "other-plugin";
    let sets = match &cluster.daemon_sets {
        Ok(sets) => sets,
        Err(why) => return CheckFinding::unreadable(check, why),
    };
    let is_plugin = |set: &&Workload| {
        let name = set.name().trim_start_matches("rke2-");
        OTHER_PLUGINS.contains(&name.split_once("-ds").map_or(name, |(start, _)| start))
    };
    let others: Vec<String> = sets.iter().filter(is_plugin).map(Workload::full_name).collect();
    if !others.is_empty() && sets.iter().filter(is_plugin).all(|set| set.name().contains("flannel")) {
        let is_prepared = cluster.linux_nodes().all(|node| node.metadata.labels.contains_key(FLANNEL_LABEL));
        let status = if is_prepared { CheckSeverity::Warning } else { CheckSeverity::Bad };
        let why = format!("flannel is installed: {}", some_of(&others));
        return status.because(check, why, "follow docs/guide/kubernetes-move.md, which moves the nodes one by one");
    }
    if !others.is_empty() {
        let next = match ChartPreset::of(cluster) {
            Some(ChartPreset::Kind) => {
                "create the cluster again, with `networking.disableDefaultCNI: true` in kind's configuration"
            }
            _ => "uninstall it, delete its file in /etc/cni/net.d on every node, and reboot the nodes",
        };
        return CheckSeverity::Bad.because(
            check,
            format!("another network plugin is installed: {}", some_of(&others)),
            next,
        );
    }
    if cluster.own_pod().is_some() {
        return CheckFinding::ok(check, "the overlay is installed, and no other known network plugin");
    }
    let ready: Vec<&str> =
        cluster.linux_nodes().filter(|node| node.true_condition("Ready").is_some()).map(Node::name).collect();
    if ready.is_empty() {
        return CheckFinding::ok(check, "no node has a pod network yet");
    }
    let why = format!("these nodes are Ready, so they have a pod network already: {}", some_of(&ready));
    if ChartPreset::of(cluster) == Some(ChartPreset::K3s) {
        let next = "start the k3s servers with `--flannel-backend=none --disable-network-policy`, and reboot the nodes";
        return CheckSeverity::Bad.because(check, why, next);
    }
    CheckSeverity::Warning.because(
        check,
        why,
        "move the files in /etc/cni/net.d away on these nodes, and restart their pods",
    )
}

fn kube_proxy(cluster: &ClusterObjects) -> CheckFinding {
    let check = "kube-proxy";
    let sets = match &cluster.daemon_sets {
        Ok(sets) => sets,
        Err(why) => return CheckFinding::unreadable(check, why),
    };
    let Some(set) = sets.iter().find(|set| set.name() == "kube-proxy") else {
        return CheckFinding::ok(
            check,
            "there is no kube-proxy DaemonSet; the overlay serves Services and NodePorts itself",
        );
    };
    let mode = kube_proxy_mode(set, cluster);
    if mode == Some("ipvs") {
        let namespace = &set.metadata.namespace;
        let next = format!(
            "set its mode to nftables or iptables, or run `kubectl -n {} delete daemonset kube-proxy`; then run \
             `kube-proxy --cleanup` on every node, or reboot them",
            ShellWord(&namespace)
        );
        return CheckSeverity::Bad.because(
            check,
            "kube-proxy runs in IPVS mode, which the overlay does not support",
            next,
        );
    }
    let mode = mode.map(|mode| format!(" in {mode} mode")).unwrap_or_default();
    CheckFinding::ok(
        check,
        format!("kube-proxy runs{mode} and keeps the traffic from nodes and from outside; it may stay or go"),
    )
}

/// The mode in kube-proxy's configuration file, or else on its command line.
fn kube_proxy_mode<'a>(set: &'a Workload, cluster: &'a ClusterObjects) -> Option<&'a str> {
    let files = known(&cluster.kube_proxy).iter().flat_map(|map| map.data.values());
    let configured = files.flat_map(|file| file.lines()).filter_map(|line| line.strip_prefix("mode:"));
    let words = set.spec.template.spec.containers.iter().flat_map(|container| container.command_line());
    let given = words.filter_map(|word| Some(word.split_once("--proxy-mode=")?.1));
    let values = configured.chain(given).filter_map(|rest| rest.split_whitespace().next());
    values.map(|value| value.trim_matches(['"', '\''])).find(|mode| !mode.is_empty())
}

/// A malformed setting would keep the agents from starting.
fn node_ports(cluster: &ClusterObjects) -> CheckFinding {
    let (check, key) = ("node-ports", "OVERLAY_NODE_PORT_RANGES");
    let Some(setting) = cluster.setting(key) else {
        return CheckFinding::ok(
            check,
            format!("served at 127.0.0.1, the InternalIP and the ExternalIP; {key} chooses others"),
        );
    };
    let words = || setting.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty());
    let can_serve = |range: &Prefix| !range.is_reserved() || range.is_ipv4() && range.addr().is_loopback();
    let parse = |word: &str| word.parse().ok().filter(can_serve);
    let next = how_to_set(key, "RANGE");
    if let Some(word) = words().find(|word| parse(word).is_none()) {
        return CheckSeverity::Bad.because(
            check,
            format!("{word:?} is not a range in which NodePorts can be served"),
            next,
        );
    }
    let is_served =
        |node: &Node| node.ip_addresses().any(|own| words().filter_map(parse).any(|range| range.contains(own)));
    let others: Vec<&str> = cluster.linux_nodes().filter(|node| !is_served(node)).map(Node::name).collect();
    if others.is_empty() {
        return CheckFinding::ok(check, format!("served at each node's addresses in {setting}"));
    }
    let why = format!("these Nodes list no address in {setting}: {}", some_of(&others));
    CheckSeverity::Warning.because(check, why, format!("unless they have other addresses there, {next}"))
}

/// The API does not tell a node's MTU, so it is only known where this command runs on a node.
fn mtu(cluster: &ClusterObjects) -> CheckFinding {
    let check = "mtu";
    let local_mtu = |node: &Node| {
        let is_its = |address| node.ip_addresses().any(|own| own == address);
        cluster.local_mtus.iter().filter(|(address, _)| is_its(*address)).map(|(_, mtu)| *mtu).min()
    };
    let Some((node, mtu)) = cluster.nodes.iter().find_map(|node| Some((node.name(), local_mtu(node)?))) else {
        let why =
            format!("the API does not report the nodes' MTU; pods will get the smallest one minus {OVERHEAD} bytes");
        return CheckSeverity::Skipped.because(
            check,
            why,
            "run this check on a node, or `overlayctl doctor` there afterwards",
        );
    };
    let has_ipv6 = cluster.nodes.iter().flat_map(Node::pod_cidrs).any(|cidr| !cidr.is_ipv4());
    let needed = OVERHEAD + if has_ipv6 { 1280 } else { 576 };
    if mtu < needed {
        let why = format!("{node} has an MTU of {mtu}, so the largest packets of pods are sent in fragments");
        return CheckSeverity::Warning.because(
            check,
            why,
            format!("raise the MTU between the nodes to {needed} or more"),
        );
    }
    CheckFinding::ok(
        check,
        format!("{node} has {mtu}; pods get {} if no other node has less", mtu.min(9000) - OVERHEAD),
    )
}

fn kernels(cluster: &ClusterObjects) -> CheckFinding {
    let (check, (major, minor)) = ("kernel", TESTED_KERNEL);
    let release = |node: &Node| node.status.node_info.kernel_version.clone();
    let is_tested = |node: &Node| {
        let release = release(node);
        let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().unwrap_or(0));
        node.is_linux() && numbers.next().zip(numbers.next()) >= Some(TESTED_KERNEL)
    };
    let shown = |node: &Node| {
        format!(
            "{} ({})",
            node.name(),
            if node.is_linux() { release(node) } else { "not Linux, gets no network".into() }
        )
    };
    let others: Vec<String> = cluster.nodes.iter().filter(|node| !is_tested(node)).map(shown).collect();
    if others.is_empty() {
        return CheckFinding::ok(check, format!("every node has Linux {major}.{minor} or later"));
    }
    let why = format!("the overlay is not tested on kernels before {major}.{minor}: {}", some_of(&others));
    CheckSeverity::Warning.because(
        check,
        why,
        "upgrade them, or watch `overlayctl status` there; it needs nftables and /dev/net/tun",
    )
}

fn issuer_node(cluster: &ClusterObjects) -> CheckFinding {
    let check = "issuer-node";
    let labelled: Vec<&Node> =
        cluster.linux_nodes().filter(|node| node.metadata.labels.contains_key(CONTROL_PLANE)).collect();
    let blocker = |node: &Node| {
        let keeps_off = |taint: &&Taint| taint.effect != "PreferNoSchedule" && !TOLERATED.contains(&taint.key.as_str());
        let taint = node.spec.taints.iter().find(keeps_off)?;
        Some(format!("{} has the taint {}", node.name(), taint.key))
    };
    let free: Vec<&str> = labelled.iter().filter(|node| blocker(node).is_none()).map(|node| node.name()).collect();
    if !free.is_empty() {
        return CheckFinding::ok(check, format!("the issuer can run on {}", some_of(&free)));
    }
    if labelled.is_empty() {
        let next =
            format!("choose a node that may hold the authority's key: `kubectl label node NAME {CONTROL_PLANE}=`");
        return CheckSeverity::Bad.because(check, "the issuer runs on a control plane node, and there is none", next);
    }
    let blockers: Vec<String> = labelled.iter().filter_map(|node| blocker(node)).collect();
    let next = "bring the node back, or add a toleration to the chart's value issuer.tolerations";
    CheckSeverity::Bad.because(check, format!("no control plane node can run the issuer: {}", some_of(&blockers)), next)
}

fn network_policies(cluster: &ClusterObjects) -> CheckFinding {
    let check = "network-policies";
    let names: Vec<String> = match &cluster.network_policies {
        Ok(policies) => policies.iter().map(|policy| policy.full_name()).collect(),
        Err(why) => return CheckFinding::unreadable(check, why),
    };
    if names.is_empty() {
        return CheckFinding::ok(check, "there are no NetworkPolicy objects");
    }
    if cluster.own_pod().is_some() {
        return CheckFinding::ok(check, format!("the overlay enforces the NetworkPolicy objects: {}", some_of(&names)));
    }
    let why = format!("the overlay will enforce these, even if nothing does today: {}", some_of(&names));
    let next =
        "make sure that they allow what your pods need, or annotate them with overlay/audit=true, which only logs";
    CheckSeverity::Warning.because(check, why, next)
}

/// A cloud's controller gives Nodes their addresses, and may itself wait for the pod network.
fn node_addresses(cluster: &ClusterObjects) -> Option<CheckFinding> {
    let without: Vec<&str> =
        cluster.linux_nodes().filter(|node| node.ip_addresses().next().is_none()).map(Node::name).collect();
    let why = format!("the overlay's pods cannot start on these Nodes, which have no address: {}", some_of(&without));
    let next = "start their kubelets with `--node-ip`, or run the cloud's controller with hostNetwork";
    (!without.is_empty()).then(|| CheckSeverity::Bad.because("node-addresses", why, next))
}
