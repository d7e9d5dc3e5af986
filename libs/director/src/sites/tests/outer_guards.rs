//! The guards of wildcards and delegations hold for the definitions within their names.

use SitesEntryKind::{Delegation, Settings, Site};

use super::requests::Answer::{Passes, Refused};
use super::*;

const LAN: [u8; 4] = [192, 168, 1, 5];
const STRANGER: [u8; 4] = [203, 0, 113, 9];
const PASSWORD: &str = r#""basic_auth":"ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=""#;

fn with(definitions: &[(SitesEntryKind, &str, &str)]) -> Cluster {
    let mut cluster = Cluster::new();
    for (subject, name, keys) in definitions {
        let own = match subject {
            Site => r#""to":"web","#,
            Delegation => r#""hosts":"all","#,
            _ => "",
        };
        let text = format!("{{{}}}", format!("{own}{keys}").trim_end_matches(','));
        cluster.write(*subject, name, &text, None).unwrap();
    }
    cluster
}

#[test]
fn every_kind_of_guard_holds_for_every_narrower_definition() {
    let guards = [
        r#""visitors":"192.168.1.0/24""#,
        r#""private":true"#,
        r#""sources":"192.168.1.0/24""#,
        r#""deny_sources":"203.0.113.0/24""#,
        r#""settings":"lan""#,
        r#""rule":[{"path":"/a","respond":404}]"#,
        r#""rule":[{"path":"/a","visitors":"devices"}]"#,
        r#""rule":[{"regex":".*\\.env","respond":404}]"#,
        r#""rule":[{"method":"GET","sources":"192.168.1.0/24"}]"#,
        PASSWORD,
    ];
    for (guard, outer) in guards.into_iter().flat_map(|guard| [(guard, Site), (guard, Delegation)]) {
        for (inner, name) in [(Site, "nas.home.test"), (Site, "*.home.test"), (Delegation, "*.home.test")] {
            for (keys, answer) in [(r#""skip_login":"0.0.0.0/0""#, Refused), (r#""inherit":false"#, Passes)] {
                let lan = (Settings, "lan", r#"{"sources":"192.168.1.0/24"}"#.trim_matches(['{', '}']));
                let mut cluster = with(&[lan, (outer, "*.test", guard), (inner, name, keys)]);
                if inner == Delegation {
                    cluster.run(&[("h1", "web", Some("nas.home.test"))]);
                }
                let found = cluster.answer("nas.home.test", "/a/.env", STRANGER);
                assert_eq!(found, answer, "{guard} of a {outer:?} around the {inner:?} {name} with {keys}");
                assert!(!cluster.codes().contains(&"SITE_CLOSED".to_owned()), "{guard}");
            }
        }
    }
}

#[test]
fn visitors_of_a_wildcard_still_reach_a_site_within_it() {
    let list = r#""visitors":"192.168.1.0/24,devices""#;
    let mut cluster = with(&[(Delegation, "*.test", list), (Site, "nas.test", r#""sources":"192.168.0.0/16""#)]);
    assert_eq!([LAN, [192, 168, 2, 5]].map(|client| cluster.answer("nas.test", "/", client)), [Passes, Refused]);
    assert_eq!(cluster.plan().site("nas.test").unwrap().info.guarded_by, ["the delegation *.test"]);
}

#[test]
fn names_within_a_definition_that_stands_alone_escape_with_it() {
    let mut cluster = with(&[
        (Site, "*.test", PASSWORD),
        (Delegation, "*.open.test", r#""inherit":false"#),
        (Site, "a.open.test", ""),
        (Site, "a.test", ""),
    ]);
    let answers = ["a.open.test", "a.test", "unclaimed.open.test"].map(|name| cluster.answer(name, "/", STRANGER));
    assert_eq!(answers, [Passes, Refused, Refused]);
}

#[test]
fn unclaimed_name_of_a_guarded_delegation_is_guarded_at_the_wider_site() {
    let mut cluster = with(&[(Site, "*.test", ""), (Delegation, "*.home.test", r#""sources":"192.168.1.0/24""#)]);
    assert_eq!([LAN, STRANGER].map(|client| cluster.answer("a.home.test", "/", client)), [Passes, Refused]);
    assert_eq!(cluster.answer("a.test", "/", STRANGER), Passes);
}

#[test]
fn only_guards_and_the_pages_of_a_login_carry_over() {
    let keys = r#""forward_auth":{"to":"auth","path":"/"},"request_headers":{"set":{"x-key":"secret"}},
        "rule":[{"path":"/oauth2","to":"auth","forward_auth":false},{"path":"/hook","to":"hook","forward_auth":false}]"#;
    let mut cluster = with(&[(Site, "*.test", keys), (Site, "a.test", "")]);

    let answers = ["/", "/oauth2/start", "/hook"].map(|path| cluster.answer("a.test", path, STRANGER));
    assert_eq!(answers, [Refused, Passes, Refused]);
    let site = cluster.plan().site("a.test").unwrap();
    assert_eq!(site.info.to, ["auth", "web"]);
    assert!(!site.text.contains("secret"));
}

#[test]
fn catch_all_and_the_sites_of_another_proxy_impose_nothing() {
    let mut cluster = with(&[(Site, "*.test", &format!(r#""proxies":"other",{PASSWORD}"#))]);
    cluster.write(Site, "*", r#"{"respond":404}"#, None).unwrap();
    cluster.write(Site, "a.test", r#"{"to":"web","proxies":"edge"}"#, None).unwrap();
    assert_eq!(cluster.answer("a.test", "/", STRANGER), Passes);
}

#[test]
fn guard_that_cannot_be_combined_is_refused_with_the_way_out() {
    let mut cluster = with(&[(Site, "a.test", r#""sources":"10.0.0.0/8""#)]);
    let refusal =
        cluster.write(Delegation, "*.test", r#"{"hosts":"all","sources":"192.168.1.0/24"}"#, None).unwrap_err();
    assert!(refusal.next.contains("`inherit = false` in the site a.test"), "{refusal:?}");
}

#[test]
fn exemption_of_a_wildcard_does_not_skip_a_login_that_the_site_names_itself() {
    let mut cluster = with(&[
        (Settings, "login", PASSWORD),
        (Site, "*.test", r#""settings":"login","skip_login":"192.168.1.0/24""#),
        (Site, "vault.test", r#""settings":"login""#),
        (Site, "nas.test", ""),
    ]);
    assert_eq!(["vault.test", "nas.test"].map(|name| cluster.answer(name, "/", LAN)), [Refused, Passes]);
}

#[test]
fn conditional_rule_that_ends_an_exemption_carries_over() {
    let keys = format!(r#"{PASSWORD},"skip_login":"192.168.1.0/24","rule":[{{"regex":"/a.*","skip_login":false}}]"#);
    let mut cluster = with(&[(Site, "*.test", &keys), (Site, "nas.test", "")]);
    assert_eq!(["/", "/admin"].map(|path| cluster.answer("nas.test", path, LAN)), [Passes, Refused]);
}

#[test]
fn rule_with_another_login_keeps_it_for_the_sites_within() {
    let login = r#""basic_auth":"bob:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=""#;
    let keys = format!(r#"{PASSWORD},"rule":[{{"path":"/admin","to":"admin",{login}}}]"#);
    let mut cluster = with(&[(Site, "*.test", &keys), (Site, "nas.test", "")]);
    assert!(cluster.plan().site("nas.test").unwrap().text.contains("bob:"));
}

#[test]
fn list_of_a_wildcard_opens_no_path_of_an_inner_name() {
    let mut cluster = with(&[
        (Site, "*.site.overlay.internal", r#""visitors":"192.168.1.0/24""#),
        (Site, "app.site.overlay.internal", r#""rule":[{"path":"/hook","sources":"192.168.1.5"}]"#),
    ]);
    assert_eq!(["/", "/hook"].map(|path| cluster.answer("app.site.overlay.internal", path, LAN)), [Refused, Passes]);
}

#[test]
fn limits_in_a_set_of_a_wildcard_carry_over() {
    let mut cluster = with(&[
        (Settings, "strict", r#""min_tls":"1.3""#),
        (Site, "*.test", r#""settings":"strict""#),
        (Site, "a.test", ""),
    ]);
    assert!(cluster.plan().site("a.test").unwrap().text.contains("min_tls"));
}
