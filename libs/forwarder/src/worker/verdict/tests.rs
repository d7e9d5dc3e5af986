//! Where the handling of a verdict depends on the packet's origin or on how it is stored.

use std::time::Instant;

use etherparse::PacketBuilder;
use overlay_wire::offload::coalesce::{ChecksumTrust, CoalesceMode, Coalescer};

use super::*;
use crate::peers::{TunnelPeer, TunnelPeerKind};
use crate::snapshot::{PathPeer, Snapshot};
use crate::worker::testing::{snapshot, worker, written};

const LOCAL: [u8; 4] = [10, 42, 1, 5];
const REMOTE: [u8; 4] = [10, 42, 2, 5];

fn datagram(src: [u8; 4], dst: [u8; 4], payload: &[u8]) -> Vec<u8> {
    let mut packet = Vec::new();
    PacketBuilder::ipv4(src, dst, 64).udp(1000, 2000).write(&mut packet, payload).expect("memory");
    packet
}

/// The peer has no session, so whatever is sent to it stays in its queue.
fn with_peer(revision: u64, rules: &str) -> Snapshot {
    let peer = TunnelPeer::new(PeerIndex(0), TunnelPeerKind::ForeignWireguard([1; 32]), "h2".to_owned(), 1);
    let mut snapshot = Snapshot { peers: vec![PathPeer::of(peer)], ..snapshot(revision, rules) };
    snapshot.tables.local.host = vec![[10, 42, 1, 1].into()];
    snapshot
}

/// Joins two datagrams from the peer, then decides them and carries out the verdict.
fn receive_joined(worker: &mut Worker, context: &mut BatchContext<'_>) -> Verdict {
    let (mut arena, mut coalescer) = (Vec::new(), Coalescer::new());
    for number in [1, 2] {
        let start = arena.len();
        arena.extend(datagram(REMOTE, LOCAL, &[number]));
        let headers = Headers::parse(&arena[start..]).expect("a valid packet");
        coalescer.push(&arena, start, &headers, 0, CoalesceMode::TcpAndUdp, ChecksumTrust::Authenticated);
    }
    let [entry] = coalescer.entries() else { panic!("they are joined") };
    let mut packet = SuperPacket::joined(entry, &mut arena);
    let verdict = worker.decide(context, &mut packet);
    worker.carry_out(context, &mut packet, verdict);
    verdict
}

#[test]
fn reply_to_a_peer_goes_to_that_peer_and_leaves_it_unlocked() {
    let (now, snapshot) = (Instant::now(), with_peer(1, "reject udp from any to any\ndefault open"));
    let (mut worker, _device, _handle) = worker(now);
    let mut context = BatchContext::new(&snapshot, now);
    assert_eq!(receive_joined(&mut worker, &mut context), Verdict::DropWithReply(DropReason::PolicyReject));
    let reply = snapshot.peers[0].peer.state.try_lock().expect("unlocked").pop_pending().expect("a reply");
    assert_eq!(Headers::parse(&reply).expect("a valid packet").dst, std::net::IpAddr::from(REMOTE));
}

#[test]
fn joined_packet_is_delivered_whole_at_once_or_after_waiting_for_labels() {
    let now = Instant::now();
    let (mut worker, device, _handle) = worker(now);
    let (unknown, open) = (with_peer(1, "allow udp from role=db to any\ndefault deny"), with_peer(2, "default open"));
    assert!(matches!(receive_joined(&mut worker, &mut BatchContext::new(&unknown, now)), Verdict::PendingLabels(_)));
    worker.retry_pending(&unknown, now);
    worker.retry_pending(&open, now);
    assert_eq!([written(&device), written(&device)], [1, 2]);
    assert_eq!(receive_joined(&mut worker, &mut BatchContext::new(&open, now)), Verdict::Deliver);
    assert_eq!([written(&device), written(&device)], [1, 2]);
}

#[test]
fn address_without_an_owner_is_called_unreachable_only_after_the_members_were_heard_again() {
    let (now, mut snapshot) = (Instant::now(), with_peer(1, "default open"));
    snapshot.tables.local.pool = vec![crate::worker::testing::prefix("10.42.0.0/16")];
    let later = now + std::time::Duration::from_secs(1);
    let (mut worker, device, _handle) = worker(later);
    assert_eq!(worker.shared.relearns_until, later);
    for (number, at) in [(1, now), (2, later)] {
        worker.inject(&snapshot, &mut datagram(LOCAL, [10, 42, 3, 5], &[number]), at);
    }
    // An ICMP error ends with the datagram that it quotes.
    let mut error = [0; 128];
    let length = device.recv(&mut error).expect("an error");
    assert_eq!(error[length - 1], 2);
}

#[test]
fn padding_is_not_forwarded() {
    let (now, snapshot) = (Instant::now(), with_peer(1, "default open"));
    let (mut worker, _device, _handle) = worker(now);
    let packet = datagram(LOCAL, REMOTE, b"x");
    worker.inject(&snapshot, &mut [&packet[..], &[0; 9]].concat(), now);
    assert_eq!(snapshot.peers[0].peer.state.lock().pop_pending(), Some(packet));
}
