//! The definitions that need a placeholder, and what a placeholder lets through.

use super::*;
use overlay_routes::Site;
use overlay_routes::closed::{closed, is_closed};
use overlay_routes::mesh::ServiceRules;

#[test]
fn only_keys_and_values_that_came_later_are_newer() {
    let bcrypt = format!("ann:$2y$04${}", "a".repeat(53));
    for (keys, expected) in [
        (json!({ "to": { "a": 1 }, "basic_auth": bcrypt, "rule": [{ "basic_auth": false, "tls": false }] }), None),
        (json!({ "normalise_paths": true, "rate_limit": [{ "rate": "1/s" }] }), None),
        (json!({ "min_tls": "1.3" }), Some("min_tls")),
        (json!({ "rule": [{ "respond": 404 }] }), Some("respond")),
        (json!({ "basic_auth": [bcrypt, "bob:$apr1$salt$hash"] }), Some("basic_auth")),
        (json!({ "basic_auth": format!("{bcrypt}\n{bcrypt}") }), Some("basic_auth")),
        (json!({ "to": { "a": 1, "http://nas.lan": 1 } }), Some("to")),
        (json!({ "forward_auth": { "to": "http://nas.lan" } }), Some("forward_auth")),
        (json!({ "jwt": { "ca": "" } }), Some("jwt.ca")),
        (json!({ "tls": { "ca": "" } }), Some("tls")),
        (json!({ "redirect": { "path": "/#/" } }), Some("redirect")),
        (json!({ "certificate": "acme" }), Some("certificate")),
    ] {
        assert_eq!(newer_key(SitesEntryKind::Site, "*.a.test", &keys.to_string()).as_deref(), expected, "{keys}");
    }
}

#[test]
fn closed_stand_in_admits_nobody_and_keeps_its_services() {
    let text = r#"{"hosts":"h2","min_tls":"1.3","rule":[{"path":"/api","to":"api"}],"to":"web"}"#;
    let placeholder = for_older(SitesEntryKind::Site, "a.test", text).unwrap();
    assert_eq!(newer_key(SitesEntryKind::Site, "a.test", &placeholder), None);
    assert_eq!(original(SitesEntryKind::Site, &placeholder), Some(text));
    assert!(is_closed(&placeholder) && !is_closed(text));

    let defined = Site::parse("a.test", &placeholder).unwrap();
    assert_eq!(defined.settings.hosts, ["h2"]);
    assert_eq!(defined.targets().len(), 2);

    let claimed = Site::parse("a.test", &site::claimed(&placeholder, "blog", None).unwrap()).unwrap();
    let in_mesh = ServiceRules::parse("web", &closed(r#"{"respond":404}"#)).unwrap().site;
    for site in [defined, claimed, in_mesh] {
        let rule = &site.rules[site.find(&http::Request::get("/api").body(()).unwrap().into_parts().0).unwrap()];
        for client in ["192.0.2.1", "2001:db8::1"] {
            assert!(!rule.admits(client.parse().unwrap()));
        }
    }
}

#[test]
fn keys_that_guard_nothing_are_left_out() {
    for (subject, text, expected) in [
        (SitesEntryKind::Site, r#"{"normalise_paths":true,"to":"a"}"#, r#"{"rule":[],"to":"a"}"#),
        (SitesEntryKind::Proxy, r#"{"hosts":["h1"],"keep_forwarded":true}"#, r#"{"hosts":["h1"]}"#),
    ] {
        let placeholder = for_older(subject, "a", text).unwrap();
        assert_eq!(site::text(site::table(&placeholder).unwrap()), expected);
        assert_eq!(original(subject, &placeholder), Some(text));

        assert_eq!(for_older(subject, "a", expected), None);
        assert_eq!(original(subject, expected), None);
    }
}
