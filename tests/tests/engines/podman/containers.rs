//! Installing, and containers in one network.

use super::*;
use overlay_tests::page::Block;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containers_on_two_hosts_reach_each_other_and_leave_nothing() {
    let Some(hosts) = start("pmtwo", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    assert!(h1.sh("podman --version").contains("version 5."));
    h1.run("web", "--network front:alias=shop");
    h2.run("client", "--network front");
    let (web, client) = (h1.addresses("web", "front"), h2.addresses("client", "front"));
    assert!(web[0].starts_with("10.42.0.") && web[1].starts_with("fd42::"), "{web:?}");
    for (to, from) in web.iter().zip(&client) {
        // At the first try, and from the client's own address.
        let page = h2.sh(&format!("podman exec client fetch {}", in_url(to)));
        assert!(page.starts_with("web ") && page.ends_with(&format!("{from}]")), "{page}");
    }
    let id = h1.sh("podman inspect -f '{{.Id}}' web");
    for name in ["web", "shop", &id[..12], "web.front.net.overlay.internal"] {
        assert_eq!(h2.answers("client", name), "web", "{name}");
    }

    // A pod has one link, under the pod's name.
    h1.sh("podman pod create --network front --network-alias store pod1; podman run -d --pod pod1 box");
    assert_eq!([h2.answers("client", "pod1"), h2.answers("client", "store")], ["pod1", "pod1"]);
    assert_eq!(first_word(&h1.sh("podman run --rm --pod pod1 box fetch client")), "client");
    // A container in a user namespace is attached later, and a step of a build by another part of podman.
    h1.sh("echo containers:200000:65536 | tee /etc/subuid >/etc/subgid");
    assert_eq!(first_word(&h1.sh("podman run --rm --userns=auto --network front box fetch client")), "client");
    let built = h1.sh(
        "mkdir /tmp/b; cd /tmp/b; printf 'FROM box\nRUN fetch client.ctr.overlay.internal\n' >Containerfile; podman build --network front .",
    );
    assert!(built.contains("\nclient "), "{built}");
    // Another store of containers, and podman as a service.
    let other = "podman --root /var/lib/containers/other --runroot /run/other --tmpdir /run/other/tmp";
    let page = h1.sh(&format!(
        "podman save box | {other} load -q >/dev/null; {other} run --rm --network front box fetch client"
    ));
    assert_eq!(first_word(&page), "client");
    h1.sh("systemctl start podman.socket; podman --remote run -d --name far --hostname far -p 8080:80 --network front box");
    assert_eq!([h2.answers("client", "far"), first_word(&h2.sh("fetch 192.0.2.1:8080"))], ["far", "far"]);

    assert!(h1.sh("overlayctl status --check").contains("healthy"));
    h1.sh("podman pod rm -af; podman rm -af");
    h1.is_clean();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn chosen_addresses_are_kept_over_restart_and_reload() {
    let Some(hosts) = start("pmaddr", 2) else { return };
    let [h1, h2] = &hosts.machines[..] else { unreachable!() };
    h2.run("client", "--network front");
    h1.run(
        "both",
        "--network front --ip 10.42.0.200 --ip6 fd42::200:0:0:200 --mac-address 02:00:00:00:00:42 -p 8080:80",
    );
    h1.run("four", "--network front --ip 10.42.0.201");
    h1.run("six", "--network front --ip6 fd42::200:0:0:202");
    h1.run("any", "--network front -p 8081:80");
    let all = || ["both", "four", "six", "any"].map(|name| (name, h1.addresses(name, "front")));
    let before = all();
    assert_eq!(before[0].1, ["10.42.0.200", "fd42::200:0:0:200"]);
    assert_eq!([&before[1].1[0], &before[2].1[1]], ["10.42.0.201", "fd42::200:0:0:202"]);
    for step in
        ["true", "podman network reload --all", "nft flush ruleset; podman network reload --all", "podman restart both"]
    {
        h1.sh(step);
        assert_eq!(all(), before, "{step}");
        for (name, addresses) in &before {
            for to in addresses.iter().map(String::as_str).chain([*name]) {
                assert_eq!(h2.answers("client", to), *name, "{step}: {to}");
            }
        }
        assert_eq!(h1.sh("podman exec both cat /sys/class/net/eth0/address"), "02:00:00:00:00:42");
        assert_eq!([8080, 8081].map(|port| first_word(&h2.sh(&format!("fetch 192.0.2.1:{port}")))), ["both", "any"]);
    }
    h1.refused("podman run --rm --network front --ip 10.42.1.9 box true", "h2");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn remove_undoes_install_and_names_the_networks_that_are_left() {
    let Some(hosts) = start("pminst", 1) else { return };
    let h1 = &hosts.machines[0];
    let files = || h1.sh("find /etc/containers /usr/local -not -path '*/networks*' | sort");
    assert_eq!(h1.sh("overlayctl plugin podman install 2>&1"), "unchanged");
    assert!(h1.sh("podman info --format '{{.Plugins.Network}}'").contains("overlayd"));
    h1.sh("podman network create --driver overlayd old; podman network rm old");
    let said = h1.sh("overlayctl plugin podman remove 2>&1");
    assert!(said.contains("podman network rm front") && said.contains("left the network old"), "{said}");
    assert!(!files().contains("overlay") && !files().contains("container.d"), "{}", files());
    h1.refused("podman network create --driver overlayd back", "failed to find driver");

    // Where podman is told to look elsewhere.
    h1.sh(r#"printf '[network]\nnetavark_plugin_dirs = ["/opt/plugins"]\n' >>/etc/containers/containers.conf"#);
    let before = files();
    h1.sh("overlayctl plugin podman install; podman run --rm --network front box true; podman network rm front");
    h1.sh("overlayctl plugin podman remove; test ! -e /opt/plugins; test ! -e /var/lib/overlay-podman");
    assert_eq!(files(), before);
    assert!(!h1.sh("overlayctl network list").contains("front"));

    // The guide, on a host that has no plugin again.
    h1.sh("podman tag box busybox");
    h1.sh(&Block::find("docs/guide/containers.md", "sudo overlayctl plugin podman install").unwrap().as_root());
    assert!(h1.until("podman run --rm --network front box wget -qO- web:8080/bin/serve").contains("httpd"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rootless_podman_is_told_why_not() {
    let Some(hosts) = start("pmuser", 1) else { return };
    let h1 = &hosts.machines[0];
    h1.sh("useradd -m -d /var/lib/containers/ann ann; chmod 755 /var/lib/containers");
    let as_user = |line: &str| format!("cd /; setpriv --reuid ann --regid ann --init-groups --reset-env podman {line}");
    h1.sh(&as_user("network create plain"));
    let said = h1.refused(&as_user("network create --driver overlayd front"), "rootless podman is not supported");
    assert!(said.contains("only root") && said.contains("--userns=auto"), "{said}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn doctor_names_labelled_containers_outside_the_overlay() {
    let Some(hosts) = start("pmdoc", 1) else { return };
    let h1 = &hosts.machines[0];
    let labels = "--label overlay.service.name=web --label overlay.service.port=80";
    h1.sh("podman pod create --network front shop");
    h1.sh(&format!("podman run -d --pod shop {labels} box"));
    h1.run("inside", &format!("--network front {labels}"));
    h1.sh("overlayctl doctor | grep 'podman-labels *ok'");

    h1.run("outside", labels);
    h1.sh("overlayctl doctor | grep 'labels of outside have no effect'");
}
