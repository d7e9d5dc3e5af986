//! The handling of outbound packets. Their device headers may be a container's work (packet(7), `PACKET_VNET_HDR`).

use std::io::IoSlice;

use etherparse::PacketBuilder;
use overlay_dataplane::service::ServiceTable;
use overlay_wire::{PeerIndex, checksum};

use super::*;
use crate::peers::{TunnelPeer, TunnelPeerKind};
use crate::snapshot::PathPeer;
use crate::worker::pending::tests::worker;
use crate::worker::testing::snapshot;

fn parse(packet: &[u8]) -> Headers {
    Headers::parse(packet).expect("a valid packet")
}

/// From a container of this host to one of the other host.
fn datagram() -> Vec<u8> {
    let mut packet = Vec::new();
    let builder = PacketBuilder::ipv4([10, 42, 1, 5], [10, 42, 2, 5], 64).udp(1000, 53);
    builder.write(&mut packet, b"question").expect("memory");
    packet
}

/// The same, a TCP segment.
fn segment(len: usize) -> Vec<u8> {
    let mut packet = Vec::new();
    let builder = PacketBuilder::ipv4([10, 42, 1, 5], [10, 42, 2, 5], 64).tcp(1000, 80, 1, 64_240).ack(1);
    builder.write(&mut packet, &vec![7; len]).expect("memory");
    packet
}

/// The packet that leaves for the other host, where only port 53 is open, or the drop reason.
fn sent(mut packet: Vec<u8>, vnet: VnetHeader) -> Result<Vec<u8>, &'static str> {
    let now = Instant::now();
    let peer =
        PathPeer::of(TunnelPeer::new(PeerIndex(0), TunnelPeerKind::ForeignWireguard([1; 32]), "h2".to_owned(), 1));
    let rules = "allow udp/53 from any to any\ndefault deny";
    let snapshot = Snapshot { peers: vec![peer], ..snapshot(1, rules) };
    let mut worker = worker(ServiceTable::default(), now);
    worker.outbound(&mut BatchContext::new(&snapshot, now), &mut packet, vnet);
    // Without a session it waits.
    let left = snapshot.peers[0].peer.state.lock().pop_pending();
    let judged = DropReason::ALL.iter().filter(|reason| worker.engine.counters().dropped(**reason) > 0);
    let others = worker.shared.counters.all().filter(|(_, count)| *count > 0);
    let mut why = judged.map(|reason| reason.name()).chain(others.map(|(reason, _)| reason.name()));
    left.ok_or_else(|| why.next().expect("every drop is counted"))
}

#[test]
fn packet_leaves_as_it_was_judged() {
    let packet = datagram();
    let vnet =
        |csum_start, csum_offset| VnetHeader { needs_checksum: true, csum_start, csum_offset, ..VnetHeader::default() };
    let headers = parse(&packet);
    let pseudo = checksum::pseudo_header(headers.src, headers.dst, headers.protocol, headers.total_len - 20);
    let mut unfinished = packet.clone();
    unfinished[26..28].copy_from_slice(&pseudo.to_be_bytes());
    assert_eq!(sent(unfinished, vnet(20, 6)), Ok(packet.clone()));
    assert_eq!(sent(packet.clone(), vnet(20, 2)), Err("malformed"), "a checksum for the destination port");
    assert_eq!(sent(packet, vnet(0, 14)), Err("malformed"), "a checksum for the end of the source address");
}

#[test]
fn packet_that_came_damaged_is_not_sent() {
    let mut packet = datagram();
    packet[28] ^= 1;
    assert_eq!(sent(packet.clone(), VnetHeader::default()), Err("checksum"));
    packet[26..28].fill(0);
    assert_eq!(sent(packet.clone(), VnetHeader::default()), Ok(packet), "UDP may go without a checksum");
}

#[test]
fn super_packet_goes_on_with_a_header_of_our_own() {
    let mut packet = segment(3000);
    let headers = parse(&packet);
    let ours = VnetHeader {
        needs_checksum: true,
        gso: GsoKind::TcpV4,
        header_len: 40,
        gso_size: 1000,
        csum_start: 20,
        csum_offset: 16,
    };
    // Whoever cuts it later would write a checksum over the destination port.
    let vnet = VnetHeader { header_len: 7, csum_offset: 2, ..ours };
    let mut worker = worker(ServiceTable::default(), Instant::now());
    let segmentation = worker.check_offload(&mut packet, &headers, &vnet);
    assert_eq!(segmentation, Some(Segmentation { vnet: ours, segment_len: 1040, segments: 3 }));
    // The device is gone, and each segment counts.
    worker.write_device(&ours, &[IoSlice::new(&packet[..1040]), IoSlice::new(&packet[1040..])]);
    let refused = worker.shared.counters.all().find(|(reason, _)| *reason == PathDrop::Device);
    assert_eq!(refused, Some((PathDrop::Device, 3)));
}
