//! Packets that claim to belong to a flow in the kernel. Each test also sends the honest packet, which arrives.

use overlay_netns_harness::{Container, Family, netns, wait_for};
use overlay_tests::udp_socket;
use socket2::{Domain, Socket, Type};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;

use crate::fast_path::packets::{ETHERNET, Tap, Tunnel, datagram, pseudo_header, send_raw, sum};
use crate::fast_path::pair::{Pair, Protocol, fresh_port, receive};
use crate::fast_path::site::{self, Site};
use crate::fast_path::{BOTH, LIMIT, MOMENT};

/// Packets of each kind.
const COUNT: usize = 50;

/// Checks that the next datagrams at the server are the honest ones that `send` sends, and that a host's kernel carries them.
fn assert_only_honest(site: &Site, host: &str, pair: &Pair, send: impl Fn(&[u8])) {
    // The daemon has the flow for a moment after some changes of the host, so this may take another try.
    wait_for("the kernel to carry the honest packets", LIMIT, || {
        let before = site.carried(host);
        send(&datagram(pair, b"honest"));
        for _ in 0..COUNT {
            assert_eq!(String::from_utf8_lossy(&receive(&pair.server, LIMIT).unwrap()), "honest", "{pair}");
        }
        let carried = site.carried(host) - before;
        assert!(pair.back(LIMIT));
        (carried == COUNT as u64).then_some(())
    })
    .unwrap();
}

/// Sends with the addresses and ports of a flow from another container: by a raw socket, and by an ordinary one.
fn assert_neighbour_is_refused(site: &Site, pair: &Pair, neighbour: &Container) {
    let ([own, target], namespace) = (pair.ends, neighbour.view.namespace());
    send_raw(namespace, target.ip(), &vec![datagram(pair, b"forged"); COUNT]);
    let [add, delete] = ["add", "del"].map(|verb| format!("ip -n {namespace} address {verb} {} dev lo", own.ip()));
    let _stolen = site.for_now("sw", &add, &delete);
    let (socket, _) = wait_for("the address to be usable", LIMIT, || udp_socket(namespace, own).ok()).unwrap();
    (0..COUNT).for_each(|_| assert_eq!(socket.send_to(b"forged", target).unwrap(), 6));
    pair.client.send(b"honest").unwrap();
    assert_eq!(receive(&pair.server, LIMIT).unwrap(), b"honest", "{pair}");
    site.flush();
    assert_eq!(receive(&pair.server, MOMENT), None, "{pair}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn neighbour_cannot_send_into_the_flow_of_another_container() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    for family in [Family::V4, Family::V6] {
        let pair = site.carried_between("h1c1", "h2c1", Protocol::Udp, family);
        assert_neighbour_is_refused(&site, &pair, site.container("h1c2"));
        site.await_kernel(BOTH, &pair);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flow_between_bridges_arrives_through_the_kernel_and_its_source_stays_bound() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    site.lab.expect_problems(&["BRIDGE_UNFILTERED"]);
    BOTH.iter().for_each(|host| drop(site.ctl(host, "network create wide --mode bridge")));
    let [owner, neighbour, far] =
        [("h1", "b1"), ("h1", "b2"), ("h2", "b3")].map(|(host, name)| site.attach(host, name, "wide"));
    for family in [Family::V4, Family::V6] {
        let [connection, pair] =
            [Protocol::Tcp, Protocol::Udp].map(|protocol| Pair::open(&owner, &far, protocol, family));
        for pair in [&connection, &pair] {
            // What leaves a bridge passes the host's IP stack and loses its socket, so only arriving packets are counted on.
            wait_for("the kernels to take the flow in", LIMIT, || {
                let before: Vec<u64> = BOTH.iter().map(|host| site.carried(host)).collect();
                (0..COUNT).for_each(|_| pair.exchange());
                let is_carried = |(host, before): (&&str, u64)| {
                    site.is_in_kernel(host, pair) && site.carried(host) >= before + COUNT as u64
                };
                BOTH.iter().zip(before).all(is_carried).then_some(())
            })
            .unwrap();
        }
        connection.pour(1 << 20);
        assert_neighbour_is_refused(&site, &pair, &neighbour);
    }
}

/// Sends packets of a flow in forged tunnels. The daemon of `h2` must drop each kind for its reason.
fn assert_tunnels_are_refused(site: &Site, forge: impl Fn(&Tunnel) -> Vec<(Tunnel, &'static str)>) {
    for family in [Family::V4, Family::V6] {
        let pair = site.carried_between("h1c1", "h2c1", Protocol::Udp, family);
        let honest = Tunnel::of(site, &pair);
        for (forged, reason) in forge(&honest) {
            let before = site.drops("h2", reason);
            forged.send(site, &datagram(&pair, reason.as_bytes()), COUNT);
            assert_only_honest(site, "h2", &pair, |packet| honest.send(site, packet, COUNT));
            site.await_drops("h2", reason, before + COUNT as u64);
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn outer_source_or_encapsulation_that_is_not_the_peers_is_dropped() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let member = site.lab.host("h3").unwrap().underlay_v4();
    assert_tunnels_are_refused(&site, |honest| {
        let inside = if honest.protocol == 4 { [0x08, 0x00] } else { [0x86, 0xdd] };
        vec![
            (Tunnel { source: [192, 0, 2, 99].into(), ..honest.clone() }, "plain_unknown_source"),
            (Tunnel { source: member, ..honest.clone() }, "foreign_source"),
            (Tunnel { protocol: 47, gre: [[0, 0], inside].concat(), ..honest.clone() }, "plain_unknown_source"),
        ]
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn wrong_or_missing_gre_key_is_dropped() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    assert_tunnels_are_refused(&site, |honest| {
        let mut wrong = honest.clone();
        wrong.gre[7] ^= 1;
        let missing = Tunnel { gre: [&[0, 0], &honest.gre[2..4]].concat(), ..honest.clone() };
        let stranger = Tunnel { source: [192, 0, 2, 99].into(), ..honest.clone() };
        vec![(wrong, "gre_key"), (missing, "gre_key"), (stranger, "plain_unknown_source")]
    });
}

/// Sends an IPv4 frame from a container, and asks for the checksum over its UDP header and payload to be written at this offset
/// of the header (`PACKET_VNET_HDR` in packet(7)).
fn send_unfinished(from: &Container, frame: &[u8], offset: u16) {
    const NEEDS_CHECKSUM: u8 = 1;
    const PACKET_VNET_HDR: libc::c_int = 15;
    let start = ETHERNET as u16 + 20;
    let request = [&[NEEDS_CHECKSUM, 0, 0, 0, 0, 0][..], &start.to_ne_bytes(), &offset.to_ne_bytes()].concat();
    netns::within(from.view.namespace(), || {
        let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
        let on: libc::c_int = 1;
        // SAFETY: the option and the address are plain data that outlive the calls.
        let results = unsafe {
            let mut address: libc::sockaddr_ll = std::mem::zeroed();
            address.sll_family = libc::AF_PACKET as u16;
            address.sll_protocol = (libc::ETH_P_IP as u16).to_be();
            address.sll_ifindex = libc::if_nametoindex(c"eth0".as_ptr()).cast_signed();
            [
                libc::setsockopt(socket.as_raw_fd(), libc::SOL_PACKET, PACKET_VNET_HDR, (&raw const on).cast(), 4),
                libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as libc::socklen_t),
            ]
        };
        assert_eq!(results, [0, 0]);
        Ok(socket.send(&[&request, frame].concat())?)
    })
    .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn checksum_that_a_container_has_written_over_its_port_opens_no_other_port() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let (from, to) = (site.container("h1c1"), site.container("h2c1"));
    let closed = fresh_port();
    site.apply("h1", &[format!("deny udp/{closed} from any to any")]);
    // The request is carried out at the underlay, behind the filter of h1. The filter of h2 allows the port.
    let _plain = site.for_now("h1", "ethtool -K eth0 tx off", "ethtool -K eth0 tx on");
    let pair = site.carried_pair(Protocol::Udp);
    let _listener = udp_socket(to.view.namespace(), SocketAddr::new(to.v4.into(), closed)).unwrap();
    let tap = Tap::start(from.view.namespace(), "eth0", &pair.ends.map(|end| end.port().to_be_bytes()).concat());
    pair.exchange();
    let link = tap.await_frames(1)[0][..ETHERNET].to_vec();

    let mut honest = datagram(&pair, b"honest");
    let unfinished = sum(&pseudo_header(&pair, honest.len() - 20));
    honest[26..28].copy_from_slice(&unfinished.to_be_bytes());
    let honest = [&link[..], &honest].concat();
    send_unfinished(from, &honest, 6);
    assert_eq!(receive(&pair.server, LIMIT).unwrap(), b"honest");

    // The last two bytes of the payload make the checksum come out as the closed port.
    let mut forged = datagram(&pair, b"forged\0\0");
    let filler = sum(&[(!closed).to_be_bytes(), (!sum(&forged[20..])).to_be_bytes()].concat());
    forged[34..].copy_from_slice(&filler.to_be_bytes());
    let forged = [&link[..], &forged].concat();
    let tap = Tap::start(to.view.namespace(), "eth0", b"forged");
    let before = site.carried("h1");
    (0..COUNT).for_each(|_| send_unfinished(from, &forged, 2));
    pair.exchange();
    site.flush();
    assert_eq!(receive(&pair.server, MOMENT), None);
    let port = |frame: &Vec<u8>| u16::from_be_bytes([frame[ETHERNET + 22], frame[ETHERNET + 23]]);
    let carried = site.carried("h1") - before;
    assert!(carried < COUNT as u64, "the kernel carried {carried} packets of a packet socket");

    // The daemon drops such a request. Where it does not see one, the packet keeps its port, and has a wrong checksum.
    let own = pair.ends[1].port();
    let strays: Vec<u16> = tap.finish().iter().map(port).filter(|port| *port != own).collect();
    assert_eq!(strays, [0u16; 0], "other ports at which forged packets arrived");

    // The control: if the request is carried out before the filter, the packet does go to the closed port.
    let _early = site.for_now("h1c1", "ethtool -K eth0 tx off", "ethtool -K eth0 tx on");
    let tap = Tap::start(&site.namespace("h1"), "overlay0", b"forged");
    send_unfinished(from, &forged, 2);
    assert_eq!(tap.await_frames(1)[0][22..24], closed.to_be_bytes());
}
