//! Containers that come back, on a storage driver that gives the turnstile no gate.

use super::engine::{DRIVER, Docker};
use super::{LIMIT, overlay};
use overlay_netns_harness::wait_for;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_and_replica_get_their_address_back_and_a_stranger_does_not() {
    let Some(overlay) = overlay() else { return };
    let docker = Docker::started(&overlay.lab, "h1");
    docker.run(&format!("network create {DRIVER} back"));
    let replica = ["project=shop", "service=api", "container-number=1"].map(|it| format!("-l com.docker.compose.{it}"));
    let replica = format!("--network back {}", replica.join(" "));
    docker.start("api", &replica, "sleep 600");
    docker.start("plain", "--network back", "sleep 600");
    let addresses = || ["api", "plain"].map(|name| docker.address(name, "back"));
    let first = addresses();
    wait_for("the names", LIMIT, || overlay.lab.ctl_ok("h1", &["endpoint", "show", "plain"]).ok()).unwrap();

    docker.run("restart -t 0 api plain");
    assert_eq!(addresses(), first);

    docker.run("stop -t 0 api plain");
    docker.start("stranger", "--network back", "sleep 600");
    assert!(!first.contains(&docker.address("stranger", "back")));
    docker.run("start plain api");
    assert_eq!(addresses(), first);

    docker.run("rm -f api");
    docker.start("api", &replica, "sleep 600");
    docker.run("network disconnect back plain");
    docker.run("network connect back plain");
    assert_eq!(addresses(), first);
    assert!(docker.pings("stranger", &first[0]));

    docker.run("rm -f plain");
    docker.start("plain", "--network back", "sleep 600");
    assert!(!first.contains(&docker.address("plain", "back")), "it only has the same name");
    docker.run("rm -f api plain stranger");
    docker.run("network rm back");
}
