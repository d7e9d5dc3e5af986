//! The address ranges of a new cluster. They cannot be changed later, so doubtful ones are refused.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use overlay_control::{ApiError, Code};
use overlay_wire::Prefix;

use super::cluster::{ClusterContext, request};
use crate::admission::node::NodeSummary;
use crate::api;
use crate::settings::parse_ranges;

/// The pod range of k3s.
const K3S_PODS: &str = "10.42.0.0/16";
/// The pools for outside members in the order of preference: private ranges that no common tool has as its default.
const OUTSIDE_POOLS: &str = "10.219.0.0/16 172.29.0.0/16 100.119.0.0/16 fd6f:766c:6f75::/48";

/// The pod ranges and the pool for outside members.
pub(super) async fn ranges(cluster: &ClusterContext) -> Result<(Vec<Prefix>, Vec<Prefix>), ApiError> {
    let (settings, nodes) = (&cluster.settings, cluster.nodes().await?);
    let mut stated = settings.pod_ranges.clone();
    if stated.is_empty() {
        let maps = Api::<ConfigMap>::namespaced(cluster.client.clone(), "kube-system");
        let kubeadm = request("get the ConfigMap kubeadm-config", maps.get_opt("kubeadm-config")).await?;
        let text = kubeadm.and_then(|map| map.data?.remove("ClusterConfiguration"));
        stated = text.as_deref().and_then(pod_subnet).unwrap_or_default();
    }
    let pods = pod_ranges(stated, &cluster.node(&settings.node_name).await?)?;
    let services = request("list ServiceCIDRs", api::service_ranges(&cluster.client, settings)).await?;
    let mut taken: Vec<(Prefix, String)> =
        services.into_iter().map(|range| (range, "the Service range".into())).collect();
    for node in nodes.values() {
        let addresses = node.addresses.iter().map(|address| Prefix::host(*address));
        taken.extend(addresses.map(|address| (address, format!("the address of the node {},", node.name))));
    }
    let outside = outside_pool(&settings.outside_pool, &pods, taken)?;
    Ok((pods, outside))
}

/// The value of `networking.podSubnet` in kubeadm's configuration, which kubeadm writes in block style.
fn pod_subnet(configuration: &str) -> Option<Vec<Prefix>> {
    let value = configuration.lines().find_map(|line| line.trim().strip_prefix("podSubnet:"))?;
    parse_ranges(value.trim().trim_matches(['"', '\''])).ok()
}

/// The stated ranges, or else that of k3s. They must hold the podCIDRs of the issuer's own node.
fn pod_ranges(stated: Vec<Prefix>, own: &NodeSummary) -> Result<Vec<Prefix>, ApiError> {
    let is_guess = stated.is_empty();
    let ranges = if is_guess { parse_ranges(K3S_PODS).unwrap_or_default() } else { stated };
    super::review::check_subnets(own, [], &ranges)?;
    let is_outside = |subnet: &&Prefix| !ranges.iter().any(|range| range.covers(subnet));
    let Some(subnet) = own.certificate_info.subnets.iter().find(is_outside) else { return Ok(ranges) };
    let why = if is_guess {
        format!("the pod range is unknown: kubeadm has stated none, and the podCIDR {subnet} is not in that of k3s")
    } else {
        format!("the podCIDR {subnet} of the node {} lies outside the pod range", own.name)
    };
    Err(refusal(why, "OVERLAY_POD_RANGES", "the --cluster-cidr of kube-controller-manager"))
}

/// The stated pool, and a default for each family of the pods that it lacks.
fn outside_pool(stated: &[Prefix], pods: &[Prefix], mut taken: Vec<(Prefix, String)>) -> Result<Vec<Prefix>, ApiError> {
    let clash = |taken: &[(Prefix, String)], range: &Prefix| {
        taken
            .iter()
            .find(|(other, _)| other.overlaps(range))
            .map(|(other, name)| format!("{range} overlaps {name} {other}"))
    };
    if let Some(clash) = pods.iter().find_map(|range| clash(&taken, range)) {
        return Err(refusal(format!("the pod range {clash}"), "OVERLAY_POD_RANGES", "ranges that only pods use"));
    }
    taken.extend(pods.iter().map(|range| (*range, "the pod range".to_owned())));
    let refuse = |why| refusal(why, "OVERLAY_OUTSIDE_POOL", "an unused range, such as a /16");
    if let Some(clash) = stated.iter().find_map(|range| clash(&taken, range)) {
        return Err(refuse(format!("the pool for outside members {clash}")));
    }
    let (mut pool, defaults) = (stated.to_vec(), parse_ranges(OUTSIDE_POOLS).unwrap_or_default());
    for is_ipv4 in pods.iter().map(Prefix::is_ipv4) {
        if pool.iter().all(|range| range.is_ipv4() != is_ipv4) {
            let free = defaults.iter().find(|range| range.is_ipv4() == is_ipv4 && clash(&taken, range).is_none());
            pool.push(*free.ok_or_else(|| refuse("every default pool for outside members is in use".to_owned()))?);
        }
    }
    Ok(pool)
}

fn refusal(why: String, setting: &str, value: &str) -> ApiError {
    let next = format!(
        "set {setting} in the ConfigMap overlay-settings to {value}, then run `kubectl -n overlay-system rollout restart \
         deployment/overlay-issuer`"
    );
    ApiError::new(Code::Config, "the overlay cannot be created", why, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(text: &str) -> Vec<Prefix> {
        parse_ranges(text).unwrap()
    }

    #[test]
    fn pod_range_is_read_from_kubeadm() {
        let text = "networking:\n  dnsDomain: cluster.local\n  podSubnet: \"10.244.0.0/16,fd42::/48\"\n";
        assert_eq!(pod_subnet(text), Some(ranges("10.244.0.0/16 fd42::/48")));
        assert_eq!(pod_subnet("networking:\n  serviceSubnet: 10.96.0.0/12\n"), None);
    }

    #[test]
    fn pod_range_must_hold_the_issuers_node() {
        let node = |subnet| NodeSummary::example("n1", 0, &[subnet]);
        assert_eq!(pod_ranges(Vec::new(), &node("10.42.3.0/24")), Ok(ranges(K3S_PODS)));
        assert!(pod_ranges(Vec::new(), &node("10.244.0.0/24")).unwrap_err().why.contains("unknown"));
        assert!(pod_ranges(ranges("10.244.0.0/16"), &node("10.42.3.0/24")).unwrap_err().why.contains("outside"));
        assert!(pod_ranges(Vec::new(), &NodeSummary::example("n1", 0, &[])).is_err());
    }

    #[test]
    fn default_outside_pool_avoids_what_is_taken_and_has_each_family() {
        let pool = |stated, pods| outside_pool(&ranges(stated), &ranges(pods), Vec::new());
        assert_eq!(pool("", "10.42.0.0/16"), Ok(ranges("10.219.0.0/16")));
        assert_eq!(pool("", "10.0.0.0/8 fd42::/48"), Ok(ranges("172.29.0.0/16 fd6f:766c:6f75::/48")));
        assert_eq!(pool("10.7.0.0/16", "10.42.0.0/16 fd42::/48"), Ok(ranges("10.7.0.0/16 fd6f:766c:6f75::/48")));
    }

    #[test]
    fn overlapping_ranges_are_refused_by_name() {
        let taken = || vec![(ranges("10.96.0.0/12")[0], "the Service range".to_owned())];
        let error = outside_pool(&ranges("10.100.0.0/16"), &ranges("10.42.0.0/16"), taken()).unwrap_err();
        assert!(error.why.ends_with("10.100.0.0/16 overlaps the Service range 10.96.0.0/12"), "{error}");
        assert!(outside_pool(&[], &ranges("10.0.0.0/8"), taken()).unwrap_err().why.starts_with("the pod range"));
    }
}
