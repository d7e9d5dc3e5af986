//! A Spring Boot application with Spring Cloud's clients of Consul and Eureka. It is told its name, and where Eureka is.

use std::path::PathBuf;

use overlay_netns_harness::packages::SHORT_JAVA;
use overlay_netns_harness::{Lab, tools, wait_for};
use overlay_tests::tool;
use serde_json::json;

use crate::discovery::site::{Running, assert_reached, found, site};
use crate::discovery::{LIMIT, ask, get};

/// Starts the application on `h1`, without the libraries that have `left_out` in their name.
fn start(lab: &Lab, libraries: &[PathBuf], left_out: &str, settings: &[&str]) -> Running {
    let classes = tools::spring_application().unwrap();
    let kept = libraries.iter().filter(|library| !library.file_name().unwrap().to_str().unwrap().contains(left_out));
    let path = kept.map(|library| library.to_str().unwrap()).collect::<Vec<_>>().join(":");
    let path = format!("{}:{path}", classes.display());
    // Its temporary files go with the lab.
    let main = ["-Djava.io.tmpdir=/run", "-XX:-UsePerfData", "-cp", &path, "pets.Pets"];
    Running::start(lab, "spring", &[&["java"][..], &SHORT_JAVA, &main, settings].concat())
}

fn stop(lab: &Lab, application: &mut Running, service: &str) {
    application.stop();
    let is_gone = || (get(lab, "h2", &format!("/v1/catalog/service/{service}")).body == "[]").then_some(());
    wait_for("the end of the instance", LIMIT, is_gone).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn application_with_consuls_client_starts_and_is_reached() {
    let Some(libraries) = tool(tools::spring_libraries) else { return };
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let mut application = start(lab, &libraries, "eureka", &["--spring.application.name=cats"]);
    application.until("a passing check", || found(lab, "cats"));
    let check = get(lab, "h1", "/v1/overlay/instances/cats").json()["registration"]["check"][0]["http"].clone();
    assert_eq!(check, "http://shop.example:8080/actuator/health", "it did not go by its host's name");
    assert_reached(&overlay, "cats", "10.42.1.1", "/find?name=cats", "http://10.42.1.1:8080");
    stop(lab, &mut application, "cats");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn application_with_eurekas_client_is_reached_and_registers_again_when_it_was_forgotten() {
    let Some(libraries) = tool(tools::spring_libraries) else { return };
    let Some(overlay) = site() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let secure = json!({ "instance": { "instanceId": "vet", "ipAddr": "10.42.1.4",
        "port": { "$": 8080, "@enabled": "false" }, "securePort": { "$": 8443, "@enabled": "true" },
        "leaseInfo": { "durationInSecs": 600 } } });
    assert_eq!(ask(lab, "h1", "POST", "/eureka/apps/VET", &secure.to_string()).status, 204);
    let settings =
        ["--spring.application.name=dogs", "--eureka.client.service-url.defaultZone=http://127.0.0.1:8500/eureka"];
    let mut application = start(lab, &libraries, "consul", &settings);
    application.until("its registration", || found(lab, "dogs").filter(|at| at.ip().to_string() == "10.42.1.1"));
    assert_reached(&overlay, "dogs", "10.42.1.1", "/find?name=vet", "https://10.42.1.4:8443");
    let told = get(lab, "h2", "/eureka/apps/DOGS").body;
    assert!(told.contains("<healthCheckUrl>http://10.42.1.1:8080/actuator/health<"), "{told}");

    // The same happens when its lease runs out. It learns of it from the answer to its next heartbeat.
    let instance = "/eureka/apps/DOGS/shop.example:dogs";
    assert_eq!(ask(lab, "h1", "DELETE", instance, "").status, 200);
    application.until("its return", || (get(lab, "h1", instance).status == 200).then_some(()));
    assert!(application.output().contains("Re-registering"), "it came back for another reason");
    assert_reached(&overlay, "dogs", "10.42.1.1", "/actuator/health", "UP");
    stop(lab, &mut application, "dogs");
    assert_eq!(ask(lab, "h1", "DELETE", "/eureka/apps/VET/vet", "").status, 200);
}
