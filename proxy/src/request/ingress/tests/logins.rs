//! Passwords and authentication services, with the annotations from the services' own guides.

use overlay_routes::gateway::BackendTrust;

use super::*;
use crate::testing::OTHER_CLIENT;

const SERVICE: (&str, &str) = ("auth-url", "http://auth.sso.svc.cluster.local/verify");
const BASIC: (&str, &str) = ("auth-type", "basic");
const USERS: (&str, &str) = ("auth-secret", "apr1");
/// The user `a` with the password `a`.
const PASSWORD: &str = "Authorization: Basic YTph";
const REFUSED: (u16, &str) = (503, "ingress_refused");

fn protected(annotations: &[(&str, &str)]) -> Class {
    let class = Class::plain(&[ingress("a.test/", annotations)]);
    assert!(class.verdict("a.test/").fidelity() < IngressFidelity::Different, "{:?}", class.verdict("a.test/"));
    class
}

fn companion(service: &str, annotations: &[(&str, &str)]) -> Value {
    let mut object = ingress("a.test/oauth2", annotations);
    object["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"] = service.into();
    object
}

async fn sign_in_url(class: &Class, place: &str) -> String {
    class.auth.set_script(|_| "401 No\r\nSet-Cookie: state=1\r\nX-Vouch-Err: e\r\nLocation: https://own.test/".into());
    let response = class.https(place, &[]).await;
    assert_eq!((response.status(), response.header("set-cookie")), (302, "state=1"));
    response.header("location").to_owned()
}

#[tokio::test(start_paused = true)]
async fn authelia_is_asked_as_by_ingress_nginx() {
    let class = protected(&[
        ("auth-method", "GET"),
        ("auth-url", "http://authelia.sso.svc.cluster.local.:9091/api/authz/auth-request"),
        ("auth-signin", "https://login.test?rm=$request_method"),
        ("auth-response-headers", "Remote-User,Remote-Name,Remote-Groups,Remote-Email"),
        ("auth-snippet", "proxy_set_header X-Forwarded-Method $request_method;"),
        ("auth-cache-key", "$remote_user$http_authorization"),
        ("auth-keepalive", "10"),
    ]);
    class.auth.set_script(|_| "200 OK\r\nRemote-User: ann".into());

    let (mut wire, _) = class.handshake("a.test").await;
    let sent = ["Cookie: s=1", "Remote-Groups: admins", "X-Original-URL: x", "X-Auth-Request-Redirect: x"];
    let seen = wire.request("PUT a.test/a?b=1", &sent).await.echoed();
    assert_eq!([seen.header("remote-user"), seen.header("remote-groups")], ["ann", ""]);

    let asked = class.auth.last_request();
    assert!(asked.head.starts_with("GET /api/authz/auth-request "));
    for (name, value) in [
        ("host", "authelia.sso.svc.cluster.local."),
        ("cookie", "s=1"),
        ("x-original-url", "https://a.test/a?b=1"),
        ("x-original-method", "PUT"),
        ("x-forwarded-method", "PUT"),
        ("x-auth-request-redirect", "/a?b=1"),
        ("x-sent-from", "nginx-ingress-controller"),
        ("x-scheme", "https"),
        ("x-real-ip", CLIENT),
        ("x-request-id", seen.header("x-request-id")),
    ] {
        assert_eq!(asked.headers(name), [value], "{name}");
    }
    assert_eq!(sign_in_url(&class, "a.test/a?b=1").await, "https://login.test?rm=GET&rd=https://a.test%2Fa%3Fb%3D1");
}

#[tokio::test(start_paused = true)]
async fn authentik_gets_the_host_with_its_port_and_renews_its_cookie() {
    let class = protected(&[
        ("auth-url", "http://outpost.authentik.svc.cluster.local:9000/outpost.goauthentik.io/auth/nginx"),
        ("auth-response-headers", "Set-Cookie,X-authentik-username"),
        ("auth-snippet", "proxy_set_header X-Forwarded-Host $http_host;\n"),
    ]);
    class.auth.set_script(|_| "200 OK\r\nX-authentik-username: ann\r\nSet-Cookie: s=2".into());

    let response = class.http("a.test:8080/", &[]).await;
    assert_eq!([response.header("set-cookie"), response.echoed().header("x-authentik-username")], ["s=2", "ann"]);
    assert_eq!(class.auth.last_request().headers("x-forwarded-host"), ["a.test:8080"]);
}

#[tokio::test(start_paused = true)]
async fn sign_in_url_is_that_of_ingress_nginx() {
    let none = ("auth-method", "");
    let vouch = ("auth-snippet", "# for 401\nauth_request_set $auth_resp_err $upstream_http_x_vouch_err;");
    for (page, more, expected) in [
        ("https://$host/in", none, "https://a.test/in?rd=https://a.test%2Fp"),
        ("https://$host/in?rd=$escaped_request_uri", none, "https://a.test/in?rd=%2Fp"),
        ("/in?rd=$scheme://$http_host$escaped_request_uri&x", none, "/in?rd=https://a.test%2Fp&x"),
        ("/in?rd=https://fixed.test/", none, "/in?rd=https://fixed.test/"),
        ("/in?rd=", none, "/in?rd=https://a.test%2Fp"),
        ("/in?rd=1", ("auth-signin-redirect-param", "next"), "/in?rd=1&next=https://a.test%2Fp"),
        ("/in?url=$http_host$request_uri&error=$auth_resp_err", vouch, "/in?url=a.test/p&error=&rd=https://a.test%2Fp"),
        (
            "$to?rd=1",
            ("configuration-snippet", "auth_request_set $to $upstream_http_location;"),
            "https://own.test/?rd=1",
        ),
    ] {
        assert_eq!(sign_in_url(&protected(&[SERVICE, ("auth-signin", page), more]), "a.test/p").await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn way_back_cannot_lead_to_another_host() {
    let class = protected(&[SERVICE, ("auth-signin", "/in?rd=$request_uri")]);
    assert_eq!(sign_in_url(&class, "a.test//other.test").await, "/in?rd=/other.test");
    assert_eq!(sign_in_url(&class, "a.test/%2Fother.test").await, "/in?rd=https://a.test/%2Fother.test");
}

#[tokio::test(start_paused = true)]
async fn oauth2_proxy_sees_the_token_that_it_replaces() {
    let snippet = r#"
        auth_request_set $user $upstream_http_x_auth_request_user;
        proxy_set_header X-User $user;
        auth_request_set $part $upstream_cookie__oauth2_proxy_1;
        access_by_lua_block {
          if ngx.var.part ~= "" then
            ngx.header["Set-Cookie"] = "_oauth2_proxy_1=" .. ngx.var.part .. ngx.var.auth_cookie:match("(; .*)")
          end
        }"#;
    let url = ("auth-url", "https://$host/oauth2/auth");
    let main =
        ingress("a.test/", &[url, ("auth-response-headers", "Authorization"), ("configuration-snippet", snippet)]);
    let class = Class::plain(&[main, companion("auth", &[("upstream-vhost", "sso.test")])]);
    let sent = ["Authorization: mine", "X-User: root"];

    let seen = class.http("a.test/", &sent).await.echoed();
    assert_eq!([seen.header("authorization"), seen.header("x-user")], ["", ""]);
    let asked = class.auth.last_request();
    assert_eq!([asked.header("authorization"), asked.header("host")], ["mine", "sso.test"]);
    assert_eq!(class.http("a.test/oauth2/info", &sent).await.echoed().header("authorization"), "mine");

    class.auth.set_script(|_| {
        "202 OK\r\nAuthorization: new\r\nX-Auth-Request-User: ann\r\nSet-Cookie: a\r\nSet-Cookie: b".into()
    });
    let response = class.http("a.test/", &sent).await;
    assert_eq!(response.headers("set-cookie"), ["a", "b"]);
    assert_eq!([response.echoed().headers("authorization"), response.echoed().headers("x-user")], [["new"], ["ann"]]);
}

#[tokio::test(start_paused = true)]
async fn cookie_goes_with_an_error_only_on_demand() {
    for (always, cookie) in [("true", "s=2"), ("false", "")] {
        let class = protected(&[SERVICE, ("auth-always-set-cookie", always)]);
        class.auth.set_script(|_| "200 OK\r\nSet-Cookie: s=2".into());
        assert_eq!(class.http("a.test/", &["X-Do: 404"]).await.header("set-cookie"), cookie);
    }
}

#[tokio::test(start_paused = true)]
async fn subrequest_takes_its_method_query_and_headers_from_the_annotations() {
    let class = protected(&[
        ("auth-url", "http://external-auth.default.svc?for=$http_x_for&group=a@b"),
        ("auth-method", "HEAD"),
        ("auth-request-redirect", "https://$host/home"),
        (
            "auth-snippet",
            "proxy_set_header Host $host; proxy_set_header Cookie ''; proxy_set_header Content-Length '';",
        ),
    ]);
    class.auth.behave("403");
    let response = class.http("a.test/", &["Cookie: s=1", "X-For: x#"]).await;
    assert_eq!((response.status(), response.body.len()), (403, 0));

    let asked = class.auth.last_request();
    assert!(asked.head.starts_with("HEAD /?for=x%23&group=a@b "), "{}", asked.head);
    assert_eq!([asked.header("host"), asked.header("cookie")], ["a.test", ""]);
    assert_eq!(asked.headers("x-auth-request-redirect"), ["https://a.test/home"]);
}

#[tokio::test(start_paused = true)]
async fn login_that_cannot_be_honoured_closes_the_ingress_with_every_reason() {
    let rename = "auth_request_set $user $upstream_http_user; proxy_set_header User $user;";
    for (annotations, reasons) in [
        (
            &[SERVICE, ("auth-snippet", "if ($uri) { return 200; } proxy_set_header A $b;"), ("auth-signin", "/$c")][..],
            3,
        ),
        (&[SERVICE, ("configuration-snippet", "access_by_lua_block { ngx.exit(403) }")], 1),
        (&[("auth-url", "http://auth$request_uri"), ("auth-method", "CONNECT")], 2),
        (&[("auth-url", "http://$host/oauth2/auth"), BASIC, ("auth-secret", "other/users")], 2),
        (&[SERVICE, ("auth-proxy-set-headers", "other/headers")], 1),
        (&[("configuration-snippet", rename)], 2),
        (&[SERVICE, ("auth-snippet", &"proxy_set_header A b;".repeat(300))], 1),
        (&[SERVICE, ("configuration-snippet", &rename.repeat(300))], 1),
    ] {
        let class = Class::plain(&[ingress("a.test/", annotations), companion("external-auth", &[])]);
        assert_eq!(class.verdict("a.test/").refusals.len(), reasons, "{:?}", class.verdict("a.test/"));
        assert_eq!(class.http("a.test/", &[]).await.verdict(), REFUSED);
    }
}

#[tokio::test(start_paused = true)]
async fn service_of_the_class_protects_all_but_those_that_opt_out() {
    let class = Class::new(
        json!({ "annotations": { "auth-url": SERVICE.1, "auth-signin": "/in", "no-auth-locations": "/a, /health" } }),
        &[
            ingress("a.test/", &[("auth-url", ""), ("auth-signin", "/mine")]),
            ingress("a.test/health", &[]),
            ingress("own.test/", &[("auth-url", "http://auth/own"), ("enable-global-auth", "false")]),
            ingress("open.test/", &[("enable-global-auth", "false")]),
        ],
    );
    assert_eq!(sign_in_url(&class, "a.test/").await, "/in?rd=https://a.test%2F");
    for (place, status) in [("a.test/health", 200), ("own.test/", 401), ("open.test/", 200)] {
        assert_eq!(class.http(place, &[]).await.status(), status, "{place}");
    }
}

#[tokio::test(start_paused = true)]
async fn apr1_password_is_needed_everywhere_but_at_the_challenge() {
    let annotations = [BASIC, USERS, ("auth-realm", "Staff")];
    let challenges = "a.test/.well-known/acme-challenge";
    let class = Class::plain(&[ingress("a.test/", &annotations), ingress(challenges, &annotations)]);

    assert!(class.http("a.test/", &[]).await.header("www-authenticate").starts_with("Basic realm=\"Staff\""));
    let seen = class.http("a.test/", &[PASSWORD]).await.echoed();
    assert_eq!([seen.header("x-forwarded-user"), seen.header("authorization")], ["a", ""]);

    assert_eq!(class.http(&format!("{challenges}/token"), &[]).await.verdict(), OK);
    for escape in ["../../x", "..%2f..%2fx", "..;/..;/x"] {
        assert_ne!(class.http(&format!("{challenges}/{escape}"), &[]).await.status(), 200, "{escape}");
    }
}

#[tokio::test(start_paused = true)]
async fn satisfy_any_needs_one_guard_and_all_needs_each() {
    for (satisfy, range, header, answer, status) in [
        ("any", CLIENT, "A: 1", "403", 200),
        ("any", OTHER_CLIENT, PASSWORD, "403", 200),
        ("any", OTHER_CLIENT, "A: 1", "200", 200),
        ("any", OTHER_CLIENT, "A: 1", "403", 401),
        ("any", "", "A: 1", "403", 401),
        ("all", OTHER_CLIENT, PASSWORD, "200", 403),
        ("all", CLIENT, PASSWORD, "403", 403),
        ("all", CLIENT, PASSWORD, "200", 200),
    ] {
        let class = protected(&[BASIC, USERS, SERVICE, ("satisfy", satisfy), ("whitelist-source-range", range)]);
        class.auth.behave(answer);
        assert_eq!(class.http("a.test/", &[header]).await.status(), status, "{satisfy} {range} {header} {answer}");
    }

    for (login, status) in [(&[][..], 403), (&[BASIC, USERS], 401), (&[SERVICE], 401)] {
        let class = protected(&[login, &[("satisfy", "any"), ("whitelist-source-range", OTHER_CLIENT)]].concat());
        class.auth.behave("401");
        assert_eq!(class.http("a.test/", &[]).await.status(), status, "{login:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_spelling_does_not_get_a_weaker_login() {
    let by_name = ("auth-snippet", "proxy_set_header X-App $ingress_name;");
    for (root, admin, status) in [
        (&[SERVICE][..], &[SERVICE][..], 200),
        (&[SERVICE, ("satisfy", "any"), ("whitelist-source-range", CLIENT)], &[SERVICE], 400),
        (&[SERVICE, BASIC, USERS, ("satisfy", "any")], &[BASIC, USERS], 400),
        (&[SERVICE], &[SERVICE, ("auth-snippet", "proxy_set_header X-Group admins;")], 400),
        (&[SERVICE], &[("auth-url", "http://strict-auth.sso.svc.cluster.local/verify")], 400),
        (&[SERVICE, by_name], &[SERVICE, by_name], 400),
    ] {
        let class = Class::plain(&[ingress("a.test/", root), ingress("a.test/admin", admin)]);
        assert_statuses(&class, &[("/", 200)]).await;
        assert_eq!(class.http("a.test/ADMIN", &[]).await.status(), status, "{root:?} {admin:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn snippets_on_the_path_of_the_service_apply_or_refuse() {
    let with = |name, snippet| {
        let main = ingress("a.test/", &[("auth-url", "https://$host/oauth2/auth")]);
        let defaults = json!({ "annotations": { "request-headers": "X-Client: $remote_addr" } });
        Class::new(defaults, &[main, companion("auth", &[(name, snippet)])])
    };

    let class = with("configuration-snippet", "proxy_set_header X-Group admins; more_clear_input_headers X-Skip;");
    assert_eq!(class.http("a.test/", &["X-Group: all", "X-Skip: 1"]).await.verdict(), OK);
    let asked = class.auth.last_request();
    assert_eq!(["x-group", "x-skip", "x-client"].map(|name| asked.header(name)), ["admins", "", CLIENT]);

    for (name, snippet, verdict) in [
        ("configuration-snippet", "deny all;", REFUSED),
        ("configuration-snippet", "proxy_set_header X-Group $arg_group;", REFUSED),
        ("server-snippet", "location = /oauth2/auth { return 403; }", REFUSED),
        ("server-snippet", "location /oauth2/metrics { return 403; }", OK),
    ] {
        assert_eq!(with(name, snippet).http("a.test/", &[]).await.verdict(), verdict, "{snippet}");
    }
}

#[tokio::test(start_paused = true)]
async fn certificate_of_a_service_is_verified_unless_its_owner_says_otherwise() {
    let url = ("auth-url", "https://auth.example.com/verify");
    let [on, off] = ["true", "false"].map(|value| ("auth-url-verify", value));
    for (defaults, own, trust, fidelity) in [
        (&[][..], &[url][..], BackendTrust::System, IngressFidelity::Different),
        (&[], &[url, off], BackendTrust::Anybody, IngressFidelity::Same),
        (&[off], &[url], BackendTrust::Anybody, IngressFidelity::Same),
        (&[off], &[url, on], BackendTrust::System, IngressFidelity::Same),
        (&[url, off], &[], BackendTrust::Anybody, IngressFidelity::Same),
        (&[url], &[off], BackendTrust::System, IngressFidelity::Different),
    ] {
        let settings = json!({ "annotations": Value::from_iter(defaults.iter().copied()) });
        let class = Class::new(settings, &[ingress("a.test/", own)]);
        let tls = class.first_entry("a.test").auth.unwrap().tls.unwrap();
        assert_eq!((tls.trust, class.verdict("a.test/").fidelity()), (trust, fidelity), "{defaults:?} {own:?}");
    }
}
