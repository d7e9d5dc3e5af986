//! Sources, rate limits, preflights, passwords and redirects, and the order among them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_control::api::DeviceGroup;

use crate::testing::{CLIENT, Kind, OK, OTHER_CLIENT, in_every_mode, serve, sleep_secs};

/// The user `ann` with the password `open sesame`.
const BASIC_AUTH: &str = "basic_auth = ['ann:$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy']";

fn authorization(credentials: &str) -> String {
    format!("Authorization: Basic {}", STANDARD.encode(credentials))
}

#[tokio::test(start_paused = true)]
async fn client_outside_the_sources_is_refused_whatever_it_claims() {
    let rule = format!("sources = ['192.0.2.64/26']\ndeny_sources = ['{CLIENT}']");
    in_every_mode(&rule, async |proxy, _backend| {
        let claim = format!("X-Forwarded-For: {OTHER_CLIENT}");
        for client in [CLIENT, "203.0.113.1"] {
            let response = proxy.connect_from(client).request("GET web", &[&claim]).await;
            assert_eq!(response.verdict(), (403, "source_denied"));
        }
        assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &[]).await.verdict(), OK);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn fixed_response_comes_after_the_guards_and_reaches_no_instance() {
    let keys = format!(
        "deny_sources = '{OTHER_CLIENT}'\nresponse_headers.set.x-tier = 'a'
        [[rule]]\nexact = '/info'\nrespond = {{ body = '\"é\"', content_type = 'application/json' }}
        [[rule]]\npath = '/admin'\nrespond = 404"
    );
    for kind in [Kind::Site, Kind::Mesh] {
        let (proxy, backend) = serve(kind, &keys);
        let response = proxy.request("GET web/info", &[]).await;
        assert_eq!(response.verdict(), (200, "fixed_response"));
        assert_eq!(response.body, "\"é\"".as_bytes());
        assert_eq!(response.header("content-type"), "application/json");
        assert_eq!(response.header("x-tier"), "a");

        assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web/info", &[]).await.status(), 403);
        assert_eq!(proxy.request("GET web/admin/users", &[]).await.verdict(), (404, "fixed_response"));
        assert_eq!(proxy.request("GET web/ADMIN", &[]).await.verdict(), (400, "bad_path"));
        assert_eq!(backend.requests(), 0);

        // A success guards nothing, so its other spellings pass.
        assert_eq!(proxy.request("GET web/INFO", &[]).await.verdict(), OK);
    }
}

#[tokio::test(start_paused = true)]
async fn rate_is_limited_by_client_site_or_header_until_retry_after_has_passed() {
    for (by, other_client, other_key) in [("client", 200, 429), ("site", 429, 429), ("header:x-key", 429, 200)] {
        let rule = format!("rate_limit = [{{ rate = '2/h', by = '{by}' }}]");
        in_every_mode(&rule, async |proxy, backend| {
            let key = ["X-Key: a"];
            assert_eq!(proxy.request("GET web", &key).await.verdict(), OK);
            assert_eq!(proxy.request("GET web", &key).await.verdict(), OK);

            let refused = proxy.request("GET web", &key).await;
            assert_eq!(refused.verdict(), (429, "rate_limited"));
            assert_eq!(refused.header("retry-after"), "1800");
            assert_eq!(backend.requests(), 2);

            assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &key).await.status(), other_client, "{by}");
            assert_eq!(proxy.request("GET web", &["X-Key: b"]).await.status(), other_key, "{by}");

            sleep_secs(1799).await;
            assert_eq!(proxy.request("GET web", &key).await.status(), 429);
            sleep_secs(1).await;
            assert_eq!(proxy.request("GET web", &key).await.verdict(), OK);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_rule_has_its_own_buckets_and_keeps_them_when_the_site_changes() {
    let rules = ["/a", "/b"].map(|path| format!("[[rule]]\npath = '{path}'\nrate_limit.rate = '1/h'\n")).concat();
    for kind in [Kind::Site, Kind::Mesh] {
        let (mut proxy, _backend) = serve(kind, &rules);
        assert_eq!(proxy.request("GET web/a", &[]).await.verdict(), OK);

        proxy.define("web", &format!("to = 'web'\ncompress = true\n{rules}"));
        assert_eq!(proxy.request("GET web/a", &[]).await.status(), 429);
        assert_eq!(proxy.request("GET web/b", &[]).await.verdict(), OK);
    }
}

#[tokio::test(start_paused = true)]
async fn other_form_of_a_limited_header_gets_no_new_bucket() {
    let (proxy, _backend) = serve(Kind::Site, "rate_limit = { rate = '1/h', by = 'header:authorization' }");

    assert_eq!(proxy.request("GET web", &["Authorization: Bearer a"]).await.verdict(), OK);
    assert_eq!(proxy.request("GET web", &["Authorization: bearer  a"]).await.status(), 429);
    assert_eq!(proxy.request("GET web", &["Authorization: b", "Authorization: Bearer a"]).await.status(), 400);
}

#[tokio::test(start_paused = true)]
async fn only_the_right_password_passes_and_the_user_cannot_be_claimed() {
    in_every_mode(BASIC_AUTH, async |proxy, backend| {
        let challenge = proxy.request("GET web", &[]).await;
        assert_eq!(challenge.header("www-authenticate"), r#"Basic realm="web", charset="UTF-8""#);

        let response = proxy.request("GET web", &[&authorization("ann:open sesame"), "X-Forwarded-User: root"]).await;
        assert_eq!(response.echoed().headers("x-forwarded-user"), ["ann"]);

        // The second round would find a password that was remembered by mistake.
        for wrong in ["ann:open", "bob:open sesame", "ann", ""].repeat(2) {
            let response = proxy.request("GET web", &[&authorization(wrong)]).await;
            assert_eq!(response.verdict(), (401, "unauthenticated"), "{wrong}");
        }
        assert_eq!(backend.requests(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn preflight_needs_no_password_and_only_allowed_origins_are_named() {
    let rule = format!("{BASIC_AUTH}\ncors = {{ origins = ['https://*.example.com'], methods = ['PUT'] }}");
    in_every_mode(&rule, async |proxy, _backend| {
        let origin = "Origin: https://app.example.com";
        let method = "Access-Control-Request-Method: PUT";

        let allowed = proxy.request("OPTIONS web", &[origin, method]).await;
        assert_eq!(allowed.verdict(), (204, "preflight"));
        assert_eq!(allowed.header("access-control-allow-origin"), "https://app.example.com");

        let foreign = proxy.request("OPTIONS web", &["Origin: https://example.com.other.test", method]).await;
        assert_eq!(foreign.header("access-control-allow-origin"), "");

        let refused = proxy.request("PUT web", &[origin]).await;
        assert_eq!(refused.status(), 401);
        assert_eq!(refused.header("access-control-allow-origin"), "https://app.example.com");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn guards_apply_in_the_order_of_the_manual() {
    let (mut proxy, _backend) = serve(Kind::Site, "");
    let limit = "rate_limit = { rate = '2/h', by = 'site' }";
    proxy.define("web", &format!("sources = '{CLIENT}'\n{limit}\n{BASIC_AUTH}\nredirect.path = '/new'"));

    assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &[]).await.status(), 403);
    assert_eq!(proxy.request("GET web", &[]).await.status(), 401);
    assert_eq!(proxy.request("GET web", &[&authorization("ann:open sesame")]).await.status(), 302);
    assert_eq!(proxy.request("GET web", &[]).await.status(), 429);
}

#[tokio::test(start_paused = true)]
async fn redirect_keeps_the_called_port_except_at_a_site() {
    let rule = "path = '/old'\nredirect = { host = 'new.test', prefix = '/new', status = 301 }";
    for (kind, keys, location) in [
        (Kind::Site, format!("[[rule]]\n{rule}"), "http://new.test/new/a?b=c"),
        (Kind::Mesh, format!("[[rule]]\n{rule}"), "http://new.test:8080/new/a?b=c"),
        (Kind::Gateway, rule.to_owned(), "http://new.test:8080/new/a?b=c"),
    ] {
        let (proxy, _backend) = serve(kind, &keys);
        let response = proxy.request("GET web/old/a?b=c", &[]).await;
        assert_eq!(response.verdict(), (301, "redirect"));
        assert_eq!(response.header("location"), location);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_log_tells_an_unknown_user_from_a_wrong_password() {
    let (proxy, _backend) = serve(Kind::Site, BASIC_AUTH);

    let known = proxy.request("GET web", &[&authorization("ann:open")]).await;
    assert_eq!(proxy.last_logged().await.cause.unwrap(), "the password is wrong");
    let unknown = proxy.request("GET web", &[&authorization("bob:open")]).await;
    assert_eq!(proxy.last_logged().await.cause.unwrap(), "the user is not in `basic_auth`");

    assert_eq!(known.body, unknown.body);
    assert_eq!(known.header("www-authenticate"), unknown.header("www-authenticate"));
}

#[tokio::test(start_paused = true)]
async fn device_needs_every_instance_of_a_rule_and_gains_nothing_by_its_removal() {
    const DENIED: (u16, &str) = (403, "source_denied");
    let (mut proxy, _backend) = serve(Kind::Site, "");
    let instances = [proxy.pools["web"][0].address].into();
    proxy.devices = vec![DeviceGroup { addresses: vec![CLIENT.parse().unwrap()], fingerprints: vec![1], instances }];
    proxy.configure(&format!("trusted = ['{CLIENT}']\nproxy_protocol = ['{CLIENT}']"));
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);

    let _in_other_network = proxy.add_backend("web");
    let claim = format!("X-Forwarded-For: {OTHER_CLIENT}");
    assert_eq!(proxy.request("GET web", &[&claim]).await.verdict(), DENIED);
    assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &[]).await.verdict(), OK);

    proxy.devices.clear();
    proxy.configure("");
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), DENIED);
    sleep_secs(60).await;
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK, "a container may have the address now");
}

#[tokio::test(start_paused = true)]
async fn device_in_a_trusted_range_cannot_claim_another_address() {
    let (mut proxy, _backend) = serve(Kind::Site, &format!("sources = ['{OTHER_CLIENT}']"));
    let settings = format!("trusted = ['{CLIENT}']");
    let claim = format!("X-Forwarded-For: {OTHER_CLIENT}");
    proxy.configure(&settings);
    assert_eq!(proxy.request("GET web", &[&claim]).await.verdict(), OK);

    let instances = [proxy.pools["web"][0].address].into();
    proxy.devices = vec![DeviceGroup { addresses: vec![CLIENT.parse().unwrap()], fingerprints: vec![1], instances }];
    proxy.configure(&settings);
    assert_eq!(proxy.request("GET web", &[&claim]).await.verdict(), (403, "source_denied"));
}

#[tokio::test(start_paused = true)]
async fn listed_client_skips_the_login_and_cannot_name_a_user() {
    let (proxy, _backend) = serve(Kind::Site, &format!("{BASIC_AUTH}\nskip_login = '{CLIENT}'"));
    let response = proxy.request("GET web", &["X-Forwarded-User: ann"]).await;
    assert_eq!((response.verdict(), response.echoed().header("x-forwarded-user")), (OK, ""));

    let claim = format!("X-Forwarded-For: {CLIENT}");
    assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &[&claim]).await.status(), 401);
}

#[tokio::test(start_paused = true)]
async fn requests_with_one_password_share_a_place_in_the_queue() {
    let (proxy, _backend) = serve(Kind::Site, BASIC_AUTH);
    for (password, status) in [("ann:wrong", 401), ("ann:open sesame", 200)] {
        let mut wires: Vec<_> = (0..60).map(|_| proxy.connect()).collect();
        for wire in &mut wires {
            wire.begin("GET web", &[&authorization(password)]).await;
        }
        for wire in &mut wires {
            assert_eq!(wire.response().await.status(), status);
        }
    }
}
