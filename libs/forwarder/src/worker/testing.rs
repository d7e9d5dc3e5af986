//! A worker for tests, without a device and a network.

use std::collections::BTreeMap;
use std::os::unix::net::UnixDatagram;

use etherparse::PacketBuilder;
use overlay_dataplane::policy::HostResolver;
use overlay_dataplane::{CompiledPolicy, Limits, PeerInfo, Route, Tables};
use overlay_routing::fib::Fib;
use overlay_routing::identities::Identities;
use overlay_wire::policy::PolicySet;
use overlay_wire::{Mtu, PeerIndex, Prefix};

use super::*;
use crate::shared::Shared;

pub(super) fn prefix(text: &str) -> Prefix {
    text.parse().expect("a prefix")
}

struct FixedIdentities(Identities);

impl HostResolver for FixedIdentities {
    fn prefixes(&self, _name: &str) -> Option<Vec<Prefix>> {
        None
    }

    fn identities(&self) -> Option<&Identities> {
        Some(&self.0)
    }
}

/// Two hosts; the labels of the other one's containers are not known here.
pub(super) fn snapshot(revision: u64, rules: &str) -> Snapshot {
    snapshot_of(1, revision, rules)
}

/// The same as host 1 or 2 has it.
pub(super) fn snapshot_of(host: u8, revision: u64, rules: &str) -> Snapshot {
    let [own, other] = [host, 3 - host].map(|number| prefix(&format!("10.42.{number}.0/24")));
    let set: PolicySet = rules.parse().expect("a policy");
    let identities = Identities::new(BTreeMap::new(), vec![other]);
    let peer = PeerInfo {
        name: "h2".to_owned(),
        inner_mtu: Mtu::ETHERNET,
        tcp_mtu: Mtu::ETHERNET,
        authenticated: true,
        member: true,
    };
    let routes = vec![(own, Route::Local), (other, Route::Peer(PeerIndex(0)))];
    let tables = Tables {
        owners: Fib::build(routes),
        policy: CompiledPolicy::compile(&set, &FixedIdentities(identities)),
        revision,
        peers: vec![peer],
        ..Tables::default()
    };
    Snapshot { tables, ..Snapshot::default() }
}

/// A worker without sockets, and the other end of its device: it reads what is sent there, and writes what is received there.
pub(super) fn worker(now: Instant) -> (Worker, UnixDatagram, WorkerHandle) {
    worker_with(None, now)
}

/// The same with a UDP socket of IPv4.
pub(super) fn worker_with(socket: Option<OwnedFd>, now: Instant) -> (Worker, UnixDatagram, WorkerHandle) {
    let socket = socket.map(Arc::new);
    let shared = Shared::alone(now);
    shared.snapshot.store(Arc::new(snapshot(1, "default open")));
    let (handle, commands, wake) = WorkerHandle::channel().expect("a descriptor is left");
    let (device, queue) = UnixDatagram::pair().expect("a descriptor is left");
    queue.set_nonblocking(true).expect("a socket");
    crate::underlay::socket::grow_send_buffer(&socket2::SockRef::from(&queue), 1 << 20);
    device.set_read_timeout(Some(Duration::from_secs(5))).expect("a socket");
    let parts = WorkerParts {
        device: DeviceConfig { name: "none".to_owned(), offload: false, mtu: Mtu::ETHERNET, credits: None },
        queue: Queue::of_socket(queue.into()),
        engine: Engine::new(Limits { conntrack_entries: 64 }, [2; 16], now),
        commands,
        wake,
        receive: ReceiveSockets { udp: socket.iter().cloned().collect(), raw: Vec::new() },
        send: SendSockets { udp4: socket, ..SendSockets::default() },
        listen_port: 0,
    };
    let mut worker = Worker::new(shared, parts).expect("a descriptor is left");
    worker.services = worker.shared.services.load_full();
    (worker, device, handle)
}

/// A numbered datagram from one container of this host to another.
pub(super) fn datagram(number: u8) -> Vec<u8> {
    let mut packet = Vec::new();
    let builder = PacketBuilder::ipv4([10, 42, 1, 5], [10, 42, 1, 6], 64).udp(1000, 2000);
    builder.write(&mut packet, &[number]).expect("memory");
    packet
}

/// The number of the next datagram that the worker wrote.
pub(super) fn written(device: &UnixDatagram) -> u8 {
    let mut packet = [0; 128];
    let len = device.recv(&mut packet).expect("a packet");
    packet[len - 1]
}

impl Worker {
    /// Turns until nothing is left to read.
    pub(crate) fn drain(&mut self, now: Instant) {
        loop {
            (self.inbound.ready, self.has_read_all) = (Ready::ALL, false);
            if self.turn(now) == 0 {
                return;
            }
        }
    }
}
