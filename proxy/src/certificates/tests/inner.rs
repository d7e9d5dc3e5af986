//! The inner authority, and the certificates that each host issues with it.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};

use super::cluster::{Cluster, Host};
use super::{DAY, SITE, unix_s};
use crate::tls;

const INNER_SITE: &str = "wiki.overlay.internal";

fn start(host_count: usize) -> Cluster {
    let mut cluster = Cluster::start(host_count);
    cluster.sites.clear();
    cluster.set_site(INNER_SITE, json!({ "to": "wiki" }));
    cluster
}

/// Whether a client that trusts an authority accepts a host's certificate for a name.
fn is_trusted(host: &Host, name: &str, authority: &str) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
    let verifier =
        WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&tls::PROVIDER)).build().unwrap();

    let leaf = CertificateDer::from_pem_slice(host.chain(name).as_bytes()).unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_s()));
    verifier.verify_server_cert(&leaf, &[], &name.try_into().unwrap(), &[], now).is_ok()
}

#[tokio::test(start_paused = true)]
async fn inner_certificate_is_reissued_at_half_its_lifetime_by_the_same_authority() {
    let mut cluster = start(1);
    cluster.run(5).await;
    let authority = cluster.hosts[0].reported.authority.clone().unwrap();
    let first = cluster.hosts[0].chain(INNER_SITE);

    cluster.skip(3 * DAY).await;
    assert_eq!(cluster.hosts[0].chain(INNER_SITE), first);
    cluster.skip(DAY / 2).await;
    assert_ne!(cluster.hosts[0].chain(INNER_SITE), first);

    cluster.restart(0);
    cluster.skip(365 * DAY).await;
    assert!(is_trusted(&cluster.hosts[0], INNER_SITE, &authority));
    assert_eq!(cluster.orders(), 0);
}

#[tokio::test(start_paused = true)]
async fn healed_partition_leaves_the_older_authority() {
    let mut cluster = start(2);
    cluster.network.lock().is_blocked = true;
    cluster.run(5).await;
    let older = cluster.hosts.iter().find_map(|host| host.reported.authority.clone()).unwrap();
    let trusted_hosts =
        |cluster: &Cluster| cluster.hosts.iter().filter(|host| is_trusted(host, INNER_SITE, &older)).count();

    cluster.skip(130).await;
    assert_eq!(trusted_hosts(&cluster), 1);

    cluster.network.lock().is_blocked = false;
    cluster.run(5).await;
    assert_eq!(trusted_hosts(&cluster), 2);
}

#[tokio::test(start_paused = true)]
async fn name_outside_the_domain_is_reported_and_not_trusted() {
    let mut cluster = start(1);
    cluster.set_site(SITE, json!({ "to": "shop", "certificate": "inner" }));
    cluster.run(5).await;

    let host = &cluster.hosts[0];
    let authority = host.reported.authority.as_ref().unwrap();
    host.assert_problem(SITE, "signs only names below overlay.internal");
    assert!(is_trusted(host, INNER_SITE, authority));
    assert!(!is_trusted(host, SITE, authority));
}

#[tokio::test(start_paused = true)]
async fn local_authority_of_one_host_vouches_for_the_listed_domains_on_all() {
    let authorities = |cluster: &Cluster| -> Vec<String> {
        let both = cluster.hosts[0].reported.authority.as_ref().unwrap();
        both.split_inclusive("-----END CERTIFICATE-----\n").map(str::to_owned).collect()
    };
    let mut cluster = start(2);
    cluster.local_domains = vec!["home"];
    cluster.add_sites(["wiki.home", "wiki.lan"]);
    cluster.run(10).await;

    let [inner, local] = &authorities(&cluster)[..] else { panic!("there is no local authority") };
    assert!(cluster.hosts.iter().all(|host| is_trusted(host, "wiki.home", local)));
    assert!(!is_trusted(&cluster.hosts[1], "wiki.home", inner));

    cluster.restart(0);
    cluster.run(5).await;
    assert_eq!(authorities(&cluster)[1], *local);

    // A client that has the old certificate is open to no further names, and keeps those that it had.
    cluster.local_domains.push("lan");
    cluster.run(5).await;
    let host = &cluster.hosts[1];
    assert!(is_trusted(host, "wiki.home", local) && is_trusted(host, INNER_SITE, inner));
    assert!(!is_trusted(host, "wiki.lan", local) && is_trusted(host, "wiki.lan", &authorities(&cluster)[1]));
}
