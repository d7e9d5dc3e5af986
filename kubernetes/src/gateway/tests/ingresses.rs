//! Ingresses, with the Services and Secrets that they refer to.

use overlay_routes::kubernetes::ingress;

use super::*;
use crate::gateway::outcome::ObjectVerdict;

const PROXIES: &str = "overlay-system/overlay-ingress";

impl Cluster {
    /// An Ingress with one path of `shop.test`, whose `tls` names the Secret `shop`.
    fn ingress(&mut self, name: &str, (path, service): (&str, &str), annotations: &[(&str, &str)]) {
        let named =
            annotations.iter().map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), json!(value)));
        let backend = json!({ "service": { "name": service, "port": { "number": 80 } } });
        let rules = json!([{ "host": "shop.test", "http": { "paths": [{ "path": path, "pathType": "Prefix", "backend": backend }] } }]);
        let spec = json!({ "ingressClassName": "overlay", "rules": rules, "tls": [{ "secretName": "shop", "hosts": ["shop.test", "else.test"] }] });
        let metadata = json!({ "annotations": named.collect::<serde_json::Map<_, _>>() });
        self.put_whole(Kind::Ingress, name, json!({ "metadata": metadata, "spec": spec }));
    }

    fn get(&self, path: &str, headers: &[(&str, &str)]) -> Result<RuleEntry, Reason> {
        self.ask_at((PROXIES, "https"), &format!("https://shop.test{path}"), headers)
    }

    pub(super) fn refusal(&self, name: &str) -> Option<String> {
        self.verdict(name).refusals.first().map(ToString::to_string)
    }

    fn verdict(&self, name: &str) -> &ingress::IngressVerdict {
        match &self.state.outcome.verdicts[&ObjectId::new(Kind::Ingress, &key(name))] {
            ObjectVerdict::Ingress { verdict, .. } => verdict,
            other => panic!("{other:?}"),
        }
    }

    fn warnings(&self, name: &str) -> String {
        self.verdict(name).warnings.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }
}

#[test]
fn path_of_a_refused_ingress_does_not_fall_to_a_wider_one() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/all", ("/", "web"), &[]);
    cluster.secret("a/weak", &[("auth", "ann:lufINxR1Ptv8.")]);
    cluster.secret("b/users", &[("auth", ANN)]);
    for (annotations, why) in [
        (&[("configuration-snippet", "auth_basic on;")][..], "configuration-snippet"),
        (&[("auth-type", "basic"), ("auth-secret", "absent")], "does not exist"),
        (&[("auth-type", "basic"), ("auth-secret", "weak")], "bcrypt"),
        (&[("auth-type", "basic"), ("auth-secret", "b/users")], "another namespace"),
    ] {
        cluster.ingress("a/admin", ("/admin", "web"), annotations);
        assert_eq!(cluster.get("/admin/x", &[]).unwrap_err(), Reason::IngressRefused);
        assert!(cluster.refusal("a/admin").unwrap().contains(why));
        assert!(cluster.get("/", &[]).is_ok() && cluster.refusal("a/all").is_none());
    }
}

#[test]
fn rewrite_in_one_ingress_makes_expressions_of_all_paths_of_its_host() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/plain", ("/shop", "web"), &[]);
    assert_eq!(cluster.get("/SHOPping", &[]).unwrap_err(), Reason::NoRule);
    cluster.ingress("a/api", ("/api/(.*)", "web"), &[("rewrite-target", "/$1")]);
    assert!(!cluster.get("/SHOPping", &[]).unwrap().rule.contains_key("rewrite"));
    assert_eq!(cluster.get("/api/v1", &[]).unwrap().rule["rewrite"]["path"], "/${1}");
}

#[test]
fn canary_is_chosen_by_header_cookie_and_weight_and_keeps_the_protection() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::Service, "a/next", json!({ "ports": [{ "port": 80 }] }));
    let canary =
        [("canary", "true"), ("canary-by-header", "x-try"), ("canary-by-cookie", "try"), ("canary-weight", "10")];
    cluster.ingress("a/canary", ("/", "next"), &canary);
    assert_eq!(cluster.get("/", &[]).unwrap_err(), Reason::NoRule, "it is served alone");
    cluster.ingress("a/main", ("/", "web"), &[("whitelist-source-range", "10.0.0.0/8")]);
    let shares = |headers| {
        let entry = cluster.get("/", headers).unwrap();
        assert_eq!(entry.rule["sources"], json!(["10.0.0.0/8"]));
        entry
            .backends
            .iter()
            .map(|it| format!("{} {}", it.pool.clone().unwrap(), it.weight))
            .collect::<Vec<_>>()
            .join(", ")
    };
    assert_eq!(shares(&[]), "a/web:80 90, a/next:80 10");
    assert_eq!(shares(&[("cookie", "a=b; try=always")]), "a/web:80 0, a/next:80 1");
    assert_eq!(shares(&[("x-try", "never"), ("cookie", "try=always")]), "a/web:80 1");
}

#[test]
fn auth_url_on_the_same_host_leads_to_the_ingress_that_serves_it() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/app", ("/", "web"), &[("auth-url", "https://$host/oauth2/auth")]);
    assert_eq!(cluster.get("/", &[]).unwrap_err(), Reason::IngressRefused);
    cluster.put(Kind::Service, "a/oauth", json!({ "ports": [{ "port": 80 }] }));
    cluster.ingress("a/oauth", ("/oauth2", "oauth"), &[]);
    assert_eq!(cluster.get("/", &[]).unwrap().auth.unwrap().pool.unwrap(), "a/oauth:80");

    // A public page would say yes to everybody.
    cluster.ingress("a/app", ("/", "web"), &[]);
    cluster.ingress("a/admin", ("/admin", "web"), &[("auth-url", "https://$host/oauth2/auth")]);
    cluster.ingress("a/oauth", ("/oauth2", "oauth"), &[("configuration-snippet", "x")]);
    assert_eq!(cluster.get("/admin", &[]).unwrap_err(), Reason::IngressRefused);
    cluster.delete(Kind::Ingress, "a/oauth");
    assert_eq!(cluster.get("/admin", &[]).unwrap_err(), Reason::IngressRefused);
}

#[test]
fn certificate_is_shown_only_for_the_hosts_of_its_own_ingress() {
    let mut cluster = Cluster::new();
    cluster.certificate("a/shop", "else.test");
    cluster.certificate("b/shop", "shop.test");
    cluster.ingress("a/shop", ("/", "web"), &[]);
    cluster.ingress("b/taker", ("/taken", "web"), &[]);
    let listeners = &cluster.state.published[&key(PROXIES)].plan.listeners;
    let shown: Vec<_> =
        listeners.iter().flat_map(|it| &it.certificates).skip(1).map(|it| (&*it.origin, it.hosts.clone())).collect();
    assert_eq!(shown, [("a/shop", Some(vec!["shop.test".to_owned()]))]);
    assert!(cluster.refusal("b/taker").unwrap().contains("belongs to the namespace a"));
}

#[test]
fn protection_of_a_whole_host_refuses_all_its_ingresses_but_a_stranger_refuses_none() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/api", ("/api", "web"), &[]);
    cluster.ingress("b/spoiler", ("/", "web"), &[("server-snippet", "deny all;")]);
    assert!(cluster.get("/api", &[]).is_ok());
    cluster.ingress(
        "a/front",
        (&format!("/{}(", "x".repeat(9000)), "web"),
        &[("auth-tls-secret", "a/ca"), ("use-regex", "true")],
    );
    assert_eq!(cluster.get("/api", &[]).unwrap_err(), Reason::IngressRefused);
}

#[test]
fn users_headers_and_revocations_are_read_from_their_objects() {
    let mut cluster = Cluster::new();
    cluster.secret("a/users", &[ANN.split_once(':').unwrap()]);
    cluster.put_whole(Kind::ConfigMap, "a/headers", json!({ "metadata": {}, "data": { "X-Tenant": "$host" } }));
    let passwords = [("auth-type", "basic"), ("auth-secret", "users"), ("auth-secret-type", "auth-map")];
    let service = [("auth-url", "http://web.a.svc/"), ("auth-proxy-set-headers", "a/headers")];
    cluster.ingress("a/all", ("/", "web"), &[&passwords[..], &service].concat());

    let entry = cluster.get("/", &[]).unwrap();
    assert_eq!(entry.rule["basic_auth"], json!([ANN]));
    assert_eq!(json!(entry.login.unwrap().subrequest.unwrap().headers.last()), json!(["x-tenant", "$host"]));

    let authority = include_str!("../../../../libs/http-routes/src/authority.test.pem");
    cluster.secret("a/ca", &[("ca.crt", authority)]);
    cluster.ingress("a/all", ("/", "web"), &[("auth-tls-secret", "a/ca")]);
    assert_eq!(cluster.refusal("a/all"), None);
    cluster.secret("a/ca", &[("ca.crt", authority), ("ca.crl", "damaged")]);
    assert!(cluster.refusal("a/all").unwrap().contains("ca.crl"));
}

#[test]
fn password_stays_with_the_proxy_and_no_other_spelling_avoids_it() {
    let mut cluster = Cluster::new();
    cluster.secret("a/users", &[("auth", ANN)]);
    cluster.ingress("a/all", ("/", "web"), &[]);
    cluster.ingress("a/admin", ("/admin", "web"), &[("auth-type", "basic"), ("auth-secret", "users")]);
    assert_eq!(cluster.get("/admin", &[]).unwrap().rule["request_headers"]["remove"], json!(["authorization"]));
    assert_eq!(cluster.get("/ADMIN", &[]).unwrap_err(), Reason::BadPath);
}

#[test]
fn protection_by_another_controller_is_refused_and_one_by_a_class_gets_a_warning() {
    let mut cluster = Cluster::new();
    cluster.put_whole(
        Kind::IngressClass,
        "/internal",
        json!({ "metadata": {}, "spec": { "controller": "overlay.internal/ingress" } }),
    );
    let metadata = json!({ "annotations": { "haproxy.org/auth-type": "basic-auth" } });
    cluster.put_whole(
        Kind::Ingress,
        "a/private",
        json!({ "metadata": metadata, "spec": { "ingressClassName": "internal" } }),
    );

    let warnings = cluster.warnings("a/private");
    assert!(warnings.contains("internal, overlay"), "{warnings}");
    assert!(cluster.refusal("a/private").is_some_and(|why| why.contains("haproxy.org/auth-type")));
}

/// The tests of `overlayctl kubernetes check` expect the same verdicts for the same file.
#[test]
fn shared_cases_get_the_verdicts_that_check_predicts() {
    let cases: Value = serde_json::from_str(include_str!("../../../../tests/support/ingress-verdicts.json")).unwrap();
    let name = |object: &Value| format!("a/{}", object["metadata"]["name"].as_str().unwrap());
    let mut cluster = Cluster::new();
    for (kind, list) in [(Kind::Service, "services"), (Kind::Ingress, "ingresses")] {
        for object in cases[list].as_array().unwrap() {
            cluster.put_whole(kind, &name(object), object.clone());
        }
    }

    for ingress in cases["ingresses"].as_array().unwrap() {
        assert_eq!(cluster.refusal(&name(ingress)).as_deref(), ingress["refusal"].as_str());
        assert_eq!(cluster.warnings(&name(ingress)), ingress["warning"].as_str().unwrap_or_default());
    }
}

#[test]
fn backend_of_an_ingress_is_called_at_the_port_that_ingress_nginx_finds() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/all", ("/", "web"), &[]);
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    let mut ports = |name: &str, target: Value, of_slice: Value| {
        cluster.put(Kind::Service, "a/web", json!({ "ports": [{ "name": name, "port": 80, "targetPort": target }] }));
        let metadata = json!({ "labels": { "kubernetes.io/service-name": "web" } });
        let slice = json!({ "metadata": metadata, "endpoints": [{ "addresses": ["10.0.0.1"] }], "ports": of_slice });
        cluster.put_whole(Kind::EndpointSlice, "a/web-1", slice);

        let port_at =
            |proxies| Some(cluster.state.published[&key(proxies)].instances["a/web:80"].first()?.address.port());
        [PROXIES, "infra/edge-overlay"].map(port_at)
    };

    let named = json!([{ "name": "http", "port": 7000 }]);
    assert_eq!(ports("http", json!(8096), named.clone()), [Some(7000); 2]);
    assert_eq!(ports("", json!(8096), named.clone()), [Some(7000), None]);
    assert_eq!(ports("other", json!(8096), named), [Some(8096), None]);
    assert_eq!(ports("", json!(8096), Value::Null), [Some(8096), None]);
    assert_eq!(ports("", json!("web"), Value::Null), [None; 2]);
}

#[test]
fn external_name_of_an_ingress_is_called_at_its_target_port() {
    let mut cluster = Cluster::new();
    let ports = json!([{ "port": 80, "targetPort": 8096 }]);
    let spec = json!({ "type": "ExternalName", "externalName": "nas.overlay.internal", "ports": ports });
    cluster.put(Kind::Service, "a/nas", spec);
    cluster.ingress("a/all", ("/", "nas"), &[]);

    assert_eq!(cluster.get("/", &[]).unwrap().backends[0].pool.as_deref(), Some("a/nas:8096"));
}
