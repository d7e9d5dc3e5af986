//! Granted networks that involve several members: a second gateway, a member on the same LAN, and traffic between two LANs.

use overlay_control::api::{Request, Response, RouteEntry};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::{ip, ping, timing, wait_for};
use overlay_tests::{Certified, is_published};
use std::time::Duration;

use crate::authority::{LIMIT, cluster};

/// The longest time until a standby gateway carries the traffic.
const TAKEOVER: Duration = Duration::from_secs(10);

/// The segment 192.168.N.0/24. Its one machine has no route to anywhere else.
struct Segment {
    prefix: String,
    machine: View,
    address: String,
}

impl Segment {
    /// Connects the hosts to a new segment, where they get the addresses `.1`, `.2` and so on.
    fn new(lab: &Certified, number: u8, hosts: &[&str]) -> Segment {
        let machine = lab.lab.add_namespace(&format!("lan{number}")).unwrap();
        let (lan, address) = (machine.namespace(), format!("192.168.{number}.9"));
        ip(&format!("-n {lan} link add br0 address 02:00:00:00:00:09 up type bridge")).unwrap();
        ip(&format!("-n {lan} address add {address}/24 dev br0")).unwrap();
        for (last, host) in (1..).zip(hosts) {
            let view = lab.lab.view(host).unwrap();
            let inside = view.namespace();
            ip(&format!("-n {inside} link add lan0 up type veth peer name to-{host} netns {lan}")).unwrap();
            ip(&format!("-n {lan} link set to-{host} master br0 up")).unwrap();
            ip(&format!("-n {inside} address add 192.168.{number}.{last}/24 dev lan0")).unwrap();
        }
        Segment { prefix: format!("192.168.{number}.0/24"), machine, address }
    }

    /// Grants the segment to a host, and has the host announce it. Returns what `route grant` printed.
    fn add_gateway(&self, lab: &Certified, host: &str) -> String {
        let said = lab.lab.ctl_ok("h1", &["route", "grant", &self.prefix, host]).unwrap();
        lab.lab.ctl_ok(host, &["route", "add", &self.prefix]).unwrap();
        said
    }

    /// The routes to the segment that a host knows.
    fn routes(&self, lab: &Certified, host: &str) -> Vec<RouteEntry> {
        let answer = lab.lab.control(host).ok().and_then(|mut client| client.call(Request::RouteList).ok());
        let Some(Response::Routes(routes)) = answer else { return Vec::new() };
        routes.into_iter().filter(|route| route.prefix.to_string() == self.prefix).collect()
    }

    /// The gateway that a host uses.
    fn gateway(&self, lab: &Certified, host: &str) -> Option<String> {
        self.routes(lab, host).into_iter().find(|route| route.best).map(|route| route.owner)
    }

    fn answers(&self, from: &View) -> bool {
        ping(from, "-c 1 -W 0.3", &self.address).is_ok_and(|report| report.is_lossless())
    }

    fn wait_answers(&self, from: &View) {
        wait_for(&format!("{} to answer", self.address), LIMIT, || self.answers(from).then_some(())).unwrap();
    }
}

/// Waits until `status --check` exits with 0.
fn wait_healthy(lab: &Certified, host: &str) {
    let is_healthy = || lab.lab.ctl(host, &["status", "--check"]).ok().filter(|output| output.status.success());
    wait_for(&format!("{host} to be healthy"), LIMIT, is_healthy)
        .unwrap_or_else(|error| panic!("{error}: {:#?}", lab.status(host).map(|status| status.problems)));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn second_gateway_takes_over_when_the_first_is_killed() {
    let Some(lab) = cluster("gwtwo", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    let (lan, client) = (Segment::new(&lab, 7, &["h2", "h3"]), lab.lab.view("h1c1").unwrap());
    lan.add_gateway(&lab, "h2");
    let said = lan.add_gateway(&lab, "h3");
    assert!(said.contains("h2 has this grant too"), "{said}");
    wait_for("h1 to know both gateways", LIMIT, || (lan.routes(&lab, "h1").len() == 2).then_some(())).unwrap();
    lan.wait_answers(&client);
    for host in ["h2", "h3"] {
        wait_healthy(&lab, host);
    }

    let active = wait_for("a gateway", LIMIT, || lan.gateway(&lab, "h1")).unwrap().0;
    let standby = if active == "h2" { "h3" } else { "h2" };
    lab.lab.kill_daemon(&active).unwrap();
    let has_taken_over = || (lan.gateway(&lab, "h1")? == standby && lan.answers(&client)).then_some(());
    let (_, took) = wait_for(&format!("{standby} to take over"), LIMIT, has_taken_over).unwrap();
    timing::within("the takeover by a standby gateway", TAKEOVER, took);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn member_on_a_granted_lan_keeps_its_own_route_and_stays_healthy() {
    let Some(lab) = cluster("gwnear", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_problems(&["HOST_NETWORK_KEPT"]);
    let lan = Segment::new(&lab, 7, &["h2", "h3"]);
    lan.add_gateway(&lab, "h2");
    let noted = || lab.status("h3").ok()?.fallbacks.into_iter().find(|it| it.code == "HOST_NETWORK_KEPT");
    let (note, _) = wait_for("HOST_NETWORK_KEPT on h3", LIMIT, noted).unwrap();
    assert!(note.what.contains(&lan.prefix), "{note:?}");
    wait_healthy(&lab, "h3");
    lan.wait_answers(&lab.lab.view("h3").unwrap());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn source_outside_the_overlay_is_masqueraded_into_a_granted_network() {
    let Some(lab) = cluster("gwmasq", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    let (far, near) = (Segment::new(&lab, 7, &["h2"]), Segment::new(&lab, 8, &["h3"]));
    far.add_gateway(&lab, "h2");
    near.add_gateway(&lab, "h3");
    let (file, rules) = ("/run/overlay/rules", format!("allow icmp from {} to {}\n", near.prefix, far.prefix));
    std::fs::write(lab.lab.host("h1").unwrap().path(file), rules + "default members\n").unwrap();
    let applied = lab.lab.ctl("h1", &["policy", "apply", file]).unwrap();
    assert!(is_published(&applied), "{applied:?}");
    ip(&format!("-n {} route add {} via 192.168.8.1", near.machine.namespace(), far.prefix)).unwrap();
    // The far machine has no route back, so it can only answer an address of its own segment.
    far.wait_answers(&near.machine);
}
