//! Relays a published port's IPv6 clients to the IPv4 address of its container.
//!
//! The daemon's nft tables have applied the policy to each client's packets. They know the relay's own by [`RELAY_MARK`], and give them a
//! source outside every local network.

use std::collections::HashMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{SocketAddr, SocketAddrV6};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nix::sys::socket::{self, ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn6, sockopt};
use overlay_control::api::RELAY_MARK;
use parking_lot::Mutex;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The most flows of all ports, and of one. A flood at one port leaves half for the others.
const MAX_FLOWS: usize = 16_384;
const MAX_FLOWS_PER_PORT: usize = MAX_FLOWS / 2;
const BACKLOG: i32 = 4096;
/// How long to wait after a failed accept, so that the loop never spins.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The silence after which a client is probed, so that one which has vanished frees its place.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(120);
/// The silence that ends a UDP flow: the least that RFC 4787 allows a NAT (REQ-5).
const UDP_IDLE: Duration = Duration::from_secs(120);
const MAX_DATAGRAM_BYTES: usize = 65_535;

thread_local! {
    /// The buffer for all datagrams. It is never borrowed across an `await`.
    static BUFFER: std::cell::RefCell<Vec<u8>> = std::cell::RefCell::new(vec![0; MAX_DATAGRAM_BYTES]);
}

/// The limit on the flows of all ports.
#[derive(Debug)]
pub(super) struct RelayLimit {
    permits: Arc<Semaphore>,
    last_report: Mutex<Option<Instant>>,
}

impl Default for RelayLimit {
    fn default() -> Self {
        // A connection takes two descriptors.
        let flows = MAX_FLOWS.min(super::max_descriptors() / 8);
        Self { permits: Arc::new(Semaphore::new(flows)), last_report: Mutex::new(None) }
    }
}

impl RelayLimit {
    /// A place for one more flow to `target`, whose port has `flows` already.
    fn admit(&self, target: SocketAddr, flows: usize) -> Option<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok().filter(|_| flows < MAX_FLOWS_PER_PORT);
        let mut last_report = self.last_report.lock();
        if permit.is_none() && last_report.is_none_or(|at| at.elapsed() > Duration::from_secs(60)) {
            *last_report = Some(Instant::now());
            eprintln!("IPv6 clients of {target} are refused: the relay has too many flows");
        }
        permit
    }
}

pub(super) fn listen(socket: Socket) -> io::Result<TcpListener> {
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

pub(super) fn receive(socket: Socket) -> io::Result<UdpSocket> {
    socket::setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    UdpSocket::from_std(socket.into())
}

/// Relays a TCP port. Its connections end with it.
pub(super) async fn connections(listener: TcpListener, target: SocketAddr, limit: Arc<RelayLimit>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let Some(permit) = limit.admit(target, connections.len()) else {
            reset(&client);
            continue;
        };

        connections.spawn(async move {
            if copy(&mut client, target).await.is_err() {
                reset(&client);
            }
            drop(permit);
        });
    }
}

async fn copy(client: &mut TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut server = TcpSocket::from_std_stream(marked_socket(Type::STREAM)?.into()).connect(target).await?;
    SockRef::from(&*client).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    // A connection that breaks must not look complete to the other end.
    tokio::io::copy_bidirectional(client, &mut server).await.map(drop).inspect_err(|_| reset(&server))
}

/// Makes a stream end with a reset when it is closed.
fn reset(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

fn marked_socket(kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind.nonblocking(), None)?;
    socket.set_mark(RELAY_MARK)?;
    Ok(socket)
}

/// The two ends of a client's datagrams. A reply must come from the address that it has called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ClientFlow {
    client: SocketAddrV6,
    called: [u8; 16],
}

/// The relay's end of a UDP flow towards the container.
#[derive(Debug)]
struct ServerFlow {
    socket: UdpSocket,
    last_sent: Mutex<Instant>,
    _permit: OwnedSemaphorePermit,
}

/// Relays a UDP port. A datagram that finds a queue full is dropped, as in a router.
pub(super) async fn datagrams(socket: UdpSocket, target: SocketAddr, limit: Arc<RelayLimit>) {
    let socket = Arc::new(socket);
    let mut flows: HashMap<ClientFlow, Arc<ServerFlow>> = HashMap::new();
    let mut repliers = JoinSet::new();
    loop {
        tokio::select! {
            Some(Ok(ended)) = repliers.join_next() => drop(flows.remove(&ended)),
            _ = socket.readable() => BUFFER.with_borrow_mut(|buffer| {
                let Ok((length, flow)) = socket.try_io(Interest::READABLE, || receive_from(&socket, buffer)) else { return };
                if !flows.contains_key(&flow)
                    && let Some(permit) = limit.admit(target, flows.len())
                    && let Ok(server) = ServerFlow::open(target, permit)
                {
                    repliers.spawn(replies(Arc::downgrade(&socket), flow, Arc::clone(&server)));
                    flows.insert(flow, server);
                }
                if let Some(server) = flows.get(&flow) {
                    *server.last_sent.lock() = Instant::now();
                    let _ = SockRef::from(&server.socket).send(&buffer[..length]);
                }
            }),
        }
        tokio::task::consume_budget().await;
    }
}

impl ServerFlow {
    fn open(target: SocketAddr, permit: OwnedSemaphorePermit) -> io::Result<Arc<Self>> {
        let socket = marked_socket(Type::DGRAM)?;
        socket.connect(&target.into())?;
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Arc::new(Self { socket, last_sent: Mutex::new(Instant::now()), _permit: permit }))
    }
}

/// Passes the container's datagrams to a client until the flow is idle. Returns the flow.
async fn replies(port: Weak<UdpSocket>, flow: ClientFlow, server: Arc<ServerFlow>) -> ClientFlow {
    loop {
        if tokio::time::timeout(UDP_IDLE, server.socket.readable()).await.is_err() {
            if server.last_sent.lock().elapsed() >= UDP_IDLE {
                return flow;
            }
            continue;
        }
        BUFFER.with_borrow_mut(|buffer| {
            if let (Ok(length), Some(port)) = (server.socket.try_recv(buffer), port.upgrade()) {
                let _ = send_to(&port, &buffer[..length], flow);
            }
        });
        tokio::task::consume_budget().await;
    }
}

fn receive_from(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, ClientFlow)> {
    let mut control = nix::cmsg_space!(libc::in6_pktinfo);
    let mut parts = [IoSliceMut::new(buffer)];
    let message =
        socket::recvmsg::<SockaddrIn6>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;

    let called = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr),
        _ => None,
    });
    // A port is published on the host's own addresses, and a multicast group is none of them.
    let called = called.filter(|address| !std::net::Ipv6Addr::from(*address).is_multicast());
    let (client, called) = message.address.zip(called).ok_or(io::ErrorKind::InvalidData)?;
    Ok((message.bytes, ClientFlow { client: client.into(), called }))
}

fn send_to(socket: &UdpSocket, datagram: &[u8], flow: ClientFlow) -> nix::Result<usize> {
    let source = libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: flow.called }, ipi6_ifindex: 0 };
    let control = [ControlMessage::Ipv6PacketInfo(&source)];
    let client = SockaddrIn6::from(flow.client);
    socket::sendmsg(socket.as_raw_fd(), &[IoSlice::new(datagram)], &control, MsgFlags::empty(), Some(&client))
}
