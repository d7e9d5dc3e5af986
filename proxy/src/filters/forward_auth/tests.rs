//! An authentication service that approves, refuses, hangs or is gone.

use tokio::time::Instant;

use super::{SignIn, sign_in_location};
use crate::testing::{Kind, serve};

const RULE: &str = "forward_auth = { to = 'auth', path = '/auth', copy = ['x-email'], sign_in = '/start?rd=' }";

#[tokio::test(start_paused = true)]
async fn approved_request_carries_only_the_identity_that_the_service_names() {
    for kind in [Kind::Site, Kind::Mesh] {
        let (mut proxy, _backend) = serve(kind, RULE);
        let auth = proxy.add_backend("auth");

        let response = proxy.request("PUT web/a?b", &["X-Email: forged", "X-Respond: X-Email: ann@example.com"]).await;
        assert_eq!(response.echoed().headers("x-email"), ["ann@example.com"]);

        let subrequest = auth.last_request();
        assert_eq!(subrequest.target(), "/auth");
        assert_eq!(subrequest.header("x-forwarded-method"), "PUT");
        assert_eq!(subrequest.header("x-forwarded-uri"), "/a?b");

        assert_eq!(proxy.request("GET web", &["X-Email: forged"]).await.echoed().header("x-email"), "");
    }
}

#[tokio::test(start_paused = true)]
async fn request_without_approval_reaches_no_backend() {
    let (mut proxy, backend) = serve(Kind::Site, RULE);
    let auth = proxy.add_backend("auth");

    auth.behave("401");
    assert_eq!(proxy.request("GET web/a", &[]).await.header("location"), "/start?rd=%2Fa");
    auth.behave("403");
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (403, "auth_refused"));
    auth.behave("500");
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (503, "auth_unavailable"));
    assert_eq!(proxy.last_logged().await.cause.unwrap(), "auth has answered 500 Internal Server Error");

    auth.behave("hold");
    let began = Instant::now();
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (503, "auth_unavailable"));
    assert_eq!(began.elapsed().as_secs(), 10);

    auth.kill().await;
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (503, "auth_unavailable"));
    assert_eq!(backend.requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn session_cookie_reaches_the_client_and_no_shared_cache() {
    let (mut proxy, backend) = serve(Kind::Site, RULE);
    let auth = proxy.add_backend("auth");
    backend.set_script(|_| "200 OK\r\nCache-Control: public, s-maxage=9, max-age=5".to_owned());
    let cookie = ["X-Respond: Set-Cookie: s=1"];

    let approved = proxy.request("GET web", &cookie).await;
    assert_eq!(approved.header("set-cookie"), "s=1");
    assert_eq!(approved.header("cache-control"), "private, max-age=5");

    auth.behave("401");
    assert_eq!(proxy.request("GET web", &cookie).await.header("set-cookie"), "s=1");
}

#[tokio::test(start_paused = true)]
async fn renewed_session_reaches_a_client_whose_upload_is_refused() {
    let (mut proxy, backend) = serve(Kind::Site, &format!("{RULE}\nmax_body = '1KiB'"));
    let _auth = proxy.add_backend("auth");

    let response = proxy.request("PUT web", &["X-Respond: Set-Cookie: s=1", "Content-Length: 2000"]).await;
    assert_eq!(response.verdict(), (413, "body_too_large"));
    assert_eq!(response.header("set-cookie"), "s=1");
    assert_eq!(backend.requests(), 0);
}

#[test]
fn way_back_is_a_path_only_if_it_cannot_lead_to_another_host() {
    for (page, target, return_url) in [
        ("/start?rd=", "/a?b=1&c", "%2Fa%3Fb%3D1%26c"),
        ("https://login.test/?rd=", "/a", "URL"),
        ("//login.test/?rd=", "/a", "URL"),
        ("/start?rd=", "//other.test", "URL"),
        ("/start?rd=", "/\\other.test", "URL"),
        ("/start?rd=", "/%2fother.test", "URL"),
    ] {
        let location = sign_in_location(&SignIn(page.to_owned()), target, "URL").unwrap();
        assert_eq!(location, format!("{page}{return_url}"));
    }
}

#[tokio::test(start_paused = true)]
async fn sign_in_page_gets_the_whole_url_on_request() {
    for (key, return_url) in [("", "%2Fa"), ("return_url = true", "http%3A%2F%2Fweb%2Fa")] {
        let (mut proxy, _backend) = serve(Kind::Site, &format!("{RULE}\n{key}"));
        proxy.add_backend("auth").behave("401");
        assert_eq!(proxy.request("GET web/a", &[]).await.header("location"), format!("/start?rd={return_url}"));
    }
}

#[tokio::test(start_paused = true)]
async fn login_sees_the_credentials_that_it_replaces_and_an_open_path_keeps_them() {
    let keys = "forward_auth = { to = 'auth', path = '/', copy = ['authorization'] }
        [[rule]]\npath = '/api'\nforward_auth = false";
    let (mut proxy, _backend) = serve(Kind::Site, keys);
    let auth = proxy.add_backend("auth");
    let sent = ["Authorization: Bearer a", "Proxy-Authorization: Basic b", "X-Respond: Authorization: Bearer c"];

    let received = proxy.request("GET web", &sent).await.echoed();
    assert_eq!((received.headers("authorization"), received.header("proxy-authorization")), (vec!["Bearer c"], ""));
    let subrequest = auth.last_request();
    assert_eq!((subrequest.header("authorization"), subrequest.header("proxy-authorization")), ("Bearer a", "Basic b"));

    assert_eq!(proxy.request("GET web", &sent[..1]).await.echoed().header("authorization"), "");
    assert_eq!(proxy.request("GET web/api", &sent[..1]).await.echoed().header("authorization"), "Bearer a");
}
