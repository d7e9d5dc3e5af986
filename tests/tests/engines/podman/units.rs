//! Containers that systemd runs, and reboots.

use super::*;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn quadlet_unit_has_its_address_and_port_after_every_restart_reboot_and_crash() {
    let Some(mut hosts) = start("pmunit", 2) else { return };
    let [h1, h2] = &mut hosts.machines[..] else { unreachable!() };
    h2.run("client", "--network front");
    h1.sh("podman network rm front");
    let files = [
        ("front.network", include_str!("../../../../examples/front.network")),
        ("web.container", include_str!("../../../../examples/web.container")),
    ];
    for (name, text) in files {
        let text = text.replace("Image=IMAGE", "Image=localhost/box\nHostName=web");
        h1.sh(&format!("cat >/etc/containers/systemd/{name} <<'END'\n{text}END"));
    }
    // With a daemon that is slow to start, a unit that did not wait for it would fail at first.
    h1.sh("mkdir /etc/systemd/system/overlayd.service.d; cd /etc/systemd/system/overlayd.service.d
           printf '[Service]\nExecStartPre=/bin/sleep 2\n' >slow.conf
           systemctl daemon-reload; systemctl enable podman-restart.service; systemctl start web.service");
    h1.run("always", "--network front --restart always -p 8081:80");
    let always = h1.addresses("always", "front");
    let mut ids = std::collections::BTreeSet::new();
    let mut is_back = |h1: &Host, step: &str| {
        h1.until("systemctl is-active web.service && podman exec web true && podman exec always true");
        assert!(ids.insert(h1.sh("podman inspect -f '{{.Id}}' web")), "{step}: it is made anew");
        assert_eq!(h1.addresses("web", "front")[0], "10.42.0.250", "{step}");
        assert_eq!(h1.addresses("always", "front"), always, "{step}");
        for (to, name) in [("10.42.0.250", "web"), ("web", "web"), ("shop.svc.overlay.internal", "web")] {
            assert_eq!(h2.answers("client", to), name, "{step}: {to}");
        }
        let pages = [8080, 8081].map(|port| first_word(&h2.until(&format!("fetch 192.0.2.1:{port} 3"))));
        assert_eq!(pages, ["web", "always"], "{step}");
        assert_eq!(h1.sh("overlayctl endpoint list | grep -c 10.42.0."), "2", "{step}");
        assert!(!h1.sh("journalctl -b -u web -u podman-restart").contains("plugin"), "{step}");
    };
    is_back(h1, "start");
    for step in
        ["systemctl restart web", "systemctl restart web", "podman kill web; pkill -KILL -xf 'sleep 3600' || true"]
    {
        h1.sh(step);
        is_back(h1, step);
    }
    h1.0.reboot().unwrap();
    is_back(h1, "reboot");
    h1.0.crash().unwrap();
    is_back(h1, "crash");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_replica_and_unit_get_their_addresses_back_and_a_stranger_does_not() {
    let Some(hosts) = start("pmback", 1) else { return };
    let h1 = &hosts.machines[0];
    let replica = ["project=shop", "service=api", "container-number=1"].map(|it| format!("-l com.docker.compose.{it}"));
    for options in [replica.join(" "), "-l PODMAN_SYSTEMD_UNIT=api.service".to_owned(), String::new()] {
        h1.run("api", &format!("--network front {options}"));
        let first = h1.addresses("api", "front");
        h1.sh("podman restart -t 0 api");
        assert_eq!(h1.addresses("api", "front"), first, "{options}");

        h1.sh("podman rm -f -t 0 api");
        h1.run("api", &format!("--network front {options}"));
        assert_eq!(h1.addresses("api", "front") == first, !options.is_empty(), "{options}");
        h1.sh("podman rm -f -t 0 api");
    }
}
