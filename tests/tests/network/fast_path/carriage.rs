//! Which flows the kernel carries, and that they arrive whole.

use overlay_netns_harness::Family;
use std::net::SocketAddr;
use std::time::Instant;

use crate::fast_path::pair::{KINDS, Pair, Protocol, fresh_port};
use crate::fast_path::site::{self, Site};
use crate::fast_path::{BOTH, LAPSE, assert_if_in_time};

/// Enough for a stream to reach its largest super-packets, in bytes.
const STREAM: usize = 2 << 20;
/// No segment is longer, in bytes.
const MTU: usize = 1420;

/// Waits until these hosts' kernels carry a flow. Over TCP they must then carry most of a stream.
pub(crate) fn assert_carried(site: &Site, hosts: &[&str], pair: &Pair) {
    site.await_kernel(hosts, pair);
    if pair.protocol == Protocol::Tcp {
        let began = Instant::now();
        let before: Vec<u64> = hosts.iter().map(|host| site.carried(host)).collect();
        pair.pour(STREAM);
        for (host, before) in hosts.iter().zip(before) {
            let (carried, segments) = (site.carried(host) - before, (2 * STREAM / MTU) as u64);
            let miss = format!("{host} carried {carried} of {segments} segments: {pair}");
            assert_if_in_time(carried > segments * 3 / 4, began.elapsed(), LAPSE, miss);
        }
    }
}

fn assert_all_kinds_carried(site: &Site, hosts: &[&str], from: &str, to: &str) {
    for (protocol, family) in KINDS {
        assert_carried(site, hosts, &Pair::open(site.container(from), site.container(to), protocol, family));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flows_over_ipip_and_gre_run_in_the_kernel_also_if_the_underlay_has_no_offloads() {
    for lease in [site::ipip, site::gre] {
        let Some(site) = lease() else { return };
        let _logs = site.lab.logs_on_failure();
        assert_all_kinds_carried(&site, BOTH, "h1c1", "h2c1");
        let _plain = site.for_now("h1", "ethtool -K eth0 tx off", "ethtool -K eth0 tx on");
        assert_all_kinds_carried(&site, BOTH, "h1c1", "h2c1");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flows_over_an_ipv6_underlay_run_in_the_kernel() {
    let Some(site) = site::own("fastsix", "ipip", Family::V6) else { return };
    assert_all_kinds_carried(&site, BOTH, "h1c1", "h2c1");
    site.ctl("h1", "peer set h2 encapsulation=gre");
    site.await_peers("gre");
    assert_all_kinds_carried(&site, BOTH, "h1c1", "h2c1");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn wireguard_cluster_leaves_flows_within_a_host_to_the_kernel_and_others_work() {
    let Some(site) = site::own("fastwg", "wireguard", Family::V4) else { return };
    let (client, switch) = (site.container("h1c1"), site.namespace("sw"));
    let encrypted = Pair::open(client, site.container("h2c1"), Protocol::Udp, Family::V4);
    BOTH.iter().for_each(|host| site.assert_by_daemon(host, &encrypted, "although it is encrypted"));
    assert_all_kinds_carried(&site, &["h1"], "h1c1", "h1c2");
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let outside = SocketAddr::from(([192, 0, 2, 254], fresh_port()));
        let pair = Pair::through(client, (&switch, outside), protocol, outside);
        (0..50).for_each(|_| pair.exchange());
        let seen_as = pair.server.peer_addr().unwrap().as_socket().unwrap();
        assert_eq!(seen_as.ip(), site.lab.host("h1").unwrap().underlay_v4());
    }
    assert!(!site.sh("h1", "tc qdisc show dev eth0").contains("clsact"), "no flow needs the underlay");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_without_the_fast_path_talks_to_one_with_it() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let drops = || ["udp_joined", "checksum", "tcp_window"].map(|reason| (reason, site.drops("h3", reason)));
    let before = drops();
    assert_all_kinds_carried(&site, &["h1"], "h1c1", "h3c1");
    assert_all_kinds_carried(&site, &["h1"], "h3c1", "h1c1");
    assert_eq!(drops(), before);
    let without = site.fast_path("h3");
    assert_eq!((without.enabled, without.flows, without.packets), (false, 0, 0));
    assert!(without.reason.unwrap().contains("overlay.fast_path"));
    assert!(site.ctl("h3", "status").contains("off: overlay.fast_path is false"));
    assert_eq!(site.metric("h3", "overlay_fast_path_enabled"), 0);
    assert!(!site.filters("h3").contains("clsact"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flow_in_the_kernel_follows_the_route_to_another_interface() {
    let Some(site) = site::own("fastmove", "ipip", Family::V4) else { return };
    let pair = site.carried_pair(Protocol::Tcp);
    let link = format!("ip link add h1b type veth peer name eth1 netns {}", site.namespace("h1"));
    site.sh("sw", &format!("{link} && ip address add 192.0.2.254/32 dev h1b && ip link set h1b up"));
    site.sh("h1", "ip link set eth1 up && ip route add 192.0.2.2/32 via 192.0.2.254 dev eth1 onlink src 192.0.2.1");
    site.sh("sw", "ip route replace 192.0.2.1/32 dev h1b");
    assert_carried(&site, BOTH, &pair);
    let sent: usize = site.sh("h1", "cat /sys/class/net/eth1/statistics/tx_bytes").trim().parse().unwrap();
    assert!(sent > STREAM, "only {sent} bytes left by the new interface");
}
