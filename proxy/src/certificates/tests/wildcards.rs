//! The names that are ordered with the DNS challenge.

use serde_json::json;

use super::authority::{Fault, Step};
use super::cluster::Cluster;
use super::resuming::STEPS;
use super::{DAY, HOUR, SITE};

const WILDCARD: &str = "*.example.test";

fn with_dns(host_count: usize) -> Cluster {
    let mut cluster = Cluster::start(host_count);
    cluster.use_dns();
    cluster
}

fn names(count: usize, parent: &str) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("n{number}.{parent}"))
}

#[track_caller]
fn assert_all_certified(cluster: &Cluster) {
    for host in &cluster.hosts {
        for name in cluster.sites.keys() {
            assert!(host.certificate(name).is_some(), "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_hundred_defined_names_place_one_order() {
    let mut cluster = with_dns(2);
    cluster.run(8).await;
    cluster.add_sites(names(200, "example.test"));
    cluster.skip(HOUR).await;

    assert_all_certified(&cluster);
    assert_eq!(cluster.orders(), 1);
    assert_eq!(cluster.hosts[0].problems, []);
}

#[tokio::test(start_paused = true)]
async fn delegation_has_its_wildcard_before_two_hundred_claims() {
    let mut cluster = with_dns(2);
    cluster.sites.clear();
    cluster.delegations.insert(WILDCARD.to_owned(), [].into());
    cluster.run(8).await;

    cluster.claim(WILDCARD, names(200, "example.test"));
    cluster.run(0).await;
    assert_all_certified(&cluster);

    cluster.skip(HOUR).await;
    assert_eq!(cluster.orders(), 1);
}

#[tokio::test(start_paused = true)]
async fn name_without_a_site_gets_the_wildcard_that_covers_it() {
    let mut cluster = with_dns(2);
    cluster.sites.clear();
    cluster.delegations.insert(WILDCARD.to_owned(), [].into());
    cluster.run(8).await;

    for host in &cluster.hosts {
        assert_eq!(host.certificate("stopped.example.test").expect("a certificate").bundle.name, WILDCARD);
        for uncovered in ["deep.stopped.example.test", "example.test", "other.test", ""] {
            assert!(host.certificate(uncovered).is_none(), "{uncovered}");
        }
    }
    assert_eq!(cluster.orders(), 1);
}

#[tokio::test(start_paused = true)]
async fn apex_deep_names_and_wildcard_sites_get_what_covers_them() {
    let mut cluster = with_dns(1);
    cluster.sites.clear();
    cluster.claim("*.apps.a.test", names(3, "deep.apps.a.test"));
    cluster.add_sites(["apps.a.test", "*.wild.test", "example.co.uk", "*.co.uk"]);
    cluster.run(75).await;

    let mut issued = cluster.issued();
    issued.sort();
    assert_eq!(issued, ["*.apps.a.test", "*.deep.apps.a.test", "*.wild.test", "apps.a.test", "example.co.uk"]);
    assert!(cluster.hosts[0].certificate("any.wild.test").is_some());
    cluster.hosts[0].assert_problem("*.co.uk", "registered domain");
}

#[tokio::test(start_paused = true)]
async fn deep_claims_leave_a_part_of_the_week() {
    let mut cluster = with_dns(1);
    cluster.claim(WILDCARD, names(60, "example.test").map(|parent| format!("deep.{parent}")));
    for _ in 0..5 {
        cluster.skip(HOUR).await;
    }

    assert_eq!(cluster.issued().len(), 1 + 40);
}

#[tokio::test(start_paused = true)]
async fn unobtainable_wildcard_gives_way_to_single_names_which_are_renewed() {
    let mut cluster = with_dns(2);
    cluster.authority.lock().refuses_wildcards = true;
    cluster.add_sites(names(5, "example.test"));
    cluster.run(170).await;

    assert_all_certified(&cluster);
    for host in &cluster.hosts {
        host.assert_problem("each of its sites has a certificate", "not ours");
        assert_eq!(host.problems.len(), 1);
    }

    cluster.skip(61 * DAY).await;
    assert_eq!(cluster.issued().len(), 2 * 6);
}

#[tokio::test(start_paused = true)]
async fn outage_of_the_provider_costs_few_orders_and_at_most_one_more_certificate() {
    let mut cluster = with_dns(1);
    cluster.acme["single_names"] = json!(true);
    cluster.network.lock().refused_prefix = Some("");
    cluster.add_sites(names(20, "example.test"));
    cluster.run(30).await;
    assert_eq!(cluster.orders(), 1 + 3);

    cluster.network.lock().refused_prefix = None;
    cluster.run(60).await;
    assert_all_certified(&cluster);
    assert!(cluster.issued().len() <= 2);
    assert_eq!(cluster.hosts[0].problems, []);
}

#[tokio::test(start_paused = true)]
async fn host_without_a_provider_delays_nothing_and_gets_the_wildcard() {
    for lacking in 0..2 {
        let mut cluster = with_dns(2);
        cluster.network.lock().hosts_without_provider.insert(cluster.hosts[lacking].name.clone());

        cluster.run(8).await;
        assert_all_certified(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn switch_to_dns_retires_the_single_certificates() {
    let mut cluster = Cluster::start(1);
    cluster.first_certificate().await;
    cluster.run(2).await;
    cluster.use_dns();
    cluster.run(3).await;

    let reported = Vec::from_iter(cluster.hosts[0].reported.certificates.iter().map(|state| &state.name));
    assert_eq!(reported, [WILDCARD]);

    cluster.skip(80 * DAY).await;
    assert_eq!(cluster.issued(), [SITE, WILDCARD, WILDCARD]);
    assert_eq!(cluster.hosts[0].problems, []);
}

#[tokio::test(start_paused = true)]
async fn single_certificate_is_renewed_while_its_wildcard_waits_for_a_limit() {
    let mut cluster = Cluster::start(1);
    cluster.first_certificate().await;
    cluster.run(2).await;
    cluster.use_dns();

    // Each refusal holds the wildcard for a week, until the certificate is in its last sixth.
    for _ in 0..11 {
        cluster.run_into(Fault::refusal(Step::NewOrder, 429, 7 * DAY)).await;
        cluster.skip(7 * DAY - 3).await;
    }
    assert_eq!(cluster.issued(), [SITE, SITE]);
}

#[tokio::test(start_paused = true)]
async fn domain_wildcard_and_sixty_names_take_two_certificates_whatever_fails_once() {
    let faults = STEPS.map(|step| [Some(Fault::lost_response(step)), Some(Fault::refusal(step, 500, 0))]);
    for (run, fault) in faults.into_iter().flatten().chain([None, None, None]).enumerate() {
        let mut cluster = with_dns(1 + run % 2);
        cluster.sites.clear();
        cluster.authority.lock().faults.extend(fault.clone());

        let count = if fault.is_none() { 60 } else { 3 };
        let mut additions =
            [vec!["example.test".to_owned()], vec![WILDCARD.to_owned()], names(count, "example.test").collect()];
        additions.rotate_left(run % 3);
        for sites in additions {
            cluster.add_sites(sites);
            cluster.run(6).await;
        }
        for _ in 0..4 {
            cluster.skip(65).await;
        }

        assert_all_certified(&cluster);
        assert_eq!(cluster.issued().len(), 2, "{fault:?}");
        assert!(cluster.authority.lock().orders.iter().all(|order| order.authorization != "invalid"), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failing_wildcard_publishes_no_names_unless_that_is_allowed() {
    let mut cluster = with_dns(1);
    cluster.network.lock().refused_prefix = Some("*");
    cluster.run(90).await;
    assert_eq!(cluster.issued(), [""; 0]);
    cluster.hosts[0].assert_advice("acme.single_names");

    cluster.acme["single_names"] = json!(true);
    cluster.run(10).await;
    assert_eq!(cluster.issued(), [SITE]);
}
