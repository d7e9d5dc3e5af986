//! The inner authority, and the certificates that each host issues with it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::ProxyRunState;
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
use crate::tls::certificate::{INNER_AUTHORITY, PemBundle, TlsCertificate};

const INNER_SITE: &str = "wiki.overlay.internal";

fn start(host_count: usize) -> Cluster {
    let mut cluster = Cluster::start(host_count);
    cluster.sites.clear();
    cluster.set_site(INNER_SITE, json!({ "to": "wiki" }));
    cluster
}

/// A file that 0.5.0 wrote.
fn fixture(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/cdc7ad1a").join(file)
}

/// Starts a proxy whose first host has the authority of 0.5.0, with the local domain `home`.
fn with_old_authority(host_count: usize) -> Cluster {
    let mut cluster = start(host_count);
    cluster.local_domains = vec!["home"];
    cluster.gossip();

    let state = cluster.hosts[0].state_directory.path();
    fs::create_dir_all(state.join("shared")).unwrap();
    for file in [format!("shared/{}.json", PemBundle::file_name(INNER_AUTHORITY)), "local-authority.json".to_owned()] {
        fs::copy(fixture("h1-proxy/proxy-edge").join(&file), state.join(&file)).unwrap();
    }
    cluster.restart(0);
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
    for is_old in [false, true] {
        let mut cluster = if is_old { with_old_authority(2) } else { start(2) };
        cluster.local_domains = vec!["home"];
        cluster.add_sites(["wiki.home", "wiki.lan"]);
        cluster.run(10).await;

        let [inner, local] = &cluster.hosts[0].roots()[..] else { panic!("there is no local authority") };
        assert!(cluster.hosts.iter().all(|host| is_trusted(host, "wiki.home", local)));
        assert!(!is_trusted(&cluster.hosts[1], "wiki.home", inner));
        assert!(cluster.hosts.iter().all(|host| host.reported.has_old_authority == is_old));

        cluster.restart(0);
        cluster.run(5).await;
        assert_eq!(cluster.hosts[0].roots()[1], *local);

        // A client that has the old certificate is open to no further names, and keeps those that it had.
        cluster.local_domains.push("lan");
        cluster.run(10).await;
        let host = &cluster.hosts[1];
        assert!(is_trusted(host, "wiki.home", local) && is_trusted(host, INNER_SITE, inner));
        assert!(!is_trusted(host, "wiki.lan", local));
        assert!(is_trusted(host, "wiki.lan", cluster.hosts[0].roots().last().unwrap()));
    }
}

#[tokio::test(start_paused = true)]
async fn old_authority_is_replaced_on_all_hosts_and_one_that_was_away_does_not_bring_it_back() {
    let names = [INNER_SITE, "wiki.home"];
    let trusted_count = |host: &Host, roots: &[String]| {
        names.iter().zip(roots).filter(|(name, root)| is_trusted(host, name, root)).count()
    };

    let mut cluster = with_old_authority(3);
    cluster.add_sites(["wiki.home"]);
    cluster.run(10).await;
    let old = ["inner-authority.crt", "local-authority.crt"].map(|file| fs::read_to_string(fixture(file)).unwrap());
    assert!(cluster.hosts.iter().all(|host| trusted_count(host, &old) == 2));

    cluster.stop(0, ProxyRunState::Unreachable);
    cluster.replace_old_authorities = true;
    cluster.run(10).await;
    let new = cluster.hosts[1].roots();
    assert_eq!(trusted_count(&cluster.hosts[2], &new), 2);

    // A file without the key is applied before the host returns.
    cluster.replace_old_authorities = false;
    cluster.run(1).await;
    (0..3).for_each(|index| cluster.restart(index));
    cluster.run(10).await;
    for host in &cluster.hosts {
        assert_eq!((trusted_count(host, &old), trusted_count(host, &new)), (0, 2));
        assert_eq!(host.roots(), new);
        assert!(!host.reported.has_old_authority);
    }

    cluster.replace_old_authorities = true;
    cluster.run(10).await;
    assert_eq!(cluster.hosts[0].roots(), new);
}

#[tokio::test(start_paused = true)]
async fn old_authority_is_replaced_although_no_site_uses_it() {
    let mut cluster = with_old_authority(1);
    cluster.sites.clear();
    cluster.local_domains.clear();
    cluster.run(10).await;
    assert!(cluster.hosts[0].reported.has_old_authority);

    cluster.replace_old_authorities = true;
    cluster.run(5).await;
    assert!(!cluster.hosts[0].reported.has_old_authority);
}

#[tokio::test(start_paused = true)]
async fn new_host_that_starts_alone_does_not_replace_the_old_authority() {
    let mut cluster = with_old_authority(2);
    cluster.stop(0, ProxyRunState::Unreachable);
    cluster.run(10).await;
    let old = fs::read_to_string(fixture("inner-authority.crt")).unwrap();
    assert!(!is_trusted(&cluster.hosts[1], INNER_SITE, &old));

    cluster.restart(0);
    cluster.run(10).await;
    assert!(cluster.hosts.iter().all(|host| is_trusted(host, INNER_SITE, &old)));
}

#[tokio::test(start_paused = true)]
async fn stolen_key_signs_no_other_name_for_a_client_that_ignores_the_limits_of_a_root() {
    let mut cluster = start(1);
    cluster.local_domains = vec!["home"];
    cluster.run(10).await;

    let host = &cluster.hosts[0];
    for (root, (authority, own)) in host.roots().iter().zip([("", INNER_SITE), ("local home", "wiki.home")]) {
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
    for (file, text) in [("root", &cluster.hosts[0].roots()[1]), ("chain", &bundle.chain), ("key", &bundle.key)] {
        fs::write(directory.path().join(file), text).unwrap();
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
