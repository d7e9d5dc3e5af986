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
use crate::certificates::inner;
use crate::tls;
use crate::tls::certificate::TlsCertificate;

const INNER_SITE: &str = "wiki.overlay.internal";

fn start(host_count: usize) -> Cluster {
    let mut cluster = Cluster::start(host_count);
    cluster.sites.clear();
    cluster.set_site(INNER_SITE, json!({ "to": "wiki" }));
    cluster
}

/// Whether a client that trusts an authority accepts a host's certificate for a name.
fn is_trusted(host: &Host, name: &str, authority: &str) -> bool {
    let root = CertificateDer::from_pem_slice(authority.as_bytes()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(root).unwrap();
    verifies(&host.certificate(name).unwrap(), name, roots)
}

fn verifies(certificate: &TlsCertificate, name: &str, roots: RootCertStore) -> bool {
    let verifier =
        WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&tls::PROVIDER)).build().unwrap();
    let (leaf, intermediates) = certificate.key.cert.split_first().unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_s()));
    verifier.verify_server_cert(leaf, intermediates, &name.try_into().unwrap(), &[], now).is_ok()
}

fn roots(host: &Host) -> Vec<String> {
    let all = host.reported.authority.as_ref().unwrap();
    all.split_inclusive("-----END CERTIFICATE-----\n").map(str::to_owned).collect()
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
    for peer_needs_old_form in [false, true] {
        let mut cluster = start(2);
        cluster.hosts.iter_mut().for_each(|host| host.needs_old_authority = peer_needs_old_form);
        cluster.local_domains = vec!["home"];
        cluster.add_sites(["wiki.home", "wiki.lan"]);
        cluster.run(10).await;

        let [inner, local] = &roots(&cluster.hosts[0])[..] else { panic!("there is no local authority") };
        assert!(cluster.hosts.iter().all(|host| is_trusted(host, "wiki.home", local)));
        assert!(!is_trusted(&cluster.hosts[1], "wiki.home", inner));
        assert_eq!(cluster.hosts[0].store.shared_certificate("local home").is_none(), peer_needs_old_form);

        // An upgrade replaces nothing that clients have installed.
        cluster.hosts.iter_mut().for_each(|host| host.needs_old_authority = false);
        cluster.restart(0);
        cluster.run(5).await;
        assert_eq!(roots(&cluster.hosts[0])[1], *local);

        // A client that has the old certificate is open to no further names, and keeps those that it had.
        cluster.local_domains.push("lan");
        cluster.run(10).await;
        let host = &cluster.hosts[1];
        assert!(is_trusted(host, "wiki.home", local) && is_trusted(host, INNER_SITE, inner));
        assert!(!is_trusted(host, "wiki.lan", local));
        assert!(is_trusted(host, "wiki.lan", roots(&cluster.hosts[0]).last().unwrap()));

        // The manual's way to replace the old form.
        cluster.local_domains.clear();
        cluster.run(5).await;
        cluster.local_domains.push("home");
        cluster.run(10).await;
        assert_eq!(is_trusted(&cluster.hosts[1], "wiki.home", local), !peer_needs_old_form);
        assert!(cluster.hosts[1].store.shared_certificate("local home").is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn stolen_key_signs_no_other_name_for_a_client_that_ignores_the_limits_of_a_root() {
    let mut cluster = start(1);
    cluster.local_domains = vec!["home"];
    cluster.run(10).await;

    let host = &cluster.hosts[0];
    for (root, (authority, own)) in roots(host).iter().zip([("", INNER_SITE), ("local home", "wiki.home")]) {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(root.as_bytes()).unwrap()).unwrap();
        roots.roots[0].name_constraints = None;

        let authority = host.store.shared_certificate(authority).unwrap();
        for name in [own, "bank.example"] {
            let forged = inner::issue(&authority, name, false).unwrap();
            assert_eq!(verifies(&forged, name, roots.clone()), name == own, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs the lab: cargo lab test"]
async fn openssl_takes_only_server_certificates_from_a_local_authority() {
    let mut cluster = start(1);
    cluster.local_domains = vec!["home"];
    cluster.run(10).await;

    let directory = tempfile::tempdir().unwrap();
    let bundle = &cluster.hosts[0].store.shared_certificate("local home").unwrap().bundle;
    for (file, text) in [("root", &roots(&cluster.hosts[0])[1]), ("chain", &bundle.chain), ("key", &bundle.key)] {
        std::fs::write(directory.path().join(file), text).unwrap();
    }
    for (name, purpose, passes) in [
        ("DNS:wiki.home", "sslserver", true),
        ("DNS:wiki.home", "sslclient", false),
        ("DNS:wiki.home", "smimesign", false),
        ("DNS:bank.example", "sslserver", false),
        ("IP:192.0.2.1", "sslserver", false),
        ("email:accounts@bank.example", "any", false),
        ("URI:spiffe://bank.example/a", "sslserver", false),
    ] {
        let script = format!(
            "openssl req -x509 -key key -CA chain -CAkey key -subj /O=leaf -config /dev/null -addext subjectAltName={name} -out leaf || exit 9
             openssl verify -no_check_time -CAfile root -untrusted chain -purpose {purpose} leaf"
        );
        let output = std::process::Command::new("sh").args(["-c", &script]).current_dir(&directory).output().unwrap();
        assert_eq!(output.status.code(), Some(if passes { 0 } else { 2 }), "{name} for {purpose}: {output:?}");
    }
}
