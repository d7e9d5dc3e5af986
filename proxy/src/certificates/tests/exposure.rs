//! The report of keys that a revoked host has had.

use overlay_control::api::ProxyRunState;
use serde_json::json;

use super::DAY;
use super::cluster::Cluster;

#[tokio::test(start_paused = true)]
async fn replacement_is_shown_while_it_lasts_and_for_a_week_across_restarts() {
    let mut cluster = Cluster::start(2);
    cluster.set_site("wiki.overlay.internal", json!({ "to": "wiki" }));
    cluster.revoked.insert("a host without a proxy".to_owned());
    cluster.run(10).await;
    assert_eq!(cluster.hosts[0].problems, []);

    cluster.stop(1, ProxyRunState::Unreachable);
    let stolen = cluster.hosts.remove(1).name;
    cluster.revoked.insert(stolen.clone());
    cluster.authority.lock().latency_s = 20;
    cluster.run(10).await;
    cluster.hosts[0].assert_problem("is replacing its inner authority and its certificates", &stolen);

    cluster.run(120).await;
    cluster.restart(0);
    cluster.skip(6 * DAY).await;
    cluster.hosts[0].assert_problem("replaced its inner authority and its certificates at", &stolen);

    cluster.skip(DAY).await;
    assert_eq!(cluster.hosts[0].problems, []);
}
