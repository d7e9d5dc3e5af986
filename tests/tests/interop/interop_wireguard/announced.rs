//! A foreign peer's network that its host announces to the cluster.

use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::{Binaries, CONFIG_PATH, ip, ping};
use overlay_tests::refusal::Denial;
use overlay_tests::{Certified, Conversation, Echo, Program, WireguardDevice, can_use, lab_name};
use std::fs;
use std::net::{IpAddr, SocketAddr};

use crate::interop_wireguard::{LIMIT, comes_true};

const KEY_FILE: &str = "/run/overlay/wireguard.key";
/// The first is wider than the peer's prefix, and the second is the same.
const ANNOUNCED: [&str; 2] = ["10.99.0.0/16", "fd99::/64"];
const RULES: &str = "allow any from 10.99.0.0/24 to any\nallow any from any to 10.99.0.0/24\n\
                     allow any from fd99::/64 to any\nallow any from any to fd99::/64\n";

/// Two members that speak GRE with each other, and an office on `h3` that is a WireGuard peer of `h1`.
fn start() -> (Certified, WireguardDevice) {
    let cluster = Certified::standby(&lab_name("wga"), Binaries::for_tests().unwrap(), 3).unwrap();
    let lab = &cluster.lab;
    lab.stop_daemon("h3").unwrap();
    let office = WireguardDevice::start(lab, "h3", Program::WireguardGo, 0).unwrap();
    let key = lab.ctl_ok("h1", &["key", "generate", "--kind", "wireguard", "--out", KEY_FILE]).unwrap();
    office.wg(&format!("set wg0 peer {} allowed-ips 0.0.0.0/0,::/0 endpoint 192.0.2.1:51821", key.trim())).unwrap();

    let of_h1 = format!("private_key_file = \"{KEY_FILE}\"\n{}", office.section("office", ""));
    for (host, more) in [("h1", of_h1.as_str()), ("h2", "")] {
        let config = format!(
            "[overlay]\nencapsulation = \"gre\"\ntrusted_underlay = [\"192.0.2.0/24\", \"2001:db8::/64\"]\n{more}"
        );
        lab.stop_daemon(host).unwrap();
        fs::write(lab.host(host).unwrap().path(CONFIG_PATH), config).unwrap();
        lab.start_daemon(host).unwrap();
    }
    cluster.init("h1").unwrap();
    cluster.join("h2", "h1").unwrap();
    (cluster, office)
}

fn apply(cluster: &Certified, rules: &str) {
    fs::write(cluster.lab.host("h1").unwrap().path("/run/rules.txt"), rules).unwrap();
    cluster.lab.ctl_ok("h1", &["policy", "apply", "/run/rules.txt"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn foreign_network_reaches_other_hosts_only_with_a_grant_and_a_rule() {
    if !can_use("announced", &[("command -v wg", "wireguard-tools"), ("command -v wireguard-go", "wireguard-go")]) {
        return;
    }
    let (cluster, peer) = start();
    let lab = &cluster.lab;
    let _logs = lab.logs_on_failure();
    let office = lab.view("h3").unwrap();
    let container = lab.add_container("h2", "c1").unwrap();
    let (v4, v6) = (IpAddr::V4(container.v4), IpAddr::V6(container.v6));
    let reaches = |to: &str| ping(&office, "-c 1 -W 0.3", to).is_ok_and(|report| report.is_lossless());

    apply(&cluster, RULES);
    comes_true("the tunnel", || reaches("10.42.0.1"));
    Denial::new(lab, &["h1"], &["transit"]).of_ping(&office, v4).unwrap();

    for prefix in ANNOUNCED {
        lab.ctl_ok("h1", &["route", "add", prefix]).unwrap();
    }
    Denial::new(lab, &["h2"], &["foreign_source"]).of_ping(&office, v4).unwrap();

    for prefix in ANNOUNCED {
        lab.ctl_ok("h1", &["route", "grant", prefix, "h1"]).unwrap();
    }
    for (inside, outside) in [(v4, peer.inner_v4()), (v6, peer.inner_v6())] {
        comes_true("an echo from the other host", || reaches(&inside.to_string()));
        for (from, to, at) in [(&office, &container.view, inside), (&container.view, &office, outside.parse().unwrap())]
        {
            let server = Server::start(to.namespace(), SocketAddr::new(at, 0)).unwrap();
            load::send(from.namespace(), server.address(), Amount::Bytes(2 << 20), Content::Verified).unwrap();
        }
    }
    comes_true("an echo from its own host", || reaches("10.42.0.1"));

    ip(&format!("-n {} route add 198.51.100.7 dev wg0", office.namespace())).unwrap();
    Denial::new(lab, &["h1"], &["transit"]).of_ping(&office, [198, 51, 100, 7].into()).unwrap();

    let echo = Echo::start(container.view.namespace(), SocketAddr::new(v4, 7)).unwrap();
    lab.ctl_ok("h1", &["service", "add", "echo", "-p", "80:7", "--vip", "10.96.0.7"]).unwrap();
    lab.ctl_ok("h2", &["instance", "add", "echo", &echo.address().to_string()]).unwrap();
    ip(&format!("-n {} route add 10.96.0.0/16 dev wg0", office.namespace())).unwrap();
    let call = || Conversation::open(office.namespace(), ([10, 96, 0, 7], 80).into(), LIMIT);
    comes_true("the service", || call().is_ok());
    let mut conversation = call().unwrap();
    conversation.exchange(LIMIT).unwrap();

    apply(&cluster, "default members");
    let refused = Denial::new(lab, &["h1"], &["policy_default", "policy_revoked"]);
    refused.of_exchange(&mut conversation).unwrap();
    refused.of_ping(&office, v4).unwrap();
    refused.of_ping(&container.view, peer.inner_v4().parse().unwrap()).unwrap();
}
