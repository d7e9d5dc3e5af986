//! Tokens, and the times at which their issuer's keys are fetched.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use crate::testing::{Backend, Kind, OK, Proxy, in_every_mode, serve, sleep_secs};

struct SigningKey {
    id: &'static str,
    pair: Ed25519KeyPair,
}

impl SigningKey {
    fn new(id: &'static str, seed: u8) -> Self {
        Self { id, pair: Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap() }
    }

    fn key_set(&self) -> String {
        let public = URL_SAFE_NO_PAD.encode(self.pair.public_key());
        json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "kid": self.id, "x": public }] }).to_string()
    }

    fn authorization(&self, claims: Value) -> String {
        let header = json!({ "alg": "EdDSA", "kid": self.id });
        let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        format!("Authorization: Bearer {signed}.{}", URL_SAFE_NO_PAD.encode(self.pair.sign(signed.as_bytes())))
    }
}

fn claims() -> Value {
    json!({ "iss": "login", "aud": "shop", "sub": "ann", "exp": 4_000_000_000u64 })
}

/// Makes `web` require tokens, and returns the server that publishes the key.
fn require_tokens(proxy: &mut Proxy, key: &SigningKey) -> Backend {
    let issuer = proxy.add_backend("issuer");
    issuer.set_body(key.key_set());

    let keys = "to = 'web'\n[jwt]\nissuer = 'login'\naudience = 'shop'\nclaims.sub = 'x-user'";
    proxy.define("web", &format!("{keys}\nkeys_url = 'http://{}/keys'", issuer.address));
    issuer
}

async fn status_with(proxy: &Proxy, key: &SigningKey) -> u16 {
    proxy.request("GET web", &[&key.authorization(claims())]).await.status()
}

#[tokio::test(start_paused = true)]
async fn only_a_valid_token_passes_and_its_claims_cannot_be_forged() {
    in_every_mode("", async |mut proxy, _backend| {
        let key = SigningKey::new("a", 1);
        let issuer = require_tokens(&mut proxy, &key);

        let response = proxy.request("GET web", &[&key.authorization(claims()), "X_User: root"]).await;
        assert_eq!(response.verdict(), OK);
        assert_eq!(response.echoed().header("x-user"), "ann");
        assert_eq!(response.echoed().header("x_user"), "");

        for (name, value) in [("exp", json!(1000)), ("aud", json!("bank")), ("iss", json!("other"))] {
            let mut wrong = claims();
            wrong[name] = value;
            assert_eq!(proxy.request("GET web", &[&key.authorization(wrong)]).await.status(), 401, "{name}");
        }
        assert_eq!(status_with(&proxy, &SigningKey::new("a", 2)).await, 401);
        assert_eq!(issuer.requests(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn new_key_is_fetched_after_five_seconds_and_a_withdrawn_one_ends_after_five_minutes() {
    let (mut proxy, _backend) = serve(Kind::Site, "");
    let old = SigningKey::new("old", 1);
    let new = SigningKey::new("new", 2);
    let issuer = require_tokens(&mut proxy, &old);
    assert_eq!(status_with(&proxy, &old).await, 200);

    issuer.set_body(new.key_set());
    sleep_secs(4).await;
    assert_eq!(status_with(&proxy, &new).await, 401);
    sleep_secs(1).await;
    assert_eq!(status_with(&proxy, &new).await, 200);

    issuer.set_body(old.key_set());
    sleep_secs(200).await;
    assert_eq!(status_with(&proxy, &new).await, 200);
    sleep_secs(101).await;
    assert_eq!(status_with(&proxy, &new).await, 401);
}

#[tokio::test(start_paused = true)]
async fn unreachable_issuer_closes_the_site_and_is_reported_for_a_minute() {
    let (mut proxy, _backend) = serve(Kind::Site, "");
    let key = SigningKey::new("a", 1);
    require_tokens(&mut proxy, &key).kill().await;

    assert_eq!(status_with(&proxy, &key).await, 503);
    assert!(proxy.last_logged().await.cause.unwrap().starts_with("the keys cannot be fetched"));
    assert_eq!(proxy.shared.token_issuers.problems().len(), 1);
    let tables = proxy.shared.tables.load_full();
    let failures = || {
        crate::tables::FailureReport::default()
            .with_missing_keys(&tables, proxy.shared.token_issuers.without_keys())
            .failures
    };
    assert_eq!((&*failures()[0].site, &failures()[0].rules[..]), ("web", &[0][..]));

    sleep_secs(60).await;
    assert_eq!(failures(), []);
    assert!(proxy.shared.token_issuers.problems().is_empty());
}

#[tokio::test(start_paused = true)]
async fn refused_token_names_the_failed_check_to_the_client_and_in_the_log() {
    in_every_mode("", async |mut proxy, _backend| {
        let key = SigningKey::new("a", 1);
        let _issuer = require_tokens(&mut proxy, &key);
        let with_claim = |name: &str, value: Value| {
            let mut claims = claims();
            claims[name] = value;
            key.authorization(claims)
        };

        for (authorization, text) in [
            (with_claim("aud", json!("bank")), "(aud)"),
            (with_claim("iss", json!("other")), "(iss)"),
            (with_claim("exp", json!(1000)), "has expired"),
            (with_claim("exp", Value::Null), "no expiry"),
            (with_claim("nbf", json!(3_900_000_000u64)), "(nbf)"),
            (SigningKey::new("b", 1).authorization(claims()), "(kid)"),
            (SigningKey::new("a", 2).authorization(claims()), "signature"),
            ("Authorization: Bearer opaque".to_owned(), "not a signed"),
        ] {
            let response = proxy.request("GET web", &[&authorization]).await;
            let cause = proxy.last_logged().await.cause.unwrap();
            assert!(cause.contains(text), "{cause}");

            let challenge = format!(r#"Bearer realm="web", error="invalid_token", error_description="{cause}""#);
            assert_eq!(response.header("www-authenticate"), challenge);
            assert_eq!(response.body, format!("unauthenticated: {cause}\n").as_bytes());
        }

        assert_eq!(proxy.request("GET web", &[]).await.header("www-authenticate"), r#"Bearer realm="web""#);
    })
    .await;
}
