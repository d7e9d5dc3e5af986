//! Changes of the authority's directory, and their rollback.

use overlay_control::api::ProxyRunState;
use serde_json::json;

use super::cluster::Cluster;
use super::{DAY, SITE};

const STAGING: &str = "https://staging.authority.test/directory";

#[tokio::test(start_paused = true)]
async fn rollback_orders_nothing_even_after_a_restart() {
    let mut cluster = Cluster::start(1);
    let first = cluster.first_certificate().await;
    let before = std::mem::replace(&mut cluster.acme, json!({ "directory": "https://other.test/directory" }));
    cluster.run(10).await;
    assert_ne!(cluster.hosts[0].chain(SITE), first.bundle.chain);

    cluster.restart(0);
    cluster.acme = before;
    cluster.run(10).await;
    assert_eq!(cluster.hosts[0].chain(SITE), first.bundle.chain);
    assert_eq!(cluster.orders(), 2);

    cluster.skip(91 * DAY).await;
    assert_eq!(cluster.hosts[0].state_directory.path().join("spare").read_dir().unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn staging_serves_only_names_without_a_good_certificate() {
    let mut cluster = Cluster::start(2);
    cluster.stop(1, ProxyRunState::Unreachable);
    let good = cluster.first_certificate().await;

    let before = std::mem::replace(&mut cluster.acme, json!({ "directory": STAGING }));
    cluster.add_sites(["trial.test"]);
    cluster.restart(1);
    cluster.run(10).await;
    for host in &cluster.hosts {
        assert_eq!(host.chain(SITE), good.bundle.chain);
        assert_eq!(host.certificate("trial.test").unwrap().bundle.origin, STAGING);
    }

    cluster.acme = before;
    cluster.run(10).await;
    assert_eq!(cluster.issued(), [SITE, "trial.test", "trial.test"]);
    assert_eq!(cluster.hosts[1].certificate("trial.test").unwrap().bundle.origin, good.bundle.origin);
}

#[tokio::test(start_paused = true)]
async fn forgotten_staging_directory_is_reported_while_the_good_certificate_lasts() {
    let mut cluster = Cluster::start(1);
    let good = cluster.first_certificate().await;
    cluster.acme["directory"] = json!(STAGING);

    cluster.skip(80 * DAY).await;
    cluster.run(20).await;
    assert_eq!(cluster.hosts[0].chain(SITE), good.bundle.chain);
    cluster.hosts[0].assert_problem("expires at", "staging");
    assert_eq!(cluster.orders(), 2);
}
