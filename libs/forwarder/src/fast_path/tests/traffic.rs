//! Random conversations, with packets of every kind that is nearly right among them.

use std::net::{IpAddr, SocketAddr};

use etherparse::{PacketBuilder, TcpHeader, TcpOptionElement};
use overlay_wire::gre::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, GreHeader};
use overlay_wire::ipip::OuterHeader;
use overlay_wire::offload::{GsoKind, VnetHeader};
use overlay_wire::packet::{Headers, TcpFlags, protocol};
use overlay_wire::{Encapsulation, checksum, ecn};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::host::{PEERS, SERVER_PORT, VIP_PORT, container, tunnel, vip};

pub(super) struct Dice(ChaCha8Rng);

impl Dice {
    pub(super) fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0.next_u32() as usize % bound
    }

    fn one_in(&mut self, cases: usize) -> bool {
        self.below(cases) == 0
    }

    /// A distance of any order of magnitude, forwards or backwards.
    fn distance(&mut self) -> u32 {
        let distance = self.0.next_u32() >> self.below(32);
        if self.one_in(2) { distance } else { distance.wrapping_neg() }
    }

    fn flip(&mut self, bytes: &mut [u8]) {
        bytes[self.below(bytes.len())] ^= 1 << self.below(8);
    }
}

/// One packet, and where it enters the host.
#[derive(Debug)]
pub(super) enum Arrival {
    /// With whether a container's own TCP or UDP could have made it.
    Tun(VnetHeader, Vec<u8>, bool),
    /// With whether the frame says IPv4.
    Underlay(bool, Vec<u8>),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Kind {
    /// Where the server is.
    pub(super) place: u8,
    pub(super) is_ipv4: bool,
    pub(super) is_tcp: bool,
    pub(super) is_by_vip: bool,
}

/// A container of this host talks to a server.
pub(super) struct Conversation {
    pub(super) kind: Kind,
    port: u16,
    /// The next sequence number of client and server.
    next: [u32; 2],
    pub(super) packets: usize,
}

impl Conversation {
    pub(super) fn new(kind: Kind, port: u16, dice: &mut Dice) -> Self {
        // Sequence numbers soon wrap around in half of them.
        let next = [0, 1].map(|_| dice.distance());
        Self { kind, port, next, packets: 0 }
    }

    /// The next packet, and whether it comes from the server. One in `odd_one_in` is odd after the handshake.
    pub(super) fn next(&mut self, dice: &mut Dice, odd_one_in: usize) -> (Arrival, bool) {
        let (number, is_tcp) = (self.packets, self.kind.is_tcp);
        self.packets += 1;
        let side = if number < 3 { number % 2 } else { dice.below(2) };
        let oddity = (number >= 3 && dice.one_in(odd_one_in)).then(|| dice.below(12));
        let is_local = side == 0 || self.kind.place == PEERS;
        let is_joined = number >= 3 && is_local && dice.one_in(if is_tcp { 5 } else { 100 });
        let len = match dice.below(8) {
            _ if number < 3 && is_tcp => 0,
            _ if is_joined => 1300 + dice.below(6000),
            _ if oddity == Some(0) => 1200 + dice.below(200),
            0 => 0,
            1 => dice.below(1200),
            _ => dice.below(100),
        };
        let mut flags = *[TcpFlags::SYN, TcpFlags::SYN | TcpFlags::ACK].get(number).unwrap_or(&TcpFlags::ACK);
        let (mut seq, mut ack) = (self.next[side], self.next[1 - side]);
        match oddity {
            Some(1) => flags ^= 1 << dice.below(8),
            Some(2) => seq = seq.wrapping_add(dice.distance()),
            Some(3) => ack = ack.wrapping_add(dice.distance()),
            None => self.next[side] = seq.wrapping_add(len as u32 + u32::from(number < 2)),
            Some(_) => {}
        }
        let mut packet = self.build(side, flags, seq, ack, len, dice);
        let mut headers = Headers::parse(&packet).expect("a packet");
        ecn::set_tos(&mut packet, &mut headers, dice.below(256) as u8);
        let mut vnet = VnetHeader::default();
        if is_joined || is_local && dice.one_in(2) {
            vnet = unfinish(
                &mut packet,
                &headers,
                is_joined.then(|| 1000 + dice.below(if oddity == Some(0) { 300 } else { 200 }) as u16),
            );
        }
        match oddity {
            Some(4) => dice.flip(&mut packet[..headers.l4_offset.into()]),
            Some(5) if !vnet.needs_checksum => dice.flip(&mut packet),
            Some(5 | 6) if !vnet.needs_checksum => {
                dice.flip(&mut packet[headers.l4_offset.into()..headers.payload_offset()]);
                if let Ok(headers) = Headers::parse(&packet) {
                    checksum::fill_transport(&mut packet, &headers);
                }
            }
            Some(7) if !is_joined => packet.resize(packet.len() + dice.below(9) - 4, 0),
            // The checksum is to be written over another field.
            Some(8) if vnet.needs_checksum => vnet.csum_offset = 2 * dice.below(12) as u16,
            _ => {}
        }
        if is_local {
            return (Arrival::Tun(vnet, packet, !matches!(oddity, Some(4 | 5 | 8))), side == 1);
        }
        let peer = if oddity == Some(9) { dice.below(PEERS.into()) as u8 } else { self.kind.place };
        let outer_tos = if oddity == Some(10) { dice.below(256) as u8 } else { ecn::encapsulate(headers.tos) };
        let mut outer = outer_headers(peer, self.kind.is_ipv4, packet.len(), outer_tos);
        let is_ipv4 = outer[0] >> 4 == 4;
        if oddity == Some(11) {
            dice.flip(&mut outer);
            if is_ipv4 && !dice.one_in(4) {
                checksum::fill_ipv4_header(&mut outer, 20);
            }
        }
        (Arrival::Underlay(is_ipv4, [outer, packet].concat()), true)
    }

    /// A bare acknowledgement from the client, with any sequence number.
    pub(super) fn acknowledgement(&self, seq: u32, dice: &mut Dice) -> Vec<u8> {
        self.build(0, TcpFlags::ACK, seq, self.next[1], 0, dice)
    }

    /// A packet of the client with so much payload, whose checksum is left to the device. A long one is a super-packet.
    pub(super) fn unfinished(&self, len: usize, dice: &mut Dice) -> (VnetHeader, Vec<u8>) {
        let mut packet = self.build(0, TcpFlags::ACK, self.next[0], self.next[1], len, dice);
        let headers = Headers::parse(&packet).expect("a packet");
        (unfinish(&mut packet, &headers, (len > 1200).then_some(1000)), packet)
    }

    fn build(&self, side: usize, flags: u8, seq: u32, ack: u32, len: usize, dice: &mut Dice) -> Vec<u8> {
        let Kind { place, is_ipv4, is_tcp, is_by_vip } = self.kind;
        let client = SocketAddr::new(container(PEERS, 5, is_ipv4), self.port);
        let server = SocketAddr::new(container(place, 9, is_ipv4), SERVER_PORT);
        let (src, dst) = match side {
            0 if is_by_vip => (client, SocketAddr::new(vip(place, is_ipv4), VIP_PORT)),
            0 => (client, server),
            _ => (server, client),
        };
        let hops = 1 + dice.below(255) as u8;
        let ip = match (src.ip(), dst.ip()) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => PacketBuilder::ipv4(src.octets(), dst.octets(), hops),
            (IpAddr::V6(src), IpAddr::V6(dst)) => PacketBuilder::ipv6(src.octets(), dst.octets(), hops),
            _ => unreachable!("one family"),
        };
        let (mut payload, mut packet) = (vec![0; len], Vec::new());
        dice.0.fill_bytes(&mut payload);
        if !is_tcp {
            ip.udp(src.port(), dst.port()).write(&mut packet, &payload).expect("memory");
            return packet;
        }
        let mut tcp = TcpHeader::new(src.port(), dst.port(), seq, 16_000 + dice.below(16_000) as u16);
        let has = |bit: u8| flags >> bit & 1 == 1;
        (tcp.fin, tcp.syn, tcp.rst, tcp.psh) = (has(0), has(1), has(2), has(3));
        (tcp.ack, tcp.urg, tcp.ece, tcp.cwr) = (has(4), has(5), has(6), has(7));
        tcp.acknowledgment_number = ack;
        let option = if tcp.syn { TcpOptionElement::WindowScale(2) } else { TcpOptionElement::Timestamp(seq, ack) };
        tcp.set_options(&[option]).expect("it fits");
        ip.tcp_header(tcp).write(&mut packet, &payload).expect("memory");
        packet
    }
}

/// Leaves the checksum to the device, as a container's kernel does, and the cutting too if there is a segment size.
fn unfinish(packet: &mut [u8], headers: &Headers, gso_size: Option<u16>) -> VnetHeader {
    let is_tcp = headers.protocol == protocol::TCP;
    let (csum_start, csum_offset) = (headers.l4_offset, if is_tcp { 16 } else { 6 });
    let pseudo = checksum::pseudo_header(headers.src, headers.dst, headers.protocol, headers.total_len - csum_start);
    packet[usize::from(csum_start + csum_offset)..][..2].copy_from_slice(&pseudo.to_be_bytes());
    let gso = match (gso_size, is_tcp, headers.is_ipv4()) {
        (None, ..) => GsoKind::None,
        (_, false, _) => GsoKind::Udp,
        (_, _, true) => GsoKind::TcpV4,
        (_, _, false) => GsoKind::TcpV6,
    };
    let (header_len, gso_size) = (headers.payload_offset() as u16, gso_size.unwrap_or(0));
    VnetHeader { needs_checksum: true, gso, header_len, gso_size, csum_start, csum_offset }
}

/// The outer headers that a peer adds.
fn outer_headers(peer: u8, is_ipv4: bool, len: usize, tos: u8) -> Vec<u8> {
    let (dst, src, kind, key) = tunnel(peer);
    let inside = if is_ipv4 { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 };
    let gre =
        (kind == Encapsulation::Gre).then_some(GreHeader { protocol: inside, key, sequence: None, checksum: false });
    let protocol = match (gre, is_ipv4) {
        (Some(_), _) => protocol::GRE,
        (None, true) => protocol::IPV4,
        (None, false) => protocol::IPV6,
    };
    let gre_len = gre.map_or(0, |gre| gre.buffer_len());
    let outer = OuterHeader { src, dst, protocol, tos, ttl: 60, payload_len: (gre_len + len) as u16 };
    let mut bytes = vec![0; outer.buffer_len() + gre_len];
    let at = outer.emit(&mut bytes).expect("room");
    if let Some(gre) = gre {
        gre.emit(&mut bytes[at..]);
    }
    bytes
}
