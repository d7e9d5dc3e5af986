//! Less common forms of requests that Consul and Eureka accept.

use overlay_netns_harness::{Lab, run_in, wait_for};
use overlay_tests::can_use;
use serde_json::{Value, json};

use crate::discovery::{LIMIT, SERVER, ask, deregister, get, overlay, put, register, send};

fn eureka(lab: &Lab, host: &str, path: &str) -> Value {
    let answer =
        send(lab, host, &format!("GET /eureka/{path} HTTP/1.1\r\nHost: {SERVER}\r\nAccept: application/json"), b"");
    serde_json::from_str(&answer.unwrap().body).unwrap_or_default()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn instance_without_a_port_is_registered_and_found_by_each_of_consuls_names() {
    if !can_use("discovery", &[("dig -v", "bind9-dnsutils")]) {
        return;
    }
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    register(lab, r#"{"Name":"bare","Port":0,"Tags":["v1.2"]}"#);
    put(lab, "/v1/catalog/register", r#"{"Node":"h1","Address":"192.0.2.5","Service":{"Service":"ext","Port":0}}"#);
    for (name, kind, expected) in [
        ("bare.service.consul", "A", "10.42.1.1"),
        ("ext.service.consul", "A", "192.0.2.5"),
        ("bare.service.overlay.dc.consul", "A", "10.42.1.1"),
        ("v1.2.bare.service.consul", "A", "10.42.1.1"),
        ("bare.service.consul", "SRV", "1 256 0 0a2a0101.addr.overlay.consul."),
        ("_bare._tcp.consul", "SRV", "1 256 0 0a2a0101.addr.overlay.consul."),
    ] {
        let dig = || run_in(lab.host("h1").unwrap().view(), &["dig", "@127.0.0.1", "-p", "8600", "+short", name, kind]);
        wait_for(&format!("{kind} of {name}"), LIMIT, || dig().ok().filter(|said| said.trim() == expected)).unwrap();
    }
    deregister(lab, "bare");
    put(lab, "/v1/catalog/deregister", r#"{"Node":"h1","ServiceID":"ext"}"#);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn named_ports_reach_other_hosts_and_near_sorts_the_answer() {
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let ports =
        json!([{ "Name": "admin", "Port": 81, "Default": false }, { "Name": "http", "Port": 80, "Default": true }]);
    let on_both = |path: &str, body: &str| ["h1", "h2"].map(|host| ask(lab, host, "PUT", path, body).status);
    assert_eq!(on_both("/v1/agent/service/register", &json!({ "Name": "many", "Ports": ports }).to_string()), [200; 2]);
    let listed = |query: &str| get(lab, "h2", &format!("/v1/health/service/many{query}")).json();
    let (both, _) = wait_for("both instances", LIMIT, || Some(listed("")).filter(|all| all[1].is_object())).unwrap();
    assert_eq!((&both[0]["Service"]["Port"], &both[0]["Service"]["Ports"]), (&json!(80), &ports));
    for (query, first) in [("", "h1"), ("?near=_agent", "h2"), ("?near=h1", "h1"), ("?near=h2", "h2")] {
        assert_eq!(listed(query)[0]["Node"]["Node"], first, "{query}");
    }
    assert_eq!(on_both("/v1/agent/service/deregister/many", ""), [200; 2]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn eureka_says_not_found_without_a_body() {
    let Some(overlay) = overlay() else { return };
    for (method, path) in [
        ("PUT", "apps/NONE/x?status=UP"),
        ("PUT", "v2/apps/NONE/x"),
        ("PUT", "apps/NONE/x/status?value=DOWN"),
        ("PUT", "apps/NONE/x/metadata?a=b"),
        ("DELETE", "apps/NONE/x"),
        ("GET", "apps/NONE"),
        ("GET", "instances/x"),
    ] {
        let answer = ask(&overlay.lab, "h1", method, &format!("/eureka/{path}"), "");
        assert_eq!((answer.status, answer.body.as_str()), (404, ""), "{method} {path}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn secure_instance_of_eureka_is_told_to_other_hosts_as_it_was_registered() {
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let sent = json!({ "instanceId": "safe:1", "hostName": "box", "ipAddr": "10.42.1.4", "metadata": { "a": "1", "b": "1" },
        "port": { "$": 8080, "@enabled": "false" }, "securePort": { "$": 8443, "@enabled": "true" },
        "vipAddress": "plain", "secureVipAddress": "first,second",
        "homePageUrl": "https://www.example/?a&b", "secureHealthCheckUrl": "https://box:8443/health" });
    assert_eq!(ask(lab, "h1", "POST", "/eureka/apps/SAFE", &json!({ "instance": sent }).to_string()).status, 204);
    put(lab, "/eureka/apps/SAFE/safe:1/metadata?b=2&c=x%20y", "");
    let told = || eureka(lab, "h2", "svips/second")["applications"]["application"][0]["instance"][0].clone();
    let is_new = |told: &Value| told["metadata"] == json!({ "a": "1", "b": "2", "c": "x y" });
    let (told, _) = wait_for("the new metadata on h2", LIMIT, || Some(told()).filter(is_new)).unwrap();
    for field in ["port", "securePort", "vipAddress", "secureVipAddress", "homePageUrl"] {
        assert_eq!(told[field], sent[field], "{field}");
    }
    assert_eq!(told["secureHealthCheckUrl"], "https://10.42.1.4:8443/health");
    assert_eq!(get(lab, "h2", "/v1/catalog/service/safe").json()[0]["ServicePort"], 8443);
    let xml = get(lab, "h2", "/eureka/vips/plain").body;
    for part in [r#"<securePort enabled="true">8443<"#, r#"<port enabled="false">8080<"#, "www.example/?a&amp;b<"] {
        assert!(xml.contains(part), "{part} is not in {xml}");
    }
    assert_eq!(eureka(lab, "h2", "svips/plain")["applications"]["application"], json!([]));
    assert_eq!(ask(lab, "h1", "DELETE", "/eureka/apps/SAFE/safe:1", "").status, 200);
}
