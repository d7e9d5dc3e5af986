//! Certificates from files that appear, change, break and expire.

use std::fs;
use std::os::unix::fs::symlink;

use overlay_routes::site::CertificateSource;
use serde_json::json;

use super::authority::self_signed;
use super::cluster::Cluster;
use super::{DAY, SITE, unix_s};
use crate::testing::sleep_secs;
use crate::tls::certificate::PemBundle;

fn without_acme() -> Cluster {
    let mut cluster = Cluster::start(1);
    cluster.acme = json!(false);
    cluster
}

fn valid_for(lifetime: u64) -> PemBundle {
    self_signed(SITE, unix_s()..unix_s() + lifetime)
}

/// Replaces a file by renaming, because file times do not follow the paused clock.
fn write(cluster: &Cluster, name: &str, contents: &str) {
    let path = cluster.hosts[0].file(name);
    let temporary = cluster.hosts[0].file(".new");

    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&temporary, contents).unwrap();
    fs::rename(temporary, path).unwrap();
}

/// Writes a certificate and its key into one file, and waits for a second.
async fn install(cluster: &mut Cluster, name: &str, bundle: &PemBundle) {
    write(cluster, name, &format!("{}{}", bundle.chain, *bundle.key));
    cluster.run(1).await;
}

#[tokio::test(start_paused = true)]
async fn every_known_layout_is_read_and_watched() {
    let layouts =
        [("a.crt", "a.key"), ("a.pem", "a.key"), ("a/fullchain.pem", "a/privkey.pem"), ("a/tls.crt", "a/tls.key")];

    for (chain_file, key_file) in layouts {
        let mut cluster = without_acme();
        let bundle = valid_for(DAY);
        write(&cluster, chain_file, &bundle.chain);
        write(&cluster, key_file, &bundle.key);
        cluster.run(1).await;

        assert_eq!(cluster.hosts[0].chain(SITE), bundle.chain);
        assert_eq!(cluster.hosts[0].problems, []);

        for (file, contents) in [(chain_file, bundle.chain.as_str()), (key_file, bundle.key.as_str())] {
            fs::write(cluster.hosts[0].file(file), "").unwrap();
            cluster.run(1).await;
            cluster.hosts[0].assert_problem("is refused", "");

            fs::write(cluster.hosts[0].file(file), contents).unwrap();
            cluster.run(1).await;
            assert_eq!(cluster.hosts[0].problems, []);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn changed_file_is_in_force_within_a_second() {
    let mut cluster = without_acme();

    for bundle in [valid_for(2 * DAY), valid_for(DAY)] {
        install(&mut cluster, "shop.pem", &bundle).await;
        assert_eq!(cluster.hosts[0].chain(SITE), bundle.chain);
    }
}

#[tokio::test(start_paused = true)]
async fn later_expiry_wins_a_name_and_the_default_serves_unknown_names() {
    let mut cluster = without_acme();
    let longer = valid_for(2 * DAY);
    let default = valid_for(DAY);

    install(&mut cluster, "a.pem", &longer).await;
    assert!(cluster.hosts[0].certificate("unknown.test").is_none());

    install(&mut cluster, "default.pem", &default).await;
    assert_eq!(cluster.hosts[0].chain(SITE), longer.chain);
    assert_eq!(cluster.hosts[0].chain("unknown.test"), default.chain);
}

#[tokio::test(start_paused = true)]
async fn wrong_key_leaves_the_last_good_certificate_also_after_a_restart() {
    let mut cluster = without_acme();
    let good = valid_for(DAY);
    install(&mut cluster, "shop.pem", &good).await;

    install(&mut cluster, "shop.pem", &PemBundle { key: good.key, ..valid_for(DAY) }).await;
    cluster.hosts[0].assert_problem("the previous one stays active", "the key does not belong");
    assert_eq!(cluster.hosts[0].chain(SITE), good.chain);

    cluster.restart(0);
    assert_eq!(cluster.hosts[0].chain(SITE), good.chain);
}

#[tokio::test(start_paused = true)]
async fn future_certificate_takes_over_when_it_becomes_valid() {
    let mut cluster = without_acme();
    let current = valid_for(DAY);
    let future = self_signed(SITE, unix_s() + 60..unix_s() + DAY);
    install(&mut cluster, "shop.pem", &current).await;

    install(&mut cluster, "shop.pem", &future).await;
    assert_eq!(cluster.hosts[0].chain(SITE), current.chain);

    cluster.skip(60).await;
    assert_eq!(cluster.hosts[0].chain(SITE), future.chain);
    assert_eq!(cluster.hosts[0].problems, []);
}

#[tokio::test(start_paused = true)]
async fn removed_file_never_leads_to_plain_http() {
    let mut cluster = without_acme();
    cluster.run(1).await;
    assert_eq!(cluster.hosts[0].source(SITE), CertificateSource::None);
    install(&mut cluster, "shop.pem", &valid_for(DAY)).await;

    fs::remove_file(cluster.hosts[0].file("shop.pem")).unwrap();
    cluster.run(1).await;
    cluster.hosts[0].assert_problem("has no certificate", "is gone");

    cluster.restart(0);
    assert!(cluster.hosts[0].certificate(SITE).is_none());
    assert_eq!(cluster.hosts[0].source(SITE), CertificateSource::Files);
}

#[tokio::test(start_paused = true)]
async fn unreadable_file_keeps_a_site_with_passwords_off_plain_http() {
    let mut cluster = without_acme();
    let user = format!("ann:{}", bcrypt::hash("secret", 4).unwrap());
    cluster.set_site(SITE, json!({ "to": "shop", "basic_auth": user }));

    write(&cluster, "authority.crt", &valid_for(DAY).chain);
    cluster.run(1).await;
    cluster.hosts[0].assert_problem("authority.crt is refused", "authority.key: No such file");
    assert_eq!(cluster.hosts[0].source(SITE), CertificateSource::None, "a certificate without a key is not a site's");

    symlink("nowhere", cluster.hosts[0].file("dangling.crt")).unwrap();
    cluster.run(1).await;
    assert_eq!(cluster.hosts[0].source(SITE), CertificateSource::Files);
}

#[tokio::test(start_paused = true)]
async fn expiring_file_is_reported_in_its_last_sixth_and_then_replaced_by_an_order() {
    let mut cluster = Cluster::start(1);
    let bundle = valid_for(6 * DAY);
    install(&mut cluster, "shop.pem", &bundle).await;

    cluster.skip(5 * DAY - 5).await;
    assert_eq!(cluster.hosts[0].problems, []);
    cluster.run(10).await;
    cluster.hosts[0].assert_problem("expires at", "it comes from a file");
    assert_eq!(cluster.orders(), 0);

    cluster.skip(DAY).await;
    assert_ne!(cluster.hosts[0].chain(SITE), bundle.chain);
    assert_eq!(cluster.hosts[0].problems, []);
}

#[tokio::test(start_paused = true)]
async fn among_thousands_of_names_changes_apply_at_once_and_only_warnings_wait() {
    let mut cluster = without_acme();
    let key = rcgen::KeyPair::generate().unwrap();
    let names: Vec<String> = (0..8000).map(|number| format!("{number}.test")).collect();
    let signed = rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
    install(&mut cluster, "many.pem", &PemBundle::generated("many", &signed, &key)).await;

    // From here on, the tables stay the same.
    sleep_secs(5).await;
    let bundle = valid_for(4);
    write(&cluster, "shop/tls.crt", &bundle.chain);
    write(&cluster, "shop/tls.key", &bundle.key);
    sleep_secs(1).await;
    let host = &cluster.hosts[0];
    assert_eq!(host.chain(SITE), bundle.chain);
    assert!(host.status.take().is_some());

    sleep_secs(5).await;
    assert!(host.status.take().is_none(), "no pass was made");

    sleep_secs(5).await;
    let (_, problems) = host.status.take().unwrap();
    assert!(problems[0].what.contains("expired at"));
}
