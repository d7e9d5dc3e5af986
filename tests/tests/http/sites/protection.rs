//! Rate limits, source ranges, authentication, and the hosts that may serve a site.

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run, wait_for};
use overlay_tests::sites::{HOSTS, OUTSIDE, connect};
use serde_json::{Value, json};
use std::process::Command;

use crate::sites::edge;

/// The user `ann` with the password `open sesame`.
pub(super) const ANN: &str = "ann:$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sources_rate_limit_authentication_service_and_cache_work_across_hosts() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(0, "guarded")?;
    let judge = edge.backend(1, "judge")?;
    let guards = "rate_limit.rate = '3/h'\nforward_auth = { to = 'judge', path = '/auth' }";
    edge.site("guarded.test", &format!("to = 'guarded'\ncache = true\nsources = '{OUTSIDE}'\n{guards}"))?;
    let ask = || edge.ask("GET guarded.test", &["X-Answer: Cache-Control: public, max-age=600"]);

    let mut stranger = connect(edge.lab().host("h3")?.view(), HOSTS[0], 80)?;
    assert_eq!(stranger.ask("GET guarded.test", &[])?.verdict(), (403, "source_denied"));
    assert_eq!(edge.ask("GET guarded.test", &["Host: other.test"])?.status(), 400);

    assert_eq!(ask()?.status(), 200);
    assert_eq!(ask()?.header("cache-status"), "overlay-proxy; hit");

    judge.behave("403");
    assert_eq!(ask()?.verdict(), (403, "auth_refused"));
    assert_eq!(ask()?.verdict(), (429, "rate_limited"));
    assert_eq!(backend.requests(), 1);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn password_is_checked_and_the_user_cannot_be_claimed() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let backend = edge.backend(0, "locked")?;
    edge.site(
        "locked.test",
        &format!("to = 'locked'\nbasic_auth = '{ANN}'\n[[rule]]\npath = '/open'\nbasic_auth = false"),
    )?;
    let ask = |user: &str| {
        edge.ask(
            "GET locked.test",
            &[&format!("Authorization: Basic {}", STANDARD.encode(user)), "X-Forwarded-User: root"],
        )
    };
    assert!(edge.ask("GET locked.test", &[])?.header("www-authenticate").starts_with("Basic realm="));
    assert_eq!(ask("ann:open sesame")?.echoed().headers("x-forwarded-user"), ["ann"]);
    for wrong in ["ann:open", "bob:open sesame", "ann", ""] {
        assert_eq!(ask(wrong)?.verdict(), (401, "unauthenticated"), "{wrong}");
    }
    assert_eq!(backend.requests(), 1);
    assert_eq!(edge.ask("GET locked.test/open", &["X-Forwarded-User: root"])?.echoed().header("x-forwarded-user"), "");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn token_is_checked_against_the_issuers_keys() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let (_backend, issuer) = (edge.backend(0, "tokens")?, edge.backend(1, "issuer")?);
    let shell = |script: &str| run(Command::new("sh").args(["-ec", script]).current_dir(edge.directory()));
    let modulus = shell("openssl genrsa -out jwt.key 2048 2>/dev/null; openssl rsa -in jwt.key -noout -modulus")?;
    let digits = modulus.trim().trim_start_matches("Modulus=");
    let modulus: Vec<u8> =
        (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16)).collect::<Result<_, _>>()?;
    issuer.say(
        json!({ "keys": [{ "kty": "RSA", "kid": "1", "n": URL_SAFE_NO_PAD.encode(modulus), "e": "AQAB" }] })
            .to_string(),
    );
    let jwt = format!(
        "{{ issuer = 'login', audience = 'shop', keys_url = 'http://{}/keys', claims.sub = 'x-user' }}",
        issuer.address
    );
    edge.site("tokens.test", &format!("to = 'tokens'\njwt = {jwt}"))?;
    let token = |algorithm: &str, changes: Value| {
        let mut claims = json!({ "iss": "login", "aud": "shop", "sub": "ann", "exp": 4_000_000_000u64 });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let signed = [json!({ "alg": algorithm, "kid": "1" }), claims]
            .map(|it| URL_SAFE_NO_PAD.encode(it.to_string()))
            .join(".");
        shell(&format!("printf %s {signed} | openssl dgst -sha256 -sign jwt.key -out signature")).unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(std::fs::read(edge.directory().join("signature")).unwrap()))
    };
    let ask = |token: &str| edge.ask("GET tokens.test", &[&format!("Authorization: Bearer {token}"), "X_User: root"]);
    let good = token("RS256", json!({}));
    let seen = ask(&good)?.echoed();
    assert_eq!((seen.header("x-user"), seen.header("x_user")), ("ann", ""), "{}", seen.head);
    let other = token("RS256", json!({ "sub": "root" }));
    let forged = format!("{}.{}", other.rsplit_once('.').unwrap().0, good.rsplit_once('.').unwrap().1);
    let wrong =
        [json!({ "exp": 1000 }), json!({ "aud": "bank" }), json!({ "iss": "other" })].map(|it| token("RS256", it));
    for token in wrong.iter().chain(&[forged, token("none", json!({})), "x".to_owned()]) {
        assert_eq!(ask(token)?.verdict(), (401, "unauthenticated"), "{token}");
    }
    assert_eq!(issuer.requests(), 1);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn instance_on_a_host_that_the_site_does_not_name_gets_nothing_and_is_shown() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    let _own = edge.backend(1, "bank")?;
    edge.ctl("site add bank.test --to bank --hosts h2")?;
    let intruder = edge.backend(2, "bank")?;
    assert!(edge.await_problem("h1", "SITE_INSTANCE_IGNORED")?.contains("h3"));
    edge.apply("")?;
    assert!((0..30).all(|_| edge.ask("GET bank.test", &[]).unwrap().status() == 200) && intruder.requests() == 0);
    edge.ctl("site set bank.test --hosts h2,h3")?;
    wait_for("h3 to serve it", MAX_WAIT, || edge.ask("GET bank.test", &[]).ok().filter(|_| intruder.requests() > 0))?;
    Ok(())
}
