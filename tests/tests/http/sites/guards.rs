//! Guards that must hold where a site meets certificate files and other members.

use std::io::BufReader;
use std::net::TcpListener;
use std::process::Command;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{netns, run, wait_for};
use overlay_tests::sites::{Edge, HOSTS, Wire, connect};
use serde_json::{Value, json};

use crate::sites::own_edge;
use crate::sites::protection::ANN;

fn shell(edge: &Edge, script: &str) -> Result<String> {
    run(Command::new("sh").args(["-ec", script]).current_dir(edge.directory()))
}

/// Starts an instance on h1 that gives every request this status and these headers.
fn serve(edge: &Edge, service: &str, response: &'static str) -> Result<()> {
    let container = &edge.overlay.containers[0];
    let listener = netns::within(container.view.namespace(), || Ok(TcpListener::bind((container.v4, 0))?))?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || -> Result<()> {
                let mut wire = Wire(BufReader::new(stream));
                loop {
                    wire.read()?;
                    wire.write(format!("HTTP/1.1 {response}\r\nContent-Length: 0\r\n\r\n"))?;
                }
            });
        }
    });
    edge.register(0, service, &format!("{service}-{}", address.port()), address)
}

fn await_words(edge: &Edge, words: &str) -> Result<()> {
    let has_them =
        || edge.lab().status("h1").ok()?.problems.into_iter().find(|problem| format!("{problem:?}").contains(words));
    Ok(wait_for(words, MAX_WAIT, has_them).map(drop)?)
}

/// Makes an RSA key, and returns a key set that publishes it for RS256.
fn key_set(edge: &Edge, name: &str) -> Result<String> {
    let modulus = format!("openssl genrsa -out {name} 2048 2>/dev/null; openssl rsa -in {name} -noout -modulus");
    let modulus = shell(edge, &format!("{modulus} | cut -d= -f2 | basenc -d --base16 | basenc -w0 --base64url"))?;
    Ok(json!({ "keys": [{ "kty": "RSA", "alg": "RS256", "n": modulus.trim(), "e": "AQAB" }] }).to_string())
}

fn bearer(edge: &Edge, key: &str, header: Value) -> Result<String> {
    let digest = header["alg"].as_str().unwrap().replace("RS", "-sha");
    let claims = json!({ "iss": "i", "aud": "a", "exp": 4_000_000_000u64, "realm": { "role": "admin" } });
    let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature =
        shell(edge, &format!("printf %s {signed} | openssl dgst {digest} -sign {key} | basenc -w0 --base64url"))?;
    Ok(format!("Authorization: Bearer {signed}.{}", signature.trim().trim_end_matches('=')))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn keys_and_spans_concern_only_trusted_hosts_and_tokens_keep_to_their_kind() -> Result<()> {
    let Some(edge) = own_edge("ske") else { return Ok(()) };
    let _backend = edge.backend(0, "bearer")?;
    edge.ctl("service add idp -p 80")?;
    let forger = edge.backend(2, "idp")?;
    forger.say(key_set(&edge, "forged")?);
    let site = |url: &str| {
        format!(
            "to = 'bearer'\nhosts = 'h1'\njwt = {{ issuer = 'i', audience = 'a', keys_url = '{url}', claims.'realm.role' = 'x-role' }}"
        )
    };
    let ask = |key, header| edge.ask("GET bearer.test", &[&bearer(&edge, key, header)?]);
    let usual = || json!({ "alg": "RS256", "typ": "at+jwt" });

    edge.ctl("proxy set edge --set otlp=http://idp.svc.overlay.internal/ --set sample_percent=100")?;
    edge.site("bearer.test", &site("http://idp.svc.overlay.internal/keys"))?;
    assert_eq!(ask("forged", usual())?.verdict(), (503, "auth_unavailable"));
    await_words(&edge, "the instances of idp on h3")?;
    edge.ctl("proxy set edge --set otlp_hosts=h1")?;
    // The first request's span may have left before that change. Applying nothing waits until the proxies have it.
    edge.apply("")?;
    assert_eq!(ask("forged", usual())?.status(), 503);
    await_words(&edge, "spans are lost")?;
    edge.ctl("proxy set edge --unset otlp --unset otlp_hosts --unset sample_percent")?;

    let issuer = edge.backend(0, "idp")?;
    issuer.say(key_set(&edge, "real")?);
    serve(&edge, "moved", "302 Moved\r\nLocation: http://idp.svc.overlay.internal/new")?;
    edge.ctl("service add moved -p 80")?;
    edge.site("bearer.test", &site("http://moved.svc.overlay.internal/"))?;
    let (answer, _) =
        wait_for("the real keys", MAX_WAIT, || ask("real", usual()).ok().filter(|answer| answer.status() == 200))?;
    assert_eq!(answer.echoed().header("x-role"), "admin");
    assert_eq!(ask("forged", usual())?.status(), 401);
    assert_eq!(ask("real", json!({ "alg": "RS512" }))?.status(), 401);
    assert_eq!(ask("real", json!({ "alg": "RS256", "typ": "logout+jwt" }))?.status(), 401);
    edge.lab().expect_problems(&["PROXY_FAULT"]);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn site_whose_file_is_gone_or_unusable_asks_for_no_password_in_clear() -> Result<()> {
    let Some(mut edge) = own_edge("sfi") else { return Ok(()) };
    edge.lab().expect_problems(&["SITE_CERTIFICATE"]);
    let _backend = edge.backend(0, "safe")?;
    let directory = edge.lab().certificates("h1")?.display().to_string();
    edge.site("safe.test", &format!("to = 'safe'\nbasic_auth = '{ANN}'"))?;
    let is_closed = |edge: &Edge| edge.await_verdict("GET safe.test", (308, "https_only"));
    let is_plain = |edge: &Edge| edge.await_verdict("GET safe.test", (401, "unauthenticated"));

    for (command, entry) in [("ln -s /nonexistent/live/w", "w"), ("touch", "safe.test.pfx"), ("mkdir", "safe.test_ecc")]
    {
        shell(&edge, &format!("{command} {directory}/{entry}"))?;
        is_closed(&edge)?;
        await_words(&edge, &format!("{entry} i"))?;
        shell(&edge, &format!("rm -r {directory}/{entry}"))?;
        is_plain(&edge)?;
    }

    edge.certify("safe.test")?;
    let on_h2 = || {
        connect(&edge.outside, HOSTS[1], 80)
            .ok()?
            .ask("GET safe.test", &[])
            .ok()
            .filter(|answer| answer.status() == 308)
    };
    wait_for("the host without the file to redirect", MAX_WAIT, on_h2)?;
    shell(&edge, &format!("rm {directory}/safe.test.*"))?;
    await_words(&edge, "is gone")?;
    edge.proxies.remove(0).replace_or_end(libc::SIGTERM)?;
    edge.proxies.insert(0, edge.lab().start_proxy("h1", &[])?);
    edge.apply("")?;
    assert_eq!(edge.ask("GET safe.test", &[])?.status(), 308);

    assert!(edge.ctl("site set safe.test --set certificate=none")?.contains("removes protection"));
    is_plain(&edge)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn expired_certificates_give_way_and_a_subject_names_only_itself() -> Result<()> {
    let Some(edge) = own_edge("sxp") else { return Ok(()) };
    edge.lab().expect_problems(&["CLIENT_CERTIFICATE", "SITE_CERTIFICATE"]);
    let _backend = edge.backend(0, "mutual")?;
    let inner = "old.site.overlay.internal";
    let directory = edge.lab().certificates("h1")?.display().to_string();
    shell(
        &edge,
        &format!(
            r#"exec 2>/dev/null
        ask() {{ openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $1.key -subj "$2" -addext $3; }}
        sign() {{ name=$1; shift; openssl x509 -req -copy_extensions copy -out $name.crt "$@"; }}
        for days in 1 -1; do
            ask ca$days /CN=ca$days basicConstraints=CA:TRUE >request; sign ca$days -in request -key ca$days.key -days $days
            ask user$days '/O=shop/CN=u1, OU=admins' basicConstraints=CA:FALSE | sign user$days -CA ca$days.crt -CAkey ca$days.key
        done
        ask old /CN=old subjectAltName=DNS:{inner} | sign old -CA ca1.crt -CAkey ca1.key -days -1
        install -m 644 old.key old.crt {directory}"#
        ),
    )?;
    edge.site("mutual.test", "to = 'mutual'")?;
    edge.certify("mutual.test")?;
    edge.site(
        "mutual.test",
        &format!("to = 'mutual'\nclient_ca = \"\"\"{}\"\"\"", shell(&edge, "cat ca-1.crt ca1.crt")?),
    )?;
    let ask = |user: &str| {
        let [certificate, key] = ["crt", "key"].map(|end| format!("{}/{user}.{end}", edge.directory().display()));
        edge.curl(HOSTS[0], &["-k", "--cert", &certificate, "--key", &key, "https://mutual.test/"])
    };

    assert_eq!(ask("user1")?.echoed().header("x-client-subject"), r"O=shop, CN=u1\, OU=admins");
    assert!(ask("user-1").is_err());
    await_words(&edge, "`client_ca` of mutual.test has expired")?;

    edge.site(inner, "to = 'mutual'\nsources = '0.0.0.0/0'")?;
    let is_trusted = || {
        edge.curl(HOSTS[0], &["--cacert", &edge.write("ca.pem", &edge.ctl("proxy ca")?)?, &format!("https://{inner}/")])
    };
    Ok(wait_for("the inner authority to step in", MAX_WAIT, || is_trusted().ok()).map(drop)?)
}
