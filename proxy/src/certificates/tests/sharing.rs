//! Several hosts that take turns to order, and fetch from each other.

use overlay_control::api::ProxyRunState;

use super::cluster::Cluster;
use super::{DAY, SITE};

#[track_caller]
fn assert_same_certificate(cluster: &Cluster) {
    for host in &cluster.hosts {
        assert_eq!(host.chain(SITE), cluster.hosts[0].chain(SITE));
    }
}

#[tokio::test(start_paused = true)]
async fn three_hosts_share_one_order_and_one_renewal() {
    let mut cluster = Cluster::start(3);
    cluster.run(8).await;
    assert_same_certificate(&cluster);
    assert_eq!(cluster.orders(), 1);

    cluster.skip(61 * DAY).await;
    assert_same_certificate(&cluster);

    let calls = cluster.network.lock().calls;
    cluster.skip(DAY).await;
    assert_eq!(cluster.orders(), 2);
    assert_eq!(cluster.network.lock().calls, calls, "hosts that agree do not call each other");
}

#[tokio::test(start_paused = true)]
async fn challenge_is_answered_by_every_host_for_five_minutes() {
    let mut cluster = Cluster::start(2);
    cluster.first_certificate().await;

    cluster.skip(295).await;
    for host in &cluster.hosts {
        let challenges = &host.store.challenges;
        assert!(challenges.http_response(SITE, "token").unwrap().starts_with("token."));
        assert_eq!(challenges.http_response(SITE, "other"), None);
        assert_eq!(challenges.http_response("other.test", "token"), None);
        assert!(challenges.tls_certificate(SITE).is_some());
    }

    cluster.run(10).await;
    assert_eq!(cluster.hosts[1].store.challenges.http_response(SITE, "token"), None);
}

#[tokio::test(start_paused = true)]
async fn silent_first_host_is_waited_for_according_to_its_state() {
    for (state, delay) in [(ProxyRunState::Unreachable, 0), (ProxyRunState::Stopped, 15), (ProxyRunState::Running, 120)]
    {
        let mut cluster = Cluster::start(2);
        cluster.stop(0, state);

        cluster.run(delay + 3).await;
        assert_eq!(cluster.orders(), 0, "{state:?}");
        cluster.run(2).await;
        assert!(cluster.hosts[1].certificate(SITE).is_some(), "{state:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_order_of_a_peer_is_taken_over_only_when_that_peer_dies() {
    let mut cluster = Cluster::start(2);
    cluster.authority.lock().latency_s = 1000;
    cluster.run(150).await;
    assert_eq!(cluster.orders(), 1);
    cluster.hosts[1].assert_problem("has no certificate on this host", "under way");

    cluster.authority.lock().latency_s = 0;
    cluster.stop(0, ProxyRunState::Unreachable);
    cluster.run(6).await;
    assert!(cluster.hosts[1].certificate(SITE).is_some());
}

#[tokio::test(start_paused = true)]
async fn first_host_that_starts_late_fetches_instead_of_ordering() {
    let mut cluster = Cluster::start(2);
    cluster.stop(0, ProxyRunState::Unreachable);
    cluster.run(10).await;

    cluster.restart(0);
    cluster.run(10).await;
    assert_same_certificate(&cluster);
    assert_eq!(cluster.orders(), 1);
}

#[tokio::test(start_paused = true)]
async fn certificate_that_gossip_has_not_announced_is_found_before_ordering() {
    let mut cluster = Cluster::start(2);
    cluster.stop(0, ProxyRunState::Unreachable);
    cluster.run(10).await;
    cluster.hosts[1].reported.certificates.clear();

    cluster.restart(0);
    cluster.run(3).await;
    assert!(cluster.hosts[0].certificate(SITE).is_none());

    cluster.run(2).await;
    assert_same_certificate(&cluster);
    assert_eq!(cluster.orders(), 1);
}

#[tokio::test(start_paused = true)]
async fn blocked_peer_is_reported_after_five_attempts_until_it_answers() {
    let mut cluster = Cluster::start(2);
    cluster.network.lock().is_blocked = true;
    cluster.run(12).await;
    assert_eq!(cluster.hosts[1].problems, []);

    cluster.run(5).await;
    cluster.hosts[1].assert_problem("cannot be fetched", "the port is blocked");

    cluster.network.lock().is_blocked = false;
    cluster.run(4).await;
    assert_eq!(cluster.hosts[1].problems, []);
    assert_same_certificate(&cluster);
}

#[tokio::test(start_paused = true)]
async fn healed_partition_leaves_the_newer_certificate() {
    let mut cluster = Cluster::start(2);
    cluster.network.lock().is_blocked = true;
    cluster.run(130).await;
    let newer = cluster.hosts[1].chain(SITE);
    assert_ne!(cluster.hosts[0].chain(SITE), newer);

    cluster.network.lock().is_blocked = false;
    cluster.run(5).await;
    assert_eq!(cluster.hosts[0].chain(SITE), newer);
    assert_same_certificate(&cluster);
}

#[tokio::test(start_paused = true)]
async fn revoked_host_that_joined_after_the_order_causes_a_new_key() {
    let mut cluster = Cluster::start(2);
    cluster.stop(1, ProxyRunState::Stopped);
    let latecomer = cluster.hosts.remove(1);
    let first = cluster.first_certificate().await;

    cluster.hosts.push(latecomer);
    cluster.run(2).await;
    let latecomer = cluster.hosts.remove(1);
    cluster.run(10).await;
    assert_eq!(cluster.orders(), 1, "leaving the proxy is not a revocation");

    cluster.revoked.insert(latecomer.name);
    cluster.run(10).await;
    assert_eq!(cluster.orders(), 2);
    assert_ne!(cluster.hosts[0].chain(SITE), first.bundle.chain);
}

#[tokio::test(start_paused = true)]
async fn replacement_host_serves_the_old_certificate_and_ends_the_back_off() {
    let mut cluster = Cluster::start(3);
    cluster.stop(2, ProxyRunState::Stopped);
    let replacement = cluster.hosts.remove(2);
    let first = cluster.first_certificate().await;

    cluster.stop(1, ProxyRunState::Unreachable);
    let dead = cluster.hosts.remove(1);
    cluster.revoked.insert(dead.name);
    cluster.authority.lock().refuses = true;
    cluster.run(20).await;
    assert_eq!(cluster.orders(), 3);

    cluster.hosts.push(replacement);
    cluster.restart(1);
    cluster.run(5).await;
    assert_eq!(cluster.hosts[1].chain(SITE), first.bundle.chain);
    assert_eq!(cluster.orders(), 4);
}
