//! The certificates of sites with `visitors` or `private`. An order makes their names public.

use std::fs;

use overlay_control::api::ProxyRunState;
use serde_json::json;

use super::authority::self_signed;
use super::cluster::Cluster;
use super::{DAY, SITE, unix_s};

const WILDCARD: &str = "*.example.test";

fn with_hidden_site(host_count: usize) -> Cluster {
    let mut cluster = Cluster::start(host_count);
    cluster.set_site(SITE, json!({ "to": "shop", "visitors": "192.168.1.0/24" }));
    cluster
}

/// Checks that the site has had no order, and that it gets one as the problem advises.
async fn assert_ordered_only_on_request(mut cluster: Cluster, why: &str) {
    cluster.run(10).await;
    assert!(!cluster.issued().contains(&SITE.to_owned()));
    cluster.hosts[0].assert_problem(SITE, why);
    cluster.hosts[0].assert_advice("set its `certificate` to `acme`");

    cluster.set_site(SITE, json!({ "to": "shop", "visitors": "192.168.1.0/24", "certificate": "acme" }));
    cluster.run(10).await;
    assert!(cluster.issued().contains(&SITE.to_owned()));
}

#[tokio::test(start_paused = true)]
async fn hidden_site_is_ordered_and_renewed_without_the_dns_challenge() {
    for site in [json!({ "to": "shop", "visitors": "192.168.1.0/24" }), json!({ "to": "shop", "private": true })] {
        let mut cluster = Cluster::start(1);
        // Neither a delegation nor a wildcard without TLS has a certificate that would cover it.
        cluster.claim(WILDCARD, [SITE]);
        cluster.set_site(WILDCARD, json!({ "to": "shop", "certificate": "none" }));
        cluster.set_site(SITE, site);

        cluster.first_certificate().await;
        cluster.run(2).await;
        cluster.skip(61 * DAY).await;
        assert_eq!(cluster.issued(), [SITE, SITE]);
        assert_eq!(cluster.hosts[0].problems, []);
    }
}

#[tokio::test(start_paused = true)]
async fn hidden_name_below_a_wildcard_site_is_not_ordered() {
    let mut cluster = with_hidden_site(1);
    cluster.add_sites([WILDCARD]);
    assert_ordered_only_on_request(cluster, "a wildcard should cover it").await;
}

#[tokio::test(start_paused = true)]
async fn hidden_name_is_not_ordered_when_its_wildcard_file_expires_or_is_removed() {
    for is_removed in [false, true] {
        let mut cluster = with_hidden_site(1);
        let path = cluster.hosts[0].file("wildcard.pem");
        let bundle = self_signed(WILDCARD, unix_s()..unix_s() + DAY);
        fs::write(&path, format!("{}{}", bundle.chain, *bundle.key)).unwrap();
        cluster.run(10).await;
        assert!(cluster.hosts[0].certificate(SITE).is_some());

        if is_removed {
            fs::remove_file(path).unwrap();
        } else {
            cluster.skip(2 * DAY).await;
        }
        assert_ordered_only_on_request(cluster, "its certificate file is missing or has expired").await;
    }
}

#[tokio::test(start_paused = true)]
async fn hidden_name_is_not_ordered_while_only_another_host_has_its_file() {
    let mut cluster = with_hidden_site(1);
    cluster.certified_elsewhere.insert(SITE.to_owned());
    assert_ordered_only_on_request(cluster, "its certificate file is missing").await;
}

#[tokio::test(start_paused = true)]
async fn hidden_name_is_not_ordered_after_the_dns_challenge_is_turned_off() {
    let mut cluster = with_hidden_site(1);
    cluster.use_dns();
    cluster.first_certificate().await;
    cluster.run(2).await;

    cluster.acme["challenge"] = json!("http-01");
    cluster.skip(100 * DAY).await;
    assert_ordered_only_on_request(cluster, "a wildcard should cover it").await;
}

#[tokio::test(start_paused = true)]
async fn hidden_name_is_not_ordered_by_a_host_that_has_not_fetched_its_wildcard() {
    let mut cluster = with_hidden_site(2);
    cluster.use_dns();
    cluster.stop(0, ProxyRunState::Unreachable);
    cluster.run(10).await;
    assert_eq!(cluster.issued(), [WILDCARD]);

    cluster.acme["challenge"] = json!("http-01");
    cluster.stop(1, ProxyRunState::Unreachable);
    cluster.restart(0);
    assert_ordered_only_on_request(cluster, "a wildcard should cover it").await;
}

#[tokio::test(start_paused = true)]
async fn failing_wildcard_gives_way_only_to_names_that_are_not_hidden() {
    for single_names in [false, true] {
        let mut cluster = with_hidden_site(1);
        cluster.add_sites(["open.example.test"]);
        cluster.use_dns();
        cluster.acme["single_names"] = json!(single_names);
        cluster.authority.lock().refuses_wildcards = true;

        cluster.run(170).await;
        assert_eq!(cluster.issued(), ["open.example.test"]);
    }
}
