//! podman 5 with the plugin for netavark, on machines that boot Debian 13.

mod containers;
mod faults;
mod labels;
mod names;
mod networks;
mod ports;
mod units;

use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, wait_for};
use overlay_tests::refusal::{POLICY_DROPS, counted};
use overlay_tests::{can_make_namespaces, lab_name};
use serde_json::Value;
use std::time::Duration;

const LIMIT: Duration = MAX_WAIT.saturating_mul(2);

/// Makes the image `box`. It serves a page with the container's host name and the client's address at port 80, and `fetch` gets one.
/// Its second argument says after how many seconds it gives up, for a try that is repeated or must fail.
const IMAGE: &str = r#"
mkdir -p /tmp/box/bin /tmp/box/etc /tmp/box/www/cgi-bin; cd /tmp/box
cp /bin/busybox bin; for name in $(busybox --list | grep -vx busybox); do ln -s busybox bin/$name; done
printf '#!/bin/sh\necho; echo $(hostname) $REMOTE_ADDR\n' >www/cgi-bin/page
printf '#!/bin/sh\ntimeout ${2:-30} wget -qO- "http://$1/cgi-bin/page" & wait $!\n' >bin/fetch
printf '#!/bin/sh\ntrap exit TERM; httpd -h /www; sleep 3600 & wait\n' >bin/serve
chmod +x www/cgi-bin/page bin/fetch bin/serve; cp bin/fetch /usr/bin; ln -s busybox /usr/bin/wget
tar -c . | podman import -q -c 'CMD ["serve"]' -c LABEL=role=web - box
"#;

/// Hosts `h1` (10.42.0.0/24, `fd42::/64`) and `h2` (10.42.1.0/24) as the manual makes them, each with podman's network `front`.
struct Hosts {
    machines: Vec<Host>,
    lab: Lab,
}

struct Host(Machine);

fn start(subject: &str, count: usize) -> Option<Hosts> {
    if !can_make_namespaces(subject) {
        return None;
    }
    let specs = HostSpec::numbered(count);
    let lab = Lab::create(&lab_name(subject), Topology::Routed, &specs, Binaries::for_tests().unwrap()).unwrap();
    let machines: Vec<Host> = specs.iter().map(|spec| Host(Machine::boot(&lab, &spec.name).unwrap())).collect();
    machines[0].sh("overlayctl init prod --name h1 --pool 10.42.0.0/16,fd42::/48");
    for (host, spec) in machines.iter().zip(&specs).skip(1) {
        host.sh(&format!("overlayctl join {} --name {} --timeout 20s", machines[0].sh("overlayctl invite"), spec.name));
    }
    for host in &machines {
        host.sh(IMAGE);
        host.sh("overlayctl plugin podman install; podman network create --driver overlayd front");
    }
    Some(Hosts { machines, lab })
}

impl Hosts {
    /// Runs a script whose connection must fail, and waits until one of the hosts has counted a drop.
    #[track_caller]
    fn assert_dropped(&self, host: &Host, script: &str) {
        let has_passed = counted(|| Ok(self.machines.iter().map(Host::drops).sum()), || Ok(host.succeeds(script)));
        assert!(matches!(has_passed, Ok(false)), "{script}: {has_passed:?}");
    }

    /// The same for one attempt of a container to get a page.
    #[track_caller]
    fn assert_misses(&self, host: &Host, from: &str, to: &str) {
        self.assert_dropped(host, &format!("podman exec {from} fetch {} 1", in_url(to)));
    }
}

impl Host {
    /// What a script printed; it must succeed.
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.0.sh(script).unwrap().trim().to_owned()
    }

    fn succeeds(&self, script: &str) -> bool {
        self.0.output(script).unwrap().status.success()
    }

    /// Runs a script that must fail with these words in its complaint.
    #[track_caller]
    fn refused(&self, script: &str, words: &str) -> String {
        let output = self.0.output(script).unwrap();
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && said.contains(words), "{script}: {}: {said}", output.status);
        said
    }

    /// Repeats a script until it succeeds; what it printed then.
    #[track_caller]
    fn until(&self, script: &str) -> String {
        self.0.until(script, LIMIT).unwrap()
    }

    /// Starts a container of the image, whose host name is its name, and waits until it listens.
    #[track_caller]
    fn run(&self, name: &str, options: &str) {
        let id = self.sh(&format!("podman run -d --name {name} --hostname {name} {options} box"));
        let pid = format!("$(cat /run/containers/storage/*-containers/{id}/userdata/pidfile)");
        self.until(&format!("grep -q ':0050 0*:0000 0A ' /proc/{pid}/net/tcp*"));
    }

    #[track_caller]
    fn json(&self, script: &str) -> Value {
        serde_json::from_str(&self.sh(script)).unwrap()
    }

    /// The IPv4 and the IPv6 address of a container in a network, as podman shows them.
    #[track_caller]
    fn addresses(&self, container: &str, network: &str) -> [String; 2] {
        let shown = &self.json(&format!("podman inspect {container}"))[0]["NetworkSettings"]["Networks"][network];
        ["IPAddress", "GlobalIPv6Address"].map(|key| shown[key].as_str().unwrap().to_owned())
    }

    /// The name of the container that answers another one at a name or address.
    #[track_caller]
    fn answers(&self, from: &str, to: &str) -> String {
        first_word(&self.until(&format!("podman exec {from} fetch {} 3", in_url(to))))
    }

    /// How many packets the policy has dropped, and the kernel for leaving an internal network.
    fn drops(&self) -> u64 {
        let drops = &self.json("overlayctl --json status")["drops"];
        let rules = self.sh("nft list ruleset | grep 'outside of an internal network' || true");
        let in_kernel =
            rules.lines().filter_map(|rule| rule.split_once("packets ")?.1.split(' ').next()?.parse::<u64>().ok());
        POLICY_DROPS.iter().filter_map(|reason| drops[reason].as_u64()).chain(in_kernel).sum()
    }

    /// Waits until nothing is left of any container: no endpoint, link, port, address in use, record or process.
    #[track_caller]
    fn is_clean(&self) {
        self.until(
            "set +e; left=$(ip -o link | grep -E ': o[vp][0-9a-f]{10}'; ls /run/overlay-cni 2>/dev/null; pgrep -ax overlay-podman
                    overlayctl --json endpoint list | grep podman/; overlayctl --json nat list | grep podman/
                    overlayctl --json ipam list | grep '\"used\"'; true)
             echo \"$left\"; [ -z \"$left\" ] && overlayctl ipam check",
        );
    }
}

fn first_word(text: &str) -> String {
    text.split(' ').next().unwrap().to_owned()
}

fn in_url(host: &str) -> String {
    if host.parse::<std::net::Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() }
}
