//! Generated spellings against models of servers, and the tunnels that guards allow.

use overlay_wire::policy::{FilterAction, RequestCheck};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRng, TestRunner};
use serde_json::{Value, json};

use super::*;
use crate::access::{self, AccessVerdict};
use crate::gateway;
use crate::normalise::tests::head;

const SOURCES: &str = "10.0.0.0/8";
/// Starts that chance would seldom produce.
const STARTS: &[&str] = &["/", "/", "/", "/open/", "//a/", "/open//a/"];
const SEPARATORS: &[&str] = &["/", "/", "/", "/", "/", "//", "%2F", "%2f", "\\", "%5C"];
const NAMES: &[&str] =
    &["admin", "admin", "open", "open", "app", "a", "%61dmin", "ADMIN", "..", "..", ".", "%2e%2E", ""];
const ENDINGS: &[&str] = &["", "", "", "", "", "", "", "", "", ";a", "%3B", "%00a", "%09", "%"];

/// The path that each kind of server looks up.
fn served(path: &str) -> [(&'static str, String); 9] {
    [
        ("literal", path.to_owned()),
        ("Express", path.to_lowercase()),
        ("WSGI", decode(path)),
        ("RFC 3986", resolve(path)),
        ("nginx", resolve(&merge(&decode(path)))),
        ("servlet", resolve(&merge(&decode(&strip_parameters(path))))),
        ("Windows", resolve(&merge(&decode(path).replace('\\', "/"))).to_lowercase()),
        ("C", resolve(decode(path).split('\0').next().unwrap())),
        ("WHATWG", resolve(&skip_host(&path.replace('\\', "/").replace("%2e%2E", "..")))),
    ]
}

fn decode(path: &str) -> String {
    String::from_utf8_lossy(&normalise::decoded(path.as_bytes())).into_owned()
}

fn merge(path: &str) -> String {
    if path.contains("//") { merge(&path.replace("//", "/")) } else { path.to_owned() }
}

fn strip_parameters(path: &str) -> String {
    path.split('/').map(|segment| segment.split(';').next().unwrap()).collect::<Vec<_>>().join("/")
}

fn skip_host(path: &str) -> String {
    match path.strip_prefix("//") {
        Some(rest) => format!("/{}", rest.trim_start_matches('/').split_once('/').unwrap_or_default().1),
        None => path.to_owned(),
    }
}

fn resolve(path: &str) -> String {
    let mut resolved = String::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => resolved.truncate(resolved.rfind('/').unwrap_or(0)),
            _ => resolved.extend(["/", segment]),
        }
    }
    resolved
}

fn site(rules: Value) -> Site {
    Site::parse("a.test", &json!({ "to": "a", "rule": rules }).to_string()).unwrap()
}

/// Checks the first segment that each server sees in every request that `passes` lets through.
fn check_spellings(passes: impl Fn(&mut Parts, &mut CheckedRequest) -> bool, is_public: fn(&str) -> bool) {
    let segment = (select(NAMES), select(ENDINGS), select(SEPARATORS));
    let segment = segment.prop_map(|(name, ending, separator)| [name, ending, separator].concat());
    let paths = (select(STARTS), proptest::collection::vec(segment, 0..4), select(NAMES));

    let config = Config { cases: 1500, failure_persistence: None, ..Config::default() };
    let random = TestRng::deterministic_rng(config.rng_algorithm);
    let outcome = TestRunner::new_with_rng(config, random).run(&paths, |(start, segments, last)| {
        let mut request = head(&format!("GET {start}{}{last}", segments.concat()), &[("host", "a")]);
        let mut checked = normalise::framing(&mut request).unwrap();
        if passes(&mut request, &mut checked) {
            for (server, path) in served(request.uri.path()) {
                prop_assert!(is_public(path.split('/').nth(1).unwrap_or_default()), "{} reads {}", server, path);
            }
        }
        Ok(())
    });
    outcome.unwrap();
}

fn check_sites(sites: &[Site], is_public: fn(&str) -> bool) {
    let passes = |request: &mut Parts, checked: &mut CheckedRequest| {
        let found = gateway::route(sites, |site| (*site, true), request, checked, PathForm::AsSent);
        let Some((site, Ok(at))) = found else { return false };

        let rule = &site.rules[at];
        if let Some(rewrite) = &rule.rewrite {
            let Ok(target) = rewrite.apply(rule.matched(), &request.uri) else { return false };
            request.uri = target;
        }
        rule.sources.is_empty()
    };
    check_spellings(passes, is_public);
}

#[test]
fn no_spelling_evades_a_guarded_path() {
    let guarded = json!([{ "path": "/admin", "to": "a", "sources": SOURCES }]);
    let narrow = Site::parse("a.test", &json!({ "rule": guarded }).to_string()).unwrap();

    check_sites(&[narrow, site(json!([]))], |first| first != "admin");
    check_sites(&[site(guarded)], |first| first != "admin");
    check_sites(&[site(json!([{ "regex": "/admin(/.*)?", "sources": SOURCES }]))], |first| first != "admin");
}

#[test]
fn no_spelling_leaves_a_public_path() {
    check_sites(&[site(json!([{ "path": "/open" }, { "sources": SOURCES }]))], |first| first == "open");
}

#[test]
fn no_spelling_evades_a_guard_through_a_rewrite() {
    let stripped = json!([
        { "path": "/open", "rewrite": { "prefix": "/" } },
        { "path": "/open/admin", "sources": SOURCES },
        { "sources": SOURCES },
    ]);
    check_sites(&[site(stripped)], |first| first != "admin");
    check_sites(&[site(json!([{ "rewrite": { "prefix": "/open" } }]))], |first| first == "open");
    check_sites(&[site(json!([{ "regex": "/a?(.*)", "rewrite": { "path": "/open/$1" } }]))], |first| first == "open");
}

#[test]
fn no_spelling_evades_a_rule_about_requests() {
    let check = |action, requests: &str| RequestCheck {
        by: String::new(),
        action,
        requests: requests.parse().ok(),
        is_audited: false,
    };
    let under = |checks: [RequestCheck; 2]| {
        move |request: &mut Parts, checked: &mut CheckedRequest| {
            matches!(access::admit(&checks, request, checked, PathForm::AsSent), AccessVerdict::Allowed(_))
        }
    };

    check_spellings(under([check(FilterAction::Deny, "any /admin"), check(FilterAction::Allow, "")]), |first| {
        first != "admin"
    });
    check_spellings(under([check(FilterAction::Allow, "any /open"), check(FilterAction::Deny, "")]), |first| {
        first == "open"
    });
}

#[test]
fn tunnel_is_allowed_unless_its_service_has_a_stricter_rule() {
    for (rule, is_allowed) in [
        (json!({ "path": "/admin" }), true),
        (json!({ "sources": SOURCES }), true),
        (json!({ "path": "/admin", "sources": SOURCES, "to": "b" }), true),
        (json!({ "path": "/admin", "sources": SOURCES }), false),
        (json!({ "method": "DELETE", "sources": SOURCES }), false),
        (json!({ "forward_auth": { "to": "auth", "path": "/" } }), false),
    ] {
        let site = site(json!([rule]));
        let route = |line, protocols| {
            let mut request = head(line, &[("host", "a:1"), ("connection", "Upgrade"), ("upgrade", protocols)]);
            let mut checked = normalise::framing(&mut request)?;
            site.route(&mut request, &mut checked, PathForm::AsSent).map(|_| checked.upgrade)
        };

        let upgrade = route("POST /", "h2c-14, SPDY/3.1, TLS/1.2, HTTP/2.0").unwrap();
        assert_eq!(upgrade, is_allowed.then(|| "SPDY/3.1".parse().unwrap()), "{rule}");
        assert_eq!(route("GET /", "websocket").unwrap().unwrap(), "websocket");
        for line in ["CONNECT a:1", "CONNECT /_goRPC_"] {
            assert_eq!(route(line, ""), if is_allowed { Ok(None) } else { Err(Reason::NoConnect) }, "{rule}");
        }
    }
}

#[test]
fn connect_is_refused_where_the_rule_acts_on_each_request() {
    let site = site(json!([{ "rewrite": { "prefix": "/open" } }]));
    let mut request = head("CONNECT /", &[("host", "a")]);
    let mut checked = normalise::framing(&mut request).unwrap();
    assert_eq!(site.route(&mut request, &mut checked, PathForm::AsSent), Err(Reason::NoConnect));
}

#[test]
fn nul_cannot_cut_the_suffix_of_a_rewrite() {
    let rule = &site(json!([{ "regex": "/(.*)", "rewrite": { "path": "/$1.png" } }])).rules[0];
    let rewritten = rule.rewrite.as_ref().unwrap().apply(rule.matched(), &"/a.key%00".parse().unwrap());
    assert_eq!(rewritten, Err(Reason::BadPath));
}
