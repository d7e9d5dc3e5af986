//! The responses that the cache stores, and when it stops using them.

use super::*;
use crate::testing::{Backend, Kind, OK, Proxy, serve, sleep_secs, until_idle};

const FRESH: &str = "X-Respond: Cache-Control: max-age=600";
const TAGGED: &str = "X-Respond: ETag: \"1\"";

struct Site {
    proxy: Proxy,
    backend: Backend,
}

impl Site {
    fn start(keys: &str) -> Self {
        let (proxy, backend) = serve(Kind::Site, keys);
        Self { proxy, backend }
    }

    /// Whether a request is served without the backend.
    async fn hits(&self, line: &str, headers: &[&str]) -> bool {
        let before = self.backend.requests();
        assert_eq!(self.proxy.request(line, headers).await.verdict(), OK);
        self.backend.requests() == before
    }
}

#[tokio::test(start_paused = true)]
async fn each_host_query_and_variant_has_its_own_entry() {
    let mut site = Site::start("");
    site.proxy.define("*.web.test", "to = 'web'\ncache = true");

    for line in ["GET a.web.test/", "GET b.web.test/", "GET a.web.test/?other"] {
        assert!(!site.hits(line, &[FRESH]).await, "{line}");
        assert!(site.hits(line, &[FRESH]).await, "{line}");
    }
    for language in ["Accept-Language: de", "Accept-Language: en"] {
        let headers = [FRESH, "X-Respond: Vary: Accept-Language", language];
        assert!(!site.hits("GET a.web.test/vary", &headers).await);
        assert!(site.hits("GET a.web.test/vary", &headers).await);
    }
}

#[tokio::test(start_paused = true)]
async fn response_that_may_not_be_shared_is_not_stored() {
    let site = Site::start("[[rule]]\npath = '/kept'\ncache = true\nrequest_headers.remove = ['authorization']");

    for (line, headers) in [
        ("GET web/other", &[FRESH][..]),
        ("GET web/kept/private", &["X-Respond: Cache-Control: private, max-age=600"]),
        ("GET web/kept/user", &["X-Respond: Cache-Control: max-age=600, must-revalidate", "Authorization: Bearer x"]),
        ("GET web/kept/trailer", &[FRESH, "X-Respond: Trailer: X-Sum"]),
        ("GET web/kept/cookie", &[FRESH, "X-Respond: Set-Cookie: session=1"]),
    ] {
        assert!(!site.hits(line, headers).await, "{line}");
        assert!(!site.hits(line, headers).await, "{line}");
    }

    assert!(!site.hits("GET web/kept", &[FRESH]).await);
    assert!(site.hits("GET web/kept", &[FRESH]).await);
}

#[tokio::test(start_paused = true)]
async fn stale_response_is_revalidated_and_never_served_as_it_is() {
    let Site { proxy, backend } = Site::start("cache = true");
    let original = proxy.request("GET web", &[FRESH, TAGGED]).await;
    assert_eq!(original.header("cache-status"), "overlay-proxy; fwd=miss");

    sleep_secs(598).await;
    assert_eq!(proxy.request("GET web", &[]).await.header("cache-status"), "overlay-proxy; hit");
    assert_eq!(proxy.request("GET web", &["If-None-Match: \"1\""]).await.status(), 304);

    sleep_secs(3).await;
    assert_eq!(proxy.request("GET web", &["X-Do: 304", FRESH, TAGGED]).await.body, original.body);
    assert_eq!(backend.last_request().header("if-none-match"), "\"1\"");
    assert_eq!(proxy.last_logged().await.cache.unwrap(), "revalidated");
    assert_eq!(proxy.take_count("cache_hit"), 3);

    backend.kill().await;
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
    sleep_secs(601).await;
    assert_eq!(proxy.request("GET web", &[]).await.status(), 502);
}

#[tokio::test(start_paused = true)]
async fn not_modified_for_another_version_validates_nothing() {
    let Site { proxy, backend } = Site::start("cache = true");
    backend.set_script(|history| {
        let request = history.last().unwrap();
        let user = request.header("cookie");
        let status = match request.header("if-modified-since") {
            "" => format!("200 OK\r\nX-Page: {user}"),
            _ => "304 Same".to_owned(),
        };
        let modified = "Last-Modified: Mon, 01 Jan 2024 00:00:00 GMT";
        format!("{status}\r\nETag: \"{user}\"\r\nCache-Control: no-cache\r\n{modified}")
    });

    for user in ["ann", "ann", "bob"] {
        assert_eq!(proxy.request("GET web", &[&format!("Cookie: {user}")]).await.header("x-page"), user);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_successful_change_invalidates() {
    let site = Site::start("cache = true");
    assert!(!site.hits("GET web", &[FRESH]).await);

    site.proxy.request("POST web", &["X-Do: 403"]).await;
    assert!(site.hits("GET web", &[FRESH]).await);

    assert!(!site.hits("POST web", &[]).await);
    assert!(!site.hits("GET web", &[FRESH]).await);
}

#[tokio::test(start_paused = true)]
async fn response_in_flight_during_a_change_is_not_stored() {
    let site = Site::start("cache = true");
    let mut wire = site.proxy.connect();
    wire.begin("GET web", &[FRESH, "X-Do: hold"]).await;
    until_idle().await;

    site.proxy.request("POST web", &[]).await;
    site.backend.release();
    assert_eq!(wire.response().await.verdict(), OK);

    assert!(!site.hits("GET web", &[]).await);
}

#[tokio::test(start_paused = true)]
async fn cut_or_oversized_response_is_not_stored() {
    let mut site = Site::start("cache = true\nidle_timeout = '1s'");
    let mut wire = site.proxy.connect();
    wire.begin("GET web", &[FRESH, "X-Do: events"]).await;
    assert!(wire.read().await.is_none());
    assert!(!site.hits("GET web", &[]).await);

    site.proxy.configure("cache_size = '1MiB'");
    for (length, is_stored) in [(131_073, false), (131_072, true)] {
        site.backend.set_body("x".repeat(length));
        assert!(!site.hits("GET web", &[FRESH]).await);
        assert_eq!(site.hits("GET web", &[FRESH]).await, is_stored);
    }
}

#[tokio::test(start_paused = true)]
async fn stored_response_keeps_its_extensions_across_a_validation() {
    let cache: &SharedCache = Box::leak(Box::default());
    cache.resize(1 << 20);
    let mut request = HeaderMap::new();
    let lookup = || {
        let key = CacheKey { url: "web/".to_owned(), rule_id: 1, audience: CacheAudience::Anybody };
        CacheLookup::new(cache, key, &HeaderMap::new())
    };

    let builder = hyper::Response::builder().header("cache-control", "max-age=9").header("etag", "\"1\"");
    lookup().finish(&request, &mut builder.extension("spelling").body(BodySource::default()).unwrap());
    assert_eq!(lookup().fresh_response(&mut request).unwrap().extensions().get(), Some(&"spelling"));

    sleep_secs(10).await;
    let mut validation = lookup();
    assert!(validation.fresh_response(&mut request).is_none());
    let mut response = hyper::Response::builder().status(304).header("x-new", "1").body(BodySource::default()).unwrap();
    validation.finish(&request, &mut response);
    assert_eq!(response.extensions().get(), Some(&"spelling"));
    assert_eq!(lookup().fresh_response(&mut request).unwrap().extensions().get(), Some(&"spelling"));
}
