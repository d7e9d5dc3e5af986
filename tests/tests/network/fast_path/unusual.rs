//! Unusual packets of a flow in the kernel fare as they do in the daemon.

use overlay_netns_harness::{Family, wait_for};
use overlay_tests::{ECN_COMBINED, Outer};
use std::os::fd::AsRawFd as _;

use crate::fast_path::packets::{ETHERNET, Tap, Tunnel, datagram, marked, send_raw};
use crate::fast_path::pair::{Pair, Protocol, receive};
use crate::fast_path::site::{self, Site};
use crate::fast_path::{BOTH, LIMIT};

/// What became of the same packets: the outer headers and their content at `h2`, and the packets in its container.
#[derive(PartialEq, Eq, Debug)]
struct Seen {
    outer: Vec<([u8; 3], bool, Vec<u8>)>,
    inner: Vec<Vec<u8>>,
}

/// Sends datagrams with every ECN mark, some DSCPs, and few and many hops.
fn send_marked(site: &Site, pair: &Pair) -> Seen {
    let underlay = Tap::start(&site.namespace("h2"), "eth0", b"marked");
    let container = Tap::start(site.container("h2c1").view.namespace(), "eth0", b"marked");
    let is_ipv4 = pair.ends[0].is_ipv4();
    let (level, [tos_option, hops_option]) = if is_ipv4 {
        (libc::SOL_IP, [libc::IP_TOS, libc::IP_TTL])
    } else {
        (libc::SOL_IPV6, [libc::IPV6_TCLASS, libc::IPV6_UNICAST_HOPS])
    };
    for tos in [1, 2, 3, 0xb8, 0x29, 0xfe, 0xff, 0] {
        set_option(pair, level, tos_option, tos);
        for hops in [1, 2, 3, 4, 255, 64] {
            set_option(pair, level, hops_option, hops);
            pair.client.send(b"marked").unwrap();
        }
    }
    pair.exchange();
    // The kernel overtakes the packets that it leaves to the daemon.
    site.flush();
    let length = datagram(pair, b"marked").len();
    // The sender numbers its IPv4 packets, and the kernel may leave the UDP checksum to a network card.
    let comparable = |bytes: &[u8]| {
        let mut bytes = bytes.to_vec();
        let start = bytes.len() - length;
        let varying: &[usize] = if is_ipv4 { &[4, 5, 10, 11, 26, 27] } else { &[46, 47] };
        varying.iter().for_each(|at| bytes[start + at] = 0);
        bytes
    };
    let outer = |frame: &Vec<u8>| {
        let outer = Outer::parse(frame).unwrap();
        ([outer.tos, outer.ttl, outer.protocol], outer.dont_fragment, comparable(outer.payload))
    };
    // Longer frames are ICMP errors, which quote the packets that ran out of hops.
    let is_datagram = |frame: &&Vec<u8>| frame.len() <= ETHERNET + 28 + length;
    let mut seen = Seen {
        outer: underlay.finish().iter().filter(is_datagram).map(outer).collect(),
        inner: container.finish().iter().map(|frame| comparable(&frame[ETHERNET..])).collect(),
    };
    seen.outer.sort();
    seen.inner.sort();
    seen
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn marks_and_hops_come_out_as_they_do_from_the_daemon() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    for family in [Family::V4, Family::V6] {
        let pair = site.carried_between("h1c1", "h2c1", Protocol::Udp, family);
        let carried = || [site.carried("h1"), site.carried("h2")];
        let (by_kernel, _) = wait_for("the kernels to carry every packet", LIMIT, || {
            let (before, seen) = (carried(), send_marked(&site, &pair));
            // A packet with its last hop may take the host's IP stack, and so the daemon.
            let least = seen.inner.len() as u64 + 2;
            carried().iter().zip(before).all(|(now, before)| *now >= before + least).then_some(seen)
        })
        .unwrap();
        BOTH.iter().for_each(|host| site.apply(host, &[format!("{} log", pair.rule("allow"))]));
        let before = carried();
        let by_daemon = send_marked(&site, &pair);
        assert_eq!(carried(), before);
        assert!((24..48).contains(&by_daemon.inner.len()), "{} of 48 arrived", by_daemon.inner.len());
        assert_eq!(by_kernel, by_daemon);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn congestion_mark_of_the_underlay_is_merged_into_the_packet() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    for family in [Family::V4, Family::V6] {
        let pair = site.carried_between("h1c1", "h2c1", Protocol::Udp, family);
        let tunnel = Tunnel::of(&site, &pair);
        let tap = Tap::start(site.container("h2c1").view.namespace(), "eth0", b"ecn");
        let (dropped, mut expected) = (site.drops("h2", "ecn_not_capable"), Vec::new());
        for (inner, outer) in (0..16).map(|both| (both / 4, both % 4)) {
            let packet = marked(datagram(&pair, &[b'e', b'c', b'n', inner, outer]), 0x28 | inner, 64);
            Tunnel { tos: 0xb8 | outer, ..tunnel.clone() }.send(&site, &packet, 1);
            expected.extend(ECN_COMBINED[usize::from(inner)][usize::from(outer)].map(|ecn| [inner, outer, 0x28 | ecn]));
        }
        site.await_drops("h2", "ecn_not_capable", dropped + 1);
        // The daemon joins datagrams that it reads together and that end up with the same mark, so a frame may have several.
        let marks = |frame: &Vec<u8>| {
            let packet = Outer::parse(frame).unwrap();
            packet.payload[8..].chunks(5).map(|payload| [payload[3], payload[4], packet.tos]).collect::<Vec<_>>()
        };
        let (mut arrived, _) = wait_for("every datagram", LIMIT, || {
            let arrived: Vec<_> = tap.await_frames(1).iter().flat_map(marks).collect();
            (arrived.len() >= expected.len()).then_some(arrived)
        })
        .unwrap();
        arrived.sort_unstable();
        assert_eq!(arrived, expected);
        assert!(site.is_in_kernel("h2", &pair));
    }
}

fn set_option(pair: &Pair, level: libc::c_int, option: libc::c_int, value: libc::c_int) {
    // SAFETY: the option reads one integer, which lives across the call.
    assert_eq!(unsafe { libc::setsockopt(pair.client.as_raw_fd(), level, option, (&raw const value).cast(), 4) }, 0);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn fragments_and_udp_super_packets_take_the_way_through_the_daemon() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let bytes: Vec<u8> = (0..=250).cycle().take(9500).collect();
    for to in ["h2c1", "h1c2"] {
        for family in [Family::V4, Family::V6] {
            let pair = site.carried_between("h1c1", to, Protocol::Udp, family);
            let before = site.carried("h1");
            pair.client.send(&bytes).unwrap();
            assert!(receive(&pair.server, LIMIT).unwrap() == bytes, "{pair}");
            assert_eq!(site.carried("h1"), before, "{pair}");
            site.await_kernel(&["h1"], &pair);
            let before = site.carried("h1");
            set_option(&pair, libc::SOL_UDP, libc::UDP_SEGMENT, 1000);
            pair.client.send(&bytes).unwrap();
            assert!(bytes.chunks(1000).all(|piece| receive(&pair.server, LIMIT).unwrap() == piece), "{pair}");
            assert_eq!(site.carried("h1"), before, "{pair}");
            pair.exchange();
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ip_options_in_a_flow_of_the_kernel_are_dropped() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Udp);
    let mut packet = datagram(&pair, b"options");
    // Four times "no operation". The raw socket corrects length and checksum.
    packet[0] += 1;
    packet.splice(20..20, [1; 4]);
    let before = site.drops("h1", "ip_options");
    send_raw(site.container("h1c1").view.namespace(), pair.ends[1].ip(), &[packet]);
    site.await_drops("h1", "ip_options", before + 1);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn narrower_path_is_told_to_a_sender_whose_flow_is_in_the_kernel() {
    /// An underlay of 1,400 bytes, less IPv4 and GRE with a key.
    const INNER: usize = 1372;
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let pairs = [Family::V4, Family::V6].map(|family| site.carried_between("h1c1", "h2c1", Protocol::Udp, family));
    let connection = site.carried_pair(Protocol::Tcp);
    let await_mtu = |mtu: usize| {
        let is_known = || site.peer("h1", "h2").unwrap().mtu == Some(mtu as u16);
        wait_for(&format!("an inner MTU of {mtu}"), LIMIT, || is_known().then_some(())).unwrap();
    };
    let _forgetting = site.for_now("h1c1", "true", "ip route flush cache; ip -6 route flush cache");
    let narrow = site.for_now("h1", "ip link set eth0 mtu 1400", "ip link set eth0 mtu 1500");
    await_mtu(INNER);
    for (pair, headers) in pairs.iter().zip([28, 48]) {
        site.await_kernel(BOTH, pair);
        let (carried, dropped) = (site.carried("h1"), site.drops("h1", "too_big"));
        pair.client.send(&vec![1; INNER - headers]).unwrap();
        assert_eq!(receive(&pair.server, LIMIT).unwrap().len(), INNER - headers);
        pair.client.send(&vec![2; INNER - headers + 1]).unwrap();
        site.await_drops("h1", "too_big", dropped + 1);
        assert_eq!(site.carried("h1"), carried + 1, "{pair}");
        let route = || site.sh("h1c1", &format!("ip route get {}", pair.ends[1].ip()));
        wait_for("the sender to be told", LIMIT, || route().contains(&format!("mtu {INNER}")).then_some(())).unwrap();
        // The connection still has the segment size of the wide path, and has to learn for itself.
        site.sh("h1c1", "ip route flush cache");
    }
    site.await_kernel(BOTH, &connection);
    let dropped = site.drops("h1", "too_big");
    connection.client.send(&[3; 10_000]).unwrap();
    site.await_drops("h1", "too_big", dropped + 1);
    let mut left = 10_000;
    while left > 0 {
        left -= receive(&connection.server, LIMIT).unwrap().len();
    }
    drop(narrow);
    await_mtu(1420);
}
