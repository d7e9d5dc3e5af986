//! One flow through the sending daemon alone, and through the receiving one alone.
//!
//! The flow is UDP in super-packets, because datagrams that were sealed beforehand cannot react to acknowledgements. A firewall rule
//! on h2 diverts the sealed runs to a sink. Handshakes and probes are short, and still reach the daemon there.
//!
//! Nothing else may use the flow's lane while runs are recorded, because they would then be too old. So checks of source ports go to the
//! sink too, and a flow that shares its lane with the hosts' probes is replaced.

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_netns_harness::{netns, nft};
use socket2::SockRef;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::num::NonZeroUsize;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::contenders::{OVERLAY_PORT, Rig};

const SINK_PORT: u16 = 9;
const REPLAY_PORT: u16 = 10;
/// The payload of a datagram, whose packet needs no padding, and the same with its headers and WireGuard's.
const PAYLOAD_BYTES: usize = 1380;
const SEALED_BYTES: usize = PAYLOAD_BYTES + 28 + 32;
/// The datagrams of a super-packet. Sealed, they just fit into one UDP message.
const SEGMENTS: usize = 45;
const RUN_BYTES: usize = SEGMENTS * SEALED_BYTES;
/// A run begins on a page, so that it has no more pages than one packet can refer to.
const SLOT_BYTES: usize = 64 << 10;
/// The runs of one measurement, 640 MB. The first third warms up.
const RUNS: usize = 10_000;
/// The runs under way. They keep a daemon busy while the source sleeps, and fill no queue.
const WINDOW_RUNS: usize = 20;
const PAUSE: Duration = Duration::from_micros(700);
/// Runs that have not arrived after this long without progress count as lost.
const LOST_AFTER: Duration = Duration::from_millis(20);
/// With two lanes, every second flow shares its lane with the probes.
const MAX_TRIES: u32 = 12;

/// The sockets of one rig's flow.
pub(super) struct OneFlow<'a> {
    rig: &'a Rig,
    /// In the container on h1.
    source: UdpSocket,
    /// On h2, where the sealed runs end.
    sink: UdpSocket,
    /// On h1. It sends recorded runs to the daemon on h2.
    replayer: UdpSocket,
    /// In the container on h2. Nobody reads it, so the kernel drops what arrives.
    _destination: UdpSocket,
    at_host: LinkCounter,
    at_container: LinkCounter,
}

impl<'a> OneFlow<'a> {
    pub(super) fn new(rig: &'a Rig) -> Result<Self> {
        let near = rig.lab.host("h1")?;
        let far = rig.lab.host("h2")?;
        let rules = format!(
            "table ip bench {{ chain divert {{ type filter hook prerouting priority raw - 10
                udp sport {REPLAY_PORT} udp sport set {OVERLAY_PORT} return
                udp dport {OVERLAY_PORT} @th,64,8 4 @th,184,1 1 udp dport set {SINK_PORT}
                udp dport {OVERLAY_PORT} meta length > 8000 udp dport set {SINK_PORT}
            }}\n}}"
        );
        nft(far.view().namespace(), &rules)?;

        let sink = bind(far.view().namespace(), SINK_PORT)?;
        let destination = bind(rig.to.view.namespace(), SINK_PORT)?;
        set_option(&sink, libc::SOL_UDP, libc::UDP_GRO, 1)?;
        set_option(&destination, libc::SOL_UDP, libc::UDP_GRO, 1)?;
        set_option(&sink, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, 32 << 20)?;

        let replayer = bind(near.view().namespace(), REPLAY_PORT)?;
        replayer.connect((far.underlay_v4(), OVERLAY_PORT))?;
        set_option(&replayer, libc::SOL_UDP, libc::UDP_SEGMENT, SEALED_BYTES)?;
        SockRef::from(&replayer).set_send_buffer_size(4 << 20)?;

        let at_host = LinkCounter::open(far.view().namespace(), RUN_BYTES)?;
        let at_container = LinkCounter::open(rig.to.view.namespace(), SEGMENTS * PAYLOAD_BYTES)?;
        Ok(Self { rig, source: new_source(rig)?, sink, replayer, _destination: destination, at_host, at_container })
    }

    /// The rate at which h1 seals and sends.
    pub(super) fn sender_mbit_per_s(&self) -> Result<f64> {
        let mut payload = Runs::new()?;
        payload.push(&vec![0; SEGMENTS * PAYLOAD_BYTES])?;
        payload.places = vec![payload.places[0]; RUNS];
        offer(&self.source, &payload, &self.at_host)
    }

    /// The rate at which h2 opens and delivers.
    pub(super) fn receiver_mbit_per_s(&mut self) -> Result<f64> {
        let mut tries = 1;
        loop {
            let outcome = offer(&self.replayer, &self.record()?, &self.at_container);
            if outcome.is_ok() || tries == MAX_TRIES {
                return outcome;
            }
            self.source = new_source(self.rig)?;
            self.sender_mbit_per_s()?;
            tries += 1;
        }
    }

    fn record(&self) -> Result<Runs> {
        self.sink.set_read_timeout(Some(LOST_AFTER))?;
        while self.sink.recv(&mut [0]).is_ok() {}

        let is_sent = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let recorder = scope.spawn(|| {
                let mut runs = Runs::new()?;
                let mut buffer = vec![0; SLOT_BYTES];
                loop {
                    match self.sink.recv(&mut buffer) {
                        Ok(len) => runs.push(&buffer[..len])?,
                        Err(_) if is_sent.load(Relaxed) => return Ok(runs),
                        Err(_) => {}
                    }
                }
            });

            let sent = self.sender_mbit_per_s();
            is_sent.store(true, Relaxed);
            sent.and(recorder.join().map_err(|_| anyhow!("the recorder panicked"))?)
        })
    }
}

/// Runs in a file in memory. The kernel sends them from there without a copy, which keeps the source cheap.
struct Runs {
    file: File,
    /// The offset and length of each.
    places: Vec<(usize, usize)>,
}

impl Runs {
    fn new() -> Result<Self> {
        Ok(Self { file: tempfile::tempfile_in("/dev/shm")?, places: Vec::new() })
    }

    fn push(&mut self, run: &[u8]) -> Result<()> {
        let offset = self.places.len() * SLOT_BYTES;
        self.file.write_all_at(run, offset as u64).context("writing to /dev/shm")?;
        self.places.push((offset, run.len()));
        Ok(())
    }

    fn send(&self, number: usize, socket: &UdpSocket) -> io::Result<usize> {
        let (offset, len) = self.places[number];
        SockRef::from(socket).sendfile(&self.file, offset, NonZeroUsize::new(len))
    }
}

/// A flow with a new source port.
fn new_source(rig: &Rig) -> Result<UdpSocket> {
    let source = bind(rig.from.view.namespace(), 0)?;
    source.connect((rig.to.v4, SINK_PORT))?;
    set_option(&source, libc::SOL_UDP, libc::UDP_SEGMENT, PAYLOAD_BYTES)?;
    Ok(source)
}

/// Sends the runs as fast as they arrive at the counter, and returns the rate of their payload.
fn offer(socket: &UdpSocket, runs: &Runs, counter: &LinkCounter) -> Result<f64> {
    let total = runs.places.len();
    let before = counter.runs()?;
    let mut sent = 0;
    let mut lost = 0;
    let mut last_progress = (0, Instant::now());
    let mut warm = None;

    while sent < total {
        let arrived = counter.runs()? - before;
        let now = Instant::now();
        if arrived > last_progress.0 {
            last_progress = (arrived, now);
        } else if now > last_progress.1 + LOST_AFTER {
            lost = sent.saturating_sub(arrived);
            last_progress.1 = now;
            ensure!(lost < total / 50, "many packets are lost; this kernel may lack UDP segmentation in TUN devices");
        }
        if sent >= total / 3 {
            warm.get_or_insert((arrived, now));
        }

        while sent < total.min(arrived + lost + WINDOW_RUNS) {
            runs.send(sent, socket)?;
            sent += 1;
        }
        std::thread::sleep(PAUSE);
    }

    let (arrived_before, warm_at) = warm.context("too few runs were recorded")?;
    let bits = (counter.runs()? - before - arrived_before) * SEGMENTS * PAYLOAD_BYTES * 8;
    Ok(bits as f64 / 1e6 / warm_at.elapsed().as_secs_f64())
}

/// The runs that the links of a namespace have received, from its `/proc/net/dev`.
struct LinkCounter {
    file: File,
    bytes_per_run: usize,
}

impl LinkCounter {
    /// `payload_bytes` is a run without its Ethernet, IP and UDP headers.
    fn open(namespace: &str, payload_bytes: usize) -> Result<Self> {
        let file = netns::within(namespace, || Ok(File::open("/proc/thread-self/net/dev")?))?;
        Ok(Self { file, bytes_per_run: payload_bytes + 42 })
    }

    fn runs(&self) -> Result<usize> {
        let mut text = [0; 2048];
        let len = self.file.read_at(&mut text, 0)?;
        let counters = std::str::from_utf8(&text[..len])?.split("eth0:").nth(1).context("no link eth0")?;
        Ok(counters.split_whitespace().next().unwrap_or_default().parse::<usize>()? / self.bytes_per_run)
    }
}

fn bind(namespace: &str, port: u16) -> Result<UdpSocket> {
    netns::within(namespace, || Ok(UdpSocket::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))?))
}

fn set_option(socket: &UdpSocket, level: libc::c_int, name: libc::c_int, value: usize) -> io::Result<()> {
    let value = value as libc::c_int;
    // SAFETY: the option takes an int, which lives through the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const value).cast(), 4) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
