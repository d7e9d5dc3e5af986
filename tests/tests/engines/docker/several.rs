//! A container in several networks: the same one leads at every start, and the next takes over when it is disconnected.

use overlay_netns_harness::timing::late;
use overlay_netns_harness::wait_for;
use overlay_tests::Overlay;
use overlay_wire::service::Health;
use std::net::SocketAddr;

use super::engine::{DRIVER, Docker};
use super::ports::{page, published};
use super::services::service;
use super::{LIMIT, nothing_left, overlay};

/// A container that is a service and has a port.
const WEB: &str = "--name web -p 8080:80 --label overlay.service.name=web --label overlay.service.port=80 \
                   --label overlay.service.check.interval=1s";

/// The container speaks to the other host from its addresses in this network.
fn assert_routes(docker: &Docker<'_>, network: &str) {
    for (field, to) in [("IPAddress", "10.42.2.1"), ("GlobalIPv6Address", "fd42:0:0:2::1")] {
        let own = docker.run(&format!("inspect -f {{{{.NetworkSettings.Networks.{network}.{field}}}}} web"));
        let way = docker.run(&format!("exec web ip route get {to}"));
        if !way.split_whitespace().any(|word| word == own) {
            // If dockerd does not describe the container in time for a join, the plugin logs that and guesses the order.
            assert!(docker.logs().contains("the labels of endpoint"), "{network} has {own}: {way}");
            late(format_args!("dockerd answered too late during a join, and {network} does not lead: {way}"));
        }
    }
}

/// Routes, port and service are all at the container's address in this network, and work there.
fn assert_leads(overlay: &Overlay, docker: &Docker<'_>, network: &str) {
    assert_routes(docker, network);
    let own = docker.address("web", network);
    let instances = || {
        let all = service(overlay, "h1").map(|service| service.instances).unwrap_or_default();
        all.into_iter().map(|one| (one.instance.address.to_string(), one.instance.health)).collect::<Vec<_>>()
    };
    wait_for("the service", LIMIT, || (instances() == [(own.clone(), Health::Passing)]).then_some(()))
        .unwrap_or_else(|error| panic!("{error:#}: {network} has {own}: {:?}", instances()));
    assert!(published(overlay).iter().any(|port| port.target.ip().to_string() == own), "{:?}", published(overlay));
    let port = SocketAddr::new(overlay.lab.host("h1").unwrap().underlay_v4().into(), 8080);
    assert!(page(&overlay.lab.switch(), port, LIMIT).is_some(), "{network}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn first_network_by_name_leads_in_any_order_and_the_next_takes_over() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let docker = Docker::started(&overlay.lab, "h1");
    // Docker's name counts, not the cluster's.
    docker.run(&format!("network create {DRIVER} --ipv6 --ipam-opt network=zoo east"));
    docker.run(&format!("network create {DRIVER} --ipv6 north"));
    docker.run(&format!("network create {DRIVER} --ipv6 west"));
    docker.run(&format!("run -d {WEB} --network west box httpd -f -p 80 -h /"));
    assert_leads(&overlay, &docker, "west");
    for better in ["north", "east"] {
        docker.run(&format!("network connect {better} web"));
        assert_leads(&overlay, &docker, better);
    }
    // dockerd joins them in an order of chance.
    for _ in 0..2 {
        docker.run("restart -t 0 web");
        assert_leads(&overlay, &docker, "east");
    }
    for (gone, next) in [("east", "north"), ("north", "west")] {
        docker.run(&format!("network disconnect {gone} web"));
        assert_leads(&overlay, &docker, next);
    }
    // Where a bridge of Docker's has the default route, other hosts are reached in the same order.
    docker.run("network create --ipv6 --subnet fd17::/64 dock");
    docker.run("stop -t 0 web");
    for network in ["dock", "east", "north"] {
        docker.run(&format!("network connect {network} web"));
    }
    docker.run("start web");
    assert!(docker.run("exec web ip route").contains("default via 172."));
    assert_routes(&docker, "east");
    for (gone, next) in [("east", "north"), ("north", "west")] {
        docker.run(&format!("network disconnect {gone} web"));
        assert_routes(&docker, next);
    }
    docker.run("rm -f web");
    docker.run("network rm dock east north west");
    nothing_left(&overlay, "h1");
}
