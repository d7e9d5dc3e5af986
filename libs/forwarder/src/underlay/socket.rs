//! Opening the underlay sockets.

#![allow(unsafe_code)]

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use overlay_wire::lanes;
use socket2::{Domain, Protocol, Socket, Type};

use crate::wireguard::lanes::{LANE_AT, OWN_PORT};

/// The size of the send buffer. The receive buffer is four times as large, and the kernel doubles both. A TCP stream
/// fills any buffer and delays other packets: by 5 ms with 8 MiB, and by 2.6 ms with 1 MiB, which costs a tenth of its
/// rate.
const BUFFER_BYTES: usize = 1 << 20;
/// `IP_PMTUDISC_PROBE`: set DF, ignore the kernel's own path MTU (ip(7)); the daemon keeps one per peer.
const PMTUDISC_PROBE: libc::c_int = 3;
/// `IP_PMTUDISC_DONT`: no DF; the kernel fragments to the path MTU it knows, and routers on the way may do so again.
const PMTUDISC_DONT: libc::c_int = 0;
/// Outer time to live.
pub(super) const TTL: u8 = 64;
/// The type of WireGuard's data messages.
const WIREGUARD_DATA: u32 = 4;

/// Whether a datagram may be fragmented on its way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OuterFragments {
    /// It goes whole (DF) or not at all.
    Never,
    /// This host or a router on the way may fragment it.
    Allowed,
}

/// IP version of the underlay.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum UnderlayFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// A protocol carried by a raw socket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum RawProtocol {
    /// IPv4 inside (protocol 4).
    Ipv4,
    /// IPv6 inside (protocol 41).
    Ipv6,
    /// GRE (protocol 47).
    Gre,
}

impl RawProtocol {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Ipv4, Self::Ipv6, Self::Gre];

    /// The protocol number.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Ipv4 => 4,
            Self::Ipv6 => 41,
            Self::Gre => 47,
        }
    }
}

/// Why a socket could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Somebody else has the port.
    #[error("UDP port {0} is in use by another process")]
    PortInUse(u16),
    /// Ports below 1024 need a capability of their own.
    #[error("not permitted to listen on UDP port {0}")]
    PortNotPermitted(u16),
    /// The capability is missing.
    #[error("not permitted to {0}")]
    NotPermitted(&'static str),
    /// Any other failure.
    #[error("cannot {step}: {source}")]
    Io {
        /// The operation.
        step: &'static str,
        /// The kernel's answer.
        source: io::Error,
    },
}

fn fail(step: &'static str) -> impl Fn(io::Error) -> SocketError {
    move |source| match source.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => SocketError::NotPermitted(step),
        _ => SocketError::Io { step, source },
    }
}

fn set_int(socket: &impl AsRawFd, level: libc::c_int, name: libc::c_int, value: libc::c_int) -> io::Result<()> {
    set(socket, level, name, &value)
}

fn set<T>(socket: &impl AsRawFd, level: libc::c_int, name: libc::c_int, value: &T) -> io::Result<()> {
    // SAFETY: the option value lives through the call, which copies it.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            std::ptr::from_ref(value).cast(),
            std::mem::size_of::<T>() as libc::socklen_t,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Sets whether outer packets sent from now on may be fragmented. The kernel reads this when it accepts a datagram.
pub(super) fn set_outer_fragments(fd: RawFd, ipv4: bool, fragments: OuterFragments) {
    let value = match fragments {
        OuterFragments::Never => PMTUDISC_PROBE,
        OuterFragments::Allowed => PMTUDISC_DONT,
    };
    let (level, name) =
        if ipv4 { (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER) } else { (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER) };
    // The kernel accepts both values on any socket of the family. If it did not, the datagram would be refused and
    // counted.
    if let Err(error) = set_int(&fd, level, name, value) {
        tracing::debug!(cause = %error, "DF not changed");
    }
}

/// Requests a receive buffer of this size, beyond the system limit if CAP_NET_ADMIN allows and up to it otherwise.
pub fn grow_receive_buffer<S: AsRawFd + AsFd>(socket: &S, bytes: usize) {
    let requested = libc::c_int::try_from(bytes).unwrap_or(libc::c_int::MAX);
    if set_int(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, requested).is_err() {
        let _ = socket2::SockRef::from(socket).set_recv_buffer_size(bytes);
    }
}

/// Has the kernel choose among the first `count` sockets that share a port by the last 32 bits of the sender's address, as
/// `SO_ATTACH_REUSEPORT_CBPF` in socket(7) says.
pub fn steer_by_source(socket: &impl AsRawFd, ipv4: bool, count: u32) -> io::Result<()> {
    // Where the address is, from the network header on (RFC 791, 3.1; RFC 8200, 3).
    let offset = if ipv4 { 12 } else { 8 + 12 };
    steer(
        socket,
        &mut [
            step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, (libc::SKF_NET_OFF + offset) as u32),
            step(libc::BPF_ALU | libc::BPF_MOD | libc::BPF_K, count),
            step(libc::BPF_RET | libc::BPF_A, 0),
        ],
    )
}

/// Has the kernel choose among them by the lane of a data packet, so that a flow keeps its worker. Other datagrams, and those of a
/// sender with one lane, are spread by address and port as usual.
pub(crate) fn steer_by_lane(socket: &impl AsRawFd, count: u32) -> io::Result<()> {
    let load = |at: usize| step(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, at as u32);
    let unless = |test: u32, k: u32, jf: u8| libc::sock_filter { jf, ..step(libc::BPF_JMP | test | libc::BPF_K, k) };
    steer(
        socket,
        &mut [
            load(0),
            unless(libc::BPF_JEQ, WIREGUARD_DATA, 6),
            load(LANE_AT),
            step(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, (!OWN_PORT).into()),
            unless(libc::BPF_JGT, 0, 9),
            step(libc::BPF_ALU | libc::BPF_SUB | libc::BPF_K, 1),
            step(libc::BPF_ALU | libc::BPF_MOD | libc::BPF_K, count),
            step(libc::BPF_RET | libc::BPF_A, 0),
            // An AES packet.
            unless(libc::BPF_JEQ, lanes::DATA.into(), 5),
            load(lanes::LANES_AT),
            unless(libc::BPF_JGT, 1, 3),
            load(lanes::LANE_AT),
            step(libc::BPF_ALU | libc::BPF_MOD | libc::BPF_K, count),
            step(libc::BPF_RET | libc::BPF_A, 0),
            // No socket has this number, so the kernel falls back on its hash.
            step(libc::BPF_RET | libc::BPF_K, u32::MAX),
        ],
    )
}

/// Applies `steer_by_lane` to the first worker's sockets of IPv4 and IPv6, if there are several workers.
pub fn steer_lanes(first: &[Option<Arc<OwnedFd>>; 2], workers: usize) {
    if workers < 2 {
        return;
    }
    for socket in first.iter().flatten() {
        if let Err(error) = steer_by_lane(socket, workers as u32) {
            tracing::warn!(cause = %error, "one worker may receive all packets from a peer");
        }
    }
}

fn step(code: u32, k: u32) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

fn steer(socket: &impl AsRawFd, steps: &mut [libc::sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    set(socket, libc::SOL_SOCKET, libc::SO_ATTACH_REUSEPORT_CBPF, &program)
}

/// Has an eBPF program decide how much of each packet the socket keeps (`SO_ATTACH_BPF` in socket(7)).
pub(super) fn attach_filter(socket: &OwnedFd, program: BorrowedFd<'_>) -> io::Result<()> {
    const SO_ATTACH_BPF: libc::c_int = 50;
    set_int(socket, libc::SOL_SOCKET, SO_ATTACH_BPF, program.as_raw_fd())
}

/// Makes a UDP socket look to the kernel like that of a tunnel device: it has a handler, here that of ESP, and accepts joined datagrams.
pub(crate) fn pose_as_tunnel(socket: &impl AsRawFd) -> io::Result<()> {
    const UDP_ENCAP_ESPINUDP: libc::c_int = 2;
    set_int(socket, libc::SOL_UDP, libc::UDP_ENCAP, UDP_ENCAP_ESPINUDP)?;
    set_int(socket, libc::SOL_UDP, libc::UDP_GRO, 1)
}

/// Asks for large buffers: past the system limit where CAP_NET_ADMIN allows, else up to it.
fn grow_buffers(socket: &Socket) {
    grow_receive_buffer(socket, 4 * BUFFER_BYTES);
    grow_send_buffer(socket, BUFFER_BYTES);
}

pub(crate) fn grow_send_buffer(socket: &Socket, bytes: usize) {
    if set_int(socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, bytes as libc::c_int).is_err() {
        let _ = socket.set_send_buffer_size(bytes);
    }
}

fn common(socket: &Socket, family: UnderlayFamily, mark: u32) -> Result<(), SocketError> {
    socket.set_nonblocking(true).map_err(fail("make a socket non-blocking"))?;
    socket.set_mark(mark).map_err(fail("mark an underlay socket"))?;
    grow_buffers(socket);
    set_int(socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, 1).map_err(fail("enable receive timestamps"))?;
    let options: &[(libc::c_int, libc::c_int, libc::c_int)] = match family {
        UnderlayFamily::V4 => &[
            (libc::IPPROTO_IP, libc::IP_PKTINFO, 1),
            (libc::IPPROTO_IP, libc::IP_RECVTOS, 1),
            (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, PMTUDISC_PROBE),
            (libc::IPPROTO_IP, libc::IP_TTL, TTL as libc::c_int),
        ],
        UnderlayFamily::V6 => &[
            (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO, 1),
            (libc::IPPROTO_IPV6, libc::IPV6_RECVTCLASS, 1),
            (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, PMTUDISC_PROBE),
            (libc::IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS, TTL as libc::c_int),
        ],
    };
    for (level, name, value) in options {
        set_int(socket, *level, *name, *value).map_err(fail("configure an underlay socket"))?;
    }
    Ok(())
}

/// A UDP port to listen on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ListenPort {
    /// By one socket; refused while anybody else has it.
    Alone(u16),
    /// By several sockets of this user: the kernel leads each sender to one of them (SO_REUSEPORT, socket(7)).
    Shared(u16),
}

/// Opens a UDP socket of one family, receive offload on where the kernel has it.
///
/// # Errors
/// When the port is taken or a capability is missing.
pub fn open_udp(family: UnderlayFamily, port: ListenPort, mark: u32) -> Result<OwnedFd, SocketError> {
    let domain = match family {
        UnderlayFamily::V4 => Domain::IPV4,
        UnderlayFamily::V6 => Domain::IPV6,
    };
    let socket = Socket::new(domain, Type::DGRAM.cloexec(), Some(Protocol::UDP)).map_err(fail("open a UDP socket"))?;
    let port = match port {
        ListenPort::Alone(port) => port,
        ListenPort::Shared(port) => {
            socket.set_reuse_port(true).map_err(fail("share the UDP port"))?;
            port
        }
    };
    let address: SocketAddr = match family {
        UnderlayFamily::V4 => (Ipv4Addr::UNSPECIFIED, port).into(),
        UnderlayFamily::V6 => {
            socket.set_only_v6(true).map_err(fail("restrict a socket to IPv6"))?;
            (Ipv6Addr::UNSPECIFIED, port).into()
        }
    };
    common(&socket, family, mark)?;
    // Missing before Linux 5.0: datagrams then come one by one.
    if let Err(error) = set_int(&socket, libc::SOL_UDP, libc::UDP_GRO, 1) {
        tracing::info!(cause = %error, "no UDP receive offload");
    }
    socket.bind(&address.into()).map_err(|error| {
        if error.kind() == io::ErrorKind::AddrInUse {
            SocketError::PortInUse(port)
        } else if error.kind() == io::ErrorKind::PermissionDenied {
            SocketError::PortNotPermitted(port)
        } else {
            fail("bind the UDP port")(error)
        }
    })?;
    Ok(socket.into())
}

/// Opens a UDP socket that only sends, from a port that the kernel chooses, with the mark of `like`.
///
/// # Errors
/// When no port or descriptor is left.
pub(crate) fn open_sending(family: UnderlayFamily, like: &OwnedFd) -> Result<OwnedFd, SocketError> {
    let mark = socket2::SockRef::from(like).mark().map_err(fail("read a socket's mark"))?;
    let socket = open_udp(family, ListenPort::Alone(0), mark)?;
    let mut keep_nothing = [step(libc::BPF_RET | libc::BPF_K, 0)];
    let program = libc::sock_fprog { len: 1, filter: keep_nothing.as_mut_ptr() };
    set(&socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program).map_err(fail("filter a socket"))?;
    Ok(socket)
}

/// Opens the raw socket of one protocol and family. Outer headers are the kernel's.
///
/// # Errors
/// When CAP_NET_RAW is missing.
pub fn open_raw(family: UnderlayFamily, protocol: RawProtocol, mark: u32) -> Result<OwnedFd, SocketError> {
    let domain = match family {
        UnderlayFamily::V4 => Domain::IPV4,
        UnderlayFamily::V6 => Domain::IPV6,
    };
    let number = i32::from(protocol.number());
    let socket =
        Socket::new(domain, Type::RAW.cloexec(), Some(Protocol::from(number))).map_err(fail("open a raw socket"))?;
    common(&socket, family, mark)?;
    Ok(socket.into())
}

/// Opens a packet socket that only sends, by one interface: frames with a device header in front (packet(7)).
///
/// # Errors
/// When CAP_NET_RAW is missing, or the interface is.
pub(crate) fn open_packet(interface: u32, mark: u32) -> io::Result<OwnedFd> {
    const PACKET_VNET_HDR: libc::c_int = 15;
    // Protocol zero receives nothing.
    let socket = Socket::new(Domain::PACKET, Type::RAW.cloexec(), None)?;
    socket.set_nonblocking(true)?;
    socket.set_mark(mark)?;
    if set_int(&socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER_BYTES as libc::c_int).is_err() {
        socket.set_send_buffer_size(BUFFER_BYTES)?;
    }
    set_int(&socket, libc::SOL_PACKET, PACKET_VNET_HDR, 1)?;
    // SAFETY: all-zero bytes are a valid sockaddr_ll, and one fits the storage.
    let ((), address) = unsafe {
        socket2::SockAddr::try_init(|storage, len| {
            let address = storage.cast::<libc::sockaddr_ll>();
            (*address).sll_family = libc::AF_PACKET as u16;
            (*address).sll_ifindex = interface as libc::c_int;
            *len = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })?
    };
    socket.bind(&address)?;
    Ok(socket.into())
}

/// How many packets the socket has had no room for; `None` if the kernel does not say.
pub(super) fn drops(fd: &OwnedFd) -> Option<u32> {
    /// `SO_MEMINFO`, and the place of `SK_MEMINFO_DROPS` in its answer.
    const MEMINFO: libc::c_int = 55;
    const DROPS: usize = 8;
    let mut numbers = [0u32; DROPS + 1];
    let mut len = size_of_val(&numbers) as libc::socklen_t;
    // SAFETY: the numbers live through the call, and their length is given.
    let result =
        unsafe { libc::getsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, MEMINFO, numbers.as_mut_ptr().cast(), &mut len) };
    (result == 0).then_some(numbers[DROPS])
}

/// A second descriptor of the same socket.
///
/// # Errors
/// When the descriptor table is full.
pub fn duplicate(fd: &OwnedFd) -> io::Result<std::net::UdpSocket> {
    let copy = fd.try_clone()?;
    // SAFETY: the descriptor was just made and is owned by nothing else.
    Ok(unsafe { std::net::UdpSocket::from_raw_fd(std::os::fd::IntoRawFd::into_raw_fd(copy)) })
}
