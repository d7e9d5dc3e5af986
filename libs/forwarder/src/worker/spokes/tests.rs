use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Instant;

use etherparse::PacketBuilder;
use overlay_dataplane::{OwnerLocation, PeerInfo, Spoke, SpokeKind};
use overlay_routing::fib::Fib;
use overlay_wire::HostId;

use super::*;
use crate::peers::{TunnelPeer, TunnelPeerKind};
use crate::snapshot::PathPeer;
use crate::worker::testing::{prefix, snapshot, worker, written};

const MEMBER: PeerIndex = PeerIndex(0);
const OFFICE: PeerIndex = PeerIndex(1);
const PRINTER: [u8; 4] = [10, 99, 0, 5];
const LOCAL: [u8; 4] = [10, 42, 1, 5];
const REMOTE: [u8; 4] = [10, 42, 2, 5];

/// A worker whose host announces the network of a foreign peer. No peer has a session, so their packets can be read from their queues.
fn hub(rules: &str) -> (Worker, UnixDatagram) {
    let mut snapshot = snapshot(2, rules);
    let tables = &mut snapshot.tables;
    tables.owners = Fib::build(vec![
        (prefix("10.42.1.0/24"), OwnerLocation::Local),
        (prefix("10.42.2.0/24"), OwnerLocation::Peer(MEMBER)),
        (prefix("10.99.0.0/24"), OwnerLocation::Peer(OFFICE)),
    ]);
    tables.spokes = Fib::build(vec![(prefix("10.99.0.0/24"), Spoke { peer: OFFICE, kind: SpokeKind::Network })]);
    tables.peers.push(PeerInfo { member: false, inner_mtu: Mtu::IPV6_MIN, ..tables.peers[0].clone() });
    for (index, kind) in
        [(MEMBER, TunnelPeerKind::Member(HostId([2; 16]))), (OFFICE, TunnelPeerKind::ForeignWireguard([3; 32]))]
    {
        snapshot.peers.push(PathPeer::of(TunnelPeer::new(index, kind, String::new(), index.0)));
    }

    let (worker, tun, _) = worker(Instant::now());
    worker.shared.snapshot.store(Arc::new(snapshot));
    (worker, tun)
}

fn datagram(from: [u8; 4], to: [u8; 4], payload: &[u8]) -> Vec<u8> {
    let mut packet = Vec::new();
    PacketBuilder::ipv4(from, to, 64).udp(7, 7).write(&mut packet, payload).unwrap();
    packet
}

fn sent_to(worker: &Worker, peer: PeerIndex) -> Option<Vec<u8>> {
    worker.shared.snapshot.load().peer(peer).unwrap().peer.state.lock().pop_pending()
}

#[test]
fn spoke_and_another_host_talk_only_by_a_rule() {
    let (request, reply) = (datagram(PRINTER, REMOTE, &[1]), datagram(REMOTE, PRINTER, &[2]));
    for (rules, passes) in [("allow udp from 10.99.0.0/24 to any", true), ("default members", false)] {
        let (mut worker, _tun) = hub(rules);
        worker.receive_opened(OFFICE, 0, &request);
        worker.receive_opened(MEMBER, 0, &reply);
        assert_eq!(sent_to(&worker, MEMBER), passes.then(|| request.clone()), "{rules}");
        assert_eq!(sent_to(&worker, OFFICE), passes.then(|| reply.clone()), "{rules}");
    }
}

#[test]
fn nobody_else_sends_as_a_spoke_and_a_spoke_as_nobody_else() {
    let (mut worker, tun) = hub("default open");
    let snapshot = worker.shared.snapshot.load_full();
    let mut context = BatchContext::new(&snapshot, Instant::now());
    worker.outbound(&mut context, &mut datagram(PRINTER, LOCAL, &[1]), VnetHeader::default());
    worker.receive_opened(MEMBER, 0, &datagram(PRINTER, LOCAL, &[2]));
    worker.receive_opened(OFFICE, 0, &datagram([10, 42, 1, 6], LOCAL, &[3]));

    worker.receive_opened(OFFICE, 0, &datagram(PRINTER, LOCAL, &[4]));
    assert_eq!(written(&tun), 4);
}

#[test]
fn spoke_has_no_way_to_the_outside() {
    let (mut worker, tun) = hub("allow any from any to any");
    worker.receive_opened(OFFICE, 0, &datagram(PRINTER, [198, 51, 100, 7], &[1]));
    worker.receive_opened(OFFICE, 0, &datagram(PRINTER, LOCAL, &[2]));
    assert_eq!(written(&tun), 2);
}

#[test]
fn packet_above_the_spokes_mtu_is_answered_across_hosts() {
    let (mut worker, _tun) = hub("default open");
    worker.receive_opened(MEMBER, 0, &datagram(REMOTE, PRINTER, &[0; 1300]));
    worker.drain(Instant::now());

    let error = sent_to(&worker, MEMBER).unwrap();
    assert_eq!((&error[20..22], &error[26..28]), (&[3, 4][..], &1280u16.to_be_bytes()[..]));
    assert_eq!(sent_to(&worker, OFFICE), None);
}

#[test]
fn spoke_reports_errors_only_about_its_own_flows() {
    for (called, passes) in [(PRINTER, true), (LOCAL, false)] {
        let (mut worker, _tun) = hub("default open");
        let request = datagram(REMOTE, called, &[1]);
        worker.receive_opened(MEMBER, 0, &request);

        let mut error = [0; ReplyBuffer::CAPACITY];
        let len = icmp::build_too_big(&request, &Headers::parse(&request).unwrap(), PRINTER.into(), 1280, &mut error);
        worker.receive_opened(OFFICE, 0, &error[..len]);
        assert_eq!(sent_to(&worker, MEMBER).is_some(), passes);
    }
}
