//! The figures for Kubernetes, measured on real clusters in namespaces, and the parts that its tests share.
//!
//! Each row makes a cluster of its own, which is too slow for the suite. `cargo lab soak kubernetes` runs them.

pub mod add_ons;
pub mod bandwidth;
mod busy;
pub mod checks;
mod churn;
pub mod client;
pub mod comparison;
mod distributions;
pub mod failures;
pub mod fixture;
mod flannel;
mod footprint;
pub mod gateway;
pub mod guide;
pub mod load;
pub mod objects;
mod other_clusters;
mod outage;
pub mod policy;
mod propagation;
pub mod restarts;
pub mod rollout;
mod scale;
pub mod sctp;
pub mod segment;
pub mod silence;
pub mod site;
mod speed;
mod upgrade;
mod upstream;

use crate::figures::Row;

/// Every row, in the order of the soak.
pub const ROWS: &[Row] = &[
    Row { name: "install", about: "from `kubectl apply` to a working Service", run: footprint::install },
    Row { name: "memory", about: "what an idle node needs", run: footprint::memory },
    Row { name: "busy", about: "a node whose pods take all its cores keeps its network", run: busy::run },
    Row { name: "rollout", about: "no request fails while pods are replaced and a node is drained", run: rollout::run },
    Row { name: "endpoints", about: "a changed endpoint is used sooner than with kube-proxy", run: propagation::run },
    Row { name: "speed", about: "a ClusterIP costs next to nothing, and bandwidth annotations hold", run: speed::run },
    Row { name: "scale", about: "5,000 Services are active sooner than with kube-proxy", run: scale::run },
    Row { name: "labels", about: "rules and tools work where labels are told on request", run: scale::labels::run },
    Row { name: "churn", about: "a thousand pods leave nothing behind", run: churn::run },
    Row { name: "outage", about: "Services go on while the API server hangs or is away", run: outage::run },
    Row { name: "checks", about: "what users expect works without kube-proxy and beside it", run: checks::run },
    Row {
        name: "kube-proxy",
        about: "random connections end as with kube-proxy, and as `trace` says",
        run: comparison::run,
    },
    Row { name: "restarts", about: "no request fails while our programs and nodes restart", run: restarts::run },
    Row { name: "upgrade", about: "no request fails while the cluster and a machine are upgraded", run: upgrade::run },
    Row { name: "adoption", about: "the chart adopts a cluster of the last release", run: upgrade::run_adoption },
    Row { name: "add-ons", about: "all works and rolls out beside the usual add-ons", run: add_ons::run_together },
    Row {
        name: "control-planes",
        about: "three control plane nodes roll out with a webhook, and lose one",
        run: add_ons::run_with_three_control_planes,
    },
    Row { name: "failures", about: "a dead daemon is avoided, and the API server's crash is calm", run: failures::run },
    Row { name: "upstream", about: "Kubernetes' own tests of Services and DNS pass", run: upstream::run },
    Row { name: "policy-model", about: "random policies are enforced as the model says", run: policy::stage::run },
    Row { name: "policy-delay", about: "a changed policy is soon active on every node", run: policy::delay::run },
    Row { name: "policy-cost", about: "10,000 policies cost a connection little more than 10", run: policy::cost::run },
    Row { name: "policy-starts", about: "a new pod passes no packet before its policies", run: policy::starts::run },
    Row { name: "upstream-policy", about: "Kubernetes' own tests of NetworkPolicy pass", run: upstream::run_policy },
    Row {
        name: "upstream-cluster-policy",
        about: "the conformance suite of ClusterNetworkPolicy passes",
        run: upstream::cluster_policy::run,
    },
    Row { name: "gateway", about: "routes are soon served, and no change costs a request", run: gateway::figures::run },
    Row {
        name: "gateway-only",
        about: "on the bridge plugin, drains and failures of the controller cost no request",
        run: gateway::other_network::run,
    },
    Row {
        name: "gateway-upgrade",
        about: "nor do they on our network, or an upgrade of the chart",
        run: gateway::upgrade::run,
    },
    Row { name: "ingress-samples", about: "real requests get what `check` has promised", run: gateway::samples::run },
    Row {
        name: "gateway-conformance",
        about: "the conformance suite of the Gateway API passes",
        run: upstream::gateway::run,
    },
    Row { name: "mesh-conformance", about: "its profiles for a mesh pass too", run: upstream::gateway::run_mesh },
    Row {
        name: "mesh-policy",
        about: "Kubernetes' own tests of NetworkPolicy pass with their Services in the mesh",
        run: upstream::run_policy_in_mesh,
    },
    Row {
        name: "distributions",
        about: "the printed values work on nodes like those of Talos and kind",
        run: distributions::run,
    },
    Row {
        name: "gateway-distributions",
        about: "and for the gateway alone as on k3s, GKE Autopilot and OpenShift",
        run: distributions::run_gateway,
    },
    Row { name: "flannel", about: "a cluster moves over from flannel by the guide, under traffic", run: flannel::run },
    Row {
        name: "other-clusters",
        about: "the guide's image, settings and other directories work",
        run: other_clusters::run,
    },
];
