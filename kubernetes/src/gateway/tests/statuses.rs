//! The statuses of Gateways, and the reading back of all statuses.

use super::*;
use crate::gateway::kind::PROXY_LABEL;

impl Cluster {
    fn assign_address(&mut self, service: &str, labels: Value) {
        let status = json!({ "loadBalancer": { "ingress": [{ "ip": "192.0.2.1", "ipMode": "VIP" }] } });
        self.put_whole(Kind::Service, service, json!({ "metadata": { "labels": labels }, "status": status }));
    }

    fn programmed(&self) -> String {
        condition_text(&self.status(Kind::Gateway, "infra/edge").unwrap(), "Programmed")
    }
}

#[test]
fn gateway_is_programmed_once_its_own_service_has_an_address_and_a_proxy_runs() {
    let mut cluster = Cluster::new();
    cluster.assign_address("infra/edge-overlay", json!({}));
    assert!(cluster.programmed().starts_with("False AddressNotAssigned"));

    cluster.assign_address("infra/edge-overlay", json!({ PROXY_LABEL: "edge-overlay" }));
    assert!(cluster.programmed().starts_with("False Pending"));

    cluster.acknowledge();
    assert!(cluster.programmed().starts_with("True"));
}

#[test]
fn conflicting_listeners_of_one_gateway_both_lose() {
    let mut cluster = Cluster::new();
    cluster.gateway("infra/edge", &[json!({ "name": "tcp", "port": 80, "protocol": "TCP" })]);

    let status = cluster.status(Kind::Gateway, "infra/edge").unwrap();
    assert!(condition_text(&status, "Accepted").starts_with("False ListenersNotValid"));
    for index in [0, 1] {
        assert!(condition_text(&status["listeners"][index], "Conflicted").starts_with("True ProtocolConflict"));
    }
}

#[test]
fn status_that_was_written_is_not_written_again() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::ListenerSet, "infra/set", json!({ "parentRef": { "name": "edge" } }));
    cluster.put(Kind::Ingress, "a/shop", json!({ "ingressClassName": "overlay" }));
    cluster.policy("infra/all", ("Gateway", "edge"), json!({}));
    for proxies in ["infra/edge-overlay", "overlay-system/overlay-ingress"] {
        cluster.assign_address(proxies, json!({ PROXY_LABEL: "" }));
        cluster.state.sessions.insert(key(proxies), [(1, u64::MAX)].into());
    }

    for (kind, name) in [
        (Kind::GatewayClass, "overlay"),
        (Kind::Gateway, "infra/edge"),
        (Kind::ListenerSet, "infra/set"),
        (Kind::RoutePolicy, "infra/all"),
        (Kind::Ingress, "a/shop"),
    ] {
        let status = cluster.status(kind, name).unwrap();
        let object = json!({ "spec": cluster.specs[&ObjectId::new(kind, &key(name))], "status": status });
        cluster.put_whole(kind, name, object);
        assert_eq!(cluster.status(kind, name), None, "{kind}");
    }
}
