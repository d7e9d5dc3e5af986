//! Orders that are refused or cut off at some step, and still cost only one certificate.

use std::fs;

use overlay_control::api::ProxyRunState;

use super::authority::{Fault, Step};
use super::cluster::Cluster;
use super::{DAY, HOUR, SITE};

pub(super) const STEPS: [Step; 11] = [
    Step::Directory,
    Step::Nonce,
    Step::Account,
    Step::NewOrder,
    Step::Authorization,
    Step::Challenge,
    Step::Poll,
    Step::Finalize,
    Step::PollIssued,
    Step::Download,
    Step::Deactivation,
];

/// Asserts that every host serves the only certificate, and that nothing is left of its order.
#[track_caller]
fn assert_nothing_wasted(cluster: &Cluster) {
    assert_eq!(cluster.issued().len(), 1);
    for host in &cluster.hosts {
        assert!(host.certificate(SITE).is_some());
        assert_eq!(host.problems, []);
        assert_eq!(host.store.journal.lock().all().count(), 0);
    }

    let authority = cluster.authority.lock();
    assert!(authority.orders.iter().all(|order| order.authorization != "valid"));
    assert!(authority.records.is_empty());
}

#[tokio::test(start_paused = true)]
async fn short_refusal_at_any_step_is_sat_out_and_loses_no_certificate() {
    for step in STEPS {
        for (status, takes_effect) in [(429, false), (503, false), (503, true)] {
            let mut cluster = Cluster::start(1);
            cluster.use_dns();
            cluster.run_into(Fault { takes_effect, ..Fault::refusal(step, status, 5) }).await;

            let requests = cluster.requests();
            cluster.run(3).await;
            assert_eq!(cluster.requests(), requests);

            cluster.run(7).await;
            assert_nothing_wasted(&cluster);
            assert_eq!(cluster.orders(), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn long_refusal_at_any_step_holds_all_hosts_across_restarts_and_loses_no_certificate() {
    for step in STEPS {
        for (status, takes_effect) in [(429, false), (503, true)] {
            let mut cluster = Cluster::start(2);
            cluster.run_into(Fault { takes_effect, ..Fault::refusal(step, status, 2 * HOUR) }).await;
            let requests = cluster.requests();

            cluster.restart(0);
            cluster.restart(1);
            cluster.run(6).await;
            cluster.skip(2 * HOUR - 10).await;
            // With a certificate, hosts ask for its renewal window.
            assert!(cluster.requests() == requests || step == Step::Deactivation);

            cluster.run(20).await;
            assert_nothing_wasted(&cluster);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_response_and_crash_at_any_step_lose_no_certificate() {
    for step in STEPS {
        let mut cluster = Cluster::start(1);
        cluster.run_into(Fault::lost_response(step)).await;

        cluster.restart(0);
        cluster.run(15).await;
        assert_nothing_wasted(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn host_that_crashes_after_finalizing_is_waited_for_ten_minutes() {
    for (downtime, issued) in [(500, 1), (700, 2)] {
        let mut cluster = Cluster::start(2);
        cluster.run_into(Fault::lost_response(Step::Finalize)).await;
        cluster.stop(0, ProxyRunState::Unreachable);
        cluster.skip(downtime).await;

        cluster.restart(0);
        cluster.run(10).await;
        assert_eq!(cluster.issued().len(), issued);
        assert_eq!(cluster.hosts[0].chain(SITE), cluster.hosts[1].chain(SITE));
    }
}

#[tokio::test(start_paused = true)]
async fn slow_issuance_is_polled_rarely_and_not_repeated_by_a_peer() {
    let mut cluster = Cluster::start(2);
    cluster.authority.lock().processing_s = HOUR;
    cluster.run(6).await;

    let requests = cluster.requests();
    cluster.run(100).await;
    assert_eq!(cluster.requests(), requests);

    for _ in 0..24 {
        cluster.skip(300).await;
    }
    assert_nothing_wasted(&cluster);
}

#[tokio::test(start_paused = true)]
async fn pause_of_a_slow_authorization_holds_up_neither_its_order_nor_the_name() {
    let mut cluster = Cluster::start(2);
    cluster.use_dns();
    cluster.authority.lock().validation_s = 120;

    cluster.run(115).await;
    for host in &cluster.hosts {
        host.assert_problem("has no certificate on this host", "under way");
    }
    cluster.run(25).await;
    assert_nothing_wasted(&cluster);
}

#[tokio::test(start_paused = true)]
async fn validation_that_hangs_is_given_up() {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().validation_s = 5 * DAY;
    cluster.run(6).await;

    cluster.authority.lock().validation_s = 0;
    for _ in 0..8 {
        cluster.skip(HOUR / 2).await;
    }
    assert!(cluster.hosts[0].certificate(SITE).is_some());
}

#[tokio::test(start_paused = true)]
async fn key_for_one_account_is_not_spent_without_a_contact() {
    let mut cluster = Cluster::start(1);
    cluster.acme["directory"] = "https://dv.acme-v02.api.pki.goog/directory".into();
    cluster.set_site(SITE, serde_json::json!({ "to": "shop", "certificate": "acme" }));
    cluster.run(6).await;
    cluster.hosts[0].assert_advice("acme.email");
    assert_eq!(cluster.requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn full_disk_before_or_after_finalizing_loses_no_certificate() {
    for (directory, issued) in [("orders", 0), ("shared", 1)] {
        let mut cluster = Cluster::start(1);
        let obstacle = cluster.hosts[0].state_directory.path().join(directory);
        fs::write(&obstacle, "not a directory").unwrap();
        cluster.run(8).await;
        cluster.hosts[0].assert_advice("free up space");
        assert_eq!(cluster.issued().len(), issued);

        cluster.restart(0);
        fs::remove_file(obstacle).unwrap();
        cluster.run(15).await;
        assert_nothing_wasted(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn full_disk_does_not_let_a_certificate_expire() {
    let mut cluster = Cluster::start(1);
    let first = cluster.first_certificate().await;
    cluster.run(2).await;
    let orders = cluster.hosts[0].state_directory.path().join("orders");
    fs::remove_dir(&orders).unwrap();
    fs::write(orders, "not a directory").unwrap();

    cluster.skip(80 * DAY).await;
    assert_ne!(cluster.hosts[0].chain(SITE), first.bundle.chain);
}

#[tokio::test(start_paused = true)]
async fn order_that_the_predecessor_ends_during_a_take_over_is_not_repeated() {
    let mut cluster = Cluster::start(1);
    cluster.run(3).await;

    let predecessor = cluster.hosts[0].task.take().unwrap();
    cluster.restart(0);
    cluster.run(3).await;
    assert_eq!(cluster.issued().len(), 1);

    predecessor.abort();
    cluster.run(5).await;
    assert_nothing_wasted(&cluster);
}

#[tokio::test(start_paused = true)]
async fn pending_order_without_replaces_is_taken_up_for_a_renewal() {
    let mut cluster = Cluster::start(1);
    cluster.first_certificate().await;
    cluster.authority.lock().add_pending_order();

    cluster.skip(61 * DAY).await;
    assert_eq!(cluster.issued().len(), 2);

    cluster.skip(61 * DAY).await;
    assert!(cluster.authority.lock().orders[2].replaces.is_string());
}

#[tokio::test(start_paused = true)]
async fn missing_account_binding_is_explained_and_used_as_soon_as_it_is_there() {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().needs_binding = true;
    cluster.run(90).await;
    cluster.hosts[0].assert_advice("LEGO_EAB_KID");

    cluster.network.lock().has_external_account = true;
    cluster.run(3).await;
    assert_nothing_wasted(&cluster);
}

#[tokio::test(start_paused = true)]
async fn order_that_is_still_processing_after_a_day_is_replaced() {
    let mut cluster = Cluster::start(1);
    cluster.authority.lock().processing_s = 5 * DAY;
    cluster.authority.lock().hides_processing_time = true;
    cluster.run(6).await;
    cluster.authority.lock().processing_s = 0;

    cluster.skip(23 * HOUR).await;
    assert_eq!(cluster.authority.lock().orders.len(), 1);
    for _ in 0..3 {
        cluster.skip(4 * HOUR).await;
    }
    assert!(cluster.hosts[0].certificate(SITE).is_some());
}
