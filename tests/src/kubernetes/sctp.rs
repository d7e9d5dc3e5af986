//! Just enough SCTP over raw sockets to open an association and send heartbeats (RFC 9260, sections 5.1 and 8.3), because not every
//! kernel has SCTP sockets. Both ends ignore a packet whose checksum or tag is wrong, as a real stack does.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_netns_harness::netns;
use overlay_wire::crc32c;
use overlay_wire::packet::{SctpHeader, protocol};
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const HEARTBEAT_ACK: u8 = 5;
const STATE_COOKIE: u16 = 7;
const HEARTBEAT_INFO: u16 = 1;
/// Bytes of an INIT or INIT ACK before its parameters.
const FIXED_LEN: usize = 16;
/// Clients have ports from here on, so servers must have lower ones.
const FIRST_CLIENT_PORT: u16 = 40_000;
/// How soon a server notices that it was dropped.
const POLL: Duration = Duration::from_millis(50);

/// Accepts associations in a network namespace, in both families, until it is dropped. An INIT to another port gets no answer.
#[derive(Debug)]
pub struct Server {
    is_stopped: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    /// Listens at these ports, which must be below 40,000.
    pub fn start(network: &str, ports: &[u16]) -> Result<Server> {
        let sockets = netns::within(network, || Ok([raw_socket(Domain::IPV4)?, raw_socket(Domain::IPV6)?]))?;
        let is_stopped = Arc::new(AtomicBool::new(false));
        let threads = sockets.map(|socket| {
            let (is_stopped, ports) = (Arc::clone(&is_stopped), ports.to_vec());
            std::thread::spawn(move || {
                while !is_stopped.load(Ordering::Relaxed) {
                    if let Some(packet) = receive(&socket, POLL).filter(|it| ports.contains(&it.header.dst_port)) {
                        // The client notices a lost answer.
                        let _ = answer(&socket, &packet);
                    }
                }
            })
        });
        Ok(Server { is_stopped, threads: threads.into() })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// The server keeps no state: its tag is the complement of the client's, and its cookie is the client's address.
fn answer(socket: &UdpSocket, packet: &Packet) -> io::Result<()> {
    let asked = packet.header;
    let (chunk, tag, value) = match (asked.chunk, packet.value.first_chunk()) {
        (SctpHeader::INIT, Some(tag)) if asked.is_init() => {
            let tag = u32::from_be_bytes(*tag);
            let cookie = parameter(STATE_COOKIE, packet.from.to_string().as_bytes());
            (SctpHeader::INIT_ACK, tag, [fixed_part(!tag), cookie].concat())
        }
        (SctpHeader::COOKIE_ECHO, _) => (SctpHeader::COOKIE_ACK, !asked.tag, Vec::new()),
        (SctpHeader::HEARTBEAT, _) => (HEARTBEAT_ACK, !asked.tag, packet.value.clone()),
        _ => return Ok(()),
    };
    let header = SctpHeader { src_port: asked.dst_port, dst_port: asked.src_port, tag, chunk, chunk_flags: 0 };
    socket.send_to(&header.to_bytes(&value), (packet.from, 0)).map(drop)
}

/// The client's end of an association with a [`Server`]. Dropping it sends an ABORT.
#[derive(Debug)]
pub struct Association {
    socket: UdpSocket,
    to: SocketAddr,
    port: u16,
    tag: u32,
    timeout: Duration,
    /// The client's address as the server saw it; `None` until the server has answered.
    pub seen_as: Option<IpAddr>,
}

impl Association {
    /// Opens one from a network namespace. Nothing is sent twice, and the timeout holds for each answer.
    pub fn open(network: &str, to: impl Into<SocketAddr>, timeout: Duration) -> Result<Association> {
        let to = to.into();
        netns::within(network, || Association::open_here(to, timeout))
    }

    /// Does the same from the namespace of this thread.
    pub fn open_here(to: SocketAddr, timeout: Duration) -> Result<Association> {
        static OPENED: AtomicU32 = AtomicU32::new(0);
        let number = OPENED.fetch_add(1, Ordering::Relaxed);
        let (port, tag) = (FIRST_CLIENT_PORT + (number % 20_000) as u16, 0x1000_0000 + number);
        let socket = raw_socket(Domain::for_address(to))?;
        // In IPv6 a raw socket learns the path MTU only if it is connected.
        socket.connect((to.ip(), 0)).with_context(|| format!("finding a route to {to}"))?;
        let mut own = Association { socket, to, port, tag, timeout, seen_as: None };
        let accepted = own.exchange(SctpHeader::INIT, &fixed_part(tag), SctpHeader::INIT_ACK)?;
        let cookie = accepted.get(FIXED_LEN + 4..).context("an INIT ACK without a cookie")?;
        own.seen_as = Some(std::str::from_utf8(cookie)?.parse()?);
        own.exchange(SctpHeader::COOKIE_ECHO, cookie, SctpHeader::COOKIE_ACK)?;
        Ok(own)
    }

    /// Sends a heartbeat with this many bytes, which the server returns. The kernel sends a large one in fragments.
    pub fn heartbeat(&self, bytes: usize) -> Result<()> {
        let info = parameter(HEARTBEAT_INFO, &Vec::from_iter((0..bytes).map(|at| at as u8)));
        ensure!(self.exchange(SctpHeader::HEARTBEAT, &info, HEARTBEAT_ACK)? == info, "another heartbeat came back");
        Ok(())
    }

    fn send(&self, chunk: u8, value: &[u8]) -> io::Result<usize> {
        let tag = if chunk == SctpHeader::INIT { 0 } else { !self.tag };
        let header = SctpHeader { src_port: self.port, dst_port: self.to.port(), tag, chunk, chunk_flags: 0 };
        self.socket.send_to(&header.to_bytes(value), (self.to.ip(), 0))
    }

    /// Sends a chunk, and returns the value of the answer.
    fn exchange(&self, chunk: u8, value: &[u8], expected: u8) -> Result<Vec<u8>> {
        let (to, deadline) = (self.to, Instant::now() + self.timeout);
        self.send(chunk, value).with_context(|| format!("sending SCTP to {to}"))?;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            let Some(Packet { from, header, value }) = receive(&self.socket, left) else { continue };
            let tag =
                if header.is_last() && header.chunk_flags == SctpHeader::REFLECTED { !self.tag } else { self.tag };
            if (from, header.src_port, header.dst_port, header.tag) == (to.ip(), to.port(), self.port, tag) {
                ensure!(header.chunk != SctpHeader::ABORT, "{to} answered with an ABORT");
                ensure!(header.chunk == expected, "{to} answered chunk {chunk} with chunk {}", header.chunk);
                return Ok(value);
            }
        }
        bail!("{to} did not answer chunk {chunk} within {:?}", self.timeout)
    }
}

impl Drop for Association {
    fn drop(&mut self) {
        if self.seen_as.is_some() {
            let _ = self.send(SctpHeader::ABORT, &[]);
        }
    }
}

/// A packet with a right checksum, and its first chunk.
struct Packet {
    from: IpAddr,
    header: SctpHeader,
    value: Vec<u8>,
}

/// A raw socket. It is wrapped as a `UdpSocket`, whose methods need no `unsafe`.
fn raw_socket(domain: Domain) -> Result<UdpSocket> {
    let socket = Socket::new(domain, Type::RAW, Some(i32::from(protocol::SCTP).into()));
    Ok(socket.context("opening a raw socket for SCTP")?.into())
}

fn receive(socket: &UdpSocket, timeout: Duration) -> Option<Packet> {
    let mut buffer = [0; 16_384];
    socket.set_read_timeout(Some(timeout.max(Duration::from_millis(1)))).ok()?;
    let (len, from) = socket.recv_from(&mut buffer).ok()?;
    // A raw socket gets the IP header only in IPv4.
    let start = if from.is_ipv4() { usize::from(buffer[0] & 0x0f) * 4 } else { 0 };
    let bytes = buffer.get(start..len).filter(|bytes| bytes.len() >= SctpHeader::MIN_LEN && crc32c::verify(bytes))?;
    let word = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
    let tag = u32::from(word(4)) << 16 | u32::from(word(6));
    let header = SctpHeader { src_port: word(0), dst_port: word(2), tag, chunk: bytes[12], chunk_flags: bytes[13] };
    let value = bytes.get(SctpHeader::MIN_LEN..SctpHeader::HEADER_LEN + usize::from(word(14)))?.to_vec();
    Some(Packet { from: from.ip(), header, value })
}

/// The start of an INIT or INIT ACK: the tag, a window of 64 KiB, one stream each way, and the first sequence number.
fn fixed_part(tag: u32) -> Vec<u8> {
    [tag, 0x1_0000, 0x1_0001, 1].map(u32::to_be_bytes).concat()
}

fn parameter(kind: u16, value: &[u8]) -> Vec<u8> {
    [&kind.to_be_bytes(), &(value.len() as u16 + 4).to_be_bytes(), value].concat()
}
