//! Orders, renewals and back-off on one host.

use std::fs;

use overlay_control::api::ProxyRunState;
use serde_json::json;
use tokio_rustls::rustls::SignatureScheme;

use super::authority::REFUSAL;
use super::cluster::Cluster;
use super::{DAY, HOUR, SITE};

/// Asserts that the next order comes after a delay, give or take two seconds. Returns within a second of that order.
async fn assert_next_order_after(cluster: &mut Cluster, delay: u64) {
    let before = cluster.orders();
    cluster.skip(delay - 3).await;
    assert_eq!(cluster.orders(), before, "an order came before {delay} s");

    for _ in 0..5 {
        if cluster.orders() == before {
            cluster.run(1).await;
        }
    }
    assert_eq!(cluster.orders(), before + 1, "no order came after {delay} s");
}

async fn after_first_failure() -> Cluster {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().refuses = true;
    cluster.run(5).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn new_site_is_ordered_once_after_the_start_delay() {
    let mut cluster = Cluster::start(1);
    cluster.run(3).await;
    assert_eq!(cluster.orders(), 0);

    cluster.run(2).await;
    let certificate = cluster.hosts[0].certificate(SITE).unwrap();
    assert_eq!(cluster.hosts[0].reported.certificates[0].fingerprint, certificate.fingerprint);

    cluster.run(30).await;
    assert_eq!(cluster.orders(), 1);
    assert_eq!(cluster.hosts[0].problems, []);
}

#[tokio::test(start_paused = true)]
async fn unannounced_or_revoked_proxy_does_not_order() {
    let mut cluster = Cluster::start(1);
    cluster.hosts[0].state = ProxyRunState::Stopped;
    cluster.run(10).await;

    cluster.hosts[0].state = ProxyRunState::Running;
    cluster.revoked.insert(cluster.hosts[0].name.clone());
    cluster.run(10).await;
    assert_eq!(cluster.orders(), 0);

    cluster.revoked.clear();
    cluster.run(1).await;
    assert_eq!(cluster.orders(), 1);
}

#[tokio::test(start_paused = true)]
async fn many_sites_are_ordered_four_at_a_time() {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().latency_s = 10;
    for number in 0..5 {
        cluster.set_site(&format!("site{number}.test"), json!({ "to": "shop" }));
    }

    cluster.run(12).await;
    assert_eq!(cluster.orders(), 4);

    cluster.run(20).await;
    assert_eq!(cluster.orders(), 6);
}

#[tokio::test(start_paused = true)]
async fn without_a_window_renewal_comes_after_two_thirds_of_the_lifetime() {
    let mut cluster = Cluster::start(1);
    let first = cluster.first_certificate().await;

    assert_next_order_after(&mut cluster, 60 * DAY).await;

    cluster.run(1).await;
    assert_ne!(cluster.hosts[0].chain(SITE), first.bundle.chain);
}

#[tokio::test(start_paused = true)]
async fn with_a_window_renewal_comes_in_its_middle() {
    for middle in [20 * DAY, 70 * DAY] {
        let mut cluster = Cluster::start(1);
        cluster.run(3).await;
        cluster.authority.lock().suggest(middle - DAY..middle + DAY, HOUR);
        cluster.run(2).await;

        assert_next_order_after(&mut cluster, middle - 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn window_that_is_always_past_causes_one_order_in_two_hours() {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().suggest(0..1, HOUR);
    cluster.first_certificate().await;

    assert_next_order_after(&mut cluster, 2 * HOUR).await;
    assert_next_order_after(&mut cluster, 2 * HOUR).await;
}

#[tokio::test(start_paused = true)]
async fn window_after_the_expiry_is_moved_to_five_sixths_of_the_lifetime() {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().suggest(100 * DAY..101 * DAY, HOUR);
    cluster.first_certificate().await;

    assert_next_order_after(&mut cluster, 75 * DAY).await;
}

#[tokio::test(start_paused = true)]
async fn window_that_moves_forward_is_obeyed_at_the_next_poll() {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().suggest(60 * DAY..61 * DAY, 6 * HOUR);
    cluster.first_certificate().await;

    cluster.authority.lock().suggest(0..1, HOUR);
    assert_next_order_after(&mut cluster, 6 * HOUR).await;
}

#[tokio::test(start_paused = true)]
async fn extreme_retry_after_is_kept_between_an_hour_and_a_day() {
    for (retry_after, interval) in [(1, HOUR), (30 * DAY, DAY)] {
        let mut cluster = Cluster::start(1);
        cluster.authority.lock().suggest(60 * DAY..61 * DAY, retry_after);
        cluster.first_certificate().await;

        cluster.skip(interval - 3).await;
        assert_eq!(cluster.authority.lock().info_requests, 1);
        cluster.run(5).await;
        assert_eq!(cluster.authority.lock().info_requests, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_orders_back_off_until_one_succeeds() {
    let mut cluster = after_first_failure().await;
    cluster.hosts[0].assert_problem("has failed", REFUSAL);
    cluster.hosts[0].assert_advice("a public address in DNS");
    assert_eq!(cluster.hosts[0].reported.certificates[0].failures, 1);

    for delay in [10, 60, 240, 900, HOUR, 3 * HOUR, 3 * HOUR] {
        assert_next_order_after(&mut cluster, delay).await;
    }

    cluster.authority.lock().refuses = false;
    cluster.skip(4 * HOUR).await;
    assert_eq!(cluster.hosts[0].problems, []);
    assert_eq!(cluster.hosts[0].reported.certificates[0].failures, 0);
}

#[tokio::test(start_paused = true)]
async fn restart_or_recreated_site_keeps_the_back_off() {
    let mut cluster = after_first_failure().await;
    assert_next_order_after(&mut cluster, 10).await;

    let sites = std::mem::take(&mut cluster.sites);
    cluster.run(5).await;
    cluster.restart(0);
    cluster.sites = sites;
    cluster.run(5).await;

    assert_next_order_after(&mut cluster, 50).await;
}

#[tokio::test(start_paused = true)]
async fn changed_site_is_retried_at_once_only_after_few_failures() {
    let mut cluster = after_first_failure().await;
    assert_next_order_after(&mut cluster, 10).await;
    cluster.run(5).await;

    cluster.set_site(SITE, json!({ "to": "second" }));
    cluster.run(1).await;
    assert_eq!(cluster.orders(), 3);

    // After the fifth failure the delay would be an hour.
    for (service, delay) in [("third", 240), ("fourth", 900), ("fifth", 900)] {
        cluster.set_site(SITE, json!({ "to": service }));
        assert_next_order_after(&mut cluster, delay).await;
    }
}

#[tokio::test(start_paused = true)]
async fn certificate_that_is_due_on_arrival_counts_as_a_failure() {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().clock_behind_s = 61 * DAY;
    cluster.run(5).await;

    cluster.hosts[0].assert_problem("has failed", "clock is far ahead");

    cluster.run(20).await;
    assert_eq!(cluster.hosts[0].reported.certificates[0].failures, 2);
    assert_eq!(cluster.issued().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn failing_renewal_keeps_the_certificate_and_reports_its_expiry() {
    let mut cluster = Cluster::start(1);
    let first = cluster.first_certificate().await;
    cluster.authority.lock().refuses = true;

    cluster.skip_to_age(&first, 76 * DAY - 2).await;
    cluster.hosts[0].assert_problem("has failed", REFUSAL);
    cluster.run(4).await;
    cluster.hosts[0].assert_problem("expires at", REFUSAL);

    cluster.skip_to_age(&first, 90 * DAY + 2).await;
    cluster.hosts[0].assert_problem("expired at", REFUSAL);
    assert_eq!(cluster.hosts[0].chain(SITE), first.bundle.chain);
}

#[tokio::test(start_paused = true)]
async fn restart_serves_the_saved_certificate_at_once() {
    let mut cluster = Cluster::start(1);
    let first = cluster.first_certificate().await;

    cluster.restart(0);
    assert_eq!(cluster.hosts[0].chain(SITE), first.bundle.chain);
    assert_next_order_after(&mut cluster, 60 * DAY).await;
}

#[tokio::test(start_paused = true)]
async fn certificate_that_cannot_be_saved_is_served_and_reported() {
    let mut cluster = Cluster::start(1);
    fs::write(cluster.hosts[0].state_directory.path().join("shared"), "not a directory").unwrap();

    cluster.first_certificate().await;
    cluster.hosts[0].assert_problem("active but not saved", "exists");
}

#[tokio::test(start_paused = true)]
async fn changed_authority_replaces_the_certificate() {
    let mut cluster = Cluster::start(1);
    cluster.first_certificate().await;

    cluster.acme = json!({ "directory": "https://other.test/directory" });
    cluster.run(20).await;

    assert_eq!(cluster.hosts[0].certificate(SITE).unwrap().bundle.origin, "https://other.test/directory");
    assert_eq!(cluster.orders(), 2);
}

#[tokio::test(start_paused = true)]
async fn removed_site_keeps_its_certificate_until_the_expiry() {
    let mut cluster = Cluster::start(1);
    cluster.first_certificate().await;
    cluster.sites.clear();

    cluster.skip(89 * DAY).await;
    assert!(cluster.hosts[0].store.shared_certificate(SITE).is_some());

    cluster.skip(2 * DAY).await;
    assert!(cluster.hosts[0].store.shared_certificate(SITE).is_none());
    assert_eq!(fs::read_dir(cluster.hosts[0].state_directory.path().join("shared")).unwrap().count(), 0);
    assert_eq!(cluster.orders(), 1);
}

#[tokio::test(start_paused = true)]
async fn stored_p256_key_serves_until_its_renewal_brings_the_default_p384() {
    let schemes = [SignatureScheme::ECDSA_NISTP256_SHA256, SignatureScheme::ECDSA_NISTP384_SHA384];
    let scheme_in_use = |cluster: &Cluster| {
        let certificate = cluster.hosts[0].certificate(SITE).unwrap();
        certificate.key.key.choose_scheme(&schemes).unwrap().scheme()
    };

    let mut cluster = Cluster::start(1);
    let defaults = cluster.acme.clone();
    cluster.acme["key_type"] = json!("p256");
    cluster.first_certificate().await;
    cluster.run(2).await;

    cluster.acme = defaults;
    cluster.restart(0);
    cluster.skip(DAY).await;
    assert_eq!((scheme_in_use(&cluster), cluster.orders()), (schemes[0], 1));

    cluster.skip(60 * DAY).await;
    assert_eq!((scheme_in_use(&cluster), cluster.orders()), (schemes[1], 2));
}
