//! An ordinary server: Debian 13, the newest Docker with the containerd image store, twelve compose projects, and some containers
//! that are still on Docker's bridge.
use std::time::Duration;

use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology};
use overlay_tests::{can_make_namespaces, lab_name};

const LIMIT: Duration = MAX_WAIT.saturating_mul(4);
const PROJECTS: usize = 12;

/// Builds the image `box`, which serves its host name at port 80, and writes a compose file for it.
const IMAGE: &str = r#"
mkdir -p /srv/box/root/bin /srv/box/root/www; cd /srv/box
cp /bin/busybox root/bin; for name in sh httpd wget ping sleep hostname timeout; do ln -s busybox root/bin/$name; done
printf '#!/bin/sh\ntrap exit TERM; hostname >/www/index.html; httpd -h /www; sleep 3600 & wait\n' >root/bin/serve
chmod +x root/bin/serve
printf 'FROM scratch\nCOPY root /\nLABEL maker=somebody\nCMD ["serve"]\n' >Dockerfile
docker build -q -t box .
cat >/srv/compose.yml <<END
services:
  web: { image: box, restart: always, hostname: "\${COMPOSE_PROJECT_NAME}", labels: { role: web } }
networks:
  default: { driver: overlayd, ipam: { driver: overlayd } }
END
"#;

/// A unit that keeps the processors busy while Docker starts at the next boot, and lets overlayd run only now and then.
/// Every other question about Docker's units gets a late answer.
const SLOW_BOOT: &str = r#"
cat >/usr/local/bin/systemctl <<'END'
#!/bin/sh
case "$*" in *docker.socket*) mkdir /tmp/late 2>/dev/null || { rmdir /tmp/late; sleep 1; } ;; esac
exec /usr/bin/systemctl "$@"
END
chmod +x /usr/local/bin/systemctl
cat >/srv/slow <<'END'
daemon=$(systemctl show --value -p MainPID overlayd)
timeout 20 sh -c 'while :; do :; done' &
for round in 1 2 3; do kill -STOP $daemon; sleep 4; kill -CONT $daemon; sleep 0.2; done
END
cat >/etc/systemd/system/slow.service <<END
[Unit]
After=overlayd.service
Before=docker.service
[Service]
ExecStart=/bin/sh /srv/slow
[Install]
WantedBy=multi-user.target
END
systemctl enable slow
"#;

/// Repeats a script until it succeeds; what it printed then.
#[track_caller]
fn until(machine: &Machine, script: &str) -> String {
    machine.until(script, LIMIT).unwrap()
}

/// Checks the ways between the overlay and Docker's bridge, by the ports that each side publishes on the host.
fn assert_bridge_and_overlay_meet(machine: &Machine, host: &str) {
    assert_eq!(until(machine, &format!("docker exec old timeout 3 wget -qO- http://{host}:8081/")), "new");
    assert_eq!(until(machine, &format!("docker exec new timeout 3 wget -qO- http://{host}:8082/")), "old");
}

/// Checks that the rule on a label holds for `guest`, whose image is gone, and for nobody else.
fn assert_guest_is_denied(machine: &Machine) {
    until(machine, "overlayctl endpoint show guest | grep role=guest");
    until(machine, "docker exec new ping -c1 -W2 p1-web-1");
    assert!(machine.sh("docker exec guest ping -c1 -W1 p1-web-1").is_err());
    let trace = machine.output("overlayctl trace guest p1-web-1").unwrap();
    assert!(String::from_utf8_lossy(&trace.stdout).contains("role=guest"), "{trace:?}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn twelve_projects_and_bridge_containers_work_and_come_back_after_a_slow_boot() {
    if !can_make_namespaces("server") {
        return;
    }
    let specs = HostSpec::numbered(1);
    let lab = Lab::create(&lab_name("server"), Topology::Routed, &specs, Binaries::for_tests().unwrap()).unwrap();
    let mut machine = Machine::boot_with_docker(&lab, "h1").unwrap();
    let host = lab.host("h1").unwrap().underlay_v4().to_string();
    machine.sh("overlayctl init prod --name h1 --pool 10.42.0.0/16; overlayctl plugin docker install").unwrap();
    let version = machine.sh("docker info --format '{{.ServerVersion}} {{.DriverStatus}}'").unwrap();
    let major: u32 = version.split('.').next().unwrap().parse().unwrap();
    assert!(major >= 28 && version.contains("containerd"), "{version}");
    machine.sh(IMAGE).unwrap();
    let projects = format!("seq {PROJECTS} | xargs -P4 -I% docker compose -f /srv/compose.yml -p p% up -d");
    machine.sh(&projects).unwrap();
    machine
        .sh(&format!(
            "printf 'deny any from role=guest to any\\nallow tcp/8082 from any to {host}\\n' >/srv/policy
             overlayctl policy apply /srv/policy
             run='docker run -d --restart always'
             $run --name old --hostname old -p 8082:80 box
             $run --name new --hostname new -p 8081:80 --network p1_default box
             $run --name guest --label role=guest --network p1_default box
             echo changed >/srv/box/root/www/note; docker build -q -t box /srv/box
             docker restart guest"
        ))
        .unwrap();
    assert_bridge_and_overlay_meet(&machine, &host);
    assert_guest_is_denied(&machine);

    machine.sh(SLOW_BOOT).unwrap();
    machine.reboot().unwrap();
    until(&machine, "systemctl is-active docker");
    let exited = "docker ps -aq --filter status=exited | xargs -r docker inspect -f '{{.Name}}: {{.State.Error}}'";
    assert_eq!(machine.sh(exited).unwrap(), "");
    for project in 1..=PROJECTS {
        let page = until(&machine, &format!("docker exec p{project}-web-1 timeout 3 wget -qO- http://web/"));
        assert_eq!(page, format!("p{project}"));
    }
    assert_bridge_and_overlay_meet(&machine, &host);
    assert_guest_is_denied(&machine);
    until(&machine, "nft list table netdev overlay-shortcut");
}
