//! Small datagrams through as many flows as wanted, at a steady rate.
//!
//! A flow is one port of the sender and one of the receiver: twenty sockets send to up to 50,000 ports. The receiving container
//! turns every port into that of one socket before the kernel looks for its owner.

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_netns_harness::{Container, netns, nft};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Datagrams a second, and how many are sent at once: a quarter of what two processors carry.
pub(super) const RATE: u32 = 25_000;
const BURST: usize = 25;
/// Bytes in a datagram.
const PAYLOAD: usize = 64;
const SENDERS: u32 = 20;
/// Ports of the receiver that flows lead to, from 1 on.
const PORTS: u32 = 50_000;
/// The port that all flows are redirected to.
const SINK: u16 = 65_000;
/// How many flows are opened before all of them are refreshed. An answered flow is tracked for 30 s without a packet,
/// and for 120 s if it continues after 2 s.
const SLICE: u32 = 250_000;
const RECEIVE_BUFFER: usize = 32 << 20;
/// How often flows are offered until nearly all are answered.
const OFFERS: u32 = 4;
/// Idle time after which nothing more is expected.
const IDLE_TIMEOUT: Duration = Duration::from_millis(50);

/// The flows that datagrams belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flows {
    /// This many established flows, used in turn.
    Open(u32),
    /// A new flow for each datagram.
    New,
}

impl Flows {
    fn count(self) -> u32 {
        match self {
            Flows::Open(count) => count,
            Flows::New => SENDERS * PORTS,
        }
    }
}

/// Whether the receiver answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Each,
    None,
}

/// Two containers and the flows between them.
#[derive(Debug)]
pub(super) struct Traffic {
    flows: Flows,
    senders: Vec<UdpSocket>,
    sink: UdpSocket,
    /// Answers from any port.
    answers: Socket,
    from: Ipv4Addr,
    to: Ipv4Addr,
    next: u32,
    mark: u32,
}

impl Traffic {
    pub(super) fn new(from: &Container, to: &Container, flows: Flows) -> Result<Traffic> {
        let bind = |address| Ok(UdpSocket::bind(SocketAddrV4::new(address, 0))?);
        let senders = netns::within(from.view.namespace(), || (0..SENDERS).map(|_| bind(from.v4)).collect())?;
        let hook = "type filter hook prerouting priority raw; policy accept;";
        let one_port = format!("table ip lab {{\nchain arriving {{\n{hook}\nudp dport set {SINK}\n}}\n}}");
        nft(to.view.namespace(), &one_port)?;
        let (sink, answers) = netns::within(to.view.namespace(), || {
            let sink = UdpSocket::bind(SocketAddrV4::new(to.v4, SINK))?;
            // A raw socket of this protocol receives nothing, and takes whole IP packets.
            let answers = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))?;
            Ok((sink, answers))
        })?;
        let room = RECEIVE_BUFFER as libc::c_int;
        // SAFETY: the option takes an int, which lives through the call.
        unsafe {
            libc::setsockopt(sink.as_raw_fd(), libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, (&raw const room).cast(), 4)
        };
        sink.set_read_timeout(Some(IDLE_TIMEOUT))?;
        Ok(Traffic { flows, senders, sink, answers, from: from.v4, to: to.v4, next: 0, mark: 0 })
    }

    /// Opens every flow and has it answered twice, after which it lives for two minutes without a packet.
    pub(super) fn open(&mut self) -> Result<()> {
        let Flows::Open(count) = self.flows else { return Ok(()) };
        let mut arrived = 0;
        for first in (0..count).step_by(SLICE as usize) {
            let slice = SLICE.min(count - first);
            let began = Instant::now();
            self.next = first;
            self.offer(slice, Answer::Each)?;
            std::thread::sleep(Duration::from_millis(2200).saturating_sub(began.elapsed()));
            // A brief stall of the machine loses some; those are offered again.
            let mut answered = 0;
            for _ in 0..OFFERS {
                self.next = first;
                answered = self.offer(slice, Answer::Each)?;
                if answered * 100 >= u64::from(slice) * 98 {
                    break;
                }
            }
            arrived += answered;
        }
        ensure!(arrived * 100 >= u64::from(count) * 95, "only {arrived} of {count} flows were opened");
        Ok(())
    }

    /// Sends one datagram through every open flow, in the order of their opening, which gives each another two minutes.
    pub(super) fn refresh(&mut self) -> Result<()> {
        let Flows::Open(count) = self.flows else { return Ok(()) };
        self.next = 0;
        self.offer(count, Answer::None).map(drop)
    }

    /// Sends at the rate for some time; how many were sent and how many arrived.
    pub(super) fn run(&mut self, time: Duration) -> Result<(u64, u64)> {
        let count = (f64::from(RATE) * time.as_secs_f64()) as u32;
        Ok((count.into(), self.offer(count, Answer::None)?))
    }

    fn offer(&mut self, count: u32, answer: Answer) -> Result<u64> {
        self.mark += 1;
        let (first, mark) = (self.next, self.mark);
        self.next = (first + count) % self.flows.count();
        let is_sent = AtomicBool::new(false);
        let this = &*self;
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| this.receive(mark, answer, &is_sent));
            let sent = scope.spawn(|| this.send(first, count, mark)).join();
            is_sent.store(true, Relaxed);
            let arrived = receiver.join();
            sent.map_err(|_| anyhow!("the sender panicked"))??;
            arrived.map_err(|_| anyhow!("the receiver panicked"))?
        })
    }

    /// A burst goes to neighbouring ports from one socket.
    fn send(&self, first: u32, count: u32, mark: u32) -> Result<()> {
        let flows = self.flows.count();
        let each = flows.div_ceil(SENDERS);
        let (start, mut sent) = (Instant::now(), 0);
        while sent < count {
            let due = Duration::from_secs_f64(f64::from(sent) / f64::from(RATE));
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            let flow = (first + sent) % flows;
            let (sender, port) = (flow / each, flow % each);
            let burst = (BURST as u32).min(count - sent).min(each - port).min(flows - flow);
            let socket = self.senders.get(sender as usize).context("a flow has a sender")?;
            self.burst(socket, port + 1..port + 1 + burst, mark)?;
            sent += burst;
        }
        Ok(())
    }

    fn burst(&self, socket: &UdpSocket, ports: std::ops::Range<u32>, mark: u32) -> Result<()> {
        let own = socket.local_addr()?.port();
        let mut payloads = [[0u8; PAYLOAD]; BURST];
        let mut addresses: [libc::sockaddr_in; BURST] = std::array::from_fn(|_| libc::sockaddr_in {
            sin_family: libc::AF_INET as libc::sa_family_t,
            sin_port: 0,
            sin_addr: libc::in_addr { s_addr: u32::from(self.to).to_be() },
            sin_zero: [0; 8],
        });
        let mut count = 0;
        for ((payload, address), port) in payloads.iter_mut().zip(&mut addresses).zip(ports) {
            let port = u16::try_from(port)?;
            address.sin_port = port.to_be();
            payload[..4].copy_from_slice(&mark.to_be_bytes());
            payload[4..6].copy_from_slice(&port.to_be_bytes());
            payload[6..8].copy_from_slice(&own.to_be_bytes());
            count += 1;
        }
        let mut parts =
            payloads.each_mut().map(|slot| libc::iovec { iov_base: slot.as_mut_ptr().cast(), iov_len: PAYLOAD });
        // SAFETY: a message header of zeros is valid: no address and no parts.
        let mut messages: [libc::mmsghdr; BURST] = unsafe { std::mem::zeroed() };
        for ((message, part), address) in messages.iter_mut().zip(&mut parts).zip(&mut addresses) {
            (message.msg_hdr.msg_iov, message.msg_hdr.msg_iovlen) = (part, 1);
            message.msg_hdr.msg_name = (&raw mut *address).cast();
            message.msg_hdr.msg_namelen = size_of::<libc::sockaddr_in>() as libc::socklen_t;
        }
        let mut done = 0;
        while done < count {
            // SAFETY: the headers from `done` to `count` describe an address and a part each that live as long.
            let sent =
                unsafe { libc::sendmmsg(socket.as_raw_fd(), messages[done..].as_mut_ptr(), (count - done) as u32, 0) };
            match usize::try_from(sent) {
                Ok(sent) => done += sent,
                Err(_) => return Err(io::Error::last_os_error()).context("sending"),
            }
        }
        Ok(())
    }

    fn receive(&self, mark: u32, answer: Answer, is_sent: &AtomicBool) -> Result<u64> {
        let mut room = [[0u8; PAYLOAD]; BURST];
        let mut parts =
            room.each_mut().map(|slot| libc::iovec { iov_base: slot.as_mut_ptr().cast(), iov_len: PAYLOAD });
        // SAFETY: as above.
        let mut messages: [libc::mmsghdr; BURST] = unsafe { std::mem::zeroed() };
        for (message, part) in messages.iter_mut().zip(&mut parts) {
            (message.msg_hdr.msg_iov, message.msg_hdr.msg_iovlen) = (part, 1);
        }
        let near = SockAddr::from(SocketAddrV4::new(self.from, 0));
        let mut datagram = empty_datagram(self.to, self.from);
        let mut arrived = 0;
        loop {
            // SAFETY: every header describes one part with room of its own, which lives as long.
            let got = unsafe {
                let headers = messages.as_mut_ptr();
                let (count, flags) = (BURST as u32, libc::MSG_WAITFORONE);
                libc::recvmmsg(self.sink.as_raw_fd(), headers, count, flags, std::ptr::null_mut())
            };
            let Ok(got) = usize::try_from(got) else {
                let error = io::Error::last_os_error();
                let is_silent = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut);
                ensure!(is_silent || error.kind() == io::ErrorKind::Interrupted, "receiving: {error}");
                if is_silent && is_sent.load(Relaxed) {
                    return Ok(arrived);
                }
                continue;
            };
            for payload in room[..got].iter().filter(|payload| payload[..4] == mark.to_be_bytes()) {
                arrived += 1;
                if answer == Answer::Each {
                    // The flow's ports, swapped.
                    datagram[20..24].copy_from_slice(&payload[4..8]);
                    self.answers.send_to(&datagram, &near).context("answering")?;
                }
            }
        }
    }
}

/// An IPv4 header, whose checksum the kernel fills in, and a UDP header without ports and checksum.
fn empty_datagram(from: Ipv4Addr, to: Ipv4Addr) -> [u8; 28] {
    let mut bytes = [0; 28];
    (bytes[0], bytes[3], bytes[8], bytes[9], bytes[25]) = (0x45, 28, 64, 17, 8);
    bytes[12..16].copy_from_slice(&from.octets());
    bytes[16..20].copy_from_slice(&to.octets());
    bytes
}
