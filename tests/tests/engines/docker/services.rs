//! Services that labels of containers ask for: reached by the service's own address, drained by `docker stop`, ended by
//! `docker kill`.

use overlay_control::api::{InstanceInfo, Request, Response, ServiceInfo, ServiceRequest, ServiceResponse};
use overlay_netns_harness::wait_for;
use overlay_tests::Overlay;
use overlay_wire::service::Health;
use std::process::Stdio;

use super::engine::{DRIVER, Docker};
use super::{LIMIT, nothing_left, overlay};

/// The labels of a service that a container asks for. A check may take as long as its interval.
const WEB: &str = "--network front --label overlay.service.name=web --label overlay.service.port=8080 \
                   --label overlay.service.check.interval=2s";
/// Serves a page where the labels say.
const SERVER: &str = "httpd -f -p 8080 -h /";

pub(crate) fn service(overlay: &Overlay, host: &str) -> Option<ServiceInfo> {
    let show = ServiceRequest::Show { name: "web".to_owned() };
    match overlay.ask(host, Request::Service(show)) {
        Ok(Response::Service(answer)) => match *answer {
            ServiceResponse::Services(mut services) => services.pop(),
            other => panic!("{other:?}"),
        },
        Ok(other) => panic!("{}", other.name()),
        Err(_) => None,
    }
}

/// Waits until a host knows so many instances that get connections, and gives all.
fn usable(overlay: &Overlay, host: &str, count: usize) -> Vec<InstanceInfo> {
    let good = |one: &&InstanceInfo| one.instance.health == Health::Passing && !one.instance.draining;
    let all = || service(overlay, host).map(|service| service.instances).unwrap_or_default();
    let is_so = || Some(all()).filter(|all| all.iter().filter(good).count() == count);
    let found = wait_for(&format!("{count} instances at {host}"), LIMIT, is_so);
    found.unwrap_or_else(|error| panic!("{error:#}: {:?}", all())).0
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn service_of_labels_is_reached_on_all_hosts_drained_by_stop_and_ended_by_kill() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (mut one, two) = (Docker::started(&overlay.lab, "h1"), Docker::started(&overlay.lab, "h2"));
    for docker in [&one, &two] {
        docker.run(&format!("network create {DRIVER} front"));
    }
    one.start("web1", WEB, SERVER);
    two.start("web2", &format!("{WEB} --label overlay.service.check.http=/page"), SERVER);
    two.start("client", "--network front", "sleep 600");
    for host in ["h1", "h2"] {
        let instances = usable(&overlay, host, 2);
        let hosts: Vec<&str> = instances.iter().map(|one| one.host.as_str()).collect();
        assert_eq!(hosts, ["h1", "h2"]);
    }
    let vip = service(&overlay, "h2").unwrap().vips.into_iter().find(|vip| vip.is_ipv4()).unwrap();
    // Connection after connection, each of which must be served, while one of the two ends in order.
    let script = format!(
        "n=0; while [ ! -e /stop ]; do n=$((n+1)); \
         printf 'GET /page HTTP/1.0\\r\\n\\r\\n' | nc -w 30 {vip} 8080 | busybox grep -q 'the page' || echo failed $n; done; echo $n"
    );
    let words = ["docker", "exec", "client", "sh", "-c", &script];
    let asking = two.command(&words).stdout(Stdio::piped()).spawn().unwrap();
    let picked = |host: &str| {
        let instances = service(&overlay, "h2").map(|service| service.instances).unwrap_or_default();
        instances.into_iter().find(|one| one.host == host).map_or(0, |one| one.picked)
    };
    wait_for("both to be asked", LIMIT, || (picked("h1") > 5 && picked("h2") > 5).then_some(())).unwrap();
    // It ignores the signal, so that it is seen draining until it is killed.
    let mut stopping = one.command(&["docker", "stop", "-t", "600", "web1"]).stdout(Stdio::null()).spawn().unwrap();
    let is_draining = || {
        let instances = service(&overlay, "h2")?.instances;
        instances.iter().any(|one| one.host == "h1" && one.instance.draining).then_some(())
    };
    wait_for("the stopped one to drain", LIMIT, is_draining).unwrap();
    // The client asks one after the other, so its last connection to the draining one is over by then.
    let before = picked("h2");
    wait_for("the other one to be asked", LIMIT, || (picked("h2") > before + 10).then_some(())).unwrap();
    one.run("kill web1");
    assert!(stopping.wait().unwrap().success());
    let left = || service(&overlay, "h2").filter(|service| service.instances.len() == 1).map(drop);
    wait_for("the instance to end with its container", LIMIT, left).unwrap();
    two.run("exec client busybox touch /stop");
    let said = String::from_utf8(asking.wait_with_output().unwrap().stdout).unwrap();
    assert!(!said.contains("failed") && said.trim().parse::<u32>().unwrap() > 10, "{said}");

    // What a restart of plugin and daemon must not lose, and a signal that is not an end.
    one.run("start web1");
    usable(&overlay, "h2", 2);
    one.run("kill -s HUP web1").lines().for_each(drop);
    one.kill_plugin();
    one.start_plugin();
    overlay.lab.kill_daemon("h1").unwrap();
    overlay.lab.start_daemon("h1").unwrap();
    overlay.lab.wait_ready(LIMIT).unwrap();
    usable(&overlay, "h2", 2);
    one.run("kill web1");
    wait_for("the instance to end once more", LIMIT, left).unwrap();
    // What cannot be is told and hinders no container.
    one.start("odd", "--network front --label overlay.service.name=odd --label overlay.service.port=http", "sleep 600");
    let log = overlay.lab.host("h1").unwrap().path("overlayd.log");
    let told = || std::fs::read_to_string(&log).unwrap().contains("overlay.service.port=http").then_some(());
    wait_for("the refusal to be told", LIMIT, told).unwrap();
    one.run("rm -f web1 odd");
    two.run("rm -f web2 client");
    wait_for("the service to end", LIMIT, || service(&overlay, "h1").is_none().then_some(())).unwrap();
    for (docker, host) in [(&one, "h1"), (&two, "h2")] {
        docker.run("network rm front");
        nothing_left(&overlay, host);
    }
}
