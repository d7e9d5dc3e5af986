//! Snippets that redirect, rewrite, or only tune nginx.

use super::*;

const LOGIN: [(&str, &str); 2] = [("auth-type", "basic"), ("auth-secret", "users")];

async fn assert_redirect(class: &Class, path: &str, status: u16, location: &str) {
    let response = class.http(&format!("a.test{path}"), &[]).await;
    assert_eq!((response.status(), response.header("location")), (status, location), "{path}");
}

async fn target(class: &Class, path: &str) -> String {
    class.http(&format!("a.test{path}"), &[]).await.echoed().target().to_owned()
}

#[tokio::test(start_paused = true)]
async fn directives_that_nextcloud_needs_are_served() {
    let snippet = "
        server_tokens off;
        location ~ ^/(?:config|data)/ { deny all; }
        location ~ ^/(?:\\.|occ) { deny all; }
        rewrite ^/.well-known/webfinger /index.php/.well-known/webfinger last;
        rewrite ^/.well-known/host-meta /public.php?service=host-meta last;
        rewrite ^/.well-known/host-meta.json /public.php?service=host-meta-json;
        location = /.well-known/caldav { return 301 $scheme://$host/remote.php/dav; }
        location = /robots.txt { allow all; log_not_found off; access_log off; }";
    let class = Class::plain(&[ingress("a.test/", &[("server-snippet", snippet)])]);

    assert_eq!(
        target(&class, "/.well-known/webfinger?resource=a").await,
        "/index.php/.well-known/webfinger?resource=a"
    );
    assert_eq!(target(&class, "/.well-known/host-meta.json?a").await, "/public.php?service=host-meta&a");
    assert_redirect(&class, "/.well-known/caldav", 301, "http://a.test/remote.php/dav").await;
    assert_statuses(&class, &[("/", 200), ("/data/x", 403), ("/.git", 403), ("/robots.txt", 404)]).await;
    assert_eq!(class.verdict("a.test/").fidelity(), IngressFidelity::Same);
}

#[tokio::test(start_paused = true)]
async fn directives_that_only_tune_get_a_note() {
    let snippet = "proxy_cache chat; proxy_cache_lock on; proxy_cache_key $host$request_uri; proxy_force_ranges on;";
    let class = Class::plain(&[ingress("a.test/", &[("configuration-snippet", snippet)])]);

    assert_statuses(&class, &[("/", 200)]).await;
    let verdict = class.verdict("a.test/");
    assert_eq!((verdict.fidelity(), verdict.notes().count()), (IngressFidelity::Same, 4));
}

#[tokio::test(start_paused = true)]
async fn redirects_take_groups_and_keep_to_their_own_path() {
    for (path, path_type, snippet, asked, status, location) in [
        ("/app", "Prefix", "return 302 /new;", "/app/x", 302, "http://a.test/new"),
        ("/app", "Prefix", "return https://b.test$request_uri;", "/app/x?y", 302, "https://b.test/app/x?y"),
        ("/app", "Prefix", "rewrite ^(/app)$ $1/ redirect;", "/app", 302, "http://a.test/app/"),
        ("/app", "Exact", "rewrite ^(/app)$ $1/ redirect;", "/app", 302, "http://a.test/app/"),
        ("/app", "Prefix", "rewrite ^/app/(.*)$ https://b.test/$1 permanent;", "/app/x", 301, "https://b.test/x"),
        ("/app", "Prefix", "if ($uri = /app/x) { return 307 /y; }", "/app/x", 307, "http://a.test/y"),
    ] {
        let own = ingress_of_type(&format!("a.test{path}"), path_type, &[("configuration-snippet", snippet)]);
        let class = Class::plain(&[own, ingress("a.test/", &[])]);
        assert_redirect(&class, asked, status, location).await;
        assert_statuses(&class, &[("/x", 200)]).await;
        assert_eq!(class.verdict("a.test/").fidelity(), IngressFidelity::Same, "{snippet}");
    }

    for snippet in ["rewrite ^/(.*)$ /x/$1 break;", "rewrite ^/app/a|/x /y redirect;", "rewrite /app/a /y redirect;"] {
        let class =
            Class::plain(&[ingress("a.test/app", &[("configuration-snippet", snippet)]), ingress("a.test/", &[])]);
        assert_statuses(&class, &[("/app", 503), ("/x", 200)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rewrite_with_break_stays_with_its_path_and_its_guards() {
    let snippet = ("configuration-snippet", "rewrite ^/app/(.*)$ /v2/$1 break; location = /app/secret { deny all; }");
    let class = Class::plain(&[ingress("a.test/app", &[snippet])]);
    assert_eq!([target(&class, "/app/a?b").await, target(&class, "/app").await], ["/v2/a?b", "/app"]);
    assert_statuses(&class, &[("/app/secret", 403)]).await;

    let class = Class::plain(&[ingress("a.test/app", &[snippet, LOGIN[0], LOGIN[1]])]);
    assert_statuses(&class, &[("/app/a", 401)]).await;
}

#[tokio::test(start_paused = true)]
async fn rewrite_gets_round_no_guard_of_its_target() {
    for name in ["server-snippet", "configuration-snippet"] {
        let snippet =
            "rewrite ^/a$ /admin/x last; rewrite ^/b$ /closed; rewrite ^/c$ /exact; location /closed { deny all; }";
        let class = Class::plain(&[
            ingress("a.test/", &[(name, snippet)]),
            ingress("a.test/admin", &LOGIN),
            ingress_of_type("a.test/exact", "Exact", &LOGIN),
        ]);
        assert_statuses(&class, &[("/a", 401), ("/b", 503), ("/c", 401), ("/d", 200)]).await;
        assert_eq!(class.verdict("a.test/").fidelity(), IngressFidelity::Different);
    }
}
