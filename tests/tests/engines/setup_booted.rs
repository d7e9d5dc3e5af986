//! `overlayctl setup` on booted hosts, with real engines and firewalls.

use std::time::Duration;

use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, load, netns, newest, wait_for, workspace};
use overlay_tests::{can_make_namespaces, lab_name};
use serde_json::Value;

const LIMIT: Duration = MAX_WAIT.saturating_mul(4);
/// No name is claimed here, so nothing calls this authority.
const DOMAIN: &str = "--domain example.test --acme-directory https://127.0.0.1:14000/dir";
const IMAGE: &str = "tar -C /usr -c bin/busybox";
const DOCKERD: &str = "systemctl show --value -p MainPID docker";
/// The package's own script would choose a policy and make the users.
const ENABLE_FIREWALLD: &str =
    "cd /usr/share/polkit-1/actions; cp *FirewallD1.server.policy* org.fedoraproject.FirewallD1.policy
     systemd-sysusers; systemctl reload-or-restart dbus; systemctl enable --now firewalld";
/// Machines have no terminals until this has run.
const TERMINALS: &str = "mkdir -p /dev/pts; mountpoint -q /dev/pts || mount -t devpts -o newinstance devpts /dev/pts";

fn start(subject: &str, hosts: usize) -> Option<Lab> {
    let specs = HostSpec::numbered(hosts);
    let create = || Lab::create(&lab_name(subject), Topology::Routed, &specs, Binaries::for_tests().unwrap()).unwrap();
    let lab = can_make_namespaces(subject).then(create)?;

    // The machines are switched off one after the other.
    lab.expect_problems(&["ALONE"]);
    Some(lab)
}

#[track_caller]
fn sh(machine: &Machine, script: &str) -> String {
    let said = machine.sh(script).unwrap();
    println!("$ {script}\n{said}");
    said.trim().to_owned()
}

/// Runs it, and returns the kinds of its steps.
#[track_caller]
fn setup(machine: &Machine, options: &str) -> String {
    let report: Value =
        serde_json::from_str(&machine.sh(&format!("overlayctl --json setup {options}")).unwrap()).unwrap();
    let kinds = report["steps"].as_array().unwrap().iter().map(|step| step["kind"].as_str().unwrap());
    kinds.collect::<Vec<_>>().join(" ")
}

/// Runs a command on a terminal, where these answers are typed.
#[track_caller]
fn answer(machine: &Machine, command: &str, answers: &str) -> String {
    sh(machine, &format!("{TERMINALS}; printf '%s\\n' {answers} | script -qec '{command}' /dev/null"))
}

/// Kills a run when it is about to call a program with these words.
#[track_caller]
fn interrupt(machine: &Machine, options: &str, program: &str, words: &str) {
    let script = format!(
        r#"trap=$(mktemp -d -p /srv)
        printf '#!/bin/sh\ncase "$*" in *"{words}"*) kill -9 $PPID ;; *) exec %s "$@" ;; esac\n' $(command -v {program}) >$trap/{program}
        chmod +x $trap/{program}
        PATH=$trap:$PATH overlayctl setup --yes {options} || echo "ended with $?""#
    );
    assert!(sh(machine, &script).ends_with("ended with 137"));
}

/// Publishes a web server at port 7001 from podman's bridge, and one at 7002 from the overlay.
fn publish_on_bridge_and_overlay(host: &Machine) {
    sh(host, &format!("{IMAGE} | podman import -q - box; podman network create -d overlayd front"));
    for (network, port) in [("podman", 7001), ("front", 7002)] {
        sh(host, &format!("podman run -d --network {network} -p {port}:80 box /bin/busybox httpd -f -p 80"));
        host.until(&format!("busybox nc -w 5 127.0.0.1 {port} -e true"), LIMIT).unwrap();
    }
}

/// Whether a neighbour can connect to each of those ports.
fn published_ports_answer(lab: &Lab, wait: Duration) -> [bool; 2] {
    let address = lab.host("h1").unwrap().underlay_v4();
    let connect = |port: u16| netns::within(lab.switch().namespace(), || load::connect((address, port).into(), wait));
    [7001, 7002].map(|port| connect(port).is_ok())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn guide_connects_docker_and_podman_without_a_restart_and_the_first_status_is_healthy() {
    let Some(lab) = start("suguide", 2) else { return };
    let h1 = Machine::boot_with_docker(&lab, "h1").unwrap();
    let h2 = Machine::boot(&lab, "h2").unwrap();
    sh(&h1, "hostname h1; iptables -P FORWARD DROP");
    sh(&h2, "hostname h2");
    let dockerd = sh(&h1, DOCKERD);

    // None of these ranges has a route.
    sh(
        &h1,
        "docker network create --config-only --subnet 10.52.1.0/24 old; podman network create --subnet 10.56.1.0/24 old",
    );
    sh(&h1, r#"echo '{"default-address-pools": [{"base": "10.60.0.0/16", "size": 24}]}' >/etc/docker/daemon.json"#);

    answer(&h1, "overlayctl setup", "y");
    sh(&h1, "overlayctl status --check");
    answer(&h2, &format!("overlayctl setup --join {}", sh(&h1, "overlayctl invite").trim()), "y");
    assert!(sh(&h2, "overlayctl status --check").contains("h2 in cluster overlay: healthy"));
    assert_eq!([setup(&h1, ""), setup(&h2, "")], ["", ""]);
    assert_eq!(sh(&h1, DOCKERD), dockerd);

    sh(&h1, &format!("{IMAGE} | docker import - box; docker network create -d overlayd --ipam-driver overlayd front"));
    sh(&h1, "docker run -d --name web --network front box /bin/busybox sleep 600");
    sh(&h2, &format!("{IMAGE} | podman import -q - box; podman network create -d overlayd front"));
    let pinged =
        h2.until("podman run --rm --cap-add NET_RAW --network front box /bin/busybox ping -c1 -W2 web", LIMIT).unwrap();
    assert!(pinged.contains("from 10.64.0."), "{pinged}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn interrupted_runs_are_finished_and_docker_is_restarted_once_and_only_with_consent() {
    let Some(lab) = start("sucut", 1) else { return };
    let host = Machine::boot_with_docker(&lab, "h1").unwrap();
    // With this in the way, the kernel refuses a table with an owner as those before 5.12 do.
    sh(&host, "nft add table ip overlayd-dns");
    sh(
        &host,
        &format!(
            "{IMAGE} | docker import - box; docker run -d --stop-timeout 0 --name shop box /bin/busybox sleep 600"
        ),
    );
    let dockerd = sh(&host, DOCKERD);

    interrupt(&host, "", "systemctl", "enable --now");
    assert_eq!(setup(&host, "--dry-run"), "docker docker_dns restart_docker podman");
    interrupt(&host, "", "systemctl", "restart docker");
    assert_eq!(setup(&host, "--dry-run"), "restart_docker podman");

    assert!(answer(&host, "overlayctl setup", "y n").contains("this stops shop"));
    assert_eq!(setup(&host, "--yes --no-restart"), "restart_docker");
    assert_eq!(sh(&host, DOCKERD), dockerd);

    // A reader that has gone does not stop the work.
    sh(&host, "overlayctl setup --yes | true; overlayctl status --check");
    let restarted = sh(&host, DOCKERD);
    assert_ne!(restarted, dockerd);
    assert_eq!(setup(&host, "--yes"), "");
    assert_eq!(sh(&host, DOCKERD), restarted);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containerd_is_connected_unless_that_takes_pods_or_containers_from_their_network() {
    let Some(lab) = start("sucni", 1) else { return };
    let host = Machine::boot_with_docker(&lab, "h1").unwrap();
    sh(&host, "systemctl stop docker.socket docker; rm -f /run/docker.sock $(command -v dockerd) /usr/bin/podman");
    sh(&host, "iptables -P FORWARD ACCEPT; rm -rf /etc/cni; mkdir -p /etc/cni/net.d /var/lib/kubelet/pods");
    assert!(sh(&host, "! overlayctl setup --yes 2>&1").contains("this host is a Kubernetes node"));

    sh(&host, "overlayctl init prod --pool 10.42.0.0/16");
    assert_eq!(setup(&host, "--dry-run"), "");
    sh(&host, "rm -r /var/lib/kubelet; echo {} >/etc/cni/net.d/50-other.conflist");
    assert_eq!(setup(&host, "--dry-run"), "");

    sh(&host, "rm /etc/cni/net.d/50-other.conflist");
    assert_eq!(setup(&host, "--yes"), "cni");
    assert_eq!(setup(&host, "--dry-run"), "");

    // A firewall that it cannot open is not a success.
    sh(&host, "nft 'table inet mine { chain out { type filter hook forward priority 0; policy drop; }; }'");
    host.until("overlayctl status | grep FORWARD_DROPPED", LIMIT).unwrap();
    assert!(sh(&host, "! overlayctl setup").contains("nft add rule inet mine out"));
    sh(&host, "nft delete table inet mine");
}

/// Sets h1 up behind a firewall, with a run that is cut at each of `cuts`. After a reboot, h2 joins through it and calls its proxy.
fn check_firewall(subject: &str, enable: &str, program: &str, cuts: &[&str]) {
    let Some(lab) = start(subject, 2) else { return };
    let mut h1 = Machine::boot(&lab, "h1").unwrap();
    let h2 = Machine::boot(&lab, "h2").unwrap();
    h1.copy_in(&newest::unpacked_from("trixie").unwrap(), "usr etc", "/").unwrap();
    h1.copy_in(&workspace().join("dist"), "overlay-proxy*", "/etc/systemd/system").unwrap();
    sh(
        &h1,
        &format!("mkdir -p /etc/overlay-proxy; systemctl daemon-reload; systemctl start overlay-proxy.path; {enable}"),
    );

    for words in cuts {
        interrupt(&h1, DOMAIN, program, words);
    }
    sh(&h1, &format!("overlayctl setup --yes {DOMAIN}; overlayctl status --check"));
    // The definitions are recognised as its own.
    assert_eq!(setup(&h1, &format!("--yes --no-firewall {DOMAIN} --acme-email me@example.test")), "sites");

    h1.reboot().unwrap();
    assert_eq!(setup(&h1, DOMAIN), "");
    let token = sh(&h1, "overlayctl invite");
    sh(&h2, &format!("echo {token} | overlayctl setup --yes --name h2 --join -"));

    sh(&h1, "busybox httpd -p 8080 -h /srv; busybox nc 127.0.0.1 8080");
    let address = lab.host("h1").unwrap().underlay_v4();
    let is_open = |port: u16| h2.sh(&format!("busybox nc -w 5 {address} {port} -e true")).is_ok();
    assert_eq!([80, 443, 8080].map(is_open), [true, true, false]);
    sh(&h1, "overlayctl status --check");

    // The units' sandbox and the firewall both let a site reach that server.
    sh(&h1, "echo mine >/srv/page; overlayctl site add own.test --to http://localhost:8080 --set certificate=none");
    h2.until(&format!("busybox wget -qO- --header 'Host: own.test' http://{address}/page | grep mine"), LIMIT).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ufw_is_opened_for_good() {
    check_firewall("suufw", "systemctl enable ufw; ufw --force enable", "ufw", &["route allow out"]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ufw_closes_published_ports_as_on_podmans_bridge_and_an_upgrade_repairs_the_host() {
    let Some(lab) = start("sunarrow", 1) else { return };
    let host = Machine::boot(&lab, "h1").unwrap();
    host.copy_in(&newest::unpacked_from("trixie").unwrap(), "usr etc", "/").unwrap();
    sh(&host, "ufw --force enable; overlayctl setup --yes");
    publish_on_bridge_and_overlay(&host);
    let open = |wait| published_ports_answer(&lab, wait);
    let briefly = Duration::from_secs(2);
    assert_eq!(open(briefly), [false, false]);

    // The rule and the file that 0.6.0 left.
    sh(
        &host,
        "ufw route allow out on overlay0 comment overlayd; echo '-net/ipv4/ip_forward = 1' >/etc/sysctl.d/61-overlayd-forwarding.conf",
    );
    wait_for("the control", LIMIT, || (open(briefly) == [false, true]).then_some(())).unwrap();
    std::fs::copy(workspace().join("dist/install"), host.path("/srv/install")).unwrap();
    assert!(sh(&host, "sh /srv/install --prefix /usr --settings").contains("ufw now closes published ports"));
    assert_eq!(open(briefly), [false, false]);
    assert_eq!(setup(&host, "--dry-run"), "");
    sh(&host, "overlayctl status --check; ! grep -rs ip_forward /etc/sysctl.d/[69]*");

    sh(&host, "ufw route allow to any port 80 proto tcp");
    assert_eq!(open(LIMIT), [true, true]);

    // Docker's nftables back end relies on forwarding, and does not turn it on.
    sh(
        &host,
        "nft 'table ip docker-bridges { chain c { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 masquerade; }; }'",
    );
    sh(
        &host,
        "echo 1 >/proc/sys/net/ipv4/ip_forward; mkdir -p /usr/lib/overlayd; echo narrowed=yes >/usr/lib/overlayd/old-settings",
    );
    sh(&host, "sh /srv/install --prefix /usr --settings; sh /srv/install --prefix /usr --settings");
    assert_eq!(sh(&host, "cat /etc/sysctl.d/90-forwarding.conf"), "-net/ipv4/ip_forward = 1");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn firewalld_treats_published_ports_as_on_podmans_bridge() {
    let Some(lab) = start("sustrict", 1) else { return };
    let host = Machine::boot(&lab, "h1").unwrap();
    host.copy_in(&newest::unpacked_from("trixie").unwrap(), "usr etc", "/").unwrap();
    sh(&host, &format!("{ENABLE_FIREWALLD}; overlayctl setup --yes"));
    publish_on_bridge_and_overlay(&host);
    assert_eq!(published_ports_answer(&lab, LIMIT), [true, true]);

    let set_strict = |value: &str| {
        sh(
            &host,
            &format!("sed -i 's/^StrictForwardPorts=.*/StrictForwardPorts={value}/' /etc/firewalld/firewalld.conf"),
        );
        sh(&host, "firewall-cmd --reload; podman network reload --all");
    };
    set_strict("yes");
    assert_eq!(published_ports_answer(&lab, Duration::from_secs(2)), [false, false]);
    host.until("overlayctl status | grep StrictForwardPorts=yes", LIMIT).unwrap();

    set_strict("no");
    assert_eq!(published_ports_answer(&lab, LIMIT), [true, true]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn firewalld_is_opened_for_good() {
    check_firewall("sufwd", ENABLE_FIREWALLD, "firewall-cmd", &["--add-egress-zone", "--reload"]);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn restricted_ufw_profile_is_kept_and_named_at_the_end() {
    let Some(lab) = start("suapp", 1) else { return };
    let host = Machine::boot(&lab, "h1").unwrap();
    host.copy_in(&newest::unpacked_from("trixie").unwrap(), "usr etc", "/").unwrap();
    sh(
        &host,
        r"printf '[My Mesh]\ntitle=t\ndescription=d\nports=22/tcp|51800:51900/udp\n' >/etc/ufw/applications.d/mesh",
    );
    sh(&host, "ufw --force enable; ufw allow from 192.0.2.0/24 to any app 'My Mesh'");

    let shown = sh(&host, "overlayctl setup --yes");
    assert!(shown.contains("next: check the port 51821/udp") && !shown.contains("drops by default"));
    assert!(!sh(&host, "ufw show added").contains("51821"));
}
