//! Policies, and the order in which they and new pods reach the daemon.

use overlay_wire::kubernetes::policy::PolicyTables;

use super::*;
use crate::policies::tests::{cluster_policy, namespace, network_policy, pod};

const CLUSTER_POLICIES: &str = "clusternetworkpolicies";
const DEFINITION: &str = "clusternetworkpolicies.policy.networking.k8s.io";

impl Bed {
    fn policies(&self) -> PolicyTables {
        self.daemon.get().policies.unwrap_or_default()
    }

    async fn until_policy(&self, key: &str) {
        self.until(key, || self.policies().policies.contains_key(key)).await;
    }

    /// The tables as they were when a pod first came into them.
    pub(super) async fn until_pod(&self, name: &str) -> PolicyTables {
        let uid = format!("uid-{name}");
        self.until(&uid, || self.daemon.get().arrivals.contains_key(&uid)).await;
        self.daemon.get().arrivals[&uid].clone()
    }
}

#[tokio::test]
async fn empty_cluster_still_tells_the_daemon_to_enforce() {
    let bed = Bed::new().await;
    bed.run(bed.until_endpoint("10.42.0.5")).await;
    assert_eq!(bed.daemon.get().policies, Some(PolicyTables::default()));
}

#[tokio::test]
async fn running_pods_are_in_the_first_tables_without_further_requests() {
    let bed = Bed::new().await;
    ["a", "b"].into_iter().for_each(|name| bed.api.put("pods", pod(name)));
    bed.api.fail("pods", Some(Fault::Stall));
    bed.run(async {
        bed.until("several checks", || bed.daemon.get().checks > 1).await;
        assert_eq!((bed.api.lists("networkpolicies"), bed.daemon.get().sessions), (0, 0));
        bed.api.put("networkpolicies", network_policy("deny"));
        bed.api.fail("pods", None);
        bed.until_endpoint("10.42.0.5").await;
    })
    .await;
    assert_eq!((bed.policies().pods.len(), bed.policies().policies.len()), (2, 1));
    assert_eq!(["namespaces", "networkpolicies", CLUSTER_POLICIES].map(|it| bed.api.lists(it)), [1; 3]);
}

#[tokio::test]
async fn policies_that_cannot_be_listed_hold_back_the_first_tables() {
    let bed = Bed::new().await;
    bed.api.fail(CLUSTER_POLICIES, Some(Fault::Status(403)));
    bed.run(async {
        bed.until_problem("no permission to watch ClusterNetworkPolicies").await;
        assert_eq!(bed.daemon.get().sessions, 0);
        bed.api.fail(CLUSTER_POLICIES, None);
        bed.until_endpoint("10.42.0.5").await;
    })
    .await;
}

#[tokio::test]
async fn new_pod_waits_for_each_watch_that_lags() {
    let bed = Bed::new().await;
    let changes = [
        ("namespaces", namespace("shop")),
        ("networkpolicies", network_policy("deny")),
        (CLUSTER_POLICIES, cluster_policy("admin", json!({"namespaces": {}}))),
    ];
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        for (count, (resource, object)) in (1..).zip(changes) {
            bed.api.freeze(resource);
            bed.api.put(resource, object);
            let lists = bed.api.lists(resource);
            bed.api.put("pods", pod(resource));
            bed.until("the consistent read", || bed.api.lists(resource) > lists).await;
            // A change that passes the sender gives a pod that is released too early the time to arrive.
            let address = format!("10.42.1.{count}");
            bed.api.put("endpointslices", slice("web", &[&address]));
            bed.until_endpoint(&address).await;
            bed.api.thaw();
            let tables = bed.until_pod(resource).await;
            assert_eq!(tables.namespaces.len() + tables.policies.len(), count, "{resource}");
        }
    })
    .await;
}

#[tokio::test]
async fn watch_that_hangs_is_restarted_for_a_new_pod() {
    let bed = Bed::new().await;
    bed.api.put("networkpolicies", network_policy("allow"));
    bed.run(async {
        bed.until_policy("shop/allow").await;
        bed.api.freeze("networkpolicies");
        bed.api.remove("networkpolicies", "allow");
        bed.api.put("networkpolicies", network_policy("deny"));
        bed.api.put("pods", pod("a"));
        assert!(bed.until_pod("a").await.policies.keys().eq(["shop/deny"]));
    })
    .await;
}

#[tokio::test]
async fn new_pod_waits_while_its_policies_cannot_be_read() {
    let bed = Bed::new().await;
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        bed.api.fail("shop/networkpolicies", Some(Fault::Status(403)));
        bed.api.put("pods", pod("a"));
        bed.until_problem("no permission to read the policies of a new pod").await;
        assert!(bed.policies().pods.is_empty());
        bed.api.fail("shop/networkpolicies", None);
        bed.until_pod("a").await;
        bed.api.remove("pods", "a");
        bed.until("the pod to go", || bed.policies().pods.is_empty()).await;
        bed.until_no_problem().await;
    })
    .await;
}

#[tokio::test]
async fn crd_is_noticed_without_polling_when_it_comes_in_an_old_version_and_goes() {
    let bed = Bed::new().await;
    bed.api.fail(CLUSTER_POLICIES, Some(Fault::Status(404)));
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        bed.api.put("pods", pod("a"));
        bed.until_pod("a").await;
        bed.until("a check", || bed.daemon.get().checks > 2).await;
        let (requests, checks) = (bed.api.requests(CLUSTER_POLICIES), bed.daemon.get().checks);
        bed.until("two more checks", || bed.daemon.get().checks > checks + 1).await;
        assert_eq!((bed.api.requests(CLUSTER_POLICIES), bed.state.problems.all()), (requests, vec![]));

        bed.api.fail("v1beta1/clusternetworkpolicies", Some(Fault::Status(404)));
        bed.api.fail(CLUSTER_POLICIES, None);
        bed.api.put(CLUSTER_POLICIES, cluster_policy("admin", json!({"namespaces": {}})));
        bed.api.put("customresourcedefinitions", json!({"metadata": {"name": DEFINITION}}));
        bed.until_policy("admin").await;

        bed.api.remove("customresourcedefinitions", DEFINITION);
        bed.api.fail(CLUSTER_POLICIES, Some(Fault::Status(404)));
        bed.until("the policy to go", || bed.policies().policies.is_empty()).await;
        assert_eq!(bed.state.problems.all(), []);
    })
    .await;
}

#[tokio::test]
async fn nodes_are_sent_only_while_a_rule_selects_them() {
    let bed = Bed::new().await;
    bed.api.put("nodes", json!({"metadata": {"name": "n2"}}));
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        for lists in [1, 2] {
            assert_eq!(bed.api.lists("nodes"), lists);
            bed.api.put(CLUSTER_POLICIES, cluster_policy("admin", json!({"nodes": {}})));
            bed.until_policy("admin").await;
            assert!(bed.policies().nodes.keys().eq(["n2"]));
            bed.api.remove(CLUSTER_POLICIES, "admin");
            bed.until("the nodes to go", || bed.policies().nodes.is_empty()).await;
        }
    })
    .await;
}

#[tokio::test]
async fn flawed_policy_isolates_is_in_every_status_and_gets_an_event_from_a_gateway_only() {
    let bed = Bed::new().await;
    bed.api.put("networkpolicies", json!({"metadata": {"namespace": "shop", "name": "odd", "uid": "7"}, "spec": 5}));
    bed.daemon.set_gateway("n2");
    bed.run(async {
        bed.until_problem("spec of NetworkPolicy shop/odd is not active as it was written").await;
        assert_eq!(bed.policies().policies["shop/odd"].ingress, Some(vec![]));
        let checks = bed.daemon.get().checks;
        bed.until("another check", || bed.daemon.get().checks > checks).await;
        assert_eq!(bed.api.events().len(), 0);
        bed.daemon.set_gateway("n1");
        bed.until("the event", || !bed.api.events().is_empty()).await;
    })
    .await;
    let event = &bed.api.events()[0];
    assert_eq!((&event["reason"], &event["involvedObject"]["uid"]), (&json!("OverlayKubernetesPolicy"), &json!("7")));
}
