//! Many connections tried at once, each with one first packet from a port of its own.
//!
//! The sockets are opened in the network namespaces of pods and hosts and then served by one thread.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::Kubernetes;
use overlay_netns_harness::netns;
use socket2::{Domain, Socket, Type};
use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use super::model::Protocol;
use crate::kubernetes::load::Way;
use crate::kubernetes::site::eventually;
use crate::silence::catch_up;

/// The longest that one of several attempts waits for the packets that must pass.
const LONGEST_ATTEMPT: Duration = Duration::from_secs(3);
/// How long packets that must not pass are still waited for, once all the others have arrived.
const GRACE: Duration = Duration::from_millis(150);
/// The most packets that are sent without waiting for some, so that no queue overflows.
const BURST: usize = 64;
const POLL: Duration = Duration::from_millis(1);
const SCTP: i32 = 132;

/// Every probe of this process has its own number, so a late packet is never taken for another.
static NUMBERS: AtomicU32 = AtomicU32::new(1);

/// One connection to try.
#[derive(Debug, Clone)]
pub struct Probe {
    /// From where to where.
    pub way: Way,
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// Whether it must pass. TCP and UDP must be answered too.
    pub passes: bool,
}

/// Probes of TCP and UDP for ways that must be open and ways that must be closed.
pub fn probes(open: &[Way], closed: &[Way]) -> Vec<Probe> {
    let all = open.iter().map(|way| (way, true)).chain(closed.iter().map(|way| (way, false)));
    let both = |(way, passes): (&Way, bool)| {
        [Protocol::Tcp, Protocol::Udp].map(|protocol| Probe { way: way.clone(), protocol, passes })
    };
    all.flat_map(both).collect()
}

/// Waits until, in one attempt, these ways to `who` are open and those are closed.
pub fn wait_for_policies(cluster: &Kubernetes, open: &[Way], closed: &[Way]) -> Result<()> {
    wait_for_probes(cluster, &probes(open, closed))
}

/// Waits until, in one attempt, all these probes end as they must.
pub fn wait_for_probes(cluster: &Kubernetes, probes: &[Probe]) -> Result<()> {
    let mut timeout = GRACE * 2;
    eventually("the policies to be active", || {
        let differences = describe(probes, Servers::default().fates(probes, timeout, || catch_up(cluster.lab()))?);
        timeout = LONGEST_ATTEMPT.min(timeout * 5 / 4);
        ensure!(differences.is_empty(), "{}", differences.join("\n"));
        Ok(())
    })
}

/// Sockets that answer probes and note which have arrived. Probes of TCP and UDP may also go to `who`, which needs none.
#[derive(Debug, Default)]
pub struct Servers {
    listeners: Vec<TcpListener>,
    datagrams: Vec<UdpSocket>,
    /// Raw sockets, since the kernel may have no SCTP.
    sctp: Vec<UdpSocket>,
}

impl Servers {
    /// Serves these ports of these addresses in a network namespace.
    pub fn listen(&mut self, network: &str, addresses: &[IpAddr], ports: &[u16]) -> Result<()> {
        netns::within(network, || {
            for address in addresses {
                for at in ports.iter().map(|port| SocketAddr::new(*address, *port)) {
                    let listener = TcpListener::bind(at).with_context(|| format!("listening on {at}"))?;
                    listener.set_nonblocking(true)?;
                    self.listeners.push(listener);
                    let socket = open(at, Protocol::Udp)?;
                    socket.bind(&at.into())?;
                    self.datagrams.push(socket.into());
                }
                let at = SocketAddr::new(*address, 0);
                let socket = open(at, Protocol::Sctp)?;
                socket.bind(&at.into())?;
                self.sctp.push(socket.into());
            }
            Ok(())
        })
    }

    /// Tries each probe once, and describes those that do not end as they must. `timeout` is for those that must pass, and their
    /// arrival shows that the others have had their chance.
    pub fn differences(&self, probes: &[Probe], timeout: Duration) -> Result<Vec<String>> {
        Ok(describe(probes, self.fates(probes, timeout, || Ok(()))?))
    }

    /// Repeats probes that must pass until each has passed once.
    pub(super) fn wait_until_passed(&self, mut probes: Vec<Probe>, limit: Duration) -> Result<()> {
        let (start, mut timeout) = (Instant::now(), Duration::from_millis(30));
        while let Some(probe) = probes.first() {
            ensure!(
                start.elapsed() < limit,
                "{} probes never passed, such as {:?} {}",
                probes.len(),
                probe.protocol,
                probe.way
            );
            let mut fates = self.fates(&probes, timeout, || Ok(()))?.into_iter().map(|(fate, _)| fate);
            probes.retain(|probe| fates.next() != Some(probe.expected()));
            timeout = LONGEST_ATTEMPT.min(timeout * 5 / 4);
        }
        Ok(())
    }

    /// How far each probe got, and its source port. `drain` waits for the packets that must not pass.
    fn fates(
        &self,
        probes: &[Probe],
        timeout: Duration,
        drain: impl FnOnce() -> Result<()>,
    ) -> Result<Vec<(Fate, u16)>> {
        allow_many_sockets();
        let (mut attempts, mut arrived) = (Vec::new(), HashSet::new());
        let mut serve_until = |deadline: Instant, attempts: &mut [Attempt<'_>], is_done: fn(&Attempt<'_>) -> bool| loop {
            self.serve(&mut arrived);
            attempts.iter_mut().for_each(|attempt| attempt.check(&arrived));
            if attempts.iter().all(is_done) || Instant::now() >= deadline {
                break;
            }
            std::thread::sleep(POLL);
        };
        let is_through = |attempt: &Attempt<'_>| !attempt.probe.passes || attempt.fate == attempt.probe.expected();
        let of_one_client = probes.chunk_by(|one, other| one.way.network == other.way.network);
        let mut waited_for = 0;
        for burst in of_one_client.flat_map(|probes| probes.chunks(BURST)) {
            attempts.extend(netns::within(&burst[0].way.network, || {
                burst.iter().map(Attempt::start).collect::<Result<Vec<_>>>()
            })?);
            if attempts.len() - waited_for >= BURST {
                serve_until(Instant::now() + timeout / 10, &mut attempts[waited_for..], is_through);
                waited_for = attempts.len();
            }
        }
        serve_until(Instant::now() + timeout, &mut attempts, is_through);
        if probes.iter().any(|probe| !probe.passes) {
            drain()?;
            std::thread::sleep(GRACE);
        }
        serve_until(Instant::now(), &mut attempts, is_through);
        let fates = attempts.into_iter().map(|attempt| (attempt.fate, attempt.source_port())).collect();
        self.listeners.iter().for_each(|listener| while listener.accept().is_ok() {});
        Ok(fates)
    }

    fn serve(&self, arrived: &mut HashSet<u32>) {
        let mut buffer = [0; 128];
        let number = |bytes: &[u8]| bytes.first_chunk().copied().map(u32::from_be_bytes);
        for socket in &self.datagrams {
            while let Ok((length, client)) = socket.recv_from(&mut buffer) {
                arrived.extend(number(&buffer[..length]));
                let _ = socket.send_to(&buffer[..length], client);
            }
        }
        for socket in &self.sctp {
            while let Ok(length) = socket.recv(&mut buffer) {
                arrived.extend(number(&buffer[length.saturating_sub(4)..length]));
            }
        }
    }
}

/// Describes the probes that did not end as they must.
fn describe(probes: &[Probe], fates: Vec<(Fate, u16)>) -> Vec<String> {
    let wrong = probes.iter().zip(fates).filter(|(probe, (fate, _))| *fate != probe.expected());
    let describe = |(probe, (fate, port)): (&Probe, (Fate, u16))| {
        format!("{:?} {}, from port {port}: {fate:?}, not {:?}", probe.protocol, probe.way, probe.expected())
    };
    wrong.map(describe).collect()
}

/// How far a probe got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Dropped,
    Arrived,
    Answered,
}

impl Probe {
    fn expected(&self) -> Fate {
        match (self.passes, self.protocol) {
            (false, _) => Fate::Dropped,
            (true, Protocol::Sctp) => Fate::Arrived,
            (true, _) => Fate::Answered,
        }
    }
}

struct Attempt<'a> {
    probe: &'a Probe,
    number: u32,
    socket: Socket,
    fate: Fate,
}

impl Attempt<'_> {
    /// Sends the first packet from the namespace of this thread.
    fn start(probe: &Probe) -> Result<Attempt<'_>> {
        let (to, number) = (probe.way.to, NUMBERS.fetch_add(1, Ordering::Relaxed));
        let socket = open(to, probe.protocol)?;
        match probe.protocol {
            Protocol::Tcp => {
                socket.set_linger(Some(Duration::ZERO))?;
                // It is in progress, and `check` sees how it ends.
                let _ = socket.connect(&to.into());
            }
            Protocol::Udp => {
                socket.connect(&to.into())?;
                socket.send(&number.to_be_bytes())?;
            }
            _ => drop(socket.send_to(&sctp_init(to.port(), number), &SocketAddr::new(to.ip(), 0).into())?),
        }
        Ok(Attempt { probe, number, socket, fate: Fate::Dropped })
    }

    fn source_port(&self) -> u16 {
        match self.probe.protocol {
            Protocol::Sctp => sctp_source(self.number),
            _ => self.socket.local_addr().ok().and_then(|it| it.as_socket()).map_or(0, |it| it.port()),
        }
    }

    fn check(&mut self, arrived: &HashSet<u32>) {
        let is_answered = || match self.probe.protocol {
            Protocol::Tcp => self.socket.peer_addr().is_ok(),
            Protocol::Udp => self.socket.recv(&mut [std::mem::MaybeUninit::uninit(); 8]).is_ok(),
            _ => false,
        };
        if self.fate == Fate::Answered || is_answered() {
            self.fate = Fate::Answered;
        } else if arrived.contains(&self.number) {
            self.fate = Fate::Arrived;
        }
    }
}

fn open(address: SocketAddr, protocol: Protocol) -> Result<Socket> {
    let (kind, number) = match protocol {
        Protocol::Tcp => (Type::STREAM, None),
        Protocol::Udp => (Type::DGRAM, None),
        Protocol::Sctp => (Type::RAW, Some(SCTP.into())),
        Protocol::Icmp => anyhow::bail!("there is no probe for ICMP"),
    };
    Ok(Socket::new(Domain::for_address(address), kind.nonblocking(), number)?)
}

/// A packet with an INIT chunk (RFC 9260, section 3.3.2). Its last field, the initial TSN, is the number of the probe.
fn sctp_init(port: u16, number: u32) -> Vec<u8> {
    let source = u32::from(sctp_source(number));
    let words = [source << 16 | u32::from(port), 0, 0, 0x0100_0014, number, 65_535, 0x0001_0001, number];
    let mut packet: Vec<u8> = words.into_iter().flat_map(u32::to_be_bytes).collect();
    overlay_wire::crc32c::fill(&mut packet);
    packet
}

fn sctp_source(number: u32) -> u16 {
    33_000 + (number % 27_000) as u16
}

/// Thousands of probes are open at once, and the usual soft limit is 1,024 files.
fn allow_many_sockets() {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls get a pointer to a value that outlives them.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_cur.max(limit.rlim_max.min(8192));
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
}
