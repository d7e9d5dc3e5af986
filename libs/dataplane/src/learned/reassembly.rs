//! Puts together the answers to one pod that come in several packets: TCP segments (RFC 7766, section 8) and fragments of a datagram.
//!
//! A connection is read only from its SYN-ACK on. Guessing where a message begins would let the data of a TXT record pass for an
//! answer. Chunks may come in any order, because the pod's kernel keeps them and the server does not send them again.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use overlay_wire::packet::Headers;

use super::pod_names::Seconds;

/// The most connections and datagrams of one pod. The one that has been idle longest makes room.
pub(super) const MAX_STREAMS: usize = 256;
/// The most bytes held for one pod: the longest message and a super-packet behind it, twice.
pub(super) const MAX_BYTES: usize = 256 << 10;
/// The most separate ranges of one stream.
const MAX_RANGES: usize = 32;
/// How long an idle connection is remembered. CoreDNS closes one after 10 s.
const CONNECTION_TIMEOUT: Seconds = 3600;
/// How long a datagram waits for its next fragment; the filter waits as long.
const DATAGRAM_TIMEOUT: Seconds = 5;

/// The open connections and unfinished datagrams of one pod.
#[derive(Debug, Default)]
pub(super) struct DnsReassembly {
    streams: BTreeMap<ReassemblyKey, ReassemblyStream>,
    /// The sum of the streams' buffers.
    bytes: usize,
    /// The number of the latest packet.
    packets: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ReassemblyKey {
    Connection { server: SocketAddr, client: SocketAddr },
    Datagram { src: IpAddr, dst: IpAddr, id: u32 },
}

#[derive(Debug, Default)]
struct ReassemblyStream {
    /// The sequence number of the SYN-ACK.
    initial: u32,
    /// The sequence number, or the offset in the datagram, of the buffer's first byte.
    start: u32,
    /// The same for the end of the stream, once it is known.
    end: Option<u32>,
    buffer: Vec<u8>,
    /// The received ranges of the buffer, sorted and not adjacent.
    filled: Vec<Range<usize>>,
    expires: Seconds,
    /// The number of its latest packet.
    packet: u64,
}

impl DnsReassembly {
    /// Takes a TCP segment from a server, and calls `message` with each message that it completes.
    pub(super) fn handle_segment(
        &mut self,
        headers: &Headers,
        payload: &[u8],
        now: Seconds,
        mut message: impl FnMut(&[u8]),
    ) {
        let Some(tcp) = headers.tcp() else { return };
        let (server, client) = (SocketAddr::new(headers.src, tcp.src_port), SocketAddr::new(headers.dst, tcp.dst_port));
        let key = ReassemblyKey::Connection { server, client };
        let position = tcp.seq.wrapping_add(tcp.flags.syn().into());
        let mut stream = match self.remove(&key) {
            _ if tcp.flags.rst() => return,
            Some(stream) if !tcp.flags.syn() || stream.initial == tcp.seq => stream,
            _ if tcp.flags.syn() => {
                ReassemblyStream { initial: tcp.seq, start: position, ..ReassemblyStream::default() }
            }
            _ => return,
        };
        stream.insert(position, payload);
        let mut rest = stream.front();
        while let Some((length, behind)) = rest.split_first_chunk()
            && let Some((whole, behind)) = behind.split_at_checked(u16::from_be_bytes(*length).into())
        {
            message(whole);
            rest = behind;
        }
        stream.consume(stream.front().len() - rest.len());
        if tcp.flags.fin() {
            stream.end = Some(position.wrapping_add(payload.len() as u32));
        }
        if !stream.is_complete() {
            self.insert(key, stream, now.saturating_add(CONNECTION_TIMEOUT));
        }
    }

    /// Takes a fragment, and calls `datagram` if it was the last one missing. The filter lets no fragment pass before the first, and
    /// the caller passes on only the first fragments that it trusts.
    pub(super) fn handle_fragment(
        &mut self,
        headers: &Headers,
        data: &[u8],
        now: Seconds,
        datagram: impl FnOnce(&[u8]),
    ) {
        let Some(fragment) = headers.fragment else { return };
        let key = ReassemblyKey::Datagram { src: headers.src, dst: headers.dst, id: fragment.id };
        let mut stream = match self.remove(&key) {
            _ if fragment.offset_bytes == 0 => ReassemblyStream::default(),
            Some(stream) if now <= stream.expires => stream,
            _ => return,
        };
        stream.insert(fragment.offset_bytes.into(), data);
        if !fragment.more {
            stream.end = Some(u32::from(fragment.offset_bytes) + data.len() as u32);
        }
        if stream.is_complete() {
            datagram(stream.front());
        } else {
            self.insert(key, stream, now.saturating_add(DATAGRAM_TIMEOUT));
        }
    }

    /// Forgets the streams that have been idle for too long.
    pub(super) fn expire(&mut self, now: Seconds) {
        self.streams.retain(|_, stream| now <= stream.expires);
        self.bytes = self.streams.values().map(|stream| stream.buffer.len()).sum();
    }

    #[cfg(test)]
    pub(super) fn size(&self) -> (usize, usize) {
        (self.streams.len(), self.streams.values().map(|stream| stream.buffer.len()).sum())
    }

    fn insert(&mut self, key: ReassemblyKey, stream: ReassemblyStream, expires: Seconds) {
        self.packets += 1;
        self.bytes += stream.buffer.len();
        self.streams.insert(key, ReassemblyStream { expires, packet: self.packets, ..stream });
        while self.streams.len() > MAX_STREAMS || self.bytes > MAX_BYTES {
            let frees_space = |stream: &ReassemblyStream| self.bytes <= MAX_BYTES || !stream.buffer.is_empty();
            let candidates = self.streams.iter().filter(|(_, stream)| frees_space(stream));
            let Some((&idlest, _)) = candidates.min_by_key(|(_, stream)| stream.packet) else { return };
            self.remove(&idlest);
        }
    }

    fn remove(&mut self, key: &ReassemblyKey) -> Option<ReassemblyStream> {
        self.streams.remove(key).inspect(|stream| self.bytes -= stream.buffer.len())
    }
}

impl ReassemblyStream {
    /// Stores bytes, except those that were consumed before. It ignores a chunk that lies too far ahead or makes too many gaps.
    fn insert(&mut self, position: u32, data: &[u8]) {
        let distance = position.wrapping_sub(self.start) as i32;
        let (offset, known) = (distance.max(0) as usize, distance.min(0).unsigned_abs() as usize);
        let data = data.get(known..).unwrap_or_default();
        let mut range = offset..offset + data.len();
        if data.is_empty() || range.end > MAX_BYTES / 2 || offset > 0 && self.filled.len() >= MAX_RANGES {
            return;
        }
        self.buffer.resize(self.buffer.len().max(range.end), 0);
        self.buffer[range.clone()].copy_from_slice(data);
        self.filled.retain(|other| {
            let is_apart = other.end < range.start || range.end < other.start;
            if !is_apart {
                range = range.start.min(other.start)..range.end.max(other.end);
            }
            is_apart
        });
        self.filled.insert(self.filled.partition_point(|other| other.start < range.start), range);
    }

    /// The bytes before the first gap.
    fn front(&self) -> &[u8] {
        self.filled.first().filter(|range| range.start == 0).map_or(&[], |range| &self.buffer[range.clone()])
    }

    /// Drops some bytes of [`Self::front`].
    fn consume(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        self.buffer = self.buffer.split_off(count);
        self.start = self.start.wrapping_add(count as u32);
        self.filled.retain_mut(|range| {
            *range = range.start.saturating_sub(count)..range.end - count;
            range.end > 0
        });
    }

    fn is_complete(&self) -> bool {
        self.end == Some(self.start.wrapping_add(self.front().len() as u32))
    }
}
