//! Finds the segment size of packets that the kernel has joined (GRO) inside GRE and IPIP, which a raw socket does not tell.
//!
//! With `rx-udp-gro-forwarding` or `rx-gro-list`, a network interface joins inner UDP datagrams, and their boundaries are gone from
//! the bytes. Every raw socket gets its own copy of each packet, so a second socket runs a filter that keeps only joined packets and
//! trims each to its segment size. That trimmed copy is a *note*.
//! Its length is the answer; its time of arrival and its first bytes say which packet
//! it belongs to. The kernel serves the newest socket first, so the note is there before its packet.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use overlay_wire::packet::protocol;

use super::socket::attach_filter;
use super::{RawProtocol, ReceiveBatch, SocketMessage, UnderlayFamily, open_raw};
use crate::ebpf::code::BpfRegister::{R0, R1, R6, R7, R8, R9};
use crate::ebpf::code::{AccessWidth, AluOperation, BpfAssembler, JumpCondition, JumpLabel};
use crate::ebpf::{self, ProgramType};

/// Where `gso_size` lies in `struct __sk_buff` (Linux 5.7).
const GSO_SIZE: i16 = 176;
/// A note is this much longer than a segment. No packet has fewer bytes of headers, so there is always enough to trim.
const NOTE_OVERHEAD: usize = 20 + 8;
/// Bytes of a note that are compared with its packet, for clocks that give two packets the same time.
const COMPARED_BYTES: usize = 64;
/// Notes that are read ahead. Packets that arrive on different processors may stand in another order on the two sockets.
const READ_AHEAD: usize = 64;
/// Notes kept at most; the oldest goes first.
const MAX_NOTES: usize = 4 * READ_AHEAD;
/// Calls for notes on behalf of one packet at most.
const MAX_READS: usize = 4096;
/// A note that is this much older than the packet in hand has lost its own packet.
const STALE_AFTER: Duration = Duration::from_millis(100);
/// Notes are lost only while their socket is full, and it is read well within this time.
const LOSS_WINDOW: Duration = Duration::from_secs(1);
/// No packet waits this long, so a note that is further ahead was made before the clock was set back.
const MAX_TIME_AHEAD: Duration = Duration::from_secs(10);

/// Opens the socket for the notes about a raw socket that is open already.
///
/// # Errors
/// When the kernel has no eBPF, does not permit it, or is older than Linux 5.7.
pub fn open(family: UnderlayFamily, protocol: RawProtocol, mark: u32) -> io::Result<OwnedFd> {
    let program = ebpf::load(ProgramType::SocketFilter, "overlay_joined", &program(family, protocol))?;
    let socket = open_raw(family, protocol, mark).map_err(io::Error::other)?;
    attach_filter(&socket, program.as_fd())?;
    // Discard packets that arrived before the filter was attached.
    let mut batch = ReceiveBatch::new(MAX_NOTES, 1);
    (0..MAX_NOTES).find(|_| batch.receive(socket.as_raw_fd()).is_err());
    Ok(socket)
}

/// The kernel's note about one joined packet.
#[derive(Debug)]
struct SegmentNote {
    arrived: Duration,
    segment: usize,
    head: [u8; COMPARED_BYTES],
}

impl SegmentNote {
    fn of(message: &SocketMessage<&[u8]>) -> Option<Self> {
        let segment = message.bytes.len().checked_sub(NOTE_OVERHEAD).filter(|segment| *segment > 0)?;
        let mut head = [0; COMPARED_BYTES];
        let len = message.bytes.len().min(COMPARED_BYTES);
        head[..len].copy_from_slice(&message.bytes[..len]);
        Some(Self { arrived: message.arrived?, segment, head })
    }

    fn is_about(&self, packet: &SocketMessage<&[u8]>) -> bool {
        let head = &self.head[..(self.segment + NOTE_OVERHEAD).min(COMPARED_BYTES)];
        Some(self.arrived) == packet.arrived && packet.bytes.starts_with(head)
    }
}

/// Reads the notes about one raw socket.
#[derive(Debug)]
pub(crate) struct SegmentSizes {
    socket: Arc<OwnedFd>,
    batch: ReceiveBatch,
    notes: VecDeque<SegmentNote>,
    /// The socket was found empty since the packets in hand were received.
    is_drained: bool,
    /// How many notes the socket has had no room for.
    overflows: u32,
    /// When a note was last lost.
    lost_at: Option<Duration>,
}

impl SegmentSizes {
    /// Reads from a socket that [`open`] made.
    #[must_use]
    pub(crate) fn new(socket: Arc<OwnedFd>) -> Self {
        let batch = ReceiveBatch::new(8, usize::from(u16::MAX));
        Self {
            socket,
            batch,
            notes: VecDeque::with_capacity(MAX_NOTES),
            is_drained: false,
            overflows: 0,
            lost_at: None,
        }
    }

    /// Says that more packets were received, whose notes may not have been read yet.
    pub(crate) fn expect_more(&mut self) {
        self.is_drained = false;
    }

    /// The bytes of payload in each segment of a packet; `None` if it was not joined. TCP has a note only where its checksum field
    /// does not show that it was joined.
    #[inline]
    pub(crate) fn find(&mut self, packet: &SocketMessage<&[u8]>) -> Option<usize> {
        if self.is_drained && self.notes.is_empty() { None } else { self.search(packet) }
    }

    /// Whether notes were lost at about the time of this packet.
    #[inline]
    #[must_use]
    pub(crate) fn may_have_lost_note(&self, packet: &SocketMessage<&[u8]>) -> bool {
        self.lost_at.is_some_and(|lost| packet.arrived.is_none_or(|arrived| lost.abs_diff(arrived) < LOSS_WINDOW))
    }

    fn search(&mut self, packet: &SocketMessage<&[u8]>) -> Option<usize> {
        let arrived = packet.arrived?;
        // The socket holds a few thousand notes at most; the bound is for a flood that never lets it run empty.
        for _ in 0..MAX_READS {
            self.notes.retain(|note| note.arrived + STALE_AFTER > arrived && note.arrived < arrived + MAX_TIME_AHEAD);
            if let Some(at) = self.notes.iter().position(|note| note.is_about(packet)) {
                return self.notes.remove(at).map(|note| note.segment);
            }
            if self.is_drained || self.notes.iter().filter(|note| note.arrived >= arrived).count() >= READ_AHEAD {
                return None;
            }
            self.read();
        }
        None
    }

    fn read(&mut self) {
        let (count, is_empty) = self.batch.receive(self.socket.as_raw_fd()).unwrap_or((0, true));
        self.is_drained = is_empty;
        let overflows = if count > 0 { super::socket::drops(&self.socket) } else { Some(self.overflows) };
        let has_overflowed = overflows != Some(self.overflows);
        self.overflows = overflows.unwrap_or(self.overflows);
        for note in (0..count).filter_map(|i| SegmentNote::of(&self.batch.message(i)?)) {
            let is_full = self.notes.len() == MAX_NOTES;
            if is_full {
                self.notes.pop_front();
            }
            if is_full || has_overflowed {
                self.lost_at = Some(note.arrived);
            }
            self.notes.push_back(note);
        }
    }
}

/// Keeps a note of each joined packet, except for TCP with the pseudo-header sum as its checksum: that is most of the traffic, and
/// shows by itself. `R6` is the context, `R7` where the inner packet begins, `R8` a sum and `R9` the segment size.
fn program(family: UnderlayFamily, protocol: RawProtocol) -> Vec<u64> {
    let mut code = BpfAssembler::default();
    let (ipv6, compare, note, none) = (code.label(), code.label(), code.label(), code.label());
    code.with_register(AluOperation::Move, R6, R1).load(AccessWidth::Word, R9, (R6, GSO_SIZE));
    code.jump(JumpCondition::Equal, R9, 0, none);
    // An IPv6 socket sees the payload alone, and an IPv4 header with options is never joined.
    let outer = if family == UnderlayFamily::V4 { 20 } else { 0 };
    code.with(AluOperation::Move, R7, outer);
    if protocol == RawProtocol::Gre {
        code.with(AluOperation::Add, R7, 4);
        // The flags for a checksum, a key and a sequence number each add four bytes.
        for flag in [7, 5, 4] {
            code.load_packet(AccessWidth::Byte, outer).with(AluOperation::ShiftRight, R0, flag).with(
                AluOperation::And,
                R0,
                1,
            );
            code.with(AluOperation::Multiply, R0, 4).with_register(AluOperation::Add, R7, R0);
        }
    }
    code.load_packet_from(AccessWidth::Byte, (R7, 0)).with(AluOperation::ShiftRight, R0, 4).jump(
        JumpCondition::Equal,
        R0,
        6,
        ipv6,
    );
    sum_pseudo_header(&mut code, &IPV4, note);
    code.jump(JumpCondition::Always, R0, 0, compare).place(ipv6);
    sum_pseudo_header(&mut code, &IPV6, note);
    code.place(compare).with_register(AluOperation::Xor, R0, R8).jump(JumpCondition::Equal, R0, 0, none);
    code.place(note).with_register(AluOperation::Move, R0, R9).with(AluOperation::Add, R0, NOTE_OVERHEAD as i32).exit();
    code.place(none).with(AluOperation::Move, R0, 0).exit();
    code.finish()
}

/// Where the fields of an IP header lie.
struct IpHeaderLayout {
    protocol: i32,
    length: i32,
    /// Bytes that the length counts besides the payload.
    counted: i32,
    addresses: std::ops::Range<i32>,
}

const IPV4: IpHeaderLayout = IpHeaderLayout { protocol: 9, length: 2, counted: 20, addresses: 12..20 };
const IPV6: IpHeaderLayout = IpHeaderLayout { protocol: 6, length: 4, counted: 0, addresses: 8..40 };

/// Leaves the sum of the TCP pseudo-header in `R8` and the checksum field in `R0`; jumps to `other` for other protocols.
fn sum_pseudo_header(code: &mut BpfAssembler, layout: &IpHeaderLayout, other: JumpLabel) {
    let tcp = i32::from(protocol::TCP);
    code.load_packet_from(AccessWidth::Byte, (R7, layout.protocol)).jump(JumpCondition::NotEqual, R0, tcp, other);
    code.with(AluOperation::Move, R8, tcp - layout.counted);
    for at in layout.addresses.clone().step_by(2).chain([layout.length]) {
        code.load_packet_from(AccessWidth::Half, (R7, at)).with_register(AluOperation::Add, R8, R0);
    }
    for _ in 0..2 {
        code.with_register(AluOperation::Move, R0, R8).with(AluOperation::ShiftRight, R0, 16);
        code.with(AluOperation::And, R8, 0xffff).with_register(AluOperation::Add, R8, R0);
    }
    code.load_packet_from(AccessWidth::Half, (R7, layout.addresses.end + 16));
}
