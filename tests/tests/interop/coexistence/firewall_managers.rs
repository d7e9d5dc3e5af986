//! The real firewalld and ufw, and a newer nft: what they drop is named in `status`, and the commands shown there help.

use super::*;
use overlay_netns_harness::newest::Newest;
use overlay_netns_harness::nft;
use overlay_tests::page::Block;
use overlay_tests::{Conversation, Echo, can_have, can_use};
use std::net::SocketAddr;

/// The programs are written in Python, and start slowly on a busy machine.
const SLOW: Duration = Duration::from_secs(120);

/// Two hosts, of which h1 has every kind of traffic and runs the newer nft.
struct Scene {
    newest: Newest,
    /// Who connects where.
    ways: Vec<(View, SocketAddr)>,
    _servers: Vec<Echo>,
    overlay: Overlay,
}

impl Scene {
    fn new(subject: &str) -> Option<Scene> {
        can_use(subject, &[("command -v dig", "bind9-dnsutils")]).then_some(())?;
        let overlay = start(subject, |cluster| cluster.rules = vec!["allow tcp/7000 from any to any".to_owned()])?;
        let lab = &overlay.lab;
        lab.expect_problems(&["BRIDGE_UNFILTERED"]);
        let newest = can_have(subject, Newest::on(lab.host("h1").unwrap()))?;
        lab.stop_daemon("h1").unwrap();
        lab.start_daemon_under("h1", &Newest::WITH_NFT).unwrap();
        let (h1, machine) = (lab.view("h1").unwrap(), plug(&overlay, "h1"));
        let (near, far, other) =
            (overlay.container("h1c1"), overlay.container("h2c1"), lab.add_container("h1", "other").unwrap());
        ctl(&overlay, "h1", "network create lan --mode bridge");
        let bridged = ["left", "right"].map(|name| lab.add_namespace(name).unwrap());
        for view in &bridged {
            ctl(&overlay, "h1", &format!("endpoint add --netns {} --network lan", view.namespace()));
        }
        let (mut ways, mut servers) = (Vec::new(), Vec::new());
        for (family, outside, host) in [("-4", MACHINE[0], "192.168.7.1"), ("-6", MACHINE[1], "fd07::1")] {
            let mut serve = |view: &View| {
                let device = if view.namespace() == machine.namespace() { "lan0" } else { "eth0" };
                let shown = sh(view, &format!("ip {family} -o address show {device} scope global"));
                let address: IpAddr =
                    shown.split_whitespace().nth(3).unwrap().split('/').next().unwrap().parse().unwrap();
                servers.push(Echo::start(view.namespace(), (address, 7000).into()).unwrap());
                SocketAddr::from((address, 7000))
            };
            let [to_near, to_far, to_right, to_machine] =
                [&near.view, &far.view, &bridged[1], &machine].map(&mut serve);
            assert_eq!(to_machine.ip().to_string(), outside);
            let published = |port: u16, target: SocketAddr| {
                ctl(&overlay, "h1", &format!("nat publish {port} {target}"));
                SocketAddr::new(host.parse().unwrap(), port)
            };
            let (port_near, port_far) = (published(8080, to_near), published(8081, to_far));
            for (from, targets) in [
                (&far.view, vec![to_near, to_right]),
                (&other.view, vec![to_near, to_far, to_machine, port_near]),
                (&bridged[0], vec![to_right, to_far]),
                (&machine, vec![port_near, port_far]),
                (&h1, vec![to_near, to_far, port_near]),
            ] {
                ways.extend(targets.into_iter().map(|to| (from.clone(), to)));
            }
        }
        let scene = Scene { newest, ways, _servers: servers, overlay };
        scene.wait_everything_works();
        Some(scene)
    }

    fn has_names(&self, server: &str) -> bool {
        has_names(&self.overlay.container("h1c1").view, server)
    }

    /// Whether the container gets no names while its host does.
    fn lacks_names(&self) -> bool {
        lack_names(std::slice::from_ref(&self.overlay.container("h1c1").view), &self.overlay.lab.view("h1").unwrap())
    }

    #[track_caller]
    fn wait_everything_works(&self) {
        for (from, to) in &self.ways {
            until(&format!("{} to reach {to}", from.namespace()), || connects(from, *to, Duration::from_secs(1)));
        }
        until("names", || self.has_names("10.42.1.1") && self.has_names("fd42:0:0:1::1"));
    }

    fn named(&self) -> Vec<Problem> {
        ["FORWARD_DROPPED", "FIREWALL"].iter().flat_map(|code| problems(&self.overlay, "h1", code)).collect()
    }

    /// Waits until `status` names a problem, runs the command that it shows, and waits until the problem is gone.
    #[track_caller]
    fn mend(&self, what: &str) {
        let find = || self.named().into_iter().find(|problem| problem.what.contains(what));
        let problem = wait_for(&format!("status to say {what:?}"), SLOW, find).unwrap().0;
        self.newest
            .sh(problem.next.trim_start_matches("overlayctl doctor --fix, or: ").trim_start_matches("as root: "))
            .unwrap();
        until(&format!("{what:?} to go"), || find().is_none());
    }

    fn follow_guide(&self, start: &str) {
        self.newest.sh(&Block::find("docs/guide/firewalls.md", start).unwrap().as_root()).unwrap();
    }

    fn mend_bridge(&self) {
        let shown = "cat /proc/sys/net/bridge/bridge-nf-call-iptables || true";
        if self.newest.sh(shown).unwrap().trim() == "1" {
            self.mend("containers on bridge");
        }
    }

    /// Checks that a restart of the daemon and the clearing of the host leave a listing as it was.
    fn assert_left_alone(&self, listing: &str) {
        let (lab, before) = (&self.overlay.lab, self.newest.sh(listing).unwrap());
        lab.stop_daemon("h1").unwrap();
        let remove = [&lab.binary("overlayctl").unwrap(), "plumbing", "remove"];
        run_in(&lab.view("h1").unwrap(), &[&Newest::WITH_NFT[..], &remove].concat()).unwrap();
        lab.start_daemon_under("h1", &Newest::WITH_NFT).unwrap();
        assert_eq!(self.newest.sh(listing).unwrap(), before);
        self.wait_everything_works();
        assert_eq!(self.named(), []);
    }
}

fn connects(from: &View, to: SocketAddr, limit: Duration) -> bool {
    Conversation::open(from.namespace(), to, limit).and_then(|mut talk| talk.exchange(limit)).is_ok()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn shortcut_carries_packets_with_the_newer_nft_and_status_says_what_rules_it_out() {
    let Some(overlay) = start("cxshort", |_| {}) else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    lab.expect_problems(&["FORWARD_DROPPED"]);
    let Some(newest) = can_have("cxshort", Newest::on(lab.host("h1").unwrap())) else { return };
    lab.stop_daemon("h1").unwrap();
    newest.sh("nft flush ruleset").unwrap();
    lab.start_daemon_under("h1", &Newest::WITH_NFT).unwrap();
    until("the shortcut", || newest.sh("nft list table netdev overlay-shortcut").is_ok());
    // `nft` would list an index as the name of its device, and then refuse a saved ruleset while that is absent.
    let listing = newest.sh("nft list table netdev overlay-shortcut").unwrap();
    assert!(!listing.contains("iface_index") && listing.contains("mod 1 "), "{listing}");

    let (h1, near, far) = (lab.view("h1").unwrap(), overlay.container("h1c1"), overlay.container("h2c1"));
    let forwarded = || {
        sh(&h1, "awk '/^Ip: [0-9]/ { print $7 } /^Ip6OutForwDatagrams/ { print $2 }' /proc/net/snmp /proc/net/snmp6")
    };
    let exchange = |to: IpAddr| {
        let server = Echo::start(far.view.namespace(), (to, 0).into()).unwrap();
        assert!(connects(&near.view, server.address(), LIMIT), "{to}");
    };
    wait_reaches(&near.view, &far.v4.to_string());
    let before = forwarded();
    [far.v4.into(), far.v6.into()].into_iter().for_each(exchange);
    assert_eq!(forwarded(), before, "packets passed the host's IP stack");

    let reason = || overlay.status("h1").unwrap().fast_path.unwrap().reason.unwrap_or_default();
    assert_eq!(reason(), "");
    newest.sh("nft 'table inet other { chain c { type filter hook forward priority 0; policy drop; }; }'").unwrap();
    until("the true reason", || {
        reason().ends_with("the policy of chain c of table inet other may apply to their packets")
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn firewalld_lets_everything_pass_after_the_commands_in_status_and_no_table_of_ours_is_replaced() {
    let Some(mut scene) = Scene::new("cxfwd") else { return };
    // A table that is replaced gets another handle.
    let policy_table = |scene: &Scene| scene.newest.sh("nft -a list table inet overlay-host").unwrap();
    let before = policy_table(&scene);
    let own =
        Echo::start(scene.overlay.lab.view("h1").unwrap().namespace(), "10.42.1.1:7000".parse().unwrap()).unwrap();
    assert!(connects(&scene.overlay.container("h1c1").view, own.address(), LIMIT));
    // Since 1.1.4, nft's listing changes with the number of elements. `cargo lab soak newest` has such a release.
    let version = scene.newest.sh("nft --version").unwrap();
    let numbers = version.split(['v', '.', ' ']).filter_map(|part| part.parse::<u32>().ok());
    assert_eq!(policy_table(&scene).contains("# count"), numbers.ge([1, 1, 4]), "{version}");
    // A saved ruleset must load with this nft too.
    let saved = scene.newest.sh("nft list ruleset | sed '/^table netdev/,/^}/d'").unwrap();
    Newest::on(scene.overlay.lab.host("h2").unwrap())
        .and_then(|other| other.write("saved.nft", &saved).and_then(|()| other.sh("nft -c -f /etc/saved.nft")))
        .unwrap();

    scene.newest.start("dbus-daemon --system --nofork --nopidfile").unwrap();
    until("the bus", || scene.newest.sh("test -S /run/dbus/system_bus_socket").is_ok());
    scene.newest.sh("sed -i 's/^StrictForwardPorts=.*/StrictForwardPorts=yes/' /etc/firewalld/firewalld.conf").unwrap();
    scene.newest.start("firewalld --nofork --nopid --log-target console").unwrap();
    // Each start of `firewall-cmd` takes processor time from firewalld, so the cheap check comes first.
    let is_running = "nft list table inet firewalld && firewall-cmd --state";
    wait_for("firewalld", SLOW, || scene.newest.sh(is_running).ok()).unwrap();
    assert!(scene.newest.sh("nft list table inet firewalld").unwrap().contains("flags owner"));
    scene.follow_guide("firewall-cmd");
    scene.mend("drops forwarded packets");
    assert!(scene.newest.sh("nft list table inet firewalld").unwrap().contains("udp dport 51821 accept"));
    // firewalld rejects the host's own questions too, so they are not a control. Its answer is the evidence.
    let question = "dig +time=1 +tries=1 @10.42.1.1 h2.node.overlay.internal || true";
    until("firewalld to reject a question", || {
        sh(&scene.overlay.container("h1c1").view, question).contains("unreachable")
    });
    until("status to name the questions", || {
        scene.named().iter().any(|found| found.what.contains("containers' queries"))
    });
    scene.mend("published ports");
    scene.mend("drops IPv6 packets");
    scene.mend_bridge();
    scene.wait_everything_works();
    assert_eq!(policy_table(&scene).lines().next(), before.lines().next());
    scene.assert_left_alone("nft -a -s list table inet firewalld");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ufw_lets_everything_pass_after_the_commands_in_status_also_when_it_is_reloaded() {
    let Some(scene) = Scene::new("cxrufw") else { return };
    scene.newest.sh("ufw --force enable").unwrap();
    scene.follow_guide("ufw allow");
    assert!(scene.newest.sh("iptables -S ufw-user-input").unwrap().contains("udp --dport 51821 -j ACCEPT"));
    let advises = |start: &str| scene.named().iter().any(|problem| problem.next.starts_with(start));
    until("advice that does not need the daemon to run ufw", || advises("as root: ufw route allow"));
    scene.mend("drops forwarded packets");
    assert!(scene.lacks_names());
    scene.mend("containers' queries to 10.42.1.1");
    scene.mend("containers' queries to fd42:0:0:1::1");
    scene.mend_bridge();
    scene.follow_guide("ufw route allow");
    scene.newest.sh("ufw route allow to any port 7000 proto tcp; ufw reload").unwrap();
    scene.wait_everything_works();
    scene.assert_left_alone("nft -a -s list table ip filter; nft -a -s list table ip6 filter");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn old_iptables_that_drops_forwarded_packets_is_named_fixed_and_put_back() {
    if !can_use("cxlegacy", &[("command -v iptables-legacy", "iptables")]) {
        return;
    }
    let Some(overlay) = start("cxlegacy", |_| {}) else { return };
    overlay.lab.expect_problems(&["FORWARD_DROPPED"]);
    let (h1, far) = (overlay.lab.view("h1").unwrap(), overlay.container("h2c1"));
    let rules = || sh(&h1, "iptables-legacy -w -S; ip6tables-legacy -w -S");
    sh(&h1, "iptables-legacy -w -P FORWARD DROP; ip6tables-legacy -w -P FORWARD DROP");
    let before = rules();
    // The old iptables sends no notification, so this saves the wait for the next full check.
    nft(h1.namespace(), "table inet nudge { chain c { }; }\n").unwrap();
    until("status to name both chains", || problems(&overlay, "h1", "FORWARD_DROPPED").len() == 2);
    assert!(misses(&overlay, "h1c1", far.v4.into()));
    overlay.lab.ctl("h1", &["doctor", "--fix"]).unwrap();
    for address in [far.v4.to_string(), far.v6.to_string()] {
        wait_reaches(&overlay.container("h1c1").view, &address);
    }
    assert!(doctor(&overlay, "h1").contains("no other firewall drops forwarded overlay packets"));
    ctl(&overlay, "h1", "doctor --undo");
    assert_eq!(rules(), before);
}
