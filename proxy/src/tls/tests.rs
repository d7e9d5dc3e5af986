//! Handshakes with the certificates that OpenSSL has made in `fixtures/make.sh`.

use overlay_control::api::GatewayUpdate;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ALL_VERSIONS, SupportedProtocolVersion, version};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::serve::ListenerKind;
use crate::socket::memory;
use crate::testing::{Backend, CLIENT, Kind, OK, Proxy, Wire, serve, sleep_secs};

const EC_KEY: &str = include_str!("fixtures/ec.key");
const RSA_KEY: &str = include_str!("fixtures/rsa.key");

/// The certificates with these names, which spaces separate.
fn pem(names: &str) -> String {
    let blocks = include_str!("fixtures/certificates.pem").split("# ");
    let find = |name| blocks.clone().find_map(|block| block.strip_prefix(&format!("{name}\n"))).unwrap();
    names.split(' ').map(find).collect()
}

fn identity(chain: &str) -> Arc<CertifiedKey> {
    let key = if chain == "rsa" { RSA_KEY } else { EC_KEY };
    TlsCertificate::of_pem(&pem(chain), key).unwrap().key
}

fn server(identity: Arc<CertifiedKey>, version: &'static SupportedProtocolVersion) -> TlsAcceptor {
    let builder =
        ServerConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_protocol_versions(&[version]).unwrap();
    Arc::new(builder.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))).into()
}

fn client(identity: Arc<CertifiedKey>, version: &'static SupportedProtocolVersion) -> TlsConnector {
    let builder =
        ClientConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_protocol_versions(&[version]).unwrap();
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyServer));
    Arc::new(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))).into()
}

async fn server_failure(config: Arc<ClientConfig>, name: &'static str, server: TlsAcceptor) -> Option<TlsFailure> {
    let (near, far) = memory::pipe();
    let (result, _) =
        tokio::join!(TlsConnector::from(config).connect(name.try_into().unwrap(), near), server.accept(far));
    result.err().as_ref().map(TlsFailure::of_server)
}

async fn client_failure(listed: &CertificateList, client: TlsConnector) -> Option<TlsFailure> {
    let settings = for_clients(Some(listed), TlsVersion::Tls12).unwrap();
    let server = TlsAcceptor::from(Arc::new(settings.showing(identity("regular"), KeyExchangeGroup::X25519)));
    let (near, far) = memory::pipe();
    let (_, result) = tokio::join!(client.connect("box.test".try_into().unwrap(), near), server.accept(far));
    result.err().map(|error| TlsFailure::of_client(&error).unwrap())
}

/// Shows a certificate as an instance, a Kubernetes backend and a client, in each version of TLS. All must agree.
async fn failure(listed: &str, shown: Arc<CertifiedKey>) -> Option<TlsFailure> {
    let backend = ServiceTls {
        server_name: None,
        trust: BackendTrust::Given(pem(listed)),
        names: vec!["box.test".into()],
        client: None,
    };
    let listed = authorities(&pem(listed)).unwrap();

    let mut results = Vec::new();
    for version in ALL_VERSIONS {
        for config in [for_servers(Some(&listed), HTTP1), for_backend(&backend, HTTP1)] {
            results.push(server_failure(config.unwrap(), "box.test", server(Arc::clone(&shown), version)).await);
        }
        results.push(client_failure(&listed, client(Arc::clone(&shown), version)).await);
    }

    assert!(results.iter().all(|result| *result == results[0]), "{results:?}");
    results.remove(0)
}

/// Replaces a backend with one that speaks TLS.
fn speak_tls(backend: &Backend, chain: &str) {
    let acceptor = server(identity(chain), &version::TLS13);
    let mut listener = memory::listen(backend.address);

    tokio::spawn(async move {
        while let Some(pipe) = listener.recv().await {
            let Ok(mut wire) = acceptor.accept(pipe).await.map(Wire::new) else { continue };
            tokio::spawn(async move {
                while wire.read().await.is_some() {
                    wire.write("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await;
                }
            });
        }
    });
}

async fn assert_cause(proxy: &Proxy, request: &str, phrase: &str) {
    assert_eq!(proxy.request(request, &[]).await.verdict(), (502, "backend_tls"));
    let cause = proxy.last_logged().await.cause.unwrap();
    assert!(cause.contains(phrase), "{cause}");
}

#[tokio::test]
async fn certificates_with_the_defaults_of_openssl_pass() {
    for (listed, shown) in [
        ("ca", "regular"),
        ("self-signed", "self-signed"),
        ("ca common-name", "common-name"),
        ("regular", "regular"),
        ("v1-sha1", "v1-sha1"),
        ("ca", "v1-by-ca"),
        ("impostor ca", "v1-by-ca ca"),
        ("rsa-ca", "rsa"),
        ("ca", "v1-by-intermediate intermediate"),
        ("intermediate", "v1-by-intermediate"),
        ("ca", "v3-common-name"),
        ("ca", "marked-as-ca"),
    ] {
        assert_eq!(failure(listed, identity(shown)).await, None, "{shown} under {listed}");
    }
}

#[tokio::test]
async fn faulty_certificates_are_refused_with_their_cause() {
    for (listed, shown, phrase) in [
        ("ca", "self-signed", "unknown authority"),
        ("rsa-ca", "v1-by-ca ca", "unknown authority"),
        ("ca", "v1-by-intermediate", "unknown authority"),
        ("impostor", "v1-by-ca ca", "a key other than"),
        ("expired", "expired", "expired at 2020-01-02"),
        ("ca", "v1-expired", "expired at 2020-01-02"),
        ("expired-ca", "v1-by-expired-ca", "authority has expired"),
        ("for-mail", "for-mail", "extended key usage"),
        ("ca", "v1-sha1", "unsupported algorithm"),
        ("p521-ca", "v1-by-p521-ca", "P-521"),
        ("constrained-ca", "v1-by-constrained-ca", "name constraints"),
        ("ca", "critical", "CriticalExtension"),
        ("ca", "v1-by-v1-user v1-user", "unknown authority"),
        ("ca", "v1-by-v3-user v3-user", "unknown authority"),
        ("v1-user", "v1-by-v1-user", "not allowed to sign"),
        ("v3-user", "v1-by-v3-user", "not allowed to sign"),
        ("ca", "v1-by-no-signer no-signer", "not allowed to sign"),
        ("ca", "v1-by-too-deep too-deep intermediate", "not allowed to sign"),
    ] {
        let cause = failure(listed, identity(shown)).await.expect(shown).to_string();
        assert!(cause.contains(phrase), "{shown} under {listed}: {cause}");
    }
}

/// Every server certificate among the fixtures is tried with its chain, under every authority.
#[tokio::test]
#[ignore = "needs the lab: cargo lab test"]
async fn no_chain_passes_that_openssl_refuses() {
    let blocks = include_str!("fixtures/certificates.pem").split("# ").skip(1);
    let names: Vec<&str> = blocks.filter_map(|block| block.lines().next()).collect();
    let (leaves, issuers): (Vec<&str>, Vec<&str>) =
        names.iter().partition(|name| TlsCertificate::of_pem(&pem(name), EC_KEY).is_ok());
    let directory = tempfile::tempdir().unwrap();
    let mut stricter = Vec::new();

    for leaf in leaves {
        let issuer = leaf.split_once("by-").map_or("ca", |(_, issuer)| issuer);
        let issuer = if issuer == "leaf" { "regular" } else { issuer };
        let shown = format!("{leaf} {issuer} intermediate");
        std::fs::write(directory.path().join("shown"), pem(&shown)).unwrap();

        for listed in issuers.iter().chain(&["regular"]).filter(|listed| **listed != leaf) {
            std::fs::write(directory.path().join("listed"), pem(listed)).unwrap();
            let phrase = "verify -partial_chain -auth_level 1 -purpose sslserver -verify_hostname box.test \
                         -no-CApath -no-CAstore -CAfile listed -untrusted shown shown";
            let openssl =
                std::process::Command::new("openssl").args(phrase.split(' ')).current_dir(&directory).output().unwrap();

            let config = for_servers(Some(&authorities(&pem(listed)).unwrap()), HTTP1).unwrap();
            let ours = server_failure(config, "box.test", server(identity(&shown), &version::TLS13)).await;
            assert!(ours.is_some() || openssl.status.success(), "{leaf} under {listed}: {openssl:?}");
            if ours.is_some() && openssl.status.success() {
                stricter.push(format!("{leaf} under {listed}"));
            }
        }
    }
    // The manual says that keys of P-521 are refused.
    assert_eq!(stricter, ["v1-by-p521-ca under p521-ca"]);
}

#[tokio::test]
async fn copy_of_a_trusted_certificate_without_its_key_is_refused() {
    let other_pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let other_key = certificate::pem("PRIVATE KEY", &other_pair.serialize_der());

    for shown in ["self-signed", "v1-by-ca"] {
        let key = PROVIDER.key_provider.load_private_key(PrivateKeyDer::from_pem_slice(other_key.as_bytes()).unwrap());
        let copy = CertifiedKey::new(identity(shown).cert.clone(), key.unwrap());
        assert_eq!(failure("self-signed ca", Arc::new(copy)).await, Some(TlsFailure::BadSignature));
        assert!(TlsCertificate::of_pem(&pem(shown), &other_key).is_err());
    }
}

#[tokio::test]
async fn pinned_certificate_needs_the_name_and_a_refusal_lists_its_own() {
    for (shown, name, presented) in [
        ("self-signed", "a.box.test", None),
        ("self-signed", "192.0.2.9", None),
        ("self-signed", "a.b.box.test", Some("*.box.test, 192.0.2.9, box.test")),
        ("common-name", "a.test", Some("Box.test")),
        ("other-name", "box.test", Some("other.test")),
    ] {
        let config = for_servers(Some(&authorities(&pem(shown)).unwrap()), HTTP1).unwrap();
        let expected = presented.map(|names| TlsFailure::WrongName { presented: names.into(), wanted: name.into() });
        assert_eq!(server_failure(config, name, server(identity(shown), &version::TLS13)).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn unverified_rule_takes_any_certificate_and_shares_no_connection_with_a_verified_one() {
    let keys = "tls.verify = false\n\
                [[rule]]\npath = '/named'\ntls = { name = 'box.test', verify = false }\n\
                [[rule]]\npath = '/verified'\ntls.name = 'box.test'";

    for kind in [Kind::Site, Kind::Mesh] {
        let (proxy, backend) = serve(kind, keys);
        speak_tls(&backend, "v1-by-ca");

        assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
        assert_eq!(proxy.request("GET web/named", &[]).await.verdict(), OK);
        assert_cause(&proxy, "GET web/verified", "unknown authority; put the certificate").await;
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_fails_the_handshake_is_explained() {
    for (reply, phrase) in [
        (&b"HTTP/1.1 400 Bad Request\r\n\r\n"[..], "does not speak TLS; check the port"),
        (b"", "has closed the connection"),
        // The alerts `handshake_failure` and `no_application_protocol`.
        (&[21, 3, 3, 0, 2, 2, 40], "cipher suite"),
        (&[21, 3, 3, 0, 2, 2, 120], "change the rule's `protocol`"),
    ] {
        let (proxy, backend) = serve(Kind::Site, "tls.verify = false");
        let mut listener = memory::listen(backend.address);
        tokio::spawn(async move {
            let mut open = Vec::new();
            while let Some(mut pipe) = listener.recv().await {
                pipe.write_all(reply).await.unwrap();
                pipe.shutdown().await.unwrap();
                open.push(pipe);
            }
        });

        assert_cause(&proxy, "GET web", phrase).await;
    }
}

#[tokio::test(start_paused = true)]
async fn refused_clients_are_all_logged_but_reported_once_and_for_five_minutes() {
    let mut proxy = Proxy::start(Kind::Gateway);
    let listeners = json!([{
        "name": "all", "hostname": "*", "port": 8443, "mode": "https",
        "certificates": [{ "origin": "secret", "chain": pem("regular"), "key": EC_KEY }],
        "clients": { "ca": pem("ca"), "is_optional": false },
    }]);
    let update = GatewayUpdate { listeners: Some(listeners.to_string()), is_tapped: true, ..GatewayUpdate::default() };
    assert_eq!(proxy.update_gateway(update).first(), None);

    for name in ["a.box.test", "b.box.test"] {
        let wire = proxy.connect_to(ListenerKind::Gateway { port: 8443 }, CLIENT);
        let _stream = client(identity("v1-expired"), &version::TLS13).connect(name.try_into().unwrap(), wire.0).await;

        let line = proxy.last_logged().await;
        assert_eq!(line.host, name);
        assert!(line.cause.unwrap().contains("expired at 2020-01-02"));
    }

    let [fallback] = &proxy.shared.fallbacks()[..] else { panic!("there is not exactly one fallback") };
    assert!(fallback.what.contains(CLIENT) && fallback.why.contains("expired"), "{fallback:?}");

    sleep_secs(300).await;
    assert_eq!(proxy.shared.fallbacks(), []);
}

#[tokio::test]
async fn pinned_leaf_cannot_issue_certificates() {
    assert!(failure("regular", identity("by-leaf")).await.is_some());
}
