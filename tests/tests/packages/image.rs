//! overlayd's container image: every engine loads the one archive under the same name, and its programs run.

use overlay_netns_harness::engine::{self, EngineHost};
use overlay_netns_harness::{HostSpec, Lab, Profile, Topology, wait_for};
use overlay_packaging::image::{OVERLAYD_IMAGE, build_programs, overlayd_image};
use overlay_tests::{SharedLab, can_use};
use std::time::Duration;

static LAB: SharedLab<Lab> = SharedLab::new();
const LIMIT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ctr_podman_and_docker_load_the_image_and_its_programs_run() {
    let engines =
        [("command -v ctr", "containerd"), ("command -v podman", "podman"), ("command -v dockerd", "docker.io")];
    if !can_use("image", &engines) {
        return;
    }
    let create = |name: &str, binaries| Lab::create(name, Topology::Routed, &HostSpec::numbered(1), binaries);
    let Some(lab) = LAB.lease("image", create, |lab| lab) else { return };
    let host = EngineHost::new(&lab, "h1").unwrap();
    let (binaries, path) = (build_programs(Profile::Dev).unwrap(), host.directory().join("image.tar"));
    let written = || {
        overlayd_image(&binaries, OVERLAYD_IMAGE, &path).unwrap();
        path.metadata().unwrap().modified().unwrap()
    };
    assert_eq!(written(), written(), "nothing has changed, so it is not written again");
    let (archive, directory) = (path.display(), host.directory().display());
    let run = |line: &str| host.run(&line.split_whitespace().collect::<Vec<_>>());
    let start = |daemon: &str, client: &str| {
        let child = host.spawn("engine", &daemon.split_whitespace().collect::<Vec<_>>()).unwrap();
        wait_for(daemon, LIMIT, || run(client).ok()).unwrap_or_else(|error| panic!("{error}\n{}", host.log("engine")));
        child
    };

    let containerd = start(&format!("containerd --root {directory}/containerd"), "ctr version");
    run(&format!("ctr images import --no-unpack {archive}")).unwrap();
    assert_eq!(run("ctr images list --quiet").unwrap().trim(), OVERLAYD_IMAGE);
    engine::end(containerd, libc::SIGTERM);

    let names = "images --format {{.Repository}}:{{.Tag}}";
    let podman = format!(
        "podman --root {directory}/podman --storage-driver vfs --cgroup-manager cgroupfs --events-backend none"
    );
    run(&format!("{podman} load --input {archive}")).unwrap();
    assert_eq!(run(&format!("{podman} {names}")).unwrap().trim(), OVERLAYD_IMAGE);

    let options = format!("--data-root {directory}/docker --pidfile /run/docker.pid --cgroup-parent {}", host.group());
    let dockerd = start(&format!("dockerd --storage-driver vfs --bridge none {options}"), "docker version");
    run(&format!("docker load --input {archive}")).unwrap();
    assert_eq!(run(&format!("docker {names}")).unwrap().trim(), OVERLAYD_IMAGE);
    let inside =
        |line: &str| run(&format!("docker run --rm --network none --cap-add NET_ADMIN {OVERLAYD_IMAGE} {line}"));
    assert!(inside("overlay-kubernetes --version").unwrap().contains(env!("CARGO_PKG_VERSION")));
    let unprivileged = format!("docker run --rm --network none --user 65532 {OVERLAYD_IMAGE} overlay-proxy --version");
    assert!(run(&unprivileged).unwrap().contains(env!("CARGO_PKG_VERSION")));
    inside("nft add table inet t; add chain inet t c; add rule inet t c meta l4proto gre accept").unwrap();
    inside("iptables -A FORWARD -m comment --comment overlayd -j ACCEPT").unwrap();
    assert!(inside("ip link show lo").unwrap().contains("LOOPBACK"));
    assert!(inside("sh -c true").is_err(), "the image has no shell");
    engine::end(dockerd, libc::SIGTERM);
}
