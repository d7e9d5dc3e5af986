//! Both ends of one flow, in the hands of the test. Nothing is sent unless the test sends it.

use overlay_control::api::FlowSelector;
use overlay_netns_harness::{Container, Family, load, netns, wait_for};
use overlay_tests::{hold_much, udp_socket};
use socket2::Socket;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::fast_path::{LIMIT, MOMENT};

/// The payload of each message, in bytes.
pub(crate) const MESSAGE: usize = 8;
/// How long a message may take in a try that is repeated.
const TRY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    Tcp = 6,
    Udp = 17,
}

/// Every combination of protocol and family.
pub(crate) const KINDS: [(Protocol, Family); 4] = [
    (Protocol::Tcp, Family::V4),
    (Protocol::Tcp, Family::V6),
    (Protocol::Udp, Family::V4),
    (Protocol::Udp, Family::V6),
];

/// A port that no other flow of these tests has, so that it names the flow. The kernel might pick the daemons' port, to
/// which no container may send.
pub(crate) fn fresh_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(7000);
    NEXT.fetch_add(1, Relaxed)
}

pub(crate) fn address(container: &Container, family: Family) -> IpAddr {
    if family == Family::V4 { container.v4.into() } else { container.v6.into() }
}

/// A client and a server that are connected.
pub(crate) struct Pair {
    pub(crate) protocol: Protocol,
    pub(crate) client: Socket,
    pub(crate) server: Socket,
    /// The own addresses of the client and of the server.
    pub(crate) ends: [SocketAddr; 2],
    said: AtomicU64,
}

impl Pair {
    pub(crate) fn open(from: &Container, to: &Container, protocol: Protocol, family: Family) -> Pair {
        let listening = SocketAddr::new(address(to, family), fresh_port());
        Pair::through(from, (to.view.namespace(), listening), protocol, listening)
    }

    /// Connects to `target`, which leads to a server with this namespace and address.
    pub(crate) fn through(
        from: &Container,
        server: (&str, SocketAddr),
        protocol: Protocol,
        target: SocketAddr,
    ) -> Pair {
        let (client, server) = match protocol {
            Protocol::Tcp => connect_tcp(from, server.0, server.1, target),
            Protocol::Udp => connect_udp(from, server.0, server.1, target),
        };
        let ends = [&client, &server].map(|socket| socket.local_addr().unwrap().as_socket().unwrap());
        Pair { protocol, client, server, ends, said: AtomicU64::new(0) }
    }

    pub(crate) fn selector(&self) -> FlowSelector {
        let server = self.ends[1];
        let to = format!("{}/{}", server.ip(), if server.is_ipv4() { 32 } else { 128 }).parse().unwrap();
        let (protocol, port) = (Some(self.protocol as u8), Some(server.port()));
        FlowSelector { to: Some(to), protocol, port, ..FlowSelector::default() }
    }

    /// A rule of the policy about this flow alone. It names both ports, because a server can open a UDP flow as well.
    pub(crate) fn rule(&self, action: &str) -> String {
        let protocol = if self.protocol == Protocol::Tcp { "tcp" } else { "udp" };
        format!("{action} {protocol}/{},{} from any to any", self.ends[1].port(), self.ends[0].port())
    }

    /// Whether a new message of the client reaches the server in this time.
    pub(crate) fn forth(&self, timeout: Duration) -> bool {
        self.say(&self.client).is_some_and(|message| hears(&self.server, message, timeout))
    }

    /// Whether a new message of the server reaches the client in this time.
    pub(crate) fn back(&self, timeout: Duration) -> bool {
        self.say(&self.server).is_some_and(|message| hears(&self.client, message, timeout))
    }

    /// One message each way, which must arrive.
    pub(crate) fn exchange(&self) {
        assert!(self.forth(LIMIT), "the server hears nothing: {self}");
        assert!(self.back(LIMIT), "the client hears nothing: {self}");
    }

    /// Whether one message each way arrives soon.
    pub(crate) fn tries_exchange(&self) -> bool {
        self.forth(TRY) && self.back(TRY)
    }

    /// Sends a new message from one of the ends, unless the connection has ended.
    pub(crate) fn say(&self, from: &Socket) -> Option<[u8; MESSAGE]> {
        let message = (self.said.fetch_add(1, Relaxed) + 1).to_be_bytes();
        // The first call may report an ICMP error about an earlier packet instead.
        from.send(&message).or_else(|_| from.send(&message)).ok().map(|_| message)
    }

    /// Sends this many bytes each way over TCP, and compares what arrives.
    pub(crate) fn pour(&self, length: usize) {
        let bytes: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(length / 251 + 1)[..length].to_vec();
        for (mut from, mut to) in [(&self.client, &self.server), (&self.server, &self.client)] {
            from.set_write_timeout(Some(LIMIT)).unwrap();
            to.set_read_timeout(Some(LIMIT)).unwrap();
            let mut arrived = vec![0; length];
            std::thread::scope(|scope| {
                scope.spawn(|| from.write_all(&bytes).unwrap());
                to.read_exact(&mut arrived).unwrap_or_else(|error| panic!("{self}: {error}"));
            });
            assert!(arrived == bytes, "other bytes arrived: {self}");
        }
    }
}

impl std::fmt::Display for Pair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} from {} to {}", self.protocol, self.ends[0], self.ends[1])
    }
}

/// Sends one message each way on all these flows at once, and checks that none has arrived after `flush`.
pub(crate) fn assert_all_cut(pairs: &[&Pair], why: &str, flush: impl FnOnce()) {
    let said: Vec<_> = pairs.iter().map(|pair| [pair.say(&pair.client), pair.say(&pair.server)]).collect();
    let deadline = Instant::now() + MOMENT;
    flush();
    for (pair, messages) in pairs.iter().zip(said) {
        for ((who, to), message) in [("server", &pair.server), ("client", &pair.client)].into_iter().zip(messages) {
            let left = deadline.saturating_duration_since(Instant::now());
            assert!(!message.is_some_and(|message| hears(to, message, left)), "the {who} of {pair} hears, {why}");
        }
    }
}

/// The next datagram, if one arrives in this time.
pub(crate) fn receive(socket: &Socket, timeout: Duration) -> Option<Vec<u8>> {
    let mut buffer = vec![0; 16 << 10];
    let length = read(socket, &mut buffer, Instant::now() + timeout)?;
    Some(buffer[..length].to_vec())
}

/// Whether this message arrives. Earlier ones are skipped.
pub(crate) fn hears(socket: &Socket, message: [u8; MESSAGE], timeout: Duration) -> bool {
    let (deadline, mut buffer) = (Instant::now() + timeout, [0; MESSAGE]);
    while read(socket, &mut buffer, deadline).is_some() {
        if buffer == message {
            return true;
        }
    }
    false
}

fn read(mut socket: &Socket, buffer: &mut [u8], deadline: Instant) -> Option<usize> {
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        socket.set_read_timeout(Some(left.max(Duration::from_millis(1)))).unwrap();
        match socket.read(buffer) {
            Ok(length) => return Some(length).filter(|length| *length > 0),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
            // A reset or an ICMP error is reported once, ahead of what has arrived.
            Err(error) if error.kind() == ErrorKind::NotConnected => return None,
            Err(_) => {}
        }
    }
}

fn connect_tcp(from: &Container, namespace: &str, listening: SocketAddr, target: SocketAddr) -> (Socket, Socket) {
    let listener = netns::within(namespace, || load::listen(listening)).unwrap();
    let (client, _) = wait_for(&format!("a connection to {target}"), LIMIT, || {
        netns::within(from.view.namespace(), || load::connect(target, LIMIT)).ok()
    })
    .unwrap();
    let [client, server] = [client, listener.accept().unwrap().0].map(|stream| {
        stream.set_nodelay(true).unwrap();
        let socket = Socket::from(stream);
        // A connection that has been cut must not go on sending into the next test.
        socket.set_linger(Some(Duration::ZERO)).unwrap();
        socket
    });
    (client, server)
}

fn connect_udp(from: &Container, namespace: &str, listening: SocketAddr, target: SocketAddr) -> (Socket, Socket) {
    let own = address(from, if target.is_ipv4() { Family::V4 } else { Family::V6 });
    let client = udp_socket(from.view.namespace(), SocketAddr::new(own, fresh_port())).unwrap();
    let server = udp_socket(namespace, listening).unwrap();
    client.connect(target).unwrap();
    server.set_read_timeout(Some(TRY)).unwrap();
    let ((_, seen_as), _) = wait_for(&format!("a datagram to {target}"), LIMIT, || {
        client.send(&[0; MESSAGE]).ok()?;
        server.recv_from(&mut [0; MESSAGE]).ok()
    })
    .unwrap();
    server.connect(seen_as).unwrap();
    hold_much(&server).unwrap();
    (client.into(), server.into())
}
