//! The handling of packets from peers before their verdict.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use etherparse::PacketBuilder;
use overlay_dataplane::service::ServiceTable;
use overlay_wire::HostId;
use overlay_wire::lanes::DataHeader;

use super::sealed::copy;
use super::*;
use crate::aes::{AesParties, AesParty, LocalParty, ReservationRequest};
use crate::snapshot::PathPeer;
use crate::wireguard::{HANDSHAKE_MAX, WireguardKeyPair, WireguardTunnel};
use crate::worker::pending::tests::worker;

/// The number by which the peer's tunnel is found.
const RECEIVER: u32 = 7;

/// A segment from a container of the peer.
fn segment(sequence: u32, len: usize) -> Vec<u8> {
    let mut packet = Vec::new();
    let builder = PacketBuilder::ipv4([10, 42, 2, 5], [10, 42, 1, 5], 64).tcp(80, 1000, sequence, 500).ack(1);
    builder.write(&mut packet, &vec![7; len]).expect("memory");
    packet
}

/// A snapshot with one peer.
fn snapshot(kind: TunnelPeerKind, tunnel: Option<WireguardTunnel>) -> Snapshot {
    let peer = TunnelPeer::new(PeerIndex(0), kind, "h2".to_owned(), RECEIVER);
    peer.state.lock().tunnel = tunnel;
    let by_receiver = HashMap::from([(RECEIVER, PeerIndex(0))]);
    Snapshot { peers: vec![PathPeer::of(peer)], by_receiver, ..Snapshot::default() }
}

fn message<Bytes>(segment: usize, bytes: Bytes) -> SocketMessage<Bytes> {
    let from = ([192, 0, 2, 2], 51820).into();
    SocketMessage { bytes, segment, from, local: None, tos: 0, arrived: None, waited: Duration::ZERO, truncated: false }
}

/// Has a worker take datagrams as one batch, without delivering their packets.
fn take(worker: &mut Worker, snapshot: &Snapshot, datagrams: &[Vec<u8>]) {
    let (mut unsealer, mut at) =
        (Unsealer::new(&worker.shared, &worker.progress, BatchContext::new(snapshot, Instant::now())), 0);
    for datagram in datagrams {
        worker.inbound.arena[UDP_OFFSET + at..][..datagram.len()].copy_from_slice(datagram);
        let message = message(datagram.len(), at..at + datagram.len());
        worker.inbound.take_udp(&mut unsealer, &message, CoalesceMode::Tcp, &mut worker.transmitter);
        at += datagram.len();
    }
}

fn sealed(tunnel: &mut WireguardTunnel, packet: &[u8]) -> Vec<u8> {
    let mut sealed = [0; 300];
    let len = tunnel.seal(packet, &mut sealed).expect("a session");
    sealed[..len].to_vec()
}

/// Our tunnel and the peer's, with a session.
fn tunnels(now: Instant) -> (WireguardTunnel, WireguardTunnel) {
    let [own, other] = [[1; 32], [2; 32]].map(WireguardKeyPair::from_secret);
    let mut ours = WireguardTunnel::new(&own, &other.public(), None, None, RECEIVER);
    let mut theirs = WireguardTunnel::new(&other, &own.public(), None, None, 1);
    let (mut request, mut answer) = ([0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX]);
    let len = theirs.initiate(now, &mut request).expect("an initiation");
    let len = ours.handle_handshake(&request[..len], now, &mut answer).reply.expect("a response");
    assert!(theirs.handle_handshake(&answer[..len], now, &mut request).established);
    (ours, theirs)
}

#[test]
fn damaged_packet_of_a_foreign_peer_is_not_joined() {
    let now = Instant::now();
    let mut damaged = segment(101, 100);
    damaged[40] ^= 1;
    let joined = |kind, second: &[u8]| {
        let (ours, mut theirs) = tunnels(now);
        let snapshot = snapshot(kind, Some(ours));
        let mut worker = worker(ServiceTable::default(), now);
        take(&mut worker, &snapshot, &[sealed(&mut theirs, &segment(1, 100)), sealed(&mut theirs, second)]);
        worker.inbound.coalescer.entries().iter().map(|entry| entry.segments).collect::<Vec<_>>()
    };
    let foreign = || TunnelPeerKind::ForeignWireguard([2; 32]);
    assert_eq!(joined(foreign(), &segment(101, 100)), [2]);
    assert_eq!(joined(foreign(), &damaged), [1, 1]);
    // A member would not have sent it.
    assert_eq!(joined(TunnelPeerKind::Member(HostId([2; 16])), &damaged), [2]);
}

#[test]
fn packets_that_the_kernel_joined_are_counted_each() {
    let now = Instant::now();
    let mut snapshot = snapshot(TunnelPeerKind::Member(HostId([2; 16])), None);
    let [from, to] = [2, 1].map(|last| IpAddr::from([192, 0, 2, last]));
    snapshot.by_source.insert((from, Encapsulation::Ipip), PeerIndex(0));
    snapshot.peers[0].accepts_plain = Some(Encapsulation::Ipip);
    // Three segments of the device's MTU, with the checksum field as the kernel leaves it then.
    let mut inner = segment(1, 3 * 1460);
    let headers = Headers::parse(&inner).expect("a valid packet");
    let pseudo = checksum::pseudo_header(headers.src, headers.dst, headers.protocol, headers.total_len - 20);
    inner[36..38].copy_from_slice(&pseudo.to_be_bytes());
    let mut bytes = [&[0; 20][..], &inner].concat();
    let outer = OuterHeader { src: from, dst: to, protocol: 4, tos: 0, ttl: 64, payload_len: headers.total_len };
    assert_eq!(outer.emit(&mut bytes), Some(20));
    let mut inbound = worker(ServiceTable::default(), now).inbound;
    let kind = RawSocketKind { family: UnderlayFamily::V4, protocol: RawProtocol::Ipv4 };
    inbound.take_raw(
        &mut BatchContext::new(&snapshot, now),
        &message(bytes.len(), &bytes[..]),
        CoalesceReport::NoteMayBeLost,
        kind,
        CoalesceMode::Tcp,
    );
    let counters = &snapshot.peers[0].peer.counters;
    assert_eq!(counters.rx_packets.load(Ordering::Relaxed), 3);
    assert_eq!(counters.rx_bytes.load(Ordering::Relaxed), inner.len() as u64);
}

#[test]
fn oversized_datagram_is_queued_just_long_enough_to_be_refused() {
    let queued = |length: usize| copy(&vec![0x20; length], &message(length, 0..length)).bytes.len();
    assert_eq!([148, 1400, 1401, 65_507].map(queued), [148, 1400, 1401, 1401]);
}

#[test]
fn aes_packets_are_joined_with_wireguards_and_a_forged_or_revoked_one_is_only_counted() {
    let now = Instant::now();
    let (mut ours, mut theirs) = tunnels(now);
    let [one, two] = [1, 2].map(|it| AesParty { id: HostId([it; 16]), key: [it; 32] });
    for (tunnel, party, peer) in [(&mut ours, one, two), (&mut theirs, two, one)] {
        tunnel.aes.set_parties(Some(AesParties { own: LocalParty { cluster: [0; 32], party, lanes: 2 }, peer }), now);
    }
    let (snapshot, mut worker) =
        (snapshot(TunnelPeerKind::Member(two.id), Some(ours)), worker(ServiceTable::default(), now));
    let (peer, mut out) = (&snapshot.peers[0].peer, [0; HANDSHAKE_MAX]);
    for _ in 0..3 {
        while let Some(len) = theirs.poll_aes(Instant::now(), &mut out) {
            take(&mut worker, &snapshot, &[out[..len].to_vec()]);
        }
        while let Some(len) = peer.state.lock().tunnel.as_mut().and_then(|it| it.poll_aes(Instant::now(), &mut out)) {
            if DataHeader::parse(&out[..len]).is_none() {
                assert_eq!(theirs.open(&out[..len], &mut [0; 200]).map(|it| it.len), Ok(0));
            }
        }
    }
    assert!(worker.inbound.coalescer.entries().is_empty(), "messages about keys are not packets");
    let mut in_lane = |lane, sequence| {
        let mut datagram = [&[0; 16][..], &segment(sequence, 100), &[0; 20]].concat();
        let reserved = theirs.aes.reserve(&ReservationRequest { lane, count: 1, longest: 144, direct: None }, now);
        reserved.expect("keys").run.seal(&mut datagram);
        datagram
    };
    let [first, third, mut forged, late] = [(0, 1), (1, 201), (1, 301), (0, 301)].map(|(lane, at)| in_lane(lane, at));
    forged[30] ^= 1;
    let before = peer.counters.rx_bytes.load(Ordering::Relaxed);
    take(&mut worker, &snapshot, &[first.clone(), sealed(&mut theirs, &segment(101, 100)), third, forged, first]);
    *peer.state.lock() = Default::default();
    take(&mut worker, &snapshot, &[late]);
    assert_eq!(worker.inbound.coalescer.entries().iter().map(|it| it.segments).collect::<Vec<_>>(), [3]);
    assert_eq!(peer.counters.rx_bytes.load(Ordering::Relaxed) - before, 3 * 140);
    let dropped: Vec<_> = worker.shared.counters.all().filter(|(_, count)| *count > 0).collect();
    assert_eq!(dropped, [PathDrop::UnknownSession, PathDrop::Authentication, PathDrop::Replay].map(|it| (it, 1)));
}
