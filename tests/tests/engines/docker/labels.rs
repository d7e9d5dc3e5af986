//! Labels of `docker run --label` are labels that rules name, from a container's first packet on.

use overlay_control::api::Request;
use overlay_netns_harness::timing::late;
use overlay_netns_harness::wait_for;
use overlay_tests::Overlay;
use overlay_tests::refusal::Denial;
use overlay_wire::policy::PolicySet;
use serde_json::json;

use super::engine::{DEFAULT, DRIVER, Docker};
use super::{LIMIT, endpoints, nothing_left, overlay};

/// The port that the rules name.
const DB_PORT: u16 = 5432;
/// Asks for it at once; the seconds follow after which it gives up.
const ASK: &str = "printf 'GET /page HTTP/1.0\\r\\n\\r\\n' | nc -w";

fn apply(overlay: &Overlay, rules: &[&str]) {
    let policy: PolicySet = serde_json::from_value(json!({ "rules": rules })).unwrap();
    let policy = (!rules.is_empty()).then_some(policy);
    for host in ["h1", "h2"] {
        overlay.change(host, &Request::PolicyApply { policy: policy.clone() }).unwrap();
    }
}

/// What a new container gets whose first act is to ask, with so many seconds for the answer.
fn first_act(docker: &Docker<'_>, extra: &str, image: &str, address: &str, timeout: u32) -> String {
    let script = format!("{ASK} {timeout} {address} {DB_PORT}");
    let words: Vec<&str> = ["docker", "run", "--rm", "--network", "front"]
        .into_iter()
        .chain(extra.split_whitespace())
        .chain([image, "sh", "-c", &script])
        .collect();
    let output = docker.command(&words).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The labels that the daemon has for the one container of Docker's whose endpoint has this address.
pub(crate) fn labels(overlay: &Overlay, host: &str, address: &str) -> String {
    let found = endpoints(overlay, host).into_iter().find(|one| one.addresses[0].to_string() == address).unwrap();
    found.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_of_docker_run_decide_from_the_first_packet_on() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (one, two) = (Docker::started(&overlay.lab, "h1"), Docker::started(&overlay.lab, "h2"));
    for docker in [&one, &two] {
        docker.run(&format!("network create {DRIVER} front"));
    }
    one.import_labelled("posing", "role=web");
    apply(&overlay, &["allow tcp/5432 from role=web to role=db", "deny tcp/5432 from any to any"]);
    one.serve("near", "--network front --label role=db", DB_PORT);
    two.serve("far", "--network front --label role=db", DB_PORT);
    let servers = [one.address("near", "front"), two.address("far", "front")];
    let denial = |reasons| Denial::new(&overlay.lab, &["h1", "h2"], reasons);
    let (denied, unknown) = (denial(&["policy_deny"]), denial(&["identity_unknown"]));
    for server in &servers {
        let before = [denied, unknown].map(|it| it.count().unwrap());
        for round in 0..3 {
            let page = first_act(&one, "--label role=web", "box", server, 30);
            assert!(page.ends_with("the page"), "{server}, round {round}: {page:?}");
        }
        assert_eq!(
            denied.count().unwrap(),
            before[0],
            "a first packet to {server} was refused, and a later one passed"
        );
        if unknown.count().unwrap() > before[1] {
            late(format_args!("a first packet to {server} waited too long for its labels"));
        }
        // The controls: another label, none, and one that the image's maker chose.
        for (extra, image) in [("--label role=batch", "box"), ("", "box"), ("", "posing")] {
            let page = denial(&["policy_deny", "identity_unknown"]).of(|| Ok(first_act(&one, extra, image, server, 1)));
            assert_eq!(page.unwrap(), "", "{extra} {image} to {server}");
        }
    }
    // What no rule could name is left out, what the driver is told counts more, and the container starts.
    let option =
        "--network name=front,driver-opt=overlay.label.role=ops --label role=web --label tier=1 --label note=a=b";
    one.start("both", option, "sleep 600");
    let address = one.address("both", "front");
    let told = || Some(labels(&overlay, "h1", &address)).filter(|labels| labels.contains("tier"));
    assert_eq!(wait_for("the labels to be told", LIMIT, told).unwrap().0, "role=ops tier=1");
    wait_for("the plugin to name the label", LIMIT, || one.logs().contains("note").then_some(())).unwrap();
    apply(&overlay, &[]);
    one.run("rm -f near both");
    two.run("rm -f far");
    for (docker, host) in [(&one, "h1"), (&two, "h2")] {
        docker.run("network rm front");
        nothing_left(&overlay, host);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn label_that_the_image_has_too_still_refuses() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let mut docker = Docker::started(&overlay.lab, "h1");
    docker.run(&format!("network create {DRIVER} {DEFAULT} front"));
    docker.import_labelled("posing", "role=agent");
    docker.run("run -d --name agent --network front --label role=agent posing sleep 600");
    docker.start("plain", "--network front", "sleep 600");
    let (agent, far) = (docker.address("agent", "front"), overlay.container("h2c1").v4.to_string());
    assert!(docker.pings("agent", &far));

    // Each host alone has the rule once.
    let policy: PolicySet = "deny icmp from role=agent to any".parse().unwrap();
    for host in ["h1", "h2"] {
        overlay.change(host, &Request::PolicyApply { policy: Some(policy.clone()) }).unwrap();
        Denial::new(&overlay.lab, &[host], &["policy_deny"]).of(|| Ok(docker.misses("agent", &far))).unwrap();
        assert!(docker.misses("agent", &far) && docker.pings("plain", &far), "{host}");
        apply(&overlay, &[]);
    }

    // A lease that 0.6.0 has written lacks the weak labels, and the plugin supplies them.
    docker.kill_plugin();
    overlay.lab.stop_daemon("h1").unwrap();
    for file in std::fs::read_dir(overlay.lab.host("h1").unwrap().path("/var/lib/overlay/leases")).unwrap() {
        let path = file.unwrap().path();
        let mut lease: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        lease.as_object_mut().unwrap().remove("weak_labels");
        std::fs::write(path, lease.to_string()).unwrap();
    }
    overlay.lab.start_daemon("h1").unwrap();
    overlay.lab.wait_ready(LIMIT).unwrap();
    let is_shown = || overlay.lab.ctl_ok("h1", &["endpoint", "show", "agent"]).unwrap().contains("role=agent (only");
    assert!(!is_shown());
    docker.start_plugin();
    wait_for("the weak label to be supplied", LIMIT, || is_shown().then_some(())).unwrap();

    apply(&overlay, &["allow icmp from role=agent to any", "deny icmp from any to any"]);
    let verdict = overlay.lab.ctl("h1", &["policy", "test", &agent, &far, "icmp"]).unwrap();
    assert!(String::from_utf8_lossy(&verdict.stdout).contains("`role=agent` is only a weak label"), "{verdict:?}");

    apply(&overlay, &[]);
    docker.run("rm -f agent plain");
    docker.run("network rm front");
    nothing_left(&overlay, "h1");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_that_dockerd_did_not_tell_yet_are_unknown_and_not_none() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let mut docker = Docker::new(&overlay.lab, "h1");
    docker.start_plugin_with(&["--docker", "/run/nobody.sock"]);
    docker.start_dockerd(&[]);
    docker.import_box();
    docker.run(&format!("network create {DRIVER} {DEFAULT} front"));
    // A rule that a container without labels would pass.
    apply(&overlay, &["deny icmp from role=web to any", "allow icmp from any to any"]);
    docker.start("web", "--network front --label role=web", "sleep 600");
    docker.start("plain", "--network front", "sleep 600");
    let far = overlay.container("h2c1").v4.to_string();
    assert!(docker.misses("web", &far) && docker.misses("plain", &far), "the labels of neither are known");
    docker.kill_plugin();
    docker.start_plugin();
    let address = docker.address("web", "front");
    let told = || (labels(&overlay, "h1", &address) == "role=web").then_some(());
    wait_for("the labels to be told", LIMIT, told).unwrap();
    wait_for("the plain one to pass", LIMIT, || (!docker.misses("plain", &far)).then_some(())).unwrap();
    assert!(docker.misses("web", &far));
    apply(&overlay, &[]);
    assert!(docker.pings("web", &far), "the rule alone kept it");
    docker.run("rm -f web plain");
    docker.run("network rm front");
    nothing_left(&overlay, "h1");
}
