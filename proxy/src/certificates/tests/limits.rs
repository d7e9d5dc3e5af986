//! The authority's limits, the shares of delegations, and sites that wait for their first certificate.

use std::fs;

use overlay_control::Timestamp;
use overlay_control::api::ProxyRunState;
use serde_json::json;

use super::authority::{Fault, Step};
use super::cluster::Cluster;
use super::{DAY, HOUR, LETS_ENCRYPT, SITE, unix_s};

#[tokio::test(start_paused = true)]
async fn wait_is_shown_and_outlasts_an_edit_and_the_host_that_was_told() {
    let mut cluster = Cluster::start(2);
    cluster.run_into(Fault::refusal(Step::NewOrder, 429, 12_120)).await;
    cluster.run(1).await;

    let until_ms = cluster.hosts[0].store.limits.lock().relevant_to(SITE)[0].until_ms;
    for host in &cluster.hosts {
        host.assert_problem(SITE, "too many");
        host.assert_advice(&format!("until {}", Timestamp::from_unix_ms(until_ms).to_short_string()));
    }

    cluster.stop(0, ProxyRunState::Unreachable);
    cluster.set_site(SITE, json!({ "to": "other" }));
    cluster.add_sites(["other.example.test"]);
    cluster.acme["email"] = json!("ann@example.test");
    cluster.skip(12_110).await;
    assert_eq!(cluster.issued(), ["other.example.test"]);

    cluster.run(15).await;
    assert!(cluster.hosts[1].certificate(SITE).is_some());
}

#[tokio::test(start_paused = true)]
async fn host_that_was_down_learns_a_wait_before_it_orders() {
    let mut cluster = Cluster::start(2);
    cluster.stop(0, ProxyRunState::Unreachable);
    cluster.run_into(Fault::refusal(Step::NewOrder, 429, HOUR)).await;

    cluster.restart(0);
    cluster.run(10).await;
    assert_eq!(cluster.orders(), 0);
}

#[tokio::test(start_paused = true)]
async fn limit_of_a_domain_holds_its_new_names_but_no_renewal() {
    let mut cluster = Cluster::start(1);
    cluster.first_certificate().await;
    cluster.skip(60 * DAY - HOUR).await;

    let detail = "see https://letsencrypt.org/docs/rate-limits/#new-certificates-per-registered-domain";
    cluster.add_sites(["a.example.test"]);
    cluster.run_into(Fault { detail, ..Fault::refusal(Step::NewOrder, 429, 3 * HOUR) }).await;
    cluster.add_sites(["b.example.test", "a.other.test"]);

    cluster.skip(2 * HOUR).await;
    assert_eq!(cluster.issued(), [SITE, SITE, "a.other.test"]);
}

#[tokio::test(start_paused = true)]
async fn back_off_that_an_older_release_has_saved_still_holds() {
    let mut cluster = Cluster::start(1);
    let now_ms = unix_s() * 1000;
    let failure =
        json!({ "count": 4, "until_ms": now_ms + 900_000, "why": "old", "at_ms": now_ms, "definitions": u64::MAX });
    let file = json!({ "version": 1, "contents": { SITE: failure } });
    fs::write(cluster.hosts[0].state_directory.path().join("failures.json"), file.to_string()).unwrap();

    cluster.restart(0);
    cluster.run(10).await;
    cluster.hosts[0].assert_problem("has failed", "old");
}

#[tokio::test(start_paused = true)]
async fn private_names_are_ordered_only_from_a_private_authority() {
    let mut cluster = Cluster::start(1);
    cluster.add_sites(["localhost", "printer.lan", "example.com"]);
    cluster.acme["directory"] = json!(LETS_ENCRYPT);
    cluster.run(8).await;
    assert_eq!(cluster.issued(), ["example.com"]);
    cluster.hosts[0].assert_problem("printer.lan", "no public authority");

    cluster.acme["directory"] = json!("https://ca.lan/directory");
    cluster.run(5).await;
    assert!(cluster.hosts[0].certificate("printer.lan").is_some());
}

#[tokio::test(start_paused = true)]
async fn flood_of_claims_is_paced_and_displaces_no_other_site() {
    let mut cluster = Cluster::start(1);
    cluster.claim("*.apps.test", (0..2100).map(|number| format!("a{number}.apps.test")));
    cluster.claim("*.other.test", ["z.other.test"]);
    cluster.skip(10).await;

    assert_eq!(cluster.issued()[0], SITE);
    assert!(cluster.hosts[0].certificate("z.other.test").is_some());
    assert!(cluster.orders() <= 25, "{}", cluster.orders());
    cluster.hosts[0].assert_problem("apps.test has no certificate", "at most 2048");
    cluster.hosts[0].assert_problem("more than 50 names in apps.test", "a week");
}

#[tokio::test(start_paused = true)]
async fn weekly_share_holds_across_hosts_restarts_and_new_claims() {
    let mut cluster = Cluster::start(2);
    cluster.sites.clear();
    cluster.acme["directory"] = json!(LETS_ENCRYPT);
    cluster.delegations.extend((0..10).map(|team| (format!("*.t{team}.example.com"), [].into())));

    for round in 0..2 {
        cluster.sites.clear();
        cluster.claim("*.t0.example.com", (0..8).map(|number| format!("n{round}{number}.t0.example.com")));
        cluster.restart(0);
        cluster.restart(1);
        cluster.run(10).await;
        cluster.skip(HOUR).await;
        assert_eq!(cluster.issued().len(), 4);
    }
    cluster.hosts[1].assert_problem("has to wait", "used up their share");

    cluster.add_sites(["defined.t0.example.com"]);
    cluster.claim("*.t1.example.com", ["a.t1.example.com"]);
    cluster.run(5).await;
    assert_eq!(cluster.issued().len(), 6);

    cluster.skip(7 * DAY).await;
    cluster.run(20).await;
    assert_eq!(cluster.issued().len(), 10);
}

#[tokio::test(start_paused = true)]
async fn only_a_plain_site_without_a_login_stays_plain_until_its_first_certificate() {
    let mut cluster = Cluster::start(1);
    let acme = std::mem::replace(&mut cluster.acme, json!(false));
    let user = format!("ann:{}", bcrypt::hash("secret", 4).unwrap());
    cluster.set_site("login.test", json!({ "to": "shop", "basic_auth": user }));
    cluster.set_site("*.any.test", json!({ "to": "shop" }));
    cluster.run(2).await;

    cluster.acme = acme;
    cluster.add_sites(["new.test"]);
    cluster.run_into(Fault::refusal(Step::Directory, 503, HOUR)).await;
    cluster.restart(0);
    assert_eq!([SITE, "login.test", "new.test"].map(|name| cluster.hosts[0].expects_tls(name)), [false, true, true]);
    assert!(cluster.hosts[0].expects_tls("*.any.test"), "no order will ever end its wait");

    cluster.skip(2 * HOUR).await;
    assert!(cluster.hosts[0].expects_tls(SITE));

    fs::remove_dir_all(cluster.hosts[0].state_directory.path().join("shared")).unwrap();
    cluster.restart(0);
    assert!(cluster.hosts[0].certificate(SITE).is_none());
    assert!(cluster.hosts[0].expects_tls(SITE));
}
