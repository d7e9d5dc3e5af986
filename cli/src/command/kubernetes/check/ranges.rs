//! Checks the address ranges. They are found in the same order as the issuer finds them.

use overlay_wire::Prefix;
use overlay_wire::ShellWord;

use super::api::Node;
use super::distribution;
use super::model::{CheckFinding, CheckSeverity, ClusterObjects, how_to_set, known};
use crate::command::kubernetes::objects::some_of;
use crate::units;

const SERVICE_RANGES: &str = "OVERLAY_SERVICE_RANGES";
/// The pod range of k3s, which is assumed if nothing names another.
const K3S_PODS: &str = "10.42.0.0/16";
/// The issuer takes the first of these that is free for members outside the cluster.
const OUTSIDE_POOLS: [&str; 3] = ["10.219.0.0/16", "172.29.0.0/16", "100.119.0.0/16"];

/// Ranges that are known, or the finding that says why they are not.
type RangesResult = Result<ClusterRanges, CheckFinding>;

#[derive(Debug)]
struct ClusterRanges {
    prefixes: Vec<Prefix>,
    source: &'static str,
}

pub(super) fn check(cluster: &ClusterObjects) -> Vec<CheckFinding> {
    let (pods, services) = (pod_ranges(cluster), service_ranges(cluster));
    let mut taken = [named("the pod range", &pods), named("the Service range", &services)].concat();
    let node_addresses: Vec<(String, Prefix)> = (cluster.nodes.iter())
        .flat_map(|node| {
            node.ip_addresses().map(move |address| (format!("node {} at", node.name()), Prefix::host(address)))
        })
        .collect();
    let outside = outside_pool(cluster, &[&taken[..], &node_addresses].concat());
    taken.extend(named("the outside pool", &outside));
    let shown = |check, found: RangesResult| match found {
        Ok(ClusterRanges { prefixes, source }) => {
            CheckFinding::ok(check, format!("{} ({source})", units::list(&prefixes)))
        }
        Err(finding) => finding,
    };
    vec![
        node_subnets(cluster, pods.as_ref().ok()),
        shown("pod-range", pods),
        contradiction(cluster, services.as_ref().ok()).unwrap_or_else(|| shown("service-ranges", services)),
        shown("outside-pool", outside),
        overlaps(&taken, &node_addresses),
    ]
}

fn named(what: &str, found: &RangesResult) -> Vec<(String, Prefix)> {
    found.iter().flat_map(|ranges| &ranges.prefixes).map(|prefix| (what.to_owned(), *prefix)).collect()
}

fn parse(text: &str) -> Option<Vec<Prefix>> {
    let words = text.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty());
    let usable = |prefix: &Prefix| !prefix.is_reserved() && !prefix.is_default_route();
    words.map(|word| word.parse().ok().filter(usable)).collect::<Option<Vec<_>>>().filter(|all| !all.is_empty())
}

/// The ranges in a setting, if it is set.
fn configured(cluster: &ClusterObjects, check: &'static str, key: &'static str) -> Option<RangesResult> {
    let value = cluster.setting(key)?;
    Some(parse(value).map(|prefixes| ClusterRanges { prefixes, source: key }).ok_or_else(|| {
        let why = format!("{key} is {value:?}, which is not a list of usable ranges such as 10.244.0.0/16");
        CheckSeverity::Bad.because(check, why, how_to_set(key, "RANGE"))
    }))
}

fn pod_ranges(cluster: &ClusterObjects) -> RangesResult {
    let (check, key) = ("pod-range", "OVERLAY_POD_RANGES");
    if let Some(found) = configured(cluster, check, key) {
        return found;
    }
    let kubeadm = cluster.kubeadm.as_ref().map_err(|why| CheckFinding::unreadable(check, why))?;
    let mut lines = kubeadm.iter().filter_map(|map| map.data.get("ClusterConfiguration")).flat_map(|text| text.lines());
    let subnet = lines.find_map(|line| line.trim().strip_prefix("podSubnet:"));
    if let Some(prefixes) = subnet.and_then(|subnet| parse(subnet.trim().trim_matches(['"', '\'']))) {
        return Ok(ClusterRanges { prefixes, source: "kubeadm-config" });
    }
    if let Some(range) = distribution::talos_pods(cluster).filter(|_| cluster.own_pod().is_none()) {
        return Ok(ClusterRanges { prefixes: vec![range], source: "the default of Talos, once ranges.pods names it" });
    }

    let cidrs: Vec<Prefix> = cluster.linux_nodes().flat_map(Node::pod_cidrs).collect();
    let fits = |range: &Prefix| !cidrs.is_empty() && cidrs.iter().all(|cidr| range.covers(cidr));
    let assumed = K3S_PODS.parse().ok().filter(fits);
    assumed.map(|range| ClusterRanges { prefixes: vec![range], source: "the default of k3s" }).ok_or_else(|| {
        let why = "nothing names the range that podCIDRs come from, which is kube-controller-manager's --cluster-cidr";
        CheckSeverity::Bad.because(check, why, how_to_set(key, "RANGE"))
    })
}

fn service_ranges(cluster: &ClusterObjects) -> RangesResult {
    let (check, key) = ("service-ranges", SERVICE_RANGES);
    if let Some(found) = configured(cluster, check, key) {
        return found;
    }
    if let Err(why) = &cluster.service_cidrs
        && !why.contains("have a resource type")
    {
        return Err(CheckFinding::unreadable(check, why));
    }
    let prefixes = service_cidrs(cluster);
    if prefixes.is_empty() {
        let why = "the cluster has no ServiceCIDR objects (they came with Kubernetes 1.33) to name kube-apiserver's \
                   --service-cluster-ip-range";
        return Err(CheckSeverity::Bad.because(check, why, how_to_set(key, "RANGE")));
    }
    Ok(ClusterRanges { prefixes, source: "ServiceCIDR objects" })
}

fn service_cidrs(cluster: &ClusterObjects) -> Vec<Prefix> {
    let cidrs = known(&cluster.service_cidrs).iter().flat_map(|object| &object.spec.cidrs);
    let mut prefixes: Vec<Prefix> = cidrs.filter_map(|cidr| cidr.parse().ok()).collect();
    prefixes.sort();
    prefixes.dedup();
    prefixes
}

/// Compares Service ranges that a setting names with the cluster's ClusterIPs and ServiceCIDR objects.
fn contradiction(cluster: &ClusterObjects, services: Option<&ClusterRanges>) -> Option<CheckFinding> {
    let ClusterRanges { prefixes, source } = services.filter(|ranges| ranges.source == SERVICE_RANGES)?;
    let is_covered = |other: &Prefix| prefixes.iter().any(|range| range.covers(other));
    let cidrs = service_cidrs(cluster);
    let finding = |status: CheckSeverity, what: String| {
        let suggested = if cidrs.is_empty() { "RANGE".to_owned() } else { units::list(&cidrs).replace(' ', "") };
        let why = format!("{source} is {}, but {what}", units::list(prefixes));
        Some(status.because("service-ranges", why, how_to_set(source, &suggested)))
    };

    let mut outside = Vec::new();
    for (service, spec) in &cluster.service_specs {
        if spec.cluster_ip.parse().is_ok_and(|address| !is_covered(&Prefix::host(address))) {
            outside.push(format!("{service} at {}", spec.cluster_ip));
        }
    }
    if !outside.is_empty() {
        return finding(CheckSeverity::Bad, format!("these Services are outside it: {}", some_of(&outside)));
    }

    if cidrs.iter().all(is_covered) {
        return None;
    }
    let overlaps = cidrs.iter().any(|cidr| prefixes.iter().any(|range| range.overlaps(cidr)));
    let status = if overlaps { CheckSeverity::Warning } else { CheckSeverity::Bad };
    finding(status, format!("the cluster's ServiceCIDR objects have {}", units::list(&cidrs)))
}

fn outside_pool(cluster: &ClusterObjects, taken: &[(String, Prefix)]) -> RangesResult {
    let (check, key) = ("outside-pool", "OVERLAY_OUTSIDE_POOL");
    configured(cluster, check, key).unwrap_or_else(|| {
        let mut pools = OUTSIDE_POOLS.iter().filter_map(|pool| pool.parse::<Prefix>().ok());
        let free = pools.find(|pool| taken.iter().all(|(_, other)| !other.overlaps(pool)));
        let source = "the default, for machines outside the cluster; OVERLAY_OUTSIDE_POOL sets another";
        free.map(|pool| ClusterRanges { prefixes: vec![pool], source }).ok_or_else(|| {
            let why = format!("the cluster uses addresses in all of the defaults, {}", OUTSIDE_POOLS.join(", "));
            CheckSeverity::Bad.because(check, why, how_to_set(key, "FREE_RANGE"))
        })
    })
}

/// Every node needs podCIDRs of its own inside the pod range.
fn node_subnets(cluster: &ClusterObjects, pods: Option<&ClusterRanges>) -> CheckFinding {
    let check = "pod-cidrs";
    let without: Vec<&str> = cluster.linux_nodes().filter(|node| node.pod_cidrs().is_empty()).map(Node::name).collect();
    if !without.is_empty() {
        let next = "use `kubeadm init --pod-network-cidr 10.244.0.0/16`; on an existing cluster, start \
                    kube-controller-manager with --allocate-node-cidrs=true and a --cluster-cidr large enough for all nodes";
        return CheckSeverity::Bad.because(check, format!("these nodes have no podCIDR: {}", some_of(&without)), next);
    }
    let mut all: Vec<(Prefix, &str)> = cluster
        .linux_nodes()
        .flat_map(|node| node.pod_cidrs().into_iter().map(move |cidr| (cidr, node.name())))
        .collect();
    // In this order, any overlap shows between two neighbours.
    all.sort_by_key(|(cidr, _)| (cidr.addr(), cidr.len()));
    if let Some([(one, first), (other, second)]) = all.windows(2).find(|pair| pair[0].0.overlaps(&pair[1].0)) {
        let why = format!("{one} of {first} overlaps {other} of {second}");
        return CheckSeverity::Bad.because(
            check,
            why,
            format!("`kubectl delete node {}`, and let it join again", ShellWord(&second)),
        );
    }
    let is_outside = |cidr: &Prefix| pods.is_some_and(|pods| !pods.prefixes.iter().any(|range| range.covers(cidr)));
    let outside: Vec<String> =
        all.iter().filter(|(cidr, _)| is_outside(cidr)).map(|(cidr, node)| format!("{cidr} of {node}")).collect();
    if !outside.is_empty() {
        let why = format!("these are outside the pod range: {}", some_of(&outside));
        return CheckSeverity::Bad.because(check, why, how_to_set("OVERLAY_POD_RANGES", "RANGE,RANGE"));
    }
    CheckFinding::ok(check, "every node has podCIDRs of its own")
}

fn overlaps(ranges: &[(String, Prefix)], node_addresses: &[(String, Prefix)]) -> CheckFinding {
    let mut found = Vec::new();
    for (index, (what, range)) in ranges.iter().enumerate() {
        // ServiceCIDR objects may overlap each other.
        let others = ranges.iter().skip(index + 1).chain(node_addresses).filter(|(other, _)| other != what);
        for (other, prefix) in others.filter(|(_, prefix)| prefix.overlaps(range)) {
            let shown = if prefix.is_host() { prefix.addr().to_string() } else { prefix.to_string() };
            found.push(format!("{what} {range} overlaps {other} {shown}"));
        }
    }
    if found.is_empty() {
        return CheckFinding::ok("overlaps", "the known ranges do not overlap each other or the nodes' addresses");
    }
    let next = "change the setting that names the range; the cluster's own ranges are chosen when it is made \
                (kubeadm's --pod-network-cidr and --service-cidr)";
    CheckSeverity::Bad.because("overlaps", some_of(&found), next)
}
