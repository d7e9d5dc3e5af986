//! Names, beside podman's own bridges and their aardvark-dns.

use overlay_tests::page::Block;

use super::*;
use crate::outside_dns;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_in_a_bridge_and_the_overlay_finds_names_and_ways_of_both_at_every_start() {
    let Some(hosts) = start("pmdns", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    h2.run("far", "--network front");
    h1.sh("podman network create --ipv6 local; echo 'search lan.example' >/etc/resolv.conf");
    h1.run("near", "--network local");
    h1.sh("pgrep -x aardvark-dns");
    let [far4, far6] = h2.addresses("far", "front");
    h1.until("podman run --rm --network front box fetch far 3");
    // The order of the networks, and of their servers, is left to chance at each start, and put right a moment later.
    let script = format!(
        "for try in $(seq 3000); do grep -q \"^search dns.podman\" /etc/resolv.conf && sed -n 2p /etc/resolv.conf | grep -q 10.42 && break
         sleep 0.01; done; cat /etc/resolv.conf; for to in far near {far4} [{far6}]; do fetch $to | cut -d\" \" -f1; done
         ip route get 192.0.2.2 | cut -d\" \" -f3"
    );
    for _ in 0..12 {
        let said = h1.sh(&format!("podman run --rm --network front --network local box sh -c '{script}'"));
        assert!(
            said.starts_with("search dns.podman near.overlay.internal lan.example\nnameserver 10.42.0.1\n"),
            "{said}"
        );
        assert!(said.ends_with("\nfar\nnear\nfar\nfar\n10.89.0.1"), "{said}");
    }

    // Connected later, in either order.
    h1.sh("podman network connect front near");
    assert_eq!([h1.answers("near", "far"), h2.answers("far", "near")], ["far", "near"]);
    h1.run("late", "--network front -p 8080:80");
    h1.sh("podman network connect local late");
    assert_eq!([h1.answers("late", &far6), first_word(&h2.sh("fetch 192.0.2.1:8080"))], ["far", "late"]);
    h1.sh("podman network reload late");
    assert_eq!([h1.answers("late", "far"), h1.answers("late", "near.dns.podman")], ["far", "near"]);
    h1.sh("podman network disconnect front near");
    assert_eq!(h1.answers("near", "late.dns.podman"), "late");
    h1.sh("podman rm -af");
    h1.is_clean();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn servers_that_the_user_names_get_the_outside_names() {
    let Some(hosts) = start("pmserv", 2) else { return };
    if !overlay_tests::can_use("pmserv", &[outside_dns::TOOL]) {
        return;
    }
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    let _server = outside_dns::start(&hosts.lab, "h2", "nas.lan.example,192.0.2.77").unwrap();
    h1.sh("printf 'nameserver 192.0.2.53\\nsearch lan.example\\n' >/etc/resolv.conf
           podman network create --driver overlayd --dns 192.0.2.2 own
           podman network create --driver overlayd --disable-dns off");
    h2.run("nas", "--network front:alias=files.example");

    h2.sh("podman run -d --hostname portal --network front box");
    h1.run("inside", "--network front --dns 192.0.2.2");
    for name in ["nas", "nas.front", "files.example"] {
        assert_eq!(h1.answers("inside", name), "nas");
    }
    assert_eq!(h1.answers("inside", "portal"), "portal");
    h1.run("outside", "--network own");
    h1.sh("systemctl restart overlayd");
    h1.until("podman exec inside nslookup nas.lan.example | grep 192.0.2.77");
    h1.until("podman exec outside sh -c 'timeout 2 wget nas & wait' 2>&1 | grep 192.0.2.77");

    for (options, server) in
        [("--network front --network own --dns=10.42.1.9", "10.42.1.9"), ("--network off", "192.0.2.53")]
    {
        let said = h1.sh(&format!("podman run --rm {options} box grep nameserver /etc/resolv.conf"));
        assert_eq!(said, format!("nameserver {server}"), "{options}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn one_command_attaches_a_rootless_container() {
    let Some(hosts) = start("pmless", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    h2.run("far", "--network front");
    let podman = "setpriv --reuid app --regid app --init-groups --reset-env podman --storage-driver vfs --cgroup-manager cgroupfs";
    h1.sh(&format!(
        "useradd -m app; echo 'nameserver 10.42.0.1' >/srv/resolv.conf; podman save box | {podman} load
         {podman} run -d --name blog --hostname blog --network none -v /srv/resolv.conf:/etc/resolv.conf:ro box"
    ));

    let attach = Block::find("docs/guide/containers.md", "sudo overlayctl endpoint add blog").unwrap().as_root();
    h1.sh(&attach.replace("podman", podman));
    assert_eq!(h2.answers("far", "blog"), "blog");
    assert_eq!(first_word(&h1.until(&format!("{podman} exec blog fetch far 3"))), "far");

    h1.sh(&format!("{podman} rm -f blog"));
    h1.until("! overlayctl endpoint show blog");
}
