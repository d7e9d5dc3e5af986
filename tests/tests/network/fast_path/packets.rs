//! Packets of a flow that are made by hand, and packets that are seen on a device.

use overlay_netns_harness::wait_for;
use overlay_tests::{Capture, Outer, ipv4, raw_sender, raw_sender_v6};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use crate::fast_path::LIMIT;
use crate::fast_path::pair::{Pair, Protocol};
use crate::fast_path::site::Site;

/// The length of an Ethernet header.
pub(crate) const ETHERNET: usize = 14;

/// The sum of RFC 1071, not yet inverted.
pub(crate) fn sum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u32::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let all: u32 = bytes.chunks(2).map(word).sum();
    let folded = (all & 0xffff) + (all >> 16);
    ((folded & 0xffff) + (folded >> 16)) as u16
}

/// The pseudo-header of a packet from the client to the server. It has the same sum in both families' layouts.
pub(crate) fn pseudo_header(pair: &Pair, length: usize) -> Vec<u8> {
    let octets = |end: SocketAddr| match end.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let rest = [[0, pair.protocol as u8], (length as u16).to_be_bytes()].concat();
    [octets(pair.ends[0]), octets(pair.ends[1]), rest].concat()
}

/// A datagram of the client, with a finished checksum.
pub(crate) fn datagram(pair: &Pair, payload: &[u8]) -> Vec<u8> {
    from_client(pair, &[&(8 + payload.len() as u16).to_be_bytes()[..], &[0, 0], payload].concat())
}

/// A segment of the client with this sequence number and acknowledgement, and a finished checksum.
pub(crate) fn segment(pair: &Pair, (seq, ack): (u32, u32), flags: u8, payload: &[u8]) -> Vec<u8> {
    from_client(pair, &[&seq.to_be_bytes()[..], &ack.to_be_bytes(), &[0x50, flags, 1, 0, 0, 0, 0, 0], payload].concat())
}

fn from_client(pair: &Pair, behind_ports: &[u8]) -> Vec<u8> {
    let ports = pair.ends.map(|end| end.port().to_be_bytes()).concat();
    let mut transport = [&ports[..], behind_ports].concat();
    let checksum = match !sum(&[&pseudo_header(pair, transport.len())[..], &transport].concat()) {
        0 => 0xffff,
        checksum => checksum,
    };
    let at = if pair.protocol == Protocol::Tcp { 16 } else { 6 };
    transport[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
    match pair.ends.map(|end| end.ip()) {
        [IpAddr::V4(from), IpAddr::V4(to)] => ipv4(from, to, pair.protocol as u8, &transport),
        [IpAddr::V6(from), IpAddr::V6(to)] => {
            let [high, low] = (transport.len() as u16).to_be_bytes();
            let head = [0x60, 0, 0, 0, high, low, pair.protocol as u8, 64];
            [&head[..], &from.octets(), &to.octets(), &transport].concat()
        }
        _ => panic!("two families: {pair}"),
    }
}

/// The same packet with this DSCP and ECN, and this many hops left.
pub(crate) fn marked(mut packet: Vec<u8>, tos: u8, hops: u8) -> Vec<u8> {
    if packet[0] >> 4 == 6 {
        (packet[0], packet[1], packet[7]) = (0x60 | tos >> 4, tos << 4, hops);
    } else {
        (packet[1], packet[8], packet[10], packet[11]) = (tos, hops, 0, 0);
        let checksum = !sum(&packet[..20]);
        packet[10..12].copy_from_slice(&checksum.to_be_bytes());
    }
    packet
}

/// Sends whole packets from a namespace.
pub(crate) fn send_raw(namespace: &str, to: IpAddr, packets: &[Vec<u8>]) {
    let (v4, v6) = (raw_sender(namespace).unwrap(), raw_sender_v6(namespace).unwrap());
    for packet in packets {
        if to.is_ipv4() { v4(packet, SocketAddr::new(to, 0)) } else { v6(packet, to) }.unwrap();
    }
}

/// The outer headers of packets to `h2`, which the switch can send in the name of any host.
#[derive(Clone)]
pub(crate) struct Tunnel {
    pub(crate) source: Ipv4Addr,
    pub(crate) protocol: u8,
    /// The GRE header; empty for IPIP.
    pub(crate) gre: Vec<u8>,
    pub(crate) tos: u8,
}

impl Tunnel {
    /// The headers that `h1` gives the packets of a flow.
    pub(crate) fn of(site: &Site, pair: &Pair) -> Tunnel {
        let tap = Tap::start(&site.namespace("h2"), "eth0", &pair.ends.map(|end| end.port().to_be_bytes()).concat());
        pair.exchange();
        let frame = tap.await_frames(1).remove(0);
        let outer = Outer::parse(&frame).unwrap();
        let IpAddr::V4(source) = outer.source else { panic!("the underlay is IPv6") };
        let gre = outer.payload[..if outer.protocol == 47 { 8 } else { 0 }].to_vec();
        Tunnel { source, protocol: outer.protocol, gre, tos: 0 }
    }

    /// Sends an inner packet this many times.
    pub(crate) fn send(&self, site: &Site, inner: &[u8], times: usize) {
        let to = site.lab.host("h2").unwrap().underlay_v4();
        let packet = marked(ipv4(self.source, to, self.protocol, &[&self.gre, inner].concat()), self.tos, 64);
        send_raw(&site.namespace("sw"), to.into(), &vec![packet; times]);
    }
}

/// Keeps the frames on a device that contain some bytes.
pub(crate) struct Tap {
    capture: Capture,
    frames: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Tap {
    pub(crate) fn start(namespace: &str, device: &str, bytes: &[u8]) -> Tap {
        let frames = Arc::new(Mutex::new(Vec::new()));
        let (kept, is_wanted) = (Arc::clone(&frames), Capture::containing(bytes));
        let keep = move |frame: &[u8]| is_wanted(frame).then(|| kept.lock().unwrap().push(frame.to_vec())).is_some();
        Tap { capture: Capture::start_on(namespace, device, keep).unwrap(), frames }
    }

    /// Waits until at least this many frames have passed, and returns all so far.
    pub(crate) fn await_frames(&self, count: usize) -> Vec<Vec<u8>> {
        let enough = || Some(self.frames.lock().unwrap().clone()).filter(|frames| frames.len() >= count);
        wait_for(&format!("{count} frames"), LIMIT, enough).unwrap().0
    }

    /// Ends once the device is quiet, and returns all frames.
    pub(crate) fn finish(self) -> Vec<Vec<u8>> {
        self.capture.finish();
        std::mem::take(&mut self.frames.lock().unwrap())
    }
}
