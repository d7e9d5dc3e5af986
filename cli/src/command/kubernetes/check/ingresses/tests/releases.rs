//! Settings whose meaning depends on the release of ingress-nginx.

use super::*;

const SNIPPET: [(&str, &str); 1] = [("configuration-snippet", "add_header X 1;")];

impl Cluster {
    fn of_release(tag: &str, config: Value) -> Self {
        let mut cluster = Self::with(config);
        cluster.nginx_pod()["spec"]["containers"][0]["image"] = json!(format!("mirror.test:5000/controller{tag}"));
        cluster
    }

    fn nginx_pod(&mut self) -> &mut Value {
        &mut self.objects.iter_mut().find(|object| object["kind"] == "Deployment").unwrap()["spec"]["template"]
    }
}

#[test]
fn snippet_is_judged_by_the_defaults_of_the_release() {
    let allowed = json!({ "allow-snippet-annotations": "true" });
    let critical = json!({ "allow-snippet-annotations": "true", "annotations-risk-level": "Critical" });
    for (tag, config, verdict, expected) in [
        (":v1.8.4", &json!({}), Same, &[][..]),
        (":nginx-1.9.4-hardened1", &json!({}), Different, &["allow-snippet-annotations"]),
        (":v1.11.5", &allowed, Same, &[]),
        (":v1.12.0@sha256:00", &allowed, Different, &["annotations-risk-level"]),
        (":1.15.1-debian-12", &critical, Same, &[]),
        (":2026.3.1", &allowed, NotCompared, &["annotations-risk-level"]),
        ("@sha256:00", &allowed, NotCompared, &["annotations-risk-level"]),
    ] {
        let mut cluster = Cluster::of_release(tag, config.clone());
        cluster.add_ingress("other", "nginx", &SNIPPET);
        cluster.expect("other", verdict, expected);
        cluster.expect("web", Same, &[]);
    }
}

#[test]
fn controller_without_a_tag_or_a_config_map_is_judged_by_its_label() {
    let mut cluster = Cluster::of_release("@sha256:00", json!({}));
    cluster.add_ingress("other", "nginx", &SNIPPET);
    let pod = cluster.nginx_pod();
    pod["metadata"]["labels"]["app.kubernetes.io/version"] = json!("1.15.1");
    pod["spec"]["containers"][0]["args"].as_array_mut().unwrap().retain(|arg| !arg.to_string().contains("--configmap"));

    cluster.expect("other", Different, &["allow-snippet-annotations is off"]);
}

#[test]
fn headers_beside_the_proxy_protocol_are_trusted_only_since_1_13_and_never_from_everybody() {
    let config =
        |ranges| json!({ "use-proxy-protocol": "true", "use-forwarded-headers": "true", "proxy-real-ip-cidr": ranges });
    let narrow = config("192.0.2.0/24");

    let cluster = Cluster::of_release(":v1.13.0", narrow.clone());
    let ranges = ["192.0.2.0/24"];
    let proxy = json!({ "access_log": true, "proxy_protocol": ranges, "trusted": ranges, "keep_forwarded": true });
    assert_eq!(cluster.values("overlay")["proxy"], proxy);
    cluster.expect("web", Same, &[]);

    let mut as_before = narrow.clone();
    as_before["forwarded-for-proxy-protocol-header"] = json!("proxy_protocol");
    for (tag, config, expected) in [
        (":v1.12.1", narrow.clone(), "X-Forwarded-Proto"),
        (":v1.13.0", as_before, "X-Forwarded-Proto"),
        (":v1.13.0", config(""), "X-Forwarded-For"),
        ("", narrow, "X-Forwarded-For"),
    ] {
        let cluster = Cluster::of_release(tag, config);
        let proxy = &cluster.values("overlay")["proxy"];
        assert!(proxy["proxy_protocol"].is_array() && proxy["trusted"].is_null(), "{tag}: {proxy}");
        cluster.expect("web", Different, &[expected]);
    }
}

#[test]
fn origin_null_is_the_same_only_since_1_13() {
    for (tag, verdict, expected) in
        [(":v1.13.0", Same, &[][..]), (":v1.12.1", Different, &["null"]), ("", NotCompared, &["null"])]
    {
        let mut cluster = Cluster::of_release(tag, json!({}));
        cluster.add_ingress("web", "nginx", &[("enable-cors", "true"), ("cors-allow-origin", "https://null.test")]);
        cluster.add_ingress(
            "other",
            "nginx",
            &[("enable-cors", "true"), ("cors-allow-origin", "https://a.test, null")],
        );
        cluster.expect("other", verdict, expected);
        cluster.expect("web", Same, &[]);
    }
}
