//! `podman run -p`.

use super::*;
use overlay_netns_harness::netns::within;
use std::net::TcpListener;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ports_open_where_they_are_asked_for_in_both_families() {
    let Some(hosts) = start("pmport", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    let ports = "-p 8080:80 -p 192.0.2.1:8081:80 -p [2001:db8::1]:8082:80 -p 127.0.0.1:8083:80 -p [::]:8084:80 \
                 -p 9070-9090:70-90 -p 5300:53/udp -p 80";
    h1.run("web", &format!("--network front {ports}"));
    let chosen = h1.sh("overlayctl nat list | grep -Eo ':[3-6][0-9]{4}' | head -n 1");
    assert!(h1.sh("podman port web").contains(&chosen));
    let (v4, v6) = ("192.0.2.1", "[2001:db8::1]");
    for (port, open) in [
        (":8080", [true, true]),
        (":8081", [true, false]),
        (":8082", [false, true]),
        (":8083", [false, false]),
        (":8084", [false, true]),
        (":9080", [true, true]),
        (&chosen, [true, true]),
    ] {
        assert_eq!([v4, v6].map(|host| h2.succeeds(&format!("fetch {host}{port}"))), open, "{port}");
    }
    // The container sees who asks.
    assert!(h2.sh("fetch 192.0.2.1:8080").ends_with("192.0.2.2]"));
    for near in ["127.0.0.1:8083", "127.0.0.1:8080", "192.0.2.1:8081"] {
        assert_eq!(first_word(&h1.sh(&format!("fetch {near}"))), "web");
    }
    // Nobody listens for UDP there, and the container's kernel counts what arrives all the same.
    let unheard = || h1.sh("podman exec web awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp");
    assert_eq!(unheard(), "0");
    let is_counted = || {
        h2.sh("timeout 1 busybox nslookup -port=5300 name 192.0.2.1 || true");
        (unheard() != "0").then_some(())
    };
    wait_for("a datagram to be counted", LIMIT, is_counted).unwrap();

    // podman holds the port in IPv4 only; a program that has it in IPv6 is in the way, and so is a port published by hand.
    let namespace = hosts.lab.view("h1").unwrap();
    let _listener = within(namespace.namespace(), || Ok(TcpListener::bind("[2001:db8::1]:8090")?)).unwrap();
    h1.refused("podman run --rm --network front -p 8091:80 -p 8090:80 box true", "listens on it");
    h1.sh(&format!("overlayctl nat publish 8092 {}:80", h1.addresses("web", "front")[0]));
    h1.refused("podman run --rm --network front -p 8092:80 box true", "cli publishes");
    h1.refused("podman run --rm --network front -p 8093:80/sctp box true", "TCP and UDP");
    assert!(!h1.sh("overlayctl nat list").contains("8091"));
    h1.sh("podman rm -f web");
    h1.is_clean();
}
