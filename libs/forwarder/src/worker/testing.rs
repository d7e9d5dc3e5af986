//! A worker for tests, without a device and a network.

use std::collections::BTreeMap;
use std::os::unix::net::UnixDatagram;

use etherparse::PacketBuilder;
use overlay_dataplane::policy::HostResolver;
use overlay_dataplane::{CompiledPolicy, EngineLimits, OwnerLocation, PacketTables, PeerInfo};
use overlay_routing::address_labels::AddressLabels;
use overlay_routing::fib::Fib;
use overlay_wire::policy::PolicySet;
use overlay_wire::{Mtu, PeerIndex, Prefix};

use super::*;
use crate::shared::ForwarderState;

pub(super) fn prefix(text: &str) -> Prefix {
    text.parse().expect("a prefix")
}

struct FixedIdentities(AddressLabels);

impl HostResolver for FixedIdentities {
    fn prefixes(&self, _name: &str) -> Option<Vec<Prefix>> {
        None
    }

    fn identities(&self) -> Option<&AddressLabels> {
        Some(&self.0)
    }
}

/// Two hosts; the labels of the other one's containers are not known here.
pub(super) fn snapshot(revision: u64, rules: &str) -> Snapshot {
    let set: PolicySet = rules.parse().expect("a policy");
    let identities = AddressLabels::new(BTreeMap::new(), vec![prefix("10.42.2.0/24")]);
    let peer = PeerInfo {
        name: "h2".to_owned(),
        inner_mtu: Mtu::ETHERNET,
        tcp_mtu: Mtu::ETHERNET,
        authenticated: true,
        member: true,
    };
    let routes = vec![
        (prefix("10.42.1.0/24"), OwnerLocation::Local),
        (prefix("10.42.2.0/24"), OwnerLocation::Peer(PeerIndex(0))),
    ];
    let tables = PacketTables {
        owners: Fib::build(routes),
        policy: CompiledPolicy::compile(&set, &FixedIdentities(identities)),
        revision,
        peers: vec![peer],
        ..PacketTables::default()
    };
    Snapshot { tables, ..Snapshot::default() }
}

/// A worker without sockets, and the other end of its device: it reads what is sent there, and writes what is received there.
pub(super) fn worker(now: Instant) -> (Worker, UnixDatagram, WorkerHandle) {
    let shared = ForwarderState::alone(now);
    shared.snapshot.store(Arc::new(snapshot(1, "default open")));
    let (handle, commands, wake) = WorkerHandle::channel().expect("a descriptor is left");
    let (device, queue) = UnixDatagram::pair().expect("a descriptor is left");
    queue.set_nonblocking(true).expect("a socket");
    device.set_read_timeout(Some(Duration::from_secs(5))).expect("a socket");
    let parts = WorkerParts {
        device: DeviceConfig { name: "none".to_owned(), offload: false, mtu: Mtu::ETHERNET, credits: None },
        queue: TunQueue::of_socket(queue.into()),
        engine: Engine::new(EngineLimits { conntrack_entries: 64 }, [2; 16], now),
        commands,
        wake,
        receive: ReceiveSockets::default(),
        send: SendSockets::default(),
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
    /// Runs iterations until nothing is left to read.
    pub(crate) fn drain(&mut self, now: Instant) {
        loop {
            self.inbound.ready = ReadySockets::ALL;
            self.is_device_drained = false;
            if self.run_once(now) == 0 {
                return;
            }
        }
    }
}
