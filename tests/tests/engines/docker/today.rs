//! What a busy host does to containers: slow boots, replaced images, failing health checks. `status` shows what is lost.

use std::time::Duration;

use overlay_control::api::{Request, Response};
use overlay_netns_harness::wait_for;
use overlay_tests::Overlay;
use overlay_wire::service::Health;

use super::engine::{DEFAULT, DRIVER, Docker};
use super::labels::labels;
use super::services::service;
use super::{LIMIT, endpoints, nothing_left, overlay};

/// Three times as long as the plugin waits for a silent daemon once dockerd has started.
const FROZEN: Duration = Duration::from_secs(8);

/// The text of a host's problem or fallback with this code.
fn reported(overlay: &Overlay, host: &str, code: &str) -> Option<String> {
    let Ok(Response::Status(status)) = overlay.ask(host, Request::Status) else { return None };
    let found = status.problems.iter().chain(&status.fallbacks).find(|problem| problem.code == code);
    found.map(|problem| format!("{}: {}", problem.what, problem.why))
}

fn wait_reported(overlay: &Overlay, host: &str, code: &str) -> String {
    wait_for(code, LIMIT, || reported(overlay, host, code)).unwrap().0
}

fn wait_over(overlay: &Overlay, host: &str, code: &str) {
    wait_for(&format!("the end of {code}"), LIMIT, || reported(overlay, host, code).is_none().then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_frozen_while_dockerd_starts_is_waited_for_and_an_absent_one_is_reported() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let mut docker = Docker::started(&overlay.lab, "h2");
    docker.run(&format!("network create {DRIVER} {DEFAULT} net"));
    docker.start("kept", "--network net --restart always --stop-timeout 0", "sleep 600");
    docker.end_dockerd(libc::SIGTERM);
    let pid = overlay.lab.daemon_pid("h2").unwrap();
    // SAFETY: the process belongs to this lab and has not been waited for.
    let signal = move |signal: i32| assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
    signal(libc::SIGSTOP);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(FROZEN);
            signal(libc::SIGCONT);
        });
        docker.start_dockerd(&[]);
    });
    assert_eq!(docker.run("inspect -f {{.State.Running}} kept"), "true", "{}", docker.logs());

    docker.end_dockerd(libc::SIGTERM);
    overlay.lab.kill_daemon("h2").unwrap();
    docker.start_dockerd(&[]);
    overlay.lab.start_daemon("h2").unwrap();
    overlay.lab.wait_ready(LIMIT).unwrap();
    let said = wait_reported(&overlay, "h2", "START_REFUSED");
    assert!(said.contains("kept") && said.contains("cannot reach the daemon"), "{said}");
    docker.run("start kept");
    wait_over(&overlay, "h2", "START_REFUSED");
    docker.run("rm -f kept");
    docker.run("network rm net");
    nothing_left(&overlay, "h2");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_outlast_their_image_and_those_never_seen_are_unknown() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let mut docker = Docker::started(&overlay.lab, "h1");
    docker.run(&format!("network create {DRIVER} {DEFAULT} net"));
    docker.import_labelled("app", "maker=somebody");
    docker.run("run -d --name guest --network net --label role=guest app sleep 600");
    docker.run("kill guest");
    docker.run("rmi -f app");
    docker.run("start guest");
    let told = || (labels(&overlay, "h1", &docker.address("guest", "net")) == "role=guest").then_some(());
    wait_for("the labels to be told", LIMIT, told).unwrap();

    docker.kill_plugin();
    docker.import_labelled("other", "maker=else");
    docker.run("create --name unseen --network net --label role=guest other sleep 600");
    docker.run("rmi -f other");
    docker.start_plugin();
    docker.run("start unseen");
    wait_for("the container to be named", LIMIT, || {
        reported(&overlay, "h1", "LABELS_UNKNOWN").filter(|said| said.contains("unseen"))
    })
    .unwrap();
    docker.run("rm -f guest unseen");
    wait_over(&overlay, "h1", "LABELS_UNKNOWN");
    docker.run("network rm net");
    nothing_left(&overlay, "h1");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_names_and_services_that_are_left_out_are_reported_across_a_restart() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let docker = Docker::started(&overlay.lab, "h1");
    docker.run(&format!("network create {DRIVER} {DEFAULT} net"));
    let many: Vec<String> = (0..129).map(|number| format!("--label k{number:03}=v")).collect();
    let odd = "--network-alias api..example --label overlay.service.port=80";
    docker.start("full", &format!("--network net {odd} {}", many.join(" ")), "sleep 600");
    let expected =
        [("LABELS_LEFT_OUT", "k128"), ("NAMES_LEFT_OUT", "api..example"), ("SERVICES_LEFT_OUT", "name is missing")];
    for is_restarted in [false, true] {
        if is_restarted {
            overlay.lab.kill_daemon("h1").unwrap();
            overlay.lab.start_daemon("h1").unwrap();
            overlay.lab.wait_ready(LIMIT).unwrap();
        }
        for (code, word) in expected {
            let said = wait_reported(&overlay, "h1", code);
            assert!(said.contains(word), "{said}");
        }
    }
    assert_eq!(endpoints(&overlay, "h1")[0].labels.len(), 128);
    docker.run("rm -f full");
    expected.iter().for_each(|(code, _)| wait_over(&overlay, "h1", code));
    docker.run("network rm net");
    nothing_left(&overlay, "h1");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn unhealthy_or_paused_container_is_critical_and_its_udp_port_is_the_services() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let docker = Docker::started(&overlay.lab, "h1");
    docker.run(&format!("network create {DRIVER} {DEFAULT} net"));
    let options = "docker run -d --name web --network net --label overlay.service.name=web \
                   --label overlay.service.port=53/udp --health-interval 200ms --health-retries 1";
    let words: Vec<&str> = options.split(' ').chain(["--health-cmd", "cat /page", "box", "sleep", "600"]).collect();
    assert!(docker.command(&words).output().unwrap().status.success());
    let becomes = |health: Health| {
        let is_so =
            || service(&overlay, "h2").filter(|it| it.instances.first().is_some_and(|it| it.instance.health == health));
        wait_for(&format!("the instance to be {health:?}"), LIMIT, is_so).unwrap().0
    };
    assert_eq!(becomes(Health::Passing).ports, ["53/udp".parse().unwrap()]);
    for (harm, cure) in [("exec web busybox rm /page", "exec web busybox touch /page"), ("pause web", "unpause web")] {
        docker.run(harm);
        becomes(Health::Critical);
        docker.run(cure);
        becomes(Health::Passing);
    }
    docker.run("rm -f web");
    docker.run("network rm net");
    nothing_left(&overlay, "h1");
}
