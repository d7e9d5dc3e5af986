//! Hosts with `auth-tls-secret`, and the ways in which a client might get around it.

use std::sync::Arc;

use overlay_routes::gateway::CLIENT_HEADERS;
use overlay_routes::variables::escape;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DistinguishedName, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;
use crate::testing::http2;

type TestIdentity = CertifiedIssuer<'static, KeyPair>;

const SECRET: (&str, &str) = ("auth-tls-secret", "default/ca");
const BAD: (u16, &str) = (400, "bad_certificate");
const DENIED: (u16, &str) = (403, "certificate_denied");
const FORGED: [&str; 3] = ["ssl-client-verify: SUCCESS", "ssl_client_subject_dn: CN=root", "ssl-client-cert: x"];

/// The name is also the serial number. One that begins with `ca` is an authority, and `old` has expired.
fn issue(name: &str, issuer: Option<&TestIdentity>) -> TestIdentity {
    let mut params = CertificateParams::default();
    params.serial_number = Some(name.as_bytes().to_vec().into());
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Müller, Inc");
    params.distinguished_name.push(DnType::CommonName, name);
    if name.starts_with("ca") {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    } else if name == "old" {
        params.not_after = date_time_ymd(2001, 1, 1);
    }

    let key = KeyPair::generate().unwrap();
    match issuer {
        Some(issuer) => TestIdentity::signed_by(params, key, issuer).unwrap(),
        None => TestIdentity::self_signed(params, key).unwrap(),
    }
}

fn revoke(issuer: &TestIdentity, name: &str, last_year: i32) -> String {
    let this_update = date_time_ymd(2000, 1, 1);
    let serial_number = name.as_bytes().to_vec().into();
    let revoked =
        RevokedCertParams { serial_number, revocation_time: this_update, reason_code: None, invalidity_date: None };
    let params = CertificateRevocationListParams {
        this_update,
        next_update: date_time_ymd(last_year, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    pem::encode("X509 CRL", params.signed_by(issuer).unwrap().der())
}

fn trusting(root: &TestIdentity, ingresses: &[Value]) -> Class {
    let mut class = Class::plain(&[]);
    class.objects.ca = pem::encode("CERTIFICATE", root.der());
    // A forged header with underscores must go even where the class lets others pass.
    class.apply(json!({ "annotations": { "enable-underscores-in-headers": true } }), ingresses);
    class
}

fn client(chain: &[&TestIdentity], signer: Option<&TestIdentity>) -> Arc<ClientConfig> {
    let mut config = tls::for_any_server(tls::HTTP1);
    if let Some(signer) = signer {
        let key = tls::PROVIDER.key_provider.load_private_key(signer.key().serialize_der().try_into().unwrap());
        let shown = CertifiedKey::new(chain.iter().map(|identity| identity.der().clone()).collect(), key.unwrap());
        Arc::make_mut(&mut config).client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(shown));
    }
    config
}

async fn connect(class: &Class, server_name: &'static str, config: &Arc<ClientConfig>) -> Wire {
    let plain = class.proxy.connect_to(ListenerKind::Gateway { port: 443 }, CLIENT);
    Wire::new(TlsConnector::from(Arc::clone(config)).connect(server_name.try_into().unwrap(), plain.0).await.unwrap())
}

async fn get(class: &Class, chain: &[&TestIdentity]) -> Message {
    connect(class, "web", &client(chain, chain.first().copied())).await.request("GET web/", &FORGED).await
}

#[tokio::test(start_paused = true)]
async fn each_mode_admits_its_clients() {
    let root = issue("ca", None);
    let [ann, old] = ["ann", "old"].map(|name| issue(name, Some(&root)));
    let stranger = issue("ann", None);

    for (mode, expected) in [
        ("", ["SUCCESS", "400", "400", "400"]),
        ("optional", ["SUCCESS", "NONE", "400", "400"]),
        ("optional_no_ca", ["SUCCESS", "NONE", "FAILED:self-signed certificate", "400"]),
        ("off", ["NONE"; 4]),
    ] {
        let class = trusting(&root, &[ingress("web/", &[SECRET, ("auth-tls-verify-client", mode)])]);
        for (chain, expected) in [&[&ann][..], &[], &[&stranger], &[&old]].into_iter().zip(expected) {
            let response = get(&class, chain).await;
            if expected == "400" {
                assert_eq!(response.verdict(), BAD, "{mode}");
                continue;
            }

            let seen = response.echoed();
            assert_eq!(seen.headers("ssl-client-verify"), [expected], "{mode}");
            for name in ["ssl_client_subject_dn", "ssl-client-cert", "x-client-subject"] {
                assert_eq!(seen.header(name), "", "{mode} {name}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn subject_is_matched_and_passed_on_as_nginx_writes_it() {
    let root = issue("ca", None);
    let ann = issue("ann", Some(&root));
    let annotations = [
        SECRET,
        ("auth-tls-match-cn", "CN=(ann|bob),"),
        ("auth-tls-pass-certificate-to-upstream", "true"),
        ("auth-tls-error-page", "https://help.test/"),
        ("auth-url", "http://auth/"),
    ];
    let class = trusting(&root, &[ingress("web/", &annotations)]);

    let whole = escape(&pem::encode("CERTIFICATE", ann.der()));
    let expected = ["SUCCESS", r"CN=ann,O=M\C3\BCller\, Inc", r"CN=ca,O=M\C3\BCller\, Inc", &whole];
    for seen in [get(&class, &[&ann]).await.echoed(), class.auth.last_request()] {
        assert_eq!(CLIENT_HEADERS.map(|name| seen.header(name)), expected);
    }

    assert_eq!(get(&class, &[&issue("anne", Some(&root))]).await.verdict(), DENIED);
    let sent_away = get(&class, &[]).await;
    assert_eq!((sent_away.status(), sent_away.header("location")), (302, "https://help.test/"));
}

#[tokio::test(start_paused = true)]
async fn certificate_counts_only_with_its_key_and_a_true_chain_within_the_depth() {
    let root = issue("ca", None);
    let upper = issue("ca1", Some(&root));
    let lower = issue("ca2", Some(&upper));
    let [ann, bob] = [issue("ann", Some(&upper)), issue("bob", Some(&lower))];
    let false_root = issue("ca", None);

    for (depth, at_two) in [("", BAD), ("2", OK)] {
        let class = trusting(&root, &[ingress("web/", &[SECRET, ("auth-tls-verify-depth", depth)])]);
        assert_eq!(get(&class, &[&ann, &root, &lower, &upper]).await.verdict(), OK);
        assert_eq!(get(&class, &[&bob, &lower, &upper]).await.verdict(), at_two);
        assert_eq!(get(&class, &[&issue("eve", Some(&ann)), &ann, &upper]).await.verdict(), BAD);
        assert_eq!(get(&class, &[&issue("eve", Some(&false_root)), &false_root]).await.verdict(), BAD);

        let mut without_key = connect(&class, "web", &client(&[&ann, &upper], Some(&bob))).await;
        without_key.begin("GET web/", &[]).await;
        assert!(without_key.read().await.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_reaches_open_connections_and_returning_clients() {
    let root = issue("ca", None);
    let middle = issue("ca1", Some(&root));
    let ann = issue("ann", Some(&middle));
    let ingresses = [ingress("web/", &[SECRET])];

    for (lists, expected) in [
        (revoke(&root, "ann", 3000) + &revoke(&middle, "bob", 3000), OK),
        (revoke(&root, "bob", 3000) + &revoke(&middle, "ann", 3000), BAD),
        (revoke(&root, "ca1", 3000) + &revoke(&middle, "bob", 3000), BAD),
        (revoke(&root, "bob", 3000) + &revoke(&middle, "bob", 2001), BAD),
        (revoke(&root, "bob", 3000), BAD),
    ] {
        let mut class = trusting(&root, &ingresses);
        let config = client(&[&ann, &middle], Some(&ann));
        let mut open = connect(&class, "web", &config).await;
        assert_eq!(open.request("GET web/", &[]).await.verdict(), OK);

        class.objects.crl = Some(lists);
        class.apply(json!({}), &ingresses);
        assert_eq!(open.request("GET web/", &[]).await.verdict(), expected);
        assert_eq!(connect(&class, "web", &config).await.request("GET web/", &[]).await.verdict(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn no_other_connection_reaches_the_host() {
    let mut class = trusting(&issue("ca", None), &[ingress("web/", &[])]);
    let anybody = client(&[], None);
    let mut earlier = connect(&class, "web", &anybody).await;
    assert_eq!(earlier.request("GET web/", &FORGED).await.echoed().header("ssl-client-verify"), "");

    let neighbour = ingress("web/", &[("server-alias", "alias.test")]);
    class.apply(json!({}), &[neighbour, ingress("web/admin", &[SECRET]), ingress("open.test/", &[])]);
    assert_eq!(earlier.request("GET web/", &[]).await.status(), 421);
    assert!(earlier.is_closed().await);

    // The client offers the ticket of its earlier session to `web`, and sends no name for an address.
    for (server_name, status) in [("web", 400), ("open.test", 421), ("192.0.2.1", 400)] {
        for line in ["GET web/", "GET WEB.:443/admin"] {
            assert_eq!(connect(&class, server_name, &anybody).await.request(line, &[]).await.status(), status);
        }
    }
    let coalesced = connect(&class, "open.test", &tls::for_any_server(tls::HTTP2)).await;
    assert!(http2::request(coalesced, &[]).await.starts_with("misdirected"));
    assert_eq!(class.https("alias.test/", &[]).await.verdict(), BAD);

    class.trust_client();
    assert_eq!(class.http("web/", &["X-Forwarded-Proto: https"]).await.verdict(), DENIED);
    assert_eq!(class.https("web/", &["X-Forwarded-Proto: http"]).await.verdict(), BAD);
}

#[tokio::test(start_paused = true)]
async fn plain_http_serves_only_redirects_and_challenges() {
    let challenges = "web/.well-known/acme-challenge";
    let redirected = ingress("web/app", &[SECRET, ("force-ssl-redirect", "true")]);
    let class = trusting(&issue("ca", None), &[redirected, ingress("web/", &[]), ingress(challenges, &[])]);

    assert_eq!(class.http("web/app", &[]).await.status(), 308);
    assert_eq!(class.http("web/", &[]).await.verdict(), DENIED);
    assert_eq!(class.http(&format!("{challenges}/a-_1"), &[]).await.verdict(), OK);
    assert_ne!(class.http(&format!("{challenges}/..%2f..%2f"), &[]).await.status(), 200);
    assert_eq!(
        ["web/app", "web/"].map(|name| class.verdict(name).fidelity()),
        [IngressFidelity::Same, IngressFidelity::Different]
    );
}

#[tokio::test(start_paused = true)]
async fn demand_that_cannot_be_met_closes_its_paths() {
    let root = issue("ca", None);
    for (older, newer) in [
        (&[("auth-tls-secret", "absent")][..], &[][..]),
        (&[("auth-tls-secret", "other/ca")], &[]),
        (&[SECRET, ("auth-tls-match-cn", "a)|(b")], &[]),
        (&[SECRET, ("auth-tls-verify-client", "optional")], &[SECRET]),
        (&[("auth-tls-secret", "another")], &[SECRET]),
    ] {
        let class = trusting(&root, &[ingress("web/older", older), ingress("web/", newer)]);
        assert!(class.verdict("web/").is_refused());
        assert_eq!(get(&class, &[]).await.status(), 503, "{older:?}");
    }

    let passthrough = ingress("web/", &[("ssl-passthrough", "true")]);
    let class = trusting(&root, &[ingress("web/a", &[SECRET]), passthrough, ingress("/", &[SECRET])]);
    assert!(class.verdict("web/").is_refused());
    assert_eq!(class.https("web/a", &[]).await.verdict(), BAD);
    assert_eq!(class.https("any.test/", &[]).await.status(), 503);
}
