//! A host in a network namespace of its own: a real worker between a TUN and a tap, with or without the fast path.

#![allow(unsafe_code)]

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::conntrack::OffloadSettings;
use overlay_dataplane::service::{Backend, Frontend, FrontendOptions, ServiceTable};
use overlay_dataplane::{CompiledPolicy, Conntrack, Engine, LocalAddresses, OwnerLocation, PacketTables, PeerInfo};
use overlay_routing::fib::Fib;
use overlay_wire::offload::{GsoKind, Segments, VnetHeader, complete_checksum};
use overlay_wire::packet::{Headers, protocol};
use overlay_wire::policy::PolicySet;
use overlay_wire::{Encapsulation, Mtu, PeerIndex, Prefix};
use socket2::{Domain, Protocol, Socket, Type};

use crate::device::{DeviceConfig, QueueIndex, TunQueue};
use crate::fast_path::{FastPath, FastPathDevice, FastPathPrograms};
use crate::peers::{TunnelPeer, TunnelPeerKind};
use crate::shared::{ForwarderState, SharedRef};
use crate::snapshot::{GreOptions, PathPeer, Snapshot};
use crate::tuntap;
use crate::underlay::socket::open_packet;
use crate::underlay::{Encapsulator, OuterDestination, RawProtocol, UnderlayFamily, open_raw, segment_sizes};
use crate::worker::{RawSocket, ReceiveSockets, SendSockets, Worker, WorkerHandle, WorkerParts};

/// The peers: IPIP, GRE, and GRE with a key; first over IPv4, then over IPv6. The place after them is this host.
pub(super) const PEERS: u8 = 6;
pub(super) const VIP_PORT: u16 = 80;
pub(super) const SERVER_PORT: u16 = 8080;
const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const TUN_MTU: u16 = 1420;
const PEER_MTU: u16 = 1300;

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn prefix(text: &str) -> Prefix {
    text.parse().expect("a prefix")
}

/// A container at a place.
pub(super) fn container(place: u8, number: u8, is_ipv4: bool) -> IpAddr {
    ip(&if is_ipv4 { format!("10.42.{place}.{number}") } else { format!("fd42:0:0:{place}::{number}") })
}

/// The virtual address that leads to container 9 of a place.
pub(super) fn vip(place: u8, is_ipv4: bool) -> IpAddr {
    ip(&if is_ipv4 { format!("10.96.1.{place}") } else { format!("fd96::1:{place}") })
}

/// The underlay addresses of this host and of a peer, the encapsulation and the GRE key.
pub(super) fn tunnel(peer: u8) -> (IpAddr, IpAddr, Encapsulation, Option<u32>) {
    let at = |host: u8| ip(&if peer < 3 { format!("192.0.2.{host}") } else { format!("2001:db8::{host}") });
    let kind = if peer.is_multiple_of(3) { Encapsulation::Ipip } else { Encapsulation::Gre };
    (at(1), at(peer + 10), kind, (peer % 3 == 2).then_some(0x1234_5678))
}

/// A host's output for one packet: for containers, and on the underlay. Super-packets are cut, and checksums finished.
pub(super) type Output = (Vec<Vec<u8>>, Vec<Vec<u8>>);

pub(super) struct Host {
    pub(super) shared: SharedRef,
    pub(super) conntrack: Arc<Conntrack>,
    pub(super) fast_path: Option<FastPath>,
    /// The last byte of the hardware address to which the latest output went, if it left on the underlay.
    pub(super) last_neighbour: Option<u8>,
    worker: Worker,
    to_tun: File,
    from_tun: File,
    underlay: File,
    underlay_index: u32,
    _encapsulator: Arc<Encapsulator>,
}

impl Host {
    /// Moves this thread to a new namespace and makes the host there.
    pub(super) fn new(programs: Option<FastPathPrograms>, start: Instant) -> Self {
        // SAFETY: takes its argument by value, and only this thread is moved.
        let unshared = unsafe { libc::unshare(libc::CLONE_NEWNET) };
        assert_eq!(unshared, 0, "no network namespace can be made");
        let mtu = Mtu::new(TUN_MTU).expect("an MTU");
        let device = DeviceConfig { name: "tun0".to_owned(), offload: true, mtu, credits: None };
        let queue = TunQueue::open(&device, QueueIndex(0)).expect("a TUN");
        let (tap, underlay_index) = tuntap::open_tap("eth0").expect("a tap");
        configure();
        // SAFETY: the name ends with a zero.
        let tun_index = unsafe { libc::if_nametoindex(c"tun0".as_ptr()) };

        let shared = ForwarderState::alone(start);
        let mut conntrack = Conntrack::new(65_536, [2; 16], start);
        if let Some(programs) = &programs {
            conntrack = conntrack.with_handover(OffloadSettings { slots: programs.slots(), after_packets: 0 });
        }
        let conntrack = Arc::new(conntrack);
        let fast_path = programs.map(|programs| {
            let device = FastPathDevice { interface: "tun0".to_owned(), mtu, mark: 0 };
            FastPath::new(programs, device, shared.clone(), conntrack.clone())
        });
        fast_path.iter().for_each(|fast_path| fast_path.set_fingerprint(1));
        fast_path.iter().for_each(|fast_path| fast_path.begin());
        let mut receive = ReceiveSockets::default();
        let encapsulator = Arc::new(Encapsulator::new("tun0-out", 0).expect("a device"));
        let mut send = SendSockets { encapsulator: Some(encapsulator.clone()), ..SendSockets::default() };
        for family in [UnderlayFamily::V4, UnderlayFamily::V6] {
            for protocol in RawProtocol::ALL {
                let fd = Arc::new(open_raw(family, protocol, 0).expect("a raw socket"));
                let notes = segment_sizes::open(family, protocol, 0).ok().map(Arc::new);
                send.raw[family as usize][protocol as usize] = Some(fd.clone());
                receive.raw.push(RawSocket { fd, family, protocol, notes });
            }
        }
        let (_, commands, wake) = WorkerHandle::channel().expect("a descriptor is left");
        let engine = Engine::for_worker(&conntrack, start);
        let parts = WorkerParts { device, queue, engine, commands, wake, receive, send, listen_port: 0 };
        let host = Self {
            worker: Worker::new(shared.clone(), parts).expect("a descriptor is left"),
            shared,
            conntrack,
            fast_path,
            last_neighbour: None,
            to_tun: open_packet(tun_index, 0).expect("a packet socket").into(),
            from_tun: listen(tun_index),
            underlay: tap.into(),
            underlay_index,
            _encapsulator: encapsulator,
        };
        host.shared.services.store(Arc::new(services()));
        host.set_policy("default open");
        host
    }

    pub(super) fn set_policy(&self, rules: &str) {
        let revision = self.shared.snapshot.load().tables.revision + 1;
        let mut snapshot = snapshot(rules, revision, self.underlay_index);
        for (new, old) in snapshot.peers.iter_mut().zip(&self.shared.snapshot.load().peers) {
            new.peer = old.peer.clone();
        }
        self.shared.snapshot.store(Arc::new(snapshot));
    }

    /// A container sends a packet.
    pub(super) fn send(&mut self, vnet: &VnetHeader, packet: &[u8], now: Instant) -> Output {
        self.write(vnet, packet);
        self.collect_output(now)
    }

    /// The same, but the worker does not run.
    pub(super) fn write(&mut self, vnet: &VnetHeader, packet: &[u8]) {
        // The kernel refuses some, and does so on both hosts.
        let _ = self.to_tun.write(&[&vnet.emit()[..], packet].concat());
    }

    /// A packet arrives on the underlay.
    pub(super) fn receive(&mut self, is_ipv4: bool, packet: &[u8], now: Instant) -> Output {
        let kind: [u8; 2] = if is_ipv4 { [0x08, 0x00] } else { [0x86, 0xdd] };
        self.receive_frame(&[&kind, packet].concat(), now)
    }

    /// The same for what follows the two addresses of a frame.
    pub(super) fn receive_frame(&mut self, rest: &[u8], now: Instant) -> Output {
        let _ = self.underlay.write(&[&OWN_MAC[..], &[2, 0, 0, 0, 0, 2], rest].concat());
        self.collect_output(now)
    }

    fn collect_output(&mut self, now: Instant) -> Output {
        self.worker.drain(now);
        if let Some(fast_path) = &self.fast_path {
            let mut offers = Vec::new();
            self.shared.offers.take(Duration::ZERO, &mut offers);
            fast_path.run_once(&offers, now);
        }
        let delivered = read_all(&mut self.from_tun).into_iter().flat_map(finish).collect();
        let is_tunnel = |packet: &[u8]| matches!(packet[if packet[0] >> 4 == 4 { 9 } else { 6 }], 4 | 41 | 47);
        let mut sent = read_all(&mut self.underlay);
        sent.retain(|frame| frame[12..14] != [0x08, 0x06] && is_tunnel(&frame[14..]));
        self.last_neighbour = sent.last().map(|frame| frame[5]);
        (delivered, sent.iter().map(|frame| frame[14..].to_vec()).collect())
    }
}

fn configure() {
    let mut script = format!(
        "link set tun0 addrgenmode none\nlink set tun0 mtu {TUN_MTU} up\nlink set eth0 addrgenmode none\n\
         link set eth0 address 02:00:00:00:00:01 up\naddr add 192.0.2.1/24 dev eth0\naddr add 2001:db8::1/64 dev eth0 nodad\n"
    );
    for peer in 0..PEERS {
        script += &format!("neigh add {} lladdr 02:00:00:00:00:02 dev eth0\n", tunnel(peer).1);
    }
    run_ip(&script);
}

/// Runs commands of `ip`, one on each line, on the host that this thread made last.
pub(super) fn run_ip(script: &str) {
    let mut child = Command::new("ip").args(["-batch", "-"]).stdin(Stdio::piped()).spawn().expect("iproute2");
    child.stdin.take().expect("a pipe").write_all(script.as_bytes()).expect("ip reads");
    assert!(child.wait().expect("ip ends").success());
}

/// A socket that gets what enters the host at a device, with a device header.
fn listen(device: u32) -> File {
    const PACKET_VNET_HDR: libc::c_int = 15;
    const PACKET_IGNORE_OUTGOING: libc::c_int = 23;
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(Protocol::from(0))).expect("a socket");
    // SAFETY: all-zero bytes are a valid sockaddr_ll; options and address live through the calls, with their lengths.
    unsafe {
        for option in [PACKET_VNET_HDR, PACKET_IGNORE_OUTGOING] {
            let on: libc::c_int = 1;
            assert_eq!(libc::setsockopt(socket.as_raw_fd(), libc::SOL_PACKET, option, (&raw const on).cast(), 4), 0);
        }
        let mut address: libc::sockaddr_ll = std::mem::zeroed();
        address.sll_family = libc::AF_PACKET as u16;
        (address.sll_protocol, address.sll_ifindex) = ((libc::ETH_P_ALL as u16).to_be(), device as libc::c_int);
        assert_eq!(libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as u32), 0);
    }
    std::os::fd::OwnedFd::from(socket).into()
}

fn read_all(from: &mut File) -> Vec<Vec<u8>> {
    let mut buffer = [0; 16_384];
    std::iter::from_fn(|| from.read(&mut buffer).ok().map(|len| buffer[..len].to_vec())).collect()
}

/// The packets that a network card would make of this.
fn finish(mut frame: Vec<u8>) -> Vec<Vec<u8>> {
    let vnet = VnetHeader::parse(&frame).expect("a device header");
    let packet = &mut frame[VnetHeader::LEN..];
    let headers = Headers::parse(packet).expect("only valid packets are delivered");
    if vnet.gso == GsoKind::None {
        if vnet.needs_checksum {
            complete_checksum(packet, &headers, &vnet).expect("the checksum has its usual place");
        }
        return vec![packet.to_vec()];
    }
    let segments = Segments::new(packet, &headers, &vnet).expect("a valid super-packet");
    let emit = |index| {
        let mut segment = vec![0; segments.segment_len()];
        let len = segments.emit(index, &mut segment);
        segment[..len].to_vec()
    };
    (0..segments.count()).map(emit).collect()
}

fn snapshot(rules: &str, revision: u64, underlay: u32) -> Snapshot {
    let prefixes = |place: u8| [prefix(&format!("10.42.{place}.0/24")), prefix(&format!("fd42:0:0:{place}::/64"))];
    let route =
        |place: u8| if place == PEERS { OwnerLocation::Local } else { OwnerLocation::Peer(PeerIndex(place.into())) };
    let set: PolicySet = rules.parse().expect("a policy");
    let mut snapshot = Snapshot {
        tables: PacketTables {
            owners: Fib::build((0..=PEERS).flat_map(|place| prefixes(place).map(|it| (it, route(place)))).collect()),
            policy: CompiledPolicy::compile(&set, &|_: &str| None::<Vec<Prefix>>),
            revision,
            local: LocalAddresses {
                host: [true, false].map(|is_ipv4| container(PEERS, 1, is_ipv4)).to_vec(),
                prefixes: prefixes(PEERS).to_vec(),
                pool: vec![prefix("10.42.0.0/16"), prefix("fd42::/48")],
                ..LocalAddresses::default()
            },
            ..PacketTables::default()
        },
        ..Snapshot::default()
    };
    for place in 0..PEERS {
        let (index, name, mtu) = (PeerIndex(place.into()), format!("h{place}"), Mtu::new(PEER_MTU).expect("an MTU"));
        let (local, remote, encapsulation, key) = tunnel(place);
        snapshot.by_source.insert((remote, encapsulation), index);
        snapshot.peers.push(PathPeer {
            encapsulation,
            accepts_plain: Some(encapsulation),
            plain: Some(OuterDestination { to: SocketAddr::new(remote, 0), source: Some(local), tos: 0 }),
            interface: Some(underlay),
            takes_unfinished_udp: true,
            gre: GreOptions { key, ..GreOptions::default() },
            ..PathPeer::of(TunnelPeer::new(index, TunnelPeerKind::ForeignPlain(remote, encapsulation), name.clone(), 0))
        });
        snapshot.tables.peers.push(PeerInfo { name, inner_mtu: mtu, tcp_mtu: mtu, authenticated: false, member: true });
    }
    snapshot
}

fn services() -> ServiceTable {
    let mut frontends = Vec::new();
    for (place, is_ipv4) in (0..=PEERS).flat_map(|place| [(place, true), (place, false)]) {
        let backend = Backend {
            id: "web".into(),
            address: SocketAddr::new(container(place, 9, is_ipv4), SERVER_PORT),
            weight: 1,
            draining: false,
            drained_at: 0,
            bridged: None,
            host: None,
            state: Arc::default(),
        };
        let (at, options) = (SocketAddr::new(vip(place, is_ipv4), VIP_PORT), FrontendOptions::default());
        let frontend = |kind| Frontend::new("web".into(), at, kind, &options, vec![backend.clone()], Arc::default());
        frontends.extend([protocol::TCP, protocol::UDP].map(|kind| Arc::new(frontend(kind))));
    }
    let masks = [true, false].map(|is_ipv4| container(PEERS, 2, is_ipv4)).to_vec();
    ServiceTable::new(vec![prefix("10.96.0.0/16"), prefix("fd96::/64")], masks, frontends, 1)
}
