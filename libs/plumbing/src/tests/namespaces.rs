//! Real kernels: each test is a host in a network namespace of its own thread, containers in named namespaces.

use std::cell::OnceCell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use overlay_control::api::{EndpointRequest, PortProtocol, PublishRequest};
use overlay_dataplane::HostPolicy;
use overlay_netns_harness::timing::within;

use super::host::{on_host, run, sh};
use super::*;
use crate::lease::Lease;
use crate::netlink::RouteNetlink;
use crate::plumber::ReconcileScope;
use crate::plumber::footprint::Footprint;
use crate::ports::own;
use crate::ports::table::OwnServer;

static NEXT: AtomicU32 = AtomicU32::new(0);

/// How long to wait for a repair. It is less than the 30 s between two checks without a cause, so a repair in this time had one.
pub(super) const REPAIR: Duration = Duration::from_secs(25);

thread_local! {
    /// The status file of the thread of this test's [`Bounce`].
    static BOUNCER: OnceCell<PathBuf> = const { OnceCell::new() };
}

/// A named namespace, deleted when dropped.
pub(super) struct Namespace(pub(super) String);

impl Namespace {
    pub(super) fn new(role: &str) -> Self {
        let name = format!("hF-{}-{}-{role}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        sh(&format!("ip netns add {name}"));
        Self(name)
    }

    pub(super) fn sh(&self, command: &str) -> String {
        sh(&format!("ip netns exec {} {command}", self.0))
    }

    fn succeeds(&self, command: &str) -> bool {
        run(&format!("ip netns exec {} {command}", self.0)).0
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        run(&format!("ip netns del {}", self.0));
    }
}

/// Everything the host shows of its network configuration.
fn snapshot() -> String {
    let mut text = String::new();
    for command in [
        "ip -o link | sed 's/qdisc [a-z_]*//; s/state [A-Z]*//; s/NO-CARRIER,//; s/,LOWER_UP//'",
        "ip -o -4 address; ip -o -6 address show scope global",
        "ip -N -4 rule; ip -N -6 rule",
        "{ ip -N -4 route show table all; ip -N -6 route show table all | grep -v -e fe80 -e ff00; } | sed 's/ linkdown//'",
        "nft -s list ruleset",
        "cat /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding",
    ] {
        text += &run(command).1;
    }
    text
}

/// The lines that only one of two snapshots has, whatever their order.
fn difference(new: &str, old: &str) -> Vec<String> {
    let only = |sign: &str, from: &str, other: &str| -> Vec<String> {
        from.lines().filter(|l| !other.lines().any(|o| o == *l)).map(|l| format!("{sign}{l}")).collect()
    };
    [only("+", new, old), only("-", old, new)].concat()
}

/// A substitute for the daemon between local parties: it writes back each packet that it reads, until the test process ends.
pub(super) struct Bounce(Arc<AtomicU32>);

impl Bounce {
    pub(super) fn start() -> Self {
        let device = tun_tap::Iface::without_packet_info("overlay0", tun_tap::Mode::Tun).unwrap();
        let count = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&count);
        let (tell, told) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            tell.send(std::fs::read_link("/proc/thread-self").unwrap()).unwrap();
            let mut buffer = [0u8; 2048];
            while let Ok(length) = device.recv(&mut buffer) {
                // The host's own multicast (MLD, router solicitation) is nobody's traffic.
                if !matches!((buffer[0] >> 4, buffer[24]), (6, 0xff)) {
                    counted.fetch_add(1, Ordering::Relaxed);
                    let _ = device.send(&buffer[..length]);
                }
            }
        });
        let status = Path::new("/proc").join(told.recv().unwrap()).join("status");
        BOUNCER.with(|bouncer| bouncer.set(status)).unwrap();
        Self(count)
    }

    /// Waits until everything in the TUN is written back, if this test has a `Bounce`. The kernel carries a packet within the call
    /// that sends it, and the thread sleeps only on an empty queue. So whatever has not arrived after this was dropped.
    pub(super) fn wait_until_idle() {
        let Some(status) = BOUNCER.with(|bouncer| bouncer.get().cloned()) else { return };
        while std::fs::read_to_string(&status).is_ok_and(|text| !text.contains("State:\tS")) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// How many packets crossed the TUN.
    fn count(&self) -> u32 {
        Self::wait_until_idle();
        self.0.load(Ordering::Relaxed)
    }
}

fn request(name: &str) -> EndpointRequest {
    EndpointRequest { name: name.into(), interface: "eth0".into(), netns: name.into(), ..EndpointRequest::default() }
}

/// Attaches a namespace as `overlayctl endpoint add` does.
pub(super) async fn attach(plumber: &mut Plumber, namespace: &Namespace, name: &str) -> Lease {
    attach_as(plumber, namespace, &request(name)).await
}

async fn attach_as(plumber: &mut Plumber, namespace: &Namespace, request: &EndpointRequest) -> Lease {
    let lease = plumber.prepare(request).await.unwrap();
    sh(&format!("ip link set {} netns {}", lease.peer_ifname, namespace.0));
    namespace.sh(&format!("ip link set {} name eth0", lease.peer_ifname));
    namespace.sh("ip link set lo up");
    for address in &lease.addresses {
        let (length, option) = if address.is_ipv4() { (32, "") } else { (128, "nodad") };
        namespace.sh(&format!("ip address add {address}/{length} dev eth0 {option}"));
    }
    namespace.sh(&format!("ip link set eth0 mtu {} up", lease.mtu));
    namespace.sh("ip route add 10.42.1.1/32 dev eth0 scope link");
    for gateway in &lease.gateways {
        namespace.sh(&format!("ip route add default via {gateway} dev eth0"));
    }
    plumber.commit(lease.id).unwrap();
    lease
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn reconcile_installs_everything_once_and_removal_leaves_nothing() {
    on_host(|config| async move {
        let before: Vec<String> =
            snapshot().lines().filter(|line| !line.contains("overlay0")).map(str::to_owned).collect();
        let mut plumber = Plumber::open(config.clone()).unwrap();
        let first = plumber.reconcile(ReconcileScope::Everything).await;
        assert_eq!(first.problems, [], "{}", snapshot());
        assert!(!first.changes.is_empty());
        let installed = snapshot();
        for expected in [
            "from all iif overlay0 lookup 1001",
            "not from all fwmark 0x200/0xf00 lookup 1002",
            "10.42.1.0/24 table 1001 proto 99",
            "10.42.0.0/16 dev overlay0 table 1002 proto 99",
            "src 10.42.1.1",
            "default dev overlay0 table 1003 proto 99",
            "fd42::/48 dev overlay0 table 1002",
            "table inet overlay {",
            "table inet overlay-host {",
            "table inet overlay-nat {",
        ] {
            assert!(installed.contains(expected), "{expected} is missing in {installed}");
        }
        let second = plumber.reconcile(ReconcileScope::Everything).await;
        assert_eq!(second.changes, Vec::<String>::new());
        // A crash: another daemon adopts what is there.
        let mut adopted = Plumber::open(config).unwrap();
        let third = adopted.reconcile(ReconcileScope::Everything).await;
        let installed_again = [
            "installed the policy between containers and this host in overlay-host",
            "installed published ports in overlay-nat",
            "installed the nft tables overlay",
        ];
        assert_eq!(third.changes, installed_again);
        assert_eq!(snapshot(), installed);
        adopted.remove_all().await.unwrap();
        assert_eq!(difference(&snapshot(), &before.join("\n")), Vec::<String>::new());
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn attachments_replace_no_table_and_leave_nothing_for_a_full_reconcile() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let namespaces = ["one", "two", "three"].map(Namespace::new);
        let mut handles = BTreeSet::new();
        for (namespace, name) in namespaces.iter().zip(["one", "two", "three"]) {
            let lease = attach(&mut plumber, namespace, name).await;
            plumber.do_idle_work();
            let ruleset = sh("nft -a list ruleset");
            assert!(ruleset.contains(&format!("device \"{}\"", lease.host_ifname)), "{ruleset}");
            // A table that is replaced gets another handle.
            handles.insert(ruleset.lines().filter(|line| line.starts_with("table ")).collect::<String>());
        }
        assert_eq!(handles.len(), 1, "{handles:?}");
        plumber.cache_table_listings();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.changes, Vec::<String>::new());
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn links_that_are_missing_from_one_listing_keep_their_leases_and_routes() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let one = Namespace::new("one");
        let lease = attach(&mut plumber, &one, "one").await;
        plumber.reconcile(ReconcileScope::Routing).await;
        let mut listed = RouteNetlink::open().unwrap().links().await.unwrap();
        listed.retain(|link| link.name == "lo");
        let outcome = plumber.reconcile_listed(ReconcileScope::Routing, Ok(listed.clone())).await;
        assert_eq!((outcome.changes, outcome.problems), (Vec::new(), Vec::new()));
        assert!(one.succeeds("ip link show eth0"));
        // The control: a link that is really gone ends its lease.
        sh(&format!("ip link del {}", lease.host_ifname));
        plumber.reconcile_listed(ReconcileScope::Routing, Ok(listed)).await;
        assert_eq!(plumber.endpoints(), []);
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn removal_that_cannot_see_the_links_keeps_the_tables_that_filter_them() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config.clone()).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let one = Namespace::new("one");
        attach(&mut plumber, &one, "one").await;
        // Its connection ends with the runtime that served it.
        let deaf = std::thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async { RouteNetlink::open().unwrap() })
        });
        let deaf = deaf.join().unwrap();
        let guards = || sh("nft list tables");
        let footprint = Footprint::of(&config);
        assert!(!footprint.remove(&deaf, &BTreeSet::new()).await.is_empty());
        for guard in ["inet overlay\n", "arp overlay\n", "inet overlay-host\n"] {
            assert!(guards().contains(guard), "{guard} is gone: {}", guards());
        }
        plumber.remove_all().await.unwrap();
        assert_eq!(guards(), "");
        assert!(sh("ip -o link show group 42").contains("state DOWN"));
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn what_another_configuration_has_left_goes_with_the_next_start() {
    on_host(|config| async move {
        sh("ip link set overlay0 name overlay7");
        let former = PlumbingConfig {
            interface: "overlay7".into(),
            host_addresses: vec!["10.77.1.1".parse().unwrap()],
            own_prefixes: vec!["10.77.1.0/24".parse().unwrap()],
            pool: vec!["10.77.0.0/16".parse().unwrap()],
            tables: RoutingTables { local: 2001, overlay: 2002, egress: 2003 },
            route_protocol: 98,
            nft_table: "former".into(),
            ..config.clone()
        };
        assert_eq!(Plumber::open(former.clone()).unwrap().reconcile(ReconcileScope::Everything).await.problems, []);
        let of_former = ["overlay7", "10.77.", "lookup 2001", "former"];
        let there = snapshot();
        assert!(of_former.iter().all(|trace| there.contains(trace)), "{there}");
        // Another address alone, on the device that stays.
        let moved = PlumbingConfig {
            host_addresses: vec!["10.78.1.1".parse().unwrap()],
            own_prefixes: vec!["10.78.1.0/24".parse().unwrap()],
            pool: vec!["10.78.0.0/16".parse().unwrap()],
            ..former
        };
        assert_eq!(Plumber::open(moved).unwrap().reconcile(ReconcileScope::Everything).await.problems, []);
        assert!(!snapshot().contains("10.77."), "{}", snapshot());
        sh("ip tuntap add overlay0 mode tun");
        let mut plumber = Plumber::open(config.clone()).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let there = snapshot();
        for trace in of_former.into_iter().chain(["10.78."]) {
            assert!(!there.contains(trace), "{trace} is left: {there}");
        }
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.changes, Vec::<String>::new());
        // A host that is not a member any more has no configuration that says what there is.
        assert!(Plumber::clear(&config.state_dir, None).await.unwrap());
        let left = snapshot();
        assert!(!left.contains("overlay") && !left.contains("lookup 1001"), "{left}");
        assert!(!Plumber::clear(&config.state_dir, Some(&config)).await.unwrap(), "nothing is left to remove");
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn every_kind_of_damage_is_repaired_and_foreign_state_is_left_alone() {
    on_host(|config| async move {
        sh(
            "ip link add foreign type veth peer name other; ip link set foreign up; ip addr add 192.0.2.1/24 dev foreign",
        );
        sh("ip rule add pref 99 fwmark 7 lookup 55; ip rule add pref 100 fwmark 8 lookup 1001 proto 4");
        sh("ip route add 198.51.100.0/24 dev foreign table 1002 proto 4; nft add table inet theirs");
        let mut plumber = Plumber::open(config).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let whole = snapshot();
        for damage in [
            "ip rule del pref 120",
            "ip -6 rule del pref 100",
            "ip rule del pref 110; ip rule add pref 110 fwmark 0x100/0x100 lookup 1001 proto 99",
            "ip route flush table 1003",
            "ip route del unreachable 10.42.1.0/24 table 1001",
            "ip -6 route flush table 1002",
            "ip route replace 10.42.0.0/16 dev foreign table 1002 proto 99",
            "ip address flush dev overlay0",
            "ip link set overlay0 down",
            "ip link set overlay0 mtu 1300",
            "ip address add 10.42.7.7/32 dev overlay0",
            "nft delete table inet overlay",
            "nft flush chain inet overlay forward",
            "nft delete table arp overlay",
            "nft delete table inet overlay-host",
            "nft flush chain inet overlay-host container_to_host",
            "nft insert rule inet overlay-host input accept",
            "nft delete table inet overlay-nat",
            "nft flush chain inet overlay-nat prerouting",
            "nft flush ruleset; nft add table inet theirs",
            "echo 0 > /proc/sys/net/ipv4/ip_forward",
        ] {
            sh(damage);
            assert_ne!(snapshot(), whole, "`{damage}` does no damage");
            let repaired = plumber.reconcile(ReconcileScope::Everything).await;
            assert_eq!(repaired.problems, [], "after `{damage}`");
            assert_eq!(difference(&snapshot(), &whole), Vec::<String>::new(), "after `{damage}`");
        }
        plumber.remove_all().await.unwrap();
        let after = snapshot();
        for foreign in [
            "192.0.2.1/24",
            "lookup 55",
            "fwmark 0x8 lookup 1001",
            "198.51.100.0/24 dev foreign table 1002",
            "table inet theirs",
        ] {
            assert!(after.contains(foreign), "{foreign} is gone: {after}");
        }
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flushed_nft_table_is_back_within_seconds() {
    on_host(|config| async move {
        let deadline = Instant::now() + REPAIR;
        let (handle, first, thread) = start(config, crate::PlumbingStartMode::Reconcile(Box::default())).await.unwrap();
        assert_eq!(first.problems, []);
        sh("nft flush ruleset");
        let damaged = Instant::now();
        while !run("nft list table inet overlay && nft list table arp overlay && nft list table inet overlay-host && nft list table inet overlay-nat").0 {
            assert!(Instant::now() < deadline, "the table did not come back");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        within("the repair of the tables", Duration::from_secs(5), damaged.elapsed());
        sh("ip link set overlay0 down");
        let damaged = Instant::now();
        while !run("ip route show table 1003 | grep -q overlay0").0 {
            assert!(Instant::now() < deadline, "the routes did not come back");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        within("the repair of the routes", Duration::from_secs(5), damaged.elapsed());
        handle.stop().await.unwrap();
        thread.join().unwrap();
        assert_eq!(run("nft list ruleset").1, "");
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_packets_cross_the_tun_and_host_packets_do_not() {
    on_host(|config| async move {
        let outside = Namespace::new("out");
        sh(&format!("ip link add nic type veth peer name wan netns {}", outside.0));
        sh("ip addr add 192.0.2.1/24 dev nic; ip -6 addr add 2001:db8::1/64 dev nic nodad; ip link set nic up");
        outside.sh("sh -c 'ip link set lo up; ip addr add 192.0.2.9/24 dev wan; ip -6 addr add 2001:db8::9/64 dev wan nodad; ip link set wan up'");
        let mut plumber = Plumber::open(config).unwrap();
        let bounce = Bounce::start();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let (one, two) = (Namespace::new("one"), Namespace::new("two"));
        let first = attach(&mut plumber, &one, "one").await;
        let second = attach(&mut plumber, &two, "two").await;
        assert_eq!(first.addresses, ["10.42.1.4".parse::<IpAddr>().unwrap(), "fd42:0:0:1::4".parse().unwrap()]);
        assert_eq!(second.addresses[0], "10.42.1.5".parse::<IpAddr>().unwrap());
        // Its own host, without the TUN.
        one.sh("ping -c 1 -W 30 10.42.1.1");
        one.sh("ping -c 1 -W 30 fd42:0:0:1::1");
        sh("ping -c 1 -W 30 10.42.1.4");
        sh("ping -c 1 -W 30 fd42:0:0:1::5");
        assert_eq!(bounce.count(), 0);
        // A neighbour and the outside: request and reply each cross it.
        for target in ["10.42.1.5", "fd42:0:0:1::5", "192.0.2.9", "2001:db8::9"] {
            let crossed = bounce.count();
            one.sh(&format!("ping -c 1 -W 30 {target}"));
            assert_eq!(bounce.count() - crossed, 2, "{target}");
        }
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containers_packets_skip_the_stack_where_they_need_nothing_of_it() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        let bounce = Bounce::start();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let (one, two) = (Namespace::new("one"), Namespace::new("two"));
        attach(&mut plumber, &one, "one").await;
        attach(&mut plumber, &two, "two").await;
        sh("nft add table inet witness");
        sh("nft 'add chain inet witness seen { type filter hook prerouting priority -400; }'");
        // How many requests the stack saw, and how many packets crossed the TUN.
        let ping = |options: &str| {
            sh("nft flush chain inet witness seen; nft add rule inet witness seen icmp type echo-request counter");
            let before = bounce.count();
            let (ok, said) = run(&format!("ip netns exec {} ping -W 30 -c 1 {options} 10.42.1.5", one.0));
            let listed = sh("nft list chain inet witness seen");
            let seen: u32 = listed.split("packets ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
            (ok, seen, bounce.count() - before, said)
        };
        let outcome = |options: &str| {
            let (ok, seen, crossed, _) = ping(options);
            (ok, seen, crossed)
        };
        assert_eq!(outcome(""), (true, 2, 2), "into the TUN and out of it, before the short way is there");
        assert!(plumber.has_idle_work());
        plumber.do_idle_work();
        assert!(!plumber.has_idle_work());
        assert_eq!(outcome(""), (true, 0, 2));
        one.sh("ping -c 1 -W 30 fd42:0:0:1::5");
        // A container that is made again with its address is reached before the thread is idle.
        let addresses = plumber.remove("two").await.unwrap().addresses;
        attach_as(&mut plumber, &two, &EndpointRequest { addresses, ..request("two") }).await;
        assert_eq!(outcome(""), (true, 0, 2));
        // Packets that the stack has to answer, reassemble or drop.
        let (_, seen, _, said) = ping("-t 1");
        assert!(seen == 1 && said.contains("Time to live exceeded"), "{said}");
        assert!(outcome("-s 3000").0);
        one.sh("ip addr add 10.42.1.77/32 dev eth0");
        assert_eq!(outcome("-W 1 -I 10.42.1.77"), (false, 1, 0));
        // A frame for another card is not the host's, though it sees it.
        one.sh("ip neigh replace 10.42.1.1 lladdr 02:00:00:00:00:99 dev eth0");
        assert_eq!(outcome("-W 1"), (false, 0, 0));
        one.sh("ip neigh del 10.42.1.1 dev eth0");
        // Another firewall sees all packets as soon as it appears.
        sh("nft 'add table inet wall; add chain inet wall f { type filter hook forward priority 0; policy drop; }'");
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems.len(), 1);
        assert!(!outcome("-W 1").0);
        sh("nft delete table inet wall");
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        plumber.do_idle_work();
        assert_eq!(outcome(""), (true, 0, 2));
        // A container may come before the full reconcile that a new firewall causes.
        sh("nft 'add table inet wall; add chain inet wall f { type filter hook forward priority 0; policy drop; }'");
        plumber.note_firewall_change();
        let late = Namespace::new("late");
        attach(&mut plumber, &late, "late").await;
        plumber.do_idle_work();
        assert!(!outcome("-W 1").0);
        plumber.remove_all().await.unwrap();
        assert!(!run("nft list ruleset").1.contains("shortcut"));
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_cannot_spoof_encapsulate_advertise_or_reach_host_ports() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        let _bounce = Bounce::start();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let (one, two) = (Namespace::new("one"), Namespace::new("two"));
        attach(&mut plumber, &one, "one").await;
        attach(&mut plumber, &two, "two").await;
        one.sh("ping -c 1 -W 30 10.42.1.5");
        // A foreign source is dropped at the veth, whatever it is.
        one.sh("ip addr add 10.42.1.77/32 dev eth0");
        one.sh("ip addr add fd42:0:0:1::77/128 dev eth0 nodad");
        assert!(!one.succeeds("ping -c 1 -W 1 -I 10.42.1.77 10.42.1.5"));
        assert!(!one.succeeds("ping -c 1 -W 1 -I 10.42.1.77 10.42.1.1"));
        assert!(!one.succeeds("ping -c 1 -W 1 -I fd42:0:0:1::77 fd42:0:0:1::5"));
        let dropped = sh("nft list chain inet overlay from_container");
        assert!(!dropped.contains("@bound4 counter packets 0 "), "{dropped}");
        // Tunnels and router advertisements of its own end there as well.
        let raw = |code: &str| one.sh(&format!("python3 -c \"from socket import *; {code}\""));
        raw("socket(AF_INET, SOCK_RAW, 4).sendto(b'x' * 40, ('10.42.1.5', 0))");
        raw("socket(AF_INET, SOCK_DGRAM).sendto(b'x', ('10.42.1.5', 51821))");
        raw("socket(AF_INET6, SOCK_RAW, 58).sendto(bytes([134]) + bytes(15), ('ff02::1%eth0', 0))");
        let rules = sh("nft list chain inet overlay from_container");
        let counted = |what: &str| rules.lines().filter(|l| l.contains(what) && !l.contains("packets 0 ")).count();
        assert_eq!(counted("encapsulation by a container"), 2, "{rules}");
        assert_eq!(counted("router messages of a container"), 1, "{rules}");
        // ARP for a foreign address teaches the host nothing.
        let neighbours = run("ip neigh show 10.42.1.77").1;
        assert!(!neighbours.contains("lladdr"), "{neighbours}");
        // Host ports are closed, also on other addresses of the host; ICMP echo is open.
        let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let connect = |to: &str| {
            one.succeeds(&format!("python3 -c \"import socket; socket.create_connection(('{to}', {port}), 2)\""))
        };
        assert!(!connect("10.42.1.1"));
        let opened = "allow tcp from 10.42.1.4 to any".parse().unwrap();
        plumber.set_host_policy(&HostPolicy::new(&opened, &|_: &str| None, &plumber.config().own_prefixes.clone()));
        assert_eq!(plumber.reconcile(ReconcileScope::Routing).await.problems, []);
        assert!(connect("10.42.1.1"), "the positive control failed");
        // The kernel remembers the flow, and that is not damage to the table.
        let known = sh("nft list table inet overlay-host");
        assert!(known.contains("10.42.1.4 . 10.42.1.1 . tcp"), "{known}");
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.changes, Vec::<String>::new());
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn overlay_address_from_the_nic_is_dropped_unless_an_announced_network_sent_it() {
    on_host(|config| async move {
        let outside = Namespace::new("out");
        sh(&format!("ip link add nic type veth peer name wan netns {}", outside.0));
        sh("ip addr add 192.0.2.1/24 dev nic; ip link set nic up");
        outside.sh("sh -c 'ip link set lo up; ip addr add 192.0.2.9/24 dev wan; ip link set wan up; ip route add 10.42.0.0/16 via 192.0.2.1'");
        let mut plumber = Plumber::open(config).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        assert!(outside.succeeds("ping -c 1 -W 30 192.0.2.1"));
        assert!(!outside.succeeds("ping -c 1 -W 1 10.42.1.1"));
        // Outside packets with a container's source are dropped too.
        outside.sh("ip addr add 10.42.1.77/32 dev lo");
        assert!(!outside.succeeds("ping -c 1 -W 1 -I 10.42.1.77 192.0.2.1"));
        outside.sh("ip addr del 10.42.1.77/32 dev lo");
        let rules = sh("nft list chain inet overlay raw");
        let dropped = rules.lines().find(|line| line.contains("own address from outside")).unwrap();
        assert!(!dropped.contains("packets 0 "), "{rules}");
        plumber
            .set_routes(LearnedRoutes { announced: vec!["192.0.2.0/24".parse().unwrap()], ..LearnedRoutes::default() });
        plumber.reconcile(ReconcileScope::Everything).await;
        assert!(outside.succeeds("ping -c 1 -W 30 10.42.1.1"), "the positive control failed");
    });
}

/// docker0 has a container of another engine, br0 the network around the host.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containers_on_other_bridges_ask_for_names_and_a_bridged_network_does_not() {
    on_host(|config| async move {
        let (container, lan) = (Namespace::new("other"), Namespace::new("lan"));
        for (bridge, network, namespace) in [("docker0", "172.17.0", &container), ("br0", "192.0.2", &lan)] {
            sh(&format!(
                "ip link add {bridge} address 02:00:00:00:00:01 type bridge && \
                 ip addr add {network}.1/24 dev {bridge} && ip link set {bridge} up && \
                 ip link add {bridge}-p type veth peer name eth0 netns {} && ip link set {bridge}-p master {bridge} up",
                namespace.0
            ));
            namespace.sh(&format!(
                "sh -c 'ip addr add {network}.9/24 dev eth0 && ip link set eth0 up && ip route add default via {network}.1'"
            ));
        }
        sh("ip route add default via 192.0.2.9");
        let mut plumber = Plumber::open(config).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let server = std::net::UdpSocket::bind("10.42.1.1:0").unwrap();
        let address = server.local_addr().unwrap();
        own::mark(&server, address.ip()).unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 16];
            while let Ok((length, client)) = server.recv_from(&mut buffer) {
                let _ = server.send_to(&buffer[..length], client);
            }
        });
        plumber.set_servers(vec![OwnServer { asked: 53, protocol: PortProtocol::Udp, address }]).await;
        let asks = |from: &Namespace, port: u16| {
            let code = format!(
                "from socket import *; s = socket(AF_INET, SOCK_DGRAM); s.settimeout(1); \
                 s.sendto(b'who', ('10.42.1.1', {port})); s.recv(9)"
            );
            from.succeeds(&format!("python3 -c \"{code}\""))
        };
        assert!(asks(&container, 53));
        assert!(!asks(&container, address.port()), "names are all it may ask for");
        assert!(!asks(&lan, 53), "the host's way out is there");
        sh("ip route del default");
        plumber.reconcile(ReconcileScope::Everything).await;
        assert!(asks(&lan, 53), "the positive control failed");
        sh("ip tuntap add nic mode tap && ip link set nic master br0");
        plumber.reconcile(ReconcileScope::Routing).await;
        assert!(!asks(&lan, 53), "a port of it is not a container's");
        assert!(asks(&container, 53));
        // As Docker does for its internal networks.
        sh("nft add table ip filter; nft add chain ip filter ISOLATION");
        sh("nft add rule ip filter ISOLATION iifname docker0 ip daddr != 172.17.0.0/24 counter drop");
        plumber.reconcile(ReconcileScope::Everything).await;
        assert!(!asks(&container, 53), "names would be its way to the outside");
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn lease_whose_container_is_gone_is_ended_and_its_address_cools_down() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config.clone()).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let one = Namespace::new("one");
        let lease = attach(&mut plumber, &one, "one").await;
        let again = plumber.prepare(&request("one")).await;
        assert!(matches!(again, Err(PlumbingError::EndpointExists(_))));
        sh(&format!("ip link del {}", lease.host_ifname));
        // The daemon was away meanwhile.
        let mut plumber = Plumber::open(config).unwrap();
        plumber.reconcile(ReconcileScope::Everything).await;
        assert_eq!(plumber.endpoints(), []);
        let two = Namespace::new("two");
        let next = attach(&mut plumber, &two, "two").await;
        assert_eq!(next.addresses[0], "10.42.1.5".parse::<IpAddr>().unwrap());
        plumber.remove("two").await.unwrap();
        assert!(!run(&format!("ip link show {}", next.host_ifname)).0);
        assert!(!run("ip route show table 1001").1.contains("10.42.1.5"));
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn link_of_a_container_comes_up_only_behind_its_tables() {
    on_host(|config| async move {
        // No table can have such a name, so `nft` refuses all of them.
        let without_tables = PlumbingConfig { nft_table: "no name".into(), ..config.clone() };
        let mut plumber = Plumber::open(config.clone()).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let one = Namespace::new("one");
        let lease = attach(&mut plumber, &one, "one").await;
        let is_up = || run(&format!("ip link show {} | grep -q '[<,]UP[,>]'", lease.host_ifname)).0;
        assert!(is_up());
        plumber.remove_all().await.unwrap();
        sh("ip tuntap add overlay0 mode tun");
        let outcome = Plumber::open(without_tables.clone()).unwrap().reconcile(ReconcileScope::Everything).await;
        assert!(outcome.problems.iter().any(|problem| problem.what.contains("1 container link(s) stay down")));
        assert!(!is_up(), "{outcome:?}");
        assert_eq!(Plumber::open(config).unwrap().reconcile(ReconcileScope::Everything).await.problems, []);
        assert!(is_up());
        // After a crash the kernel has the tables still: nothing is interrupted.
        Plumber::open(without_tables).unwrap().reconcile(ReconcileScope::Everything).await;
        assert!(is_up());
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn link_of_a_container_comes_up_soon_after_its_tables_can_be_made() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config.clone()).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let one = Namespace::new("one");
        let lease = attach(&mut plumber, &one, "one").await;
        plumber.remove_all().await.unwrap();
        sh("ip tuntap add overlay0 mode tun");
        // A table that a process has for itself ends with it, and the kernel tells nobody.
        let owner = "{ echo 'add table inet overlay { flags owner; }'; cat; } | nft -i";
        let mut owner = Command::new("sh").args(["-c", owner]).stdin(Stdio::piped()).spawn().unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        while !run("nft list table inet overlay").0 {
            assert!(Instant::now() < deadline, "nobody has the table");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let (handle, first, thread) = start(config, crate::PlumbingStartMode::Reconcile(Box::default())).await.unwrap();
        assert!(
            first.problems.iter().any(|problem| problem.what.contains("1 container link(s) stay down")),
            "{first:?}"
        );
        // Let the checks that the start causes go by, so that only a retry can bring the link up.
        tokio::time::sleep(Duration::from_secs(3)).await;
        // This closes its input, which ends it.
        owner.wait().unwrap();
        let deadline = Instant::now() + Duration::from_secs(15);
        while !run(&format!("ip link show {} | grep -q '[<,]UP[,>]'", lease.host_ifname)).0 {
            assert!(Instant::now() < deadline, "the link stays down");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        handle.stop().await.unwrap();
        thread.join().unwrap();
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn aborted_endpoint_leaves_nothing_and_frees_its_address() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let before = snapshot();
        let lease = plumber.prepare(&request("one")).await.unwrap();
        assert_ne!(snapshot(), before);
        assert_eq!(plumber.prepare(&request("one")).await.unwrap(), lease);
        plumber.abort(lease.id).await.unwrap();
        assert_eq!(snapshot(), before);
        assert_eq!(plumber.prepare(&request("one")).await.unwrap().addresses, lease.addresses);
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ports_of_one_request_are_published_together_or_not_at_all() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let container = plumber.prepare(&request("one")).await.unwrap().addresses[0];
        let port = |number: u16| PublishRequest {
            awaits_address: false,
            owner: "cli".into(),
            host_ip: None,
            host_port: number,
            protocol: PortProtocol::Udp,
            target: SocketAddr::new(container, number),
        };
        let range: Vec<PublishRequest> = (10_000..10_400).map(port).collect();
        let published = plumber.publish(&range, &[]).await.unwrap();
        assert!(published.len() == 400 && published.iter().all(|(_, is_new)| *is_new));
        assert!(sh("nft list chain inet overlay-nat published").contains("udp dport 10000-10399"));
        let again = plumber.publish(&range[..2], &[]).await.unwrap();
        assert!(again.iter().all(|(_, is_new)| !is_new));
        let taken = PublishRequest { owner: "other".into(), ..port(10_000) };
        for refused in [[port(9000), taken], [port(9000), PublishRequest { owner: "other".into(), ..port(9000) }]] {
            let outcome = plumber.publish(&refused, &[]).await;
            assert!(matches!(outcome, Err(PlumbingError::PortHeld { .. })), "{outcome:?}");
            assert_eq!(plumber.published().len(), 400);
        }
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn missing_tun_is_a_problem_that_ends_when_it_is_back() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        sh("ip link del overlay0");
        let outcome = plumber.reconcile(ReconcileScope::Everything).await;
        assert_eq!(outcome.problems.len(), 1, "{outcome:?}");
        assert!(outcome.problems[0].what.contains("overlay0 does not exist"));
        sh("ip tuntap add overlay0 mode tun");
        assert_eq!(plumber.reconcile(ReconcileScope::Routing).await.problems, []);
        assert!(run("ip route show table 1002").1.contains("10.42.0.0/16"));
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn network_of_the_host_in_a_range_is_reported_and_virtual_addresses_give_way_to_it() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        let virtuals = vec!["10.96.0.0/16".parse().unwrap()];
        plumber.set_routes(LearnedRoutes { virtuals, ..LearnedRoutes::default() });
        let are_led = || run("ip route show table 1002").1.contains("10.96.0.0/16");
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        assert!(are_led());
        sh("ip link add nic type veth peer name wan; ip link set nic up");
        sh("ip addr add 10.42.9.5/24 dev nic; ip addr add 10.96.3.7/24 dev nic");
        let problems = plumber.reconcile(ReconcileScope::Everything).await.problems;
        let reported: Vec<&str> = problems.iter().map(|problem| problem.what.as_str()).collect();
        let expected = [
            "the pool 10.42.0.0/16 overlaps 10.42.9.5 on nic",
            "the service range 10.96.0.0/16 overlaps 10.96.3.7 on nic",
        ];
        assert_eq!(reported, expected);
        assert!(!are_led());
        sh("ip link del nic");
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        assert!(are_led());
    });
}
