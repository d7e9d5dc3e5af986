//! Composed sites, judged by the requests that they take.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::service::claim::SiteClaim;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::Rule;
use crate::normalise::tests::head;

/// `claims` has the arguments of each part, whose services are s0, s1 and so on.
fn recipe(base: &Value, sets: &Value, claims: &[&str]) -> SiteRecipe {
    let parse =
        |(name, set): (&String, &Value)| (name.clone(), SettingSet::parse(name, &set.to_string()).map(Arc::new));
    let sets = sets.as_object().unwrap().iter().map(parse).collect();

    let mut parts = Vec::new();
    for (number, args) in claims.iter().enumerate() {
        let meta = [("overlay-site".to_owned(), format!("host=a.test {args}"))].into();
        let SiteClaim { path, options, .. } = SiteClaim::parse(&meta).unwrap();
        parts.push(ClaimedPart { path, to: format!("s{number}").try_into().unwrap(), speaks_http2: false, options });
    }
    SiteRecipe::new("a.test", BaseDefinition::of_site(&base.to_string()).unwrap(), parts, &sets)
}

fn composed(base: Value, claims: &[&str]) -> ComposedSite {
    compose(&recipe(&base, &sets(), claims))
}

fn sets() -> Value {
    let pages = json!({ "path": "/oauth2", "to": "auth", "forward_auth": false });
    json!({
        "login": { "forward_auth": { "to": "auth", "path": "/", "copy": ["x-user"] }, "rule": [pages] },
        "other": { "forward_auth": { "to": "other", "path": "/" } },
        "lan": { "sources": "10.0.0.0/8" },
        "pose": { "request_headers": { "add": { "x_user": "admin" } } },
        "slow": { "rate_limit": { "rate": "1/s" } },
        "later": { "of_a_later_release": true },
    })
}

fn forwarded_path(rule: &Rule, path: &str) -> String {
    let rewrite = rule.rewrite.clone().unwrap_or_default();
    rewrite.apply(rule.matched(), &path.parse().unwrap()).unwrap().to_string()
}

impl ComposedSite {
    fn rule(&self, path: &str) -> &Rule {
        &self.site.rules[self.site.find(&head(&format!("GET {path}"), &[])).unwrap()]
    }

    /// The service, the path that it gets and the guards; or the reason for a refusal.
    fn outcome(&self, path: &str) -> String {
        let at = match self.site.find(&head(&format!("GET {path}"), &[])) {
            Ok(at) => at,
            Err(reason) => return reason.name().to_owned(),
        };
        let rule = &self.site.rules[at];
        if let Some(closed_reason) = &self.origins[at].closure {
            assert!(!rule.admits([10, 0, 0, 1].into()) && rule.to.0.is_empty());
            return format!("{closed_reason:?}").split('(').next().unwrap().to_owned();
        }

        let login = if rule.authenticates() { " login" } else { "" };
        let sources = if rule.sources.is_empty() { "" } else { " sources" };
        format!("{} {}{login}{sources}", rule.to.0[0].0, forwarded_path(rule, path))
    }

    #[track_caller]
    fn assert_outcomes(&self, expected: &[(&str, &str)]) {
        for (path, outcome) in expected {
            assert_eq!(self.outcome(path), *outcome, "{path} in {}", self.text);
        }
    }
}

#[test]
fn login_of_one_path_has_its_pages_on_the_whole_name() {
    let site = composed(json!({}), &["", "path=/app strip=true settings=login timeout=5m scheme=https"]);
    site.assert_outcomes(&[
        ("/apple", "s0 /apple"),
        ("/app", "s1 / login"),
        ("/app/x/?a", "s1 /x/?a login"),
        ("/oauth2/start", "auth /oauth2/start"),
        ("/app/oauth2/x", "Hidden"),
    ]);

    let keys = site.rule("/app").to_table();
    assert_eq!(keys["request_headers"]["set"]["x-forwarded-prefix"], "/app");
    assert_eq!([&keys["timeout"], &keys["tls"]], [&json!("5m"), &json!({ "verify": false })]);
    assert!(site.rule("/oauth2").tls.is_none());
}

#[test]
fn defined_site_keeps_its_backend_keys_from_the_pages_of_its_login() {
    let rules =
        json!([{ "path": "/oauth2/own" }, { "regex": ".*css" }, { "path": "/a", "rewrite": { "prefix": "/b" } }]);
    let site = composed(json!({ "to": "nas", "tls": { "name": "nas" }, "settings": "login", "rule": rules }), &[]);
    site.assert_outcomes(&[
        ("/a/x", "nas /b/x login"),
        ("/oauth2", "auth /oauth2"),
        ("/oauth2/own", "nas /oauth2/own login"),
        ("/oauth2/css", "nas /oauth2/css login"),
    ]);
    assert!(site.rule("/").tls.is_some() && site.rule("/oauth2").tls.is_none());
}

#[test]
fn unusable_claim_closes_only_its_path() {
    for (args, closed_reason) in [
        ("settings=logn", "MissingSet"),
        ("settings=later", "UnreadableSet"),
        ("setings=login", "BadClaim"),
        ("settings=", "BadClaim"),
        ("settings=login,other", "Conflict"),
        ("settings=login,pose", "Conflict"),
    ] {
        let site = composed(json!({}), &["", &format!("path=/app {args}")]);
        site.assert_outcomes(&[("/", "s0 /"), ("/app/x", closed_reason), ("/APP", "bad_path")]);
    }
}

#[test]
fn label_does_not_get_around_a_guarded_path() {
    let base = json!({ "rule": [{ "path": "/admin", "sources": "10.0.0.0/8" }] });
    composed(base, &["path=/admin/x", "path=/ADMIN", "path=/app strip=true except=/app/no"]).assert_outcomes(&[
        ("/admin/x", "s0 /admin/x sources"),
        ("/ADMIN", "s1 /ADMIN sources"),
        ("/app/admin/y", "s2 /admin/y sources"),
        ("/app/Admin", "bad_path"),
        ("/app/y", "s2 /y"),
        ("/app/no", "Unclaimed"),
        ("/", "no_rule"),
    ]);
}

#[test]
fn label_neither_skips_a_check_of_certificates_nor_opens_an_inner_name() {
    let site = composed(json!({ "tls": { "name": "a.test" } }), &["scheme=https"]);
    assert!(site.rule("/").tls.as_ref().unwrap().verify);

    let mut inner = recipe(&json!({}), &sets(), &["settings=lan"]);
    inner.is_inner = true;
    assert_eq!(compose(&inner).outcome("/"), "OpensInnerName");
}

#[test]
fn limit_that_a_label_splits_keeps_one_group() {
    let base = json!({ "rule": [{ "path": "/a", "rate_limit": { "rate": "9/s" } }] });
    let site = composed(base, &["", "path=/a/b", "path=/c settings=slow"]);
    let [whole, split, single] = ["/a", "/a/b", "/c"].map(|path| site.rule(path).rate_limit[0].group.clone());
    assert!(whole.is_some() && whole == split && single.is_none());
    assert!(site.rule("/").rate_limit.is_empty() && site.site.settings.rate_limit.is_empty());
}

#[test]
fn passthrough_takes_only_guards_of_connections() {
    for (args, outcome) in [("settings=lan", "s0 / sources"), ("settings=other", "Invalid"), ("path=/a", "Invalid")] {
        assert_eq!(composed(json!({ "passthrough": true }), &[args]).outcome("/"), outcome);
    }
}

#[test]
fn set_refuses_the_keys_that_could_loosen_a_site() {
    for (set, key) in [
        (json!({ "http": "serve" }), "http"),
        (json!({ "certificate": "none" }), "certificate"),
        (json!({ "to": "a" }), "to"),
        (json!({ "rewrite": { "prefix": "/admin" } }), "rewrite"),
        (json!({ "rule": [{ "regex": "/a" }] }), "rule 1.regex"),
        (json!({ "settings": "other" }), "settings"),
        (json!({}), ""),
    ] {
        assert_eq!(SettingSet::parse("a", &set.to_string()).unwrap_err().key, key);
    }
}

#[test]
fn set_raises_the_version_of_tls_but_never_lowers_it() {
    let sets = json!({ "old": { "min_tls": 1.2 }, "new": { "min_tls": "1.3" } });
    let version = |args| compose(&recipe(&json!({}), &sets, &[args])).site.settings.min_tls;
    assert_eq!([version("settings=old"), version("settings=old,new")], [None, Some(site::TlsVersion::Tls13)]);
}

#[test]
fn set_answers_itself_or_leads_to_a_url_whatever_path_a_label_claims() {
    let rules = json!([{ "path": "/a", "respond": 404 }, { "path": "/b", "to": "https://nas.lan:5001" }]);
    let claims = ["path=/a/x", "path=/b/x scheme=https"];
    let site = compose(&recipe(&json!({ "settings": "s" }), &json!({ "s": { "rule": rules } }), &claims));
    assert!(site.rule("/a/x").respond.is_some());
    assert!(site.rule("/b/x").to.0[0].0.is_url() && site.rule("/b/x").tls.is_none());
}

#[test]
fn rule_of_the_delegation_does_not_lead_around_a_labels_login() {
    let base = json!({ "rule": [{ "path": "/v1", "to": "s1" }] });
    composed(base.clone(), &["", "path=/api"]).assert_outcomes(&[("/v1", "s1 /v1")]);
    composed(base, &["", "path=/api settings=login"]).assert_outcomes(&[("/v1", "Entangled"), ("/", "s0 /")]);
}

#[test]
fn limit_of_a_set_covers_its_pages_outside_the_labels_path() {
    let sets = json!({ "s": { "rate_limit": { "rate": "1/s" }, "rule": [{ "path": "/oauth2", "to": "auth" }] } });
    let site = compose(&recipe(&json!({}), &sets, &["", "path=/admin settings=s"]));
    assert_eq!(["/", "/admin", "/oauth2"].map(|path| site.rule(path).rate_limit.len()), [0, 1, 1]);
}

#[test]
fn set_takes_no_keys_for_tokens_over_plain_http() {
    let set = json!({ "jwt": { "issuer": "i", "audience": "a", "keys_url": "http://idp.svc.overlay.internal/" } });
    assert_eq!(SettingSet::parse("s", &set.to_string()).unwrap_err().key, "jwt.keys_url");
}

#[test]
fn no_label_opens_a_delegation_that_a_later_release_has_written() {
    let closed = serde_json::from_str(&crate::closed::closed("{}")).unwrap();
    let site = composed(closed, &["", "path=/api strip=true settings=login"]);
    for path in ["/", "/api", "/oauth2"] {
        assert!(!site.rule(path).admits([10, 0, 0, 1].into()), "{path}");
    }
}

#[test]
fn partners_path_does_not_hide_a_guard_from_the_stripping_service_around_it() {
    let base = json!({ "rule": [{ "path": "/admin", "sources": "10.0.0.0/8" }] });
    composed(base, &["path=/app strip=true", "path=/app/admin"]).assert_outcomes(&[("/app/ADMIN", "bad_path")]);
}

#[test]
fn set_responds_at_a_path_that_no_service_has() {
    let sets = json!({ "s": { "rule": [{ "exact": "/robots.txt", "respond": "no" }] } });
    assert!(compose(&recipe(&json!({}), &sets, &["path=/app settings=s"])).rule("/robots.txt").respond.is_some());
}

fn any_guards() -> impl Strategy<Value = KeyTable> {
    let guards = vec![
        ("sources", json!("10.0.0.0/8")),
        ("sources", json!(["10.1.0.0/16", "192.0.2.0/24"])),
        ("deny_sources", json!("10.1.1.0/24")),
        ("deny_sources", json!("192.0.2.0/24")),
        ("forward_auth", json!({ "to": "one", "path": "/" })),
        ("forward_auth", json!({ "to": "two", "path": "/" })),
        ("basic_auth", json!(format!("ann:$2y$04${}", "a".repeat(53)))),
        ("rate_limit", json!({ "rate": "1/s" })),
        ("rate_limit", json!({ "rate": "9/m" })),
        ("max_body", json!("2kB")),
        ("max_body", json!("1MB")),
        ("response_headers", json!({ "set": { "x-a": "1" } })),
        ("response_headers", json!({ "set": { "x-b": "1" } })),
        ("response_headers", json!({ "set": { "x-a": "2" } })),
    ];
    let chosen = prop::collection::vec(select(guards), 0..3);
    chosen.prop_map(|chosen| chosen.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

fn any_layer(kinds: &'static [&str], conditions: Vec<Value>) -> impl Strategy<Value = Value> {
    let effects = vec![json!({}), json!({}), json!({ "to": "own" }), json!({ "redirect": { "host": "b.test" } })];
    let rule = (select(kinds), "(/[abA]){1,2}|/", select(conditions), select(effects), any_guards(), any::<bool>());

    (any_guards(), prop::collection::vec(rule, 0..4)).prop_map(|(mut layer, drawn)| {
        let mut rules = Vec::new();
        for (kind, path, condition, effect, mut rule, is_exempt) in drawn {
            rule.insert(kind.to_owned(), json!(if kind == "regex" { format!("{path}.*b") } else { path }));
            rule.extend([condition, effect].iter().flat_map(|keys| keys.as_object().unwrap().clone()));
            for key in layer.keys().filter(|key| is_exempt && *key != "rate_limit") {
                rule.entry(key).or_insert(json!(false));
            }
            rules.push(rule);
        }
        layer.insert("rule".to_owned(), json!(rules));
        layer.into()
    })
}

/// Whether a rule of a composed site has every guard of a layer's rule.
fn is_as_strict(site: &Site, rule: &Rule, layer: &Site, expected: &Rule) -> bool {
    let clients = [[10, 0, 0, 1], [10, 1, 0, 1], [10, 1, 1, 1], [192, 0, 2, 1], [203, 0, 113, 1]].map(IpAddr::from);
    let rates = |site: &Site, rule: &Rule| {
        Vec::from_iter(site.settings.rate_limit.iter().chain(&rule.rate_limit).map(|limit| limit.rate.0))
    };
    let max_body = |rule: &Rule| rule.max_body.as_ref().map_or(u64::MAX, |size| size.0);
    let [keys, expected_keys] = [rule, expected].map(|rule| Value::from(rule.to_table()));
    let is_kept = |key: &str| expected_keys.pointer(key).is_none_or(|value| keys.pointer(key) == Some(value));

    clients.iter().all(|client| expected.admits(*client) || !rule.admits(*client))
        && rates(layer, expected).iter().all(|rate| rates(site, rule).contains(rate))
        && max_body(rule) <= max_body(expected)
        && ["/forward_auth", "/basic_auth", "/redirect"].into_iter().all(is_kept)
        && ["/response_headers/set/x-a", "/response_headers/set/x-b"].into_iter().all(is_kept)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_combination_of_labels_loosens_a_layer(
        base in any_layer(
            &["path", "path", "path", "exact", "regex"],
            vec![json!({}), json!({}), json!({ "method": "POST" }), json!({ "query": { "q": "1" } })],
        ),
        x in any_layer(&["path", "exact"], vec![json!({})]),
        y in any_layer(&["path", "exact"], vec![json!({})]),
        claims in prop::collection::btree_map("(/[abA]){0,2}/", "(strip=true )?(settings=x )?(settings=y)?", 1..4),
        requests in prop::collection::vec(("GET|POST", "(/[abA]){1,4}/?(\\?q=1)?"), 40),
    ) {
        let claims: Vec<String> = claims.iter().map(|(path, args)| format!("path={path} {args}")).collect();
        let recipe = recipe(&base, &json!({ "x": x, "y": y }), &Vec::from_iter(claims.iter().map(String::as_str)));
        let ComposedSite { site, text, .. } = compose(&recipe);
        let layers = [("", base), ("x", x), ("y", y)].map(|(name, mut layer)| {
            layer["to"] = json!("claimant");
            (name, Site::parse("a.test", &layer.to_string()).unwrap())
        });

        for (method, path) in requests {
            let request = head(&format!("{method} {path}"), &[]);
            let Ok(rule) = site.find(&request).map(|at| &site.rules[at]) else { continue };
            let Some((target, _)) = rule.to.0.first() else { continue };

            let part = recipe.part_at(request.uri.path());
            let received = forwarded_path(rule, &path);
            if target.service != "own" {
                let part = part.unwrap();
                let rest = &path[if part.options.strips { part.path.len() } else { 0 }..];
                prop_assert_eq!((target, &received), (&part.to, &format!("/{}", rest.trim_start_matches('/'))));
            }

            let is_named = |name: &str| name.is_empty() || part.is_some_and(|part| part.options.settings.contains(name));
            for (name, layer) in layers.iter().filter(|(name, _)| is_named(name)) {
                for seen in [&path, &received] {
                    let Ok(at) = layer.find(&head(&format!("{method} {seen}"), &[])) else { continue };
                    let is_strict = is_as_strict(&site, rule, layer, &layer.rules[at]);
                    prop_assert!(is_strict, "{method} {path} as {seen} loosens `{name}` in {text}");
                }
            }
        }
    }
}

#[test]
fn one_label_or_set_makes_the_whole_name_private_even_while_it_is_closed() {
    let sets = json!({ "hidden": { "private": true } });
    for claim in ["path=/a private=true", "path=/a settings=hidden", "private=true settings=missing"] {
        assert!(compose(&recipe(&json!({}), &sets, &[claim])).site.settings.private, "{claim}");
    }

    let entangled = compose(&recipe(&json!({ "passthrough": true }), &sets, &["private=true", "path=/b"]));
    assert!(entangled.site.settings.private && entangled.origins[0].closure.is_some());
    assert!(Site::parse("a.test", &crate::closed::closed(r#"{"private":true,"later":1}"#)).unwrap().settings.private);
}

#[test]
fn guard_of_a_whole_name_closes_the_one_path_that_asks_for_it() {
    let sets = json!({ "hidden": { "private": true } });
    for claim in ["path=/a private=true", "path=/a settings=hidden"] {
        let site = compose(&recipe(&json!({}), &sets, &["", claim]));
        assert!(!site.site.settings.private);
        site.assert_outcomes(&[("/", "s0 /"), ("/a", "WholeName")]);
    }
}

#[test]
fn missing_set_of_the_owner_closes_the_paths_of_its_partners() {
    composed(json!({}), &["settings=gone", "path=/a"]).assert_outcomes(&[("/a", "MissingSet")]);
}

#[test]
fn only_a_login_itself_or_the_site_lets_clients_skip_it() {
    let login = json!({ "to": "auth", "path": "/" });
    let sets =
        json!({ "login": { "forward_auth": login }, "lax": { "forward_auth": login, "skip_login": "10.0.0.0/8" } });

    for (base, claim, skips) in [
        (json!({}), "settings=lax", true),
        (json!({ "skip_login": "10.0.0.0/24" }), "settings=login", true),
        (json!({ "forward_auth": login }), "settings=lax", false),
        (json!({ "settings": "login" }), "settings=lax", false),
    ] {
        let composed = compose(&recipe(&base, &sets, &[claim]));
        let rule = composed.rule("/");
        assert_eq!(!rule.authenticates_client([10, 0, 0, 1].into()), skips, "{base} {claim}");
        assert!(rule.authenticates_client([192, 0, 2, 1].into()));
    }
}

#[test]
fn label_narrows_a_list_and_never_widens_it() {
    let sets = json!({ "phone": { "visitors": "device:phone" } });
    let list_of = |base: &Value, claim: &str| {
        let composed = compose(&recipe(base, &sets, &[claim]));
        let list = composed.site.settings.visitors.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        (list, composed.origins[0].closure.is_some())
    };

    let home = json!({ "visitors": ["192.168.1.0/24", "devices"] });
    for (claim, list, is_closed) in [
        ("strip=true", "192.168.1.0/24 devices", false),
        ("visitors=0.0.0.0/0,net:shop", "192.168.1.0/24", false),
        ("settings=phone visitors=devices", "device:phone", false),
        ("visitors=net:shop", "192.168.1.0/24 devices", true),
    ] {
        assert_eq!(list_of(&home, claim), (list.to_owned(), is_closed), "{claim}");
    }
    assert_eq!(list_of(&json!({}), "visitors=devices"), ("devices".to_owned(), false));

    let mut disjoint = recipe(&json!({}), &sets, &["strip=true"]);
    disjoint.parts[0].options.visitors = Some(BTreeSet::new());
    let unreadable = Site::parse("a.test", &crate::closed::closed(r#"{"visitors":"later:kind"}"#)).unwrap();
    for Site { settings, .. } in [compose(&disjoint).site, unreadable] {
        assert!(!settings.private && !settings.visitors.is_empty(), "a wider site would get the requests");
    }

    for (claim, confines) in [("visitors=devices", true), ("visitors=10.1.0.0/16", false)] {
        let site = compose(&recipe(&json!({ "sources": "10.0.0.0/8" }), &sets, &[claim])).site;
        assert_eq!(site.settings.private, confines, "{claim}");
    }

    for (base, is_private) in [(json!({}), true), (home, false)] {
        let mut inner = recipe(&base, &sets, &["visitors=devices"]);
        inner.is_inner = true;
        assert_eq!(compose(&inner).site.settings.private, is_private, "only an administrator opens an inner name");
    }
}
