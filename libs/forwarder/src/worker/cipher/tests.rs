//! A sending and a receiving worker with their cipher threads, joined over loopback.

use std::collections::HashMap;
use std::net::UdpSocket;
use std::os::unix::net::UnixDatagram;

use etherparse::PacketBuilder;
use overlay_wire::offload::{GsoKind, VnetHeader};
use overlay_wire::{HostId, PeerIndex};

use super::jobs::DEPTH;
use super::*;
use crate::counters::PathDrop;
use crate::peers::{Peer, PeerKind};
use crate::snapshot::{PathPeer, Snapshot};
use crate::underlay::socket::grow_receive_buffer;
use crate::wireguard::lanes::{Label, LocalHost};
use crate::wireguard::{HANDSHAKE_MAX, Keys, Tunnel};
use crate::worker::inbound::Ready;
use crate::worker::turn::Turn;
use crate::worker::{Worker, testing};

/// A super-packet is just worth a job, and two are a batch that is. A socket with the default buffer holds several.
const SEGMENTS: u32 = 8;
const PAYLOAD_BYTES: usize = 1300;

/// Whether the cipher threads get a processor.
#[derive(Clone, Copy, PartialEq)]
enum Threads {
    Running,
    Stalled,
}

struct End {
    worker: Worker,
    peer: Arc<Peer>,
    device: UnixDatagram,
    socket: UdpSocket,
    local: LocalHost,
}

impl End {
    /// Host 1 or 2.
    fn new(host: u8, threads: Threads, now: Instant) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        grow_receive_buffer(&socket, 4 << 20);
        let (mut worker, device, _) = testing::worker_with(Some(socket.try_clone().unwrap().into()), now);
        device.set_nonblocking(true).unwrap();
        worker.cipher.force(threads == Threads::Running);

        let peer =
            Arc::new(Peer::new(PeerIndex(0), PeerKind::Member(HostId([3 - host; 16])), "other".into(), host.into()));
        let other = Keys::from_secret([3 - host; 32]).public();
        peer.state.lock().tunnel = Some(Tunnel::new(&Keys::from_secret([host; 32]), &other, None, None, host.into()));
        let snapshot = Snapshot {
            peers: vec![PathPeer::of(Arc::clone(&peer))],
            by_receiver: HashMap::from([(host.into(), PeerIndex(0))]),
            ..testing::snapshot_of(host, 1, "default open")
        };
        worker.shared.snapshot.store(Arc::new(snapshot));
        Self { worker, peer, device, socket, local: LocalHost::new(2) }
    }

    fn tunnel<T>(&self, work: impl FnOnce(&mut Tunnel) -> T) -> T {
        work(self.peer.state.lock().tunnel.as_mut().unwrap())
    }

    fn drops(&self) -> Vec<(PathDrop, u64)> {
        self.worker.shared.counters.all().filter(|(_, count)| *count > 0).collect()
    }
}

struct Pair {
    sender: End,
    receiver: End,
    sent: u32,
    received: Vec<u32>,
}

impl Pair {
    fn new(threads: Threads) -> Self {
        let now = Instant::now();
        let pair = Self {
            sender: End::new(1, threads, now),
            receiver: End::new(2, threads, now),
            sent: 0,
            received: Vec::new(),
        };
        Peer::learn_path(&mut pair.sender.peer.state.lock(), pair.receiver.socket.local_addr().unwrap(), None);
        pair.rekey();
        pair.open_lanes();
        pair
    }

    fn rekey(&self) {
        let (mut own, mut theirs, now) = ([0; HANDSHAKE_MAX], [0; HANDSHAKE_MAX], Instant::now());
        self.sender.tunnel(|tunnel| tunnel.renew(now, &mut own)).unwrap();
        let len = self.receiver.tunnel(|tunnel| tunnel.handle_handshake(&own, now, &mut theirs)).reply.unwrap();
        let len = self.sender.tunnel(|tunnel| tunnel.handle_handshake(&theirs[..len], now, &mut own)).reply.unwrap();
        self.receiver.tunnel(|tunnel| tunnel.open(&own[..len], &mut theirs)).unwrap();
    }

    /// Gives both lanes a session.
    fn open_lanes(&self) {
        let now = Instant::now();
        for _ in 0..3 {
            self.sender.tunnel(|tunnel| {
                tunnel
                    .lanes
                    .sender
                    .iter_mut()
                    .for_each(|sender| (0..2).for_each(|lane| _ = sender.handle_packets(lane, 1000, now)));
            });
            for (from, to) in [(&self.sender, &self.receiver), (&self.receiver, &self.sender)] {
                while let Some(datagram) = from.tunnel(|tunnel| tunnel.poll_lanes(&from.local, now)) {
                    to.tunnel(|tunnel| tunnel.open(&datagram, &mut [0; 256])).unwrap();
                }
            }
        }
        assert_eq!(self.sender.tunnel(|tunnel| tunnel.lane_sessions(now)), 2);
    }

    /// Has the sender decide so many numbered datagrams of one flow, as a super-packet, without ending its turn.
    fn decide(&mut self, count: u32) {
        let payload: Vec<u8> =
            (self.sent..self.sent + count).flat_map(|number| number.to_be_bytes().repeat(PAYLOAD_BYTES / 4)).collect();
        self.sent += count;
        let mut packet = Vec::new();
        PacketBuilder::ipv4([10, 42, 1, 5], [10, 42, 2, 5], 64).udp(1000, 2000).write(&mut packet, &payload).unwrap();

        let vnet = match count {
            1 => VnetHeader::default(),
            _ => VnetHeader { gso: GsoKind::Udp, gso_size: PAYLOAD_BYTES as u16, ..VnetHeader::default() },
        };
        let snapshot = self.sender.worker.shared.snapshot.load_full();
        self.sender.worker.outbound(&mut Turn::new(&snapshot, Instant::now()), &mut packet, vnet);
    }

    fn send(&mut self, count: u32) {
        self.decide(count);
        self.sender.worker.transmitter.flush();
    }

    /// Has the receiver take one batch, and reads what it has delivered.
    fn receive(&mut self) {
        self.receiver.worker.inbound.ready = Ready::ALL;
        self.receiver.worker.turn(Instant::now());
        self.read_device();
    }

    fn read_device(&mut self) {
        let mut packet = [0; 2000];
        while let Ok(len) = self.receiver.device.recv(&mut packet) {
            self.received.push(u32::from_be_bytes(packet[len - 4..len].try_into().unwrap()));
        }
    }

    /// Runs both workers until they have nothing left.
    fn settle(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            self.sender.worker.turn(Instant::now());
            self.receive();
            let is_queued = self.receiver.socket.peek(&mut [0]).is_ok();
            if !is_queued
                && self.sender.worker.transmitter.jobs.is_empty()
                && self.receiver.worker.inbound.jobs.is_empty()
            {
                return;
            }
            assert!(Instant::now() < deadline, "jobs are stuck");
        }
    }

    /// Seals four super-packets, and has the receiver take them into jobs.
    fn fill_receiver(&mut self) {
        (0..4).for_each(|_| self.send(SEGMENTS));
        self.sender.worker.transmitter.finish_jobs();
        while self.receiver.worker.inbound.jobs.is_empty() && self.receiver.socket.peek(&mut [0]).is_ok() {
            self.receive();
        }
    }

    fn assert_whole_and_in_order(&mut self) {
        self.settle();
        assert_eq!(self.received, (0..self.sent).collect::<Vec<_>>());
        assert_eq!([self.sender.drops(), self.receiver.drops()], [[], []]);
    }
}

#[test]
fn flow_of_mixed_sizes_stays_in_order_whether_the_threads_run_or_not() {
    for threads in [Threads::Running, Threads::Stalled] {
        let mut pair = Pair::new(threads);
        for round in 0..60 {
            for count in [SEGMENTS, SEGMENTS, 1, 2, SEGMENTS] {
                pair.send(count);
            }
            (0..4).for_each(|_| pair.receive());
            // The threads are switched off and on again with jobs under way.
            for end in [&pair.sender, &pair.receiver] {
                end.worker.cipher.handle.is_on.store(round % 7 != 6, Ordering::Relaxed);
            }
        }

        pair.assert_whole_and_in_order();
        assert!(
            pair.sender.worker.transmitter.jobs.submitted > 100 && pair.receiver.worker.inbound.jobs.submitted > 10
        );
    }
}

#[test]
fn stalled_thread_holds_a_bounded_number_of_packets() {
    let mut pair = Pair::new(Threads::Stalled);
    (0..10).for_each(|_| pair.send(SEGMENTS));

    let mut on_the_wire = 0;
    while pair.receiver.socket.recv(&mut [0]).is_ok() {
        on_the_wire += 1;
    }
    assert!(on_the_wire >= (10 - DEPTH as u32) * SEGMENTS, "{on_the_wire}");
}

#[test]
fn packets_in_the_main_session_after_a_rekey_do_not_overtake_jobs() {
    let mut pair = Pair::new(Threads::Stalled);
    pair.fill_receiver();
    pair.decide(SEGMENTS);

    pair.rekey();
    pair.send(1);
    pair.open_lanes();
    pair.send(SEGMENTS);
    pair.assert_whole_and_in_order();
}

#[test]
fn lost_forged_and_repeated_datagrams_cost_only_themselves() {
    let mut pair = Pair::new(Threads::Running);
    (0..5).for_each(|_| pair.send(SEGMENTS));
    pair.sender.worker.transmitter.finish_jobs();
    let mut datagrams = Vec::new();
    let mut buffer = [0; 2000];
    while let Ok(len) = pair.receiver.socket.recv(&mut buffer) {
        datagrams.push(buffer[..len].to_vec());
    }
    assert!(datagrams.iter().all(|datagram| Label::read(datagram).session.is_some()));

    datagrams[20][100] ^= 1;
    datagrams[22] = datagrams[21].clone();
    datagrams.remove(24);
    for datagram in &datagrams {
        pair.sender.socket.send_to(datagram, pair.receiver.socket.local_addr().unwrap()).unwrap();
    }
    pair.settle();

    assert!(pair.receiver.worker.inbound.jobs.submitted > 0);
    assert_eq!(pair.received, (0..40).filter(|number| ![20, 22, 24].contains(number)).collect::<Vec<_>>());
    assert_eq!(pair.receiver.drops(), [(PathDrop::Authentication, 1), (PathDrop::Replay, 1)]);
}

#[test]
fn job_of_a_peer_that_is_revoked_meanwhile_is_not_delivered() {
    // A pause of the machine can make the job overdue before the revocation.
    let pair = (0..20).find_map(|_| {
        let mut pair = Pair::new(Threads::Stalled);
        pair.fill_receiver();
        (!pair.receiver.worker.inbound.jobs.is_empty()).then_some(pair)
    });
    let mut pair = pair.expect("a job under way");
    let delivered = pair.received.len();

    *pair.receiver.peer.state.lock() = Default::default();
    pair.settle();
    assert_eq!(pair.received.len(), delivered);
    assert_eq!(pair.receiver.drops(), [(PathDrop::UnknownSession, u64::from(pair.sent) - delivered as u64)]);
}

#[test]
fn hand_over_finishes_the_jobs_of_both_directions() {
    let mut pair = Pair::new(Threads::Stalled);
    let (done, _finished) = crossbeam_channel::unbounded();
    pair.fill_receiver();
    pair.receiver.worker.hand_over(&done);
    assert!(pair.receiver.worker.inbound.jobs.is_empty());

    pair.send(SEGMENTS);
    pair.sender.worker.hand_over(&done);
    assert!(pair.sender.worker.transmitter.jobs.is_empty());
    pair.assert_whole_and_in_order();
}
