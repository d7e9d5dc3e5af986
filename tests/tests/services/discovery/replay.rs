//! What programs in Go ask that cannot be installed here, request by request as their sources have it, and what they read from
//! the answers: a field of another type ends them.

use overlay_netns_harness::Lab;
use overlay_netns_harness::timing::within;
use overlay_netns_harness::wait_for;
use serde_json::Value;
use std::time::{Duration, Instant};

use crate::discovery::{Answer, LIMIT, deregister, get, overlay, put, register};

/// Fields by their path, with the type that the program decodes them into.
fn check(value: &Value, fields: &[(&str, &str)]) {
    for (path, kind) in fields {
        let found = value.pointer(path).unwrap_or_else(|| panic!("no {path} in {value}"));
        let fits = match *kind {
            "text" => found.is_string(),
            "number" => found.is_u64(),
            "texts" => found.as_array().is_some_and(|list| list.iter().all(Value::is_string)),
            "list" => found.is_array(),
            "map" => found.as_object().is_some_and(|map| map.values().all(Value::is_string)),
            "object" => found.is_object(),
            "yes" => found.as_bool().is_some(),
            other => panic!("no type {other}"),
        };
        assert!(fits, "{path} is not a {kind}: {found}");
    }
}

const ENTRY: &[(&str, &str)] = &[
    ("/0/Node/ID", "text"),
    ("/0/Node/Node", "text"),
    ("/0/Node/Address", "text"),
    ("/0/Node/Datacenter", "text"),
    ("/0/Node/TaggedAddresses", "map"),
    ("/0/Node/Meta", "map"),
    ("/0/Service/ID", "text"),
    ("/0/Service/Service", "text"),
    ("/0/Service/Tags", "texts"),
    ("/0/Service/Meta", "map"),
    ("/0/Service/Port", "number"),
    ("/0/Service/Address", "text"),
    ("/0/Service/TaggedAddresses", "object"),
    ("/0/Service/Weights/Passing", "number"),
    ("/0/Service/EnableTagOverride", "yes"),
    ("/0/Checks/0/Status", "text"),
    ("/0/Checks/0/ServiceTags", "texts"),
];

/// Reads as they all do: the second time with the number of the first answer, which waits. A first result of a check, or
/// news of an earlier test from the other host, can end the wait, and then both are asked again.
fn twice(lab: &Lab, path: &str) -> Answer {
    let separator = if path.contains('?') { '&' } else { '?' };
    let undisturbed = || {
        let first = get(lab, "h1", path);
        assert_eq!(first.status, 200, "{path}: {}", first.body);
        let start = Instant::now();
        let second = get(lab, "h1", &format!("{path}{separator}index={}&wait=300ms", first.index));
        if second.index > first.index {
            return None;
        }
        assert!(start.elapsed() >= Duration::from_millis(300), "{path} did not wait");
        assert_eq!((second.index, &second.body), (first.index, &first.body), "{path}");
        Some(first)
    };
    wait_for(&format!("{path} to stay the same"), LIMIT, undisturbed).unwrap().0
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn prometheus_and_traefik_read_what_they_expect() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    register(
        lab,
        r#"{"Name":"played","Port":80,"Tags":["t"],"Meta":{"k":"v"},"Check":{"TTL":"5m","Status":"passing"}}"#,
    );
    let own = get(lab, "h1", "/v1/agent/self").json();
    check(&own, &[("/Config/Datacenter", "text"), ("/Config/NodeName", "text"), ("/Member/Addr", "text")]);
    let services = twice(lab, "/v1/catalog/services?stale=").json();
    check(&services, &[("/played", "texts")]);
    check(&twice(lab, "/v1/health/service/played?stale=&tag=t").json(), ENTRY);
    check(&twice(lab, "/v1/health/service/played?passing=1&near=_agent").json(), ENTRY);
    let catalogue = [
        ("/0/ServiceID", "text"),
        ("/0/ServiceName", "text"),
        ("/0/ServiceAddress", "text"),
        ("/0/ServicePort", "number"),
        ("/0/ServiceTags", "texts"),
        ("/0/ServiceMeta", "map"),
        ("/0/NodeMeta", "map"),
        ("/0/Address", "text"),
    ];
    check(&twice(lab, "/v1/catalog/service/played?tag=t").json(), &catalogue);
    assert_eq!(get(lab, "h1", "/v1/health/service/played?tag=other").body, "[]");
    deregister(lab, "played");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn fabio_registers_itself_renews_and_waits_for_keys_in_peace() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let body = r#"{"ID":"fabio-h1-9998","Name":"fabio","Tags":null,"Port":9998,"Address":"10.42.1.1","Checks":[
        {"CheckID":"fabio-ttl","TTL":"15m"},{"HTTP":"http://10.42.1.1:9998/health","Interval":"1s","Timeout":"3s"}]}"#;
    register(lab, body);
    put(lab, "/v1/agent/check/update/fabio-ttl", r#"{"Status":"passing","Output":""}"#);
    assert!(get(lab, "h1", "/v1/agent/services").json()["fabio-h1-9998"].is_object());
    let checks = twice(lab, "/v1/health/state/any").json();
    check(&checks, &[("/0/Node", "text"), ("/0/CheckID", "text"), ("/0/ServiceID", "text"), ("/0/Status", "text")]);
    let told = checks.as_array().unwrap().iter().find(|check| check["CheckID"] == "fabio-ttl").unwrap();
    assert_eq!((&told["Status"], &told["ServiceID"]), (&"passing".into(), &"fabio-h1-9998".into()));
    // No key is there. It says so with a number, and the next question waits.
    let key = "/v1/kv/fabio/config?recurse";
    let first = get(lab, "h1", key);
    assert!(first.status == 404 && first.index > 0, "{first:?}");
    let start = Instant::now();
    let second = get(lab, "h1", &format!("{key}&index={}&wait=1s", first.index));
    let took = start.elapsed();
    assert!(second.status == 404 && second.index == first.index, "{second:?}");
    // As long as was asked for, and not five minutes, which is what counts where nothing is.
    assert!(took >= Duration::from_secs(1), "{took:?}");
    within("a wait of one second", Duration::from_secs(10), took);
    deregister(lab, "fabio-h1-9998");
}
