//! Clients of Consul and Eureka: libraries unmodified, and the way of a registration to the other host.

use overlay_netns_harness::{tools, wait_for, workspace};
use overlay_tests::{can_use, tool};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;

use crate::discovery::{LIMIT, SERVER, ask, by_file, connect, deregister, get, overlay, put, register};

/// Runs a program that uses a library, on `h1`, and compares what it prints.
fn run(python: &Path, script: &str, expected: &str) {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let script = workspace().join("tests/tests/services/discovery").join(script);
    let here = overlay.lab.host("h1").unwrap().overlay_v4().to_string();
    let argv = [python.to_str().unwrap(), script.to_str().unwrap(), &here];
    let output = overlay.lab.exec("h1", &argv).unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), expected);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn unmodified_library_does_everything_it_does_with_consul() {
    let Some(python) = tool(tools::py_consul) else { return };
    run(&python, "client.py", "all is as with Consul");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn older_library_of_debian_does_too() {
    if can_use("discovery", &[("/usr/bin/python3 -c 'import consul'", "python3-consul")]) {
        run(Path::new("/usr/bin/python3"), "client.py", "all is as with Consul");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn unmodified_library_does_everything_it_does_with_eureka() {
    let Some(python) = tool(tools::py_eureka) else { return };
    run(&python, "eureka.py", "all is as with Eureka");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn registration_is_seen_by_name_on_the_other_host_and_ends_there() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    register(lab, r#"{"Name":"far","Port":80,"Tags":["x"]}"#);
    let on_h2 = |count: usize| {
        let answer = get(lab, "h2", "/v1/health/service/far?passing");
        (answer.status == 200 && answer.json().as_array().unwrap().len() == count).then(|| answer.json())
    };
    let (found, took) = wait_for("the instance on h2", LIMIT, || on_h2(1)).unwrap();
    println!("seen on the other host after {took:?}");
    assert_eq!((&found[0]["Node"]["Node"], &found[0]["Service"]["Address"]), (&"h1".into(), &"10.42.1.1".into()));
    // Each host lists its own alone.
    assert_eq!(get(lab, "h2", "/v1/agent/services").json(), serde_json::json!({}));
    assert!(get(lab, "h1", "/v1/agent/services").json()["far"].is_object());
    put(lab, "/v1/overlay/instances/far/drain", "");
    wait_for("the end of new connections", LIMIT, || on_h2(0)).unwrap();
    deregister(lab, "far");
    let gone = || get(lab, "h2", "/v1/catalog/services").json()["far"].is_null().then_some(());
    wait_for("the end of the service on h2", LIMIT, gone).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn own_words_define_a_service_and_say_who_is_chosen() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let ports = r#"{"ports":[{"name":"http","port":80,"target":8080}]}"#;
    assert_eq!(by_file(lab, "PUT", "/v1/overlay/services/shop", ports).status, 200);
    put(lab, "/v1/overlay/instances", r#"{"service":"shop","id":"s1","address":"10.42.1.4"}"#);
    put(lab, "/v1/overlay/instances/s1/weight", r#"{"weight":7}"#);
    let shop = get(lab, "h1", "/v1/overlay/services/shop").json();
    assert_eq!((&shop["instances"][0]["weight"], &shop["ports"][0]["target"]), (&7.into(), &8080.into()));
    // The port at the instance follows from the definition.
    assert_eq!(get(lab, "h1", "/v1/catalog/service/shop").json()[0]["ServicePort"], 8080);
    let choice = get(lab, "h1", "/v1/overlay/lb/shop?client=10.42.1.5").json();
    assert_eq!(choice[0]["candidates"][0]["id"], "h1/s1");
    assert_eq!(get(lab, "h1", "/v1/overlay/nodes").json().as_array().unwrap().len(), 2);
    assert_eq!(get(lab, "h1", "/v1/overlay/status").json()["host"]["name"], "h1");
    assert!(get(lab, "h1", "/v1/overlay/flows").json()["flows"].is_array());
    assert_eq!(get(lab, "h1", "/healthz").status, 200);
    wait_for("the host to be ready", LIMIT, || (get(lab, "h1", "/readyz").status == 200).then_some(())).unwrap();
    for path in ["/v1/overlay/instances/s1", "/v1/overlay/services/shop"] {
        assert_eq!(by_file(lab, "DELETE", path, "").status, 200);
    }
    assert_eq!(get(lab, "h1", "/v1/overlay/services/shop").status, 404);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn events_come_as_they_happen() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    register(lab, r#"{"Name":"told","Port":80,"Check":{"TTL":"1m"}}"#);
    let mut stream = connect(lab, "h1").unwrap();
    write!(stream, "GET /v1/overlay/events HTTP/1.1\r\nHost: {SERVER}\r\n\r\n").unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == ": events of this host follow"));
    put(lab, "/v1/agent/check/pass/service:told", "");
    assert!(lines.any(|line| line == "event: check"));
    let data = lines.next().unwrap();
    let event: serde_json::Value = serde_json::from_str(data.strip_prefix("data: ").unwrap()).unwrap();
    assert_eq!((&event["subject"], &event["cause"]), (&"service:told".into(), &"it is passing".into()));
    deregister(lab, "told");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn client_of_eureka_registers_renews_and_leaves() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let renew = || ask(lab, "h1", "PUT", "/eureka/apps/PETS/pets:1?status=UP", "").status;
    assert_eq!(renew(), 404, "who is not known is to register");
    let body = r#"{"instance":{"instanceId":"pets:1","hostName":"a","app":"PETS","ipAddr":"10.42.1.4","status":"UP",
        "port":{"$":8080,"@enabled":"true"},"leaseInfo":{"durationInSecs":30}}}"#;
    assert_eq!(ask(lab, "h1", "POST", "/eureka/apps/PETS", body).status, 204);
    assert_eq!(renew(), 200);
    let status = || {
        let text = get(lab, "h1", "/eureka/v2/apps/PETS/pets:1").body;
        text.split_once("<status>").unwrap().1.split('<').next().unwrap().to_owned()
    };
    assert_eq!(status(), "UP");
    assert_eq!(ask(lab, "h1", "PUT", "/eureka/apps/PETS/pets:1/status?value=OUT_OF_SERVICE", "").status, 200);
    assert_eq!(status(), "OUT_OF_SERVICE");
    assert_eq!(ask(lab, "h1", "DELETE", "/eureka/apps/PETS/pets:1/status", "").status, 200);
    assert_eq!(ask(lab, "h1", "DELETE", "/eureka/apps/PETS/pets:1", "").status, 200);
    assert_eq!(get(lab, "h1", "/eureka/apps/PETS").status, 404);
}
