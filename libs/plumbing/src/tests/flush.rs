//! The paths of a host whose ruleset has been flushed.

use std::net::{IpAddr, UdpSocket};

use overlay_dataplane::HostPolicy;
use overlay_netns_harness::netns;

use super::host::{on_host, sh};
use super::namespaces::{Bounce, Namespace, attach};
use crate::plumber::ReconcileScope;
use crate::{Plumber, PlumbingConfig};

/// A host with a container, between a machine outside and one on a second network.
struct FlushScene {
    plumber: Plumber,
    container: Namespace,
    outside: Namespace,
    behind: Namespace,
    _bounce: Bounce,
}

impl FlushScene {
    async fn new(config: PlumbingConfig) -> Self {
        let [container, outside, behind] = ["container", "outside", "behind"].map(Namespace::new);
        for (machine, number) in [(&outside, 1), (&behind, 2)] {
            let addresses = |last| {
                format!(
                    "ip addr add 192.168.{number}.{last}/24 dev lan{number}; ip addr add fd07:{number}::{last}/64 dev lan{number} nodad; ip link set lan{number} up"
                )
            };
            sh(&format!(
                "ip link add lan{number} type veth peer name lan{number} netns {}; {}",
                machine.0,
                addresses(1)
            ));
            machine.sh(&format!(
                "sh -ec '{}; ip route add default via 192.168.{number}.1; ip route add default via fd07:{number}::1'",
                addresses(9)
            ));
        }

        let mut plumber = Plumber::open(config.clone()).unwrap();
        let bounce = Bounce::start();
        plumber.set_host_policy(&HostPolicy::new(
            &"default deny".parse().unwrap(),
            &|_: &str| None,
            &config.own_prefixes,
        ));
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        attach(&mut plumber, &container, "container").await;
        container.sh("sh -ec 'ip addr add 192.168.1.77/32 dev eth0; ip addr add fd07:1::77/128 dev eth0 nodad'");
        // The kernel must not be what drops a forged source.
        sh("for setting in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$setting; done");
        Self { plumber, container, outside, behind, _bounce: bounce }
    }

    /// Sends a datagram on each way that the tables close, and names those on which it arrives.
    fn open_ways(&self) -> Vec<String> {
        let (container, outside, behind) = (Some(&self.container), Some(&self.outside), Some(&self.behind));
        let of_container = ["10.42.1.4", "fd42:0:0:1::4"];
        let (of_host, of_outside) = (["10.42.1.1", "fd42:0:0:1::1"], ["192.168.1.9", "fd07:1::9"]);
        let (forged, of_behind) = (["192.168.1.77", "fd07:1::77"], ["192.168.2.9", "fd07:2::9"]);
        let ways = [
            (container, of_container, None, of_host),
            (container, of_container, None, ["192.168.1.1", "fd07:1::1"]),
            (container, forged, None, ["192.168.1.1", "fd07:1::1"]),
            (container, forged, behind, of_behind),
            (None, of_host, container, of_container),
            (outside, of_outside, container, of_container),
            (outside, of_outside, None, of_host),
            (outside, of_outside, behind, of_behind),
        ];

        let mut receivers = Vec::new();
        for (from, sources, to, destinations) in ways {
            for (source, destination) in sources.into_iter().zip(destinations) {
                let receiver = socket(to, destination.parse().unwrap());
                // A filter on the sender's own host may refuse it.
                let _ = socket(from, source.parse().unwrap()).send_to(b"scan", receiver.local_addr().unwrap());
                receivers.push((format!("{source} to {destination}"), receiver));
            }
        }
        // The time for neighbour discovery. The kernel carries the rest within the call.
        std::thread::sleep(std::time::Duration::from_millis(300));
        Bounce::wait_until_idle();
        receivers.into_iter().filter(|(_, receiver)| receiver.recv(&mut [0; 4]).is_ok()).map(|(way, _)| way).collect()
    }
}

/// Binds a socket in a namespace; `None` stands for the host.
fn socket(namespace: Option<&Namespace>, address: IpAddr) -> UdpSocket {
    let bind = || UdpSocket::bind((address, 0));
    let socket =
        namespace.map_or_else(|| bind().unwrap(), |namespace| netns::within(&namespace.0, || Ok(bind()?)).unwrap());
    socket.set_nonblocking(true).unwrap();
    socket
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_without_its_tables_passes_no_datagram_that_they_would_drop() {
    on_host(|config| async move {
        let mut scene = FlushScene::new(config).await;
        assert_eq!(scene.open_ways(), [""; 0]);

        // The control, and the state in which a predecessor can still take the host back.
        sh("nft flush ruleset");
        let deadline = std::time::Instant::now() + super::namespaces::REPAIR;
        while scene.open_ways().len() < 16 {
            assert!(std::time::Instant::now() < deadline, "only these are open: {:?}", scene.open_ways());
        }

        scene.plumber.reconcile(ReconcileScope::Everything).await;
        scene.plumber.allow_failing_closed();
        assert_eq!(scene.plumber.fallbacks(), []);
        for damage in ["flush ruleset", "delete table inet overlay-host", "delete table inet overlay"] {
            sh(&format!("nft {damage}"));
            assert_eq!(scene.open_ways(), [""; 0], "{damage}");
            assert_eq!(scene.plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        }

        scene.plumber.remove_all().await.unwrap();
        assert_eq!(sh("ip xfrm policy; tc qdisc show | grep clsact || true"), "");
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn marked_packets_pass_and_a_host_that_routes_for_others_does_so_without_its_tables() {
    on_host(|config| async move {
        let mut scene = FlushScene::new(config).await;
        scene.plumber.set_host_policy(&HostPolicy::default());
        scene.plumber.allow_failing_closed();
        // Both are repaired.
        sh("ip xfrm policy flush; tc qdisc del dev $(ls /proc/sys/net/ipv4/conf | grep -E '^ov[0-9a-f]{10}') clsact");
        scene.container.sh("sh -ec 'ip addr del 192.168.1.77/32 dev eth0; ip addr del fd07:1::77/128 dev eth0'");
        assert_eq!(scene.plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        assert!(sh("ip xfrm policy").contains("dir fwd") && sh("tc qdisc show").contains("clsact"));
        assert_eq!(scene.plumber.reconcile(ReconcileScope::Everything).await.changes, [""; 0]);
        for target in ["10.42.1.1", "fd42:0:0:1::1", "192.168.1.9", "fd07:1::9"] {
            scene.container.sh(&format!("ping -c 1 -W 30 {target}"));
        }

        sh("echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding");
        scene.plumber.reconcile(ReconcileScope::Everything).await;
        sh("nft flush ruleset");
        scene.outside.sh("sh -ec 'ping -c 1 -W 30 192.168.2.9; ping -c 1 -W 30 fd07:2::9'");
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn link_with_the_ingress_qdisc_of_another_program_keeps_working_and_is_named() {
    on_host(|config| async move {
        let mut plumber = Plumber::open(config).unwrap();
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let shaped = Namespace::new("shaped");
        let link = attach(&mut plumber, &shaped, "shaped").await.host_ifname;
        sh(&format!("tc qdisc add dev {link} ingress"));

        plumber.allow_failing_closed();

        shaped.sh("ping -c 1 -W 30 10.42.1.1");
        let named = plumber.fallbacks();
        assert!(named.len() == 1 && named[0].code == "FLUSH_UNGUARDED" && named[0].why.contains(&link), "{named:?}");
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn refused_calls_to_a_guarded_port_lead_into_the_daemon_and_allowed_ones_do_not() {
    on_host(|config| async move {
        let rules = "allow tcp/80-81 from 10.42.2.4 to any http GET\nreject tcp/80 from any to any".parse().unwrap();
        let policy = HostPolicy::new(&rules, &|_: &str| None, &config.own_prefixes);
        let mut plumber = Plumber::open(config).unwrap();
        plumber.set_host_policy(&policy);
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let server = Namespace::new("server");
        let lease = attach(&mut plumber, &server, "server").await;

        sh("nft flush ruleset");

        for address in &lease.addresses {
            let route = |port: u16| sh(&format!("ip route get {address} ipproto tcp dport {port}"));
            assert!(route(80).contains("dev overlay0"), "{}", route(80));
            assert!(route(81).contains(&lease.host_ifname), "{}", route(81));
        }
    });
}
