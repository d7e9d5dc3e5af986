//! Several networks, internal ones, and what `podman network create` takes.

use super::*;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn networks_are_apart_and_a_container_in_two_keeps_its_ports_and_names_as_they_change() {
    let Some(hosts) = start("pmnets", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    for host in [h1, h2] {
        host.sh("podman network create --driver overlayd back");
    }
    h2.run("web", "--network front");
    h2.run("db", "--network back");
    h1.run("app", "--network front --network back -p 8080:80");
    let leads = |network: &str| {
        let (own, ports) = (h1.addresses("app", network), h1.sh("overlayctl nat list"));
        assert!(own.iter().all(|address| ports.contains(address)), "{network}: {ports}");
        assert!(h1.sh("podman exec app ip route get 192.0.2.2").contains(&format!("src {}", own[0])));
        for host in ["192.0.2.1", "[2001:db8::1]"] {
            assert_eq!(first_word(&h2.sh(&format!("fetch {host}:8080"))), "app");
        }
    };
    let reaches_both = || {
        for (name, network) in [("web", "front"), ("db", "back")] {
            for to in h2.addresses(name, network).iter().map(String::as_str).chain([name]) {
                assert_eq!(h1.answers("app", to), name);
            }
            assert_eq!(h2.answers(name, "app"), "app");
        }
    };
    reaches_both();
    leads("back");
    h2.addresses("db", "back").iter().for_each(|db| hosts.assert_misses(h2, "web", db));

    // podman takes the server of names away with the network; the first question after that is answered all the same.
    assert_eq!(first_word(&h1.sh("podman network disconnect back app; podman exec app fetch web")), "web");
    leads("front");
    hosts.assert_misses(h1, "app", &h2.addresses("db", "back")[0]);
    h1.sh("podman network connect --alias extra back app");
    reaches_both();
    leads("back");
    assert_eq!(h2.answers("db", "extra"), "app");
    h1.sh("podman network reload app");
    reaches_both();
    leads("back");
    // Without any network for a while, conmon still holds the port.
    h1.sh("podman network disconnect back app; podman network disconnect front app");
    assert!(!h1.sh("podman exec app cat /etc/resolv.conf").contains("nameserver"));
    h1.sh("podman network connect front app");
    leads("front");
    assert_eq!(h1.answers("app", "web"), "web");
    h1.sh("podman rm -f app");
    h1.is_clean();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn internal_network_has_no_way_out_and_no_ports() {
    let Some(hosts) = start("pmint", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    h1.sh("podman network create --driver overlayd --internal vault");
    h2.until("overlayctl network show vault");
    assert!(h2.sh("podman network create --driver overlayd vault 2>&1").contains("internal network"));
    assert_eq!(h2.json("podman network inspect vault")[0]["internal"], true);
    h1.refused("podman network create --driver overlayd --internal --opt network=front closed", "front");
    h1.sh("podman network create --driver overlayd --internal --opt network=default closed");

    h2.run("outside", "-p 8000:80");
    h2.run("db", "--network vault");
    h1.run("open", "--network front");
    h1.run("inner", "--network vault -p 8080:80");
    h1.run("closed", "--network closed");
    assert_eq!([h1.answers("inner", "db"), h1.answers("open", "192.0.2.2:8000")], ["db", "outside"]);
    hosts.assert_misses(h1, "inner", "192.0.2.2:8000");
    hosts.assert_misses(h1, "closed", "192.0.2.2:8000");
    assert!(!h1.sh("overlayctl nat list").contains("8080"));
    // The other network of a container gives it both.
    h1.sh("podman network connect front inner");
    assert_eq!([h1.answers("inner", "192.0.2.2:8000"), h1.answers("inner", "db")], ["outside", "db"]);
    assert_eq!(first_word(&h2.sh("fetch 192.0.2.1:8080")), "inner");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn options_are_honoured_or_refused_and_removed_networks_are_left() {
    let Some(hosts) = start("pmopts", 1) else { return };
    let h1 = &hosts.machines[0];
    let create = |words: &str| format!("podman network create --driver overlayd {words}");
    h1.sh(&create("--ipv6 --opt mtu=1300 --opt network=front small"));
    h1.run("web", "--network front");
    h1.run("client", "--network small");
    assert_eq!([h1.answers("client", "web"), h1.sh("podman exec client cat /sys/class/net/eth0/mtu")], ["web", "1300"]);
    h1.refused(&create("--subnet 10.42.0.0/28 x"), "--pool");
    h1.refused(&create("--opt vlan=5 x"), "\"vlan\" is unknown");
    h1.refused("podman run --rm --network front:ipp=10.42.0.9 box true", "is unknown");

    h1.sh("overlayctl network create four --pool 10.42.0.0/16");
    h1.refused(&create("--ipv6 four"), "no IPv6");
    h1.sh(&create("four"));
    h1.run("old", "--network four --ip 10.42.0.70");
    assert_eq!(h1.addresses("old", "four"), ["10.42.0.70", ""]);
    h1.sh("podman network rm -f four");

    // podman tells nobody of a removal. The host stays only in what it had joined itself, and a name can be used anew.
    h1.sh(&format!("{}; podman network rm job; {}", create("job"), create("--internal job")));
    h1.sh(&format!("podman network rm job; {}", create("next")));
    let listed = h1.sh("overlayctl network list");
    assert!(["four", "front", "next"].iter().all(|name| listed.contains(name)) && !listed.contains("job"), "{listed}");
    // A network that the host was taken out of is joined again.
    h1.sh("overlayctl network rm next; podman run --rm --network next box true; overlayctl network show next");
}
