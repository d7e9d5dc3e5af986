//! Fragments: the first decides for its datagram, later ones wait for it, and any overlap drops the whole datagram
//! (RFC 5722, applied to both families; RFC 3128 for fragments that rewrite ports).
//!
//! Everything is bounded: datagrams, datagrams per source, pending fragments and their bytes, and time.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::packet::{Headers, IPV6_HEADER_LEN, protocol};

use crate::path::ResolvedPath;
use crate::reason::DropReason;
use crate::verdict::PacketOrigin;

/// Most pending fragments of one datagram, and most separate ranges remembered for it.
const MAX_PER_DATAGRAM: usize = 64;
/// Bytes pending over all datagrams.
const MAX_PENDING_BYTES: usize = 4 << 20;
const MAX_DATAGRAMS: usize = 4096;
/// Datagrams of one source remembered: an eighth.
const MAX_PER_SOURCE: u32 = 512;
/// How long a datagram is remembered after its first fragment was seen, in milliseconds.
const LIFETIME_MS: u64 = 5000;

/// The key of a datagram (RFC 791 section 3.2; RFC 8200 section 4.5, where the protocol does not count).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct FragmentKey {
    origin: u64,
    src: IpAddr,
    dst: IpAddr,
    id: u32,
    protocol: u8,
}

/// The state of a datagram's first fragment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DatagramState {
    Undecided,
    Passed(ResolvedPath),
    Refused,
}

#[derive(Debug)]
struct TrackedDatagram {
    state: DatagramState,
    /// Bytes seen, as disjoint ranges in order; touching ones are joined.
    seen: Vec<(u32, u32)>,
    /// Where the last fragment ends.
    end: Option<u32>,
    pending: Vec<Vec<u8>>,
    deadline_ms: u64,
}

/// A pending fragment whose datagram passed.
#[derive(Debug)]
pub(crate) struct FreedFragment {
    pub(crate) packet: Vec<u8>,
    pub(crate) origin: PacketOrigin,
    pub(crate) path: ResolvedPath,
}

/// The verdict on a later fragment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FragmentVerdict {
    /// Its datagram was allowed, and takes this path.
    Pass(ResolvedPath),
    Pending,
    Drop(DropReason),
}

/// The datagrams whose fragments are in transit.
#[derive(Debug, Default)]
pub(crate) struct FragmentTable {
    datagrams: BTreeMap<FragmentKey, TrackedDatagram>,
    per_source: BTreeMap<IpAddr, u32>,
    pending_bytes: usize,
    /// When the table was last scanned for free space.
    searched_ms: u64,
    freed: Vec<FreedFragment>,
    /// Pending fragments that were dropped and not yet reported, by reason.
    lost: Vec<(DropReason, u32)>,
}

/// A fragment's position in its datagram, in bytes; `None` when it is not one of several.
fn range(packet: &[u8], headers: &Headers) -> Option<(u32, u32)> {
    let fragment = headers.fragment?;
    let start = u32::from(fragment.offset_bytes);
    let len = usize::from(headers.total_len).checked_sub(payload_offset(packet, headers)?)?;
    Some((start, start + u32::try_from(len).ok()?))
}

/// Where the fragmented part starts: behind the IPv4 header or the IPv6 fragment header. A first IPv6 fragment may hold
/// more extension headers behind it, which belong to the datagram.
fn payload_offset(packet: &[u8], headers: &Headers) -> Option<usize> {
    if headers.is_ipv4() || headers.is_later_fragment() {
        return Some(headers.l4_offset.into());
    }
    let (mut next, mut at) = (*packet.get(6)?, IPV6_HEADER_LEN);
    while next != protocol::FRAGMENT {
        if at >= usize::from(headers.l4_offset) {
            return None;
        }
        // AH alone counts its length in units of four bytes (RFC 4302, section 2.2).
        let units = usize::from(*packet.get(at + 1)?);
        let len = if next == protocol::AH { (units + 2) * 4 } else { (units + 1) * 8 };
        next = *packet.get(at)?;
        at += len;
    }
    Some(at + 8)
}

fn key(origin: PacketOrigin, headers: &Headers) -> Option<FragmentKey> {
    let origin = match origin {
        PacketOrigin::Tun => u64::MAX,
        PacketOrigin::Peer(peer) => peer.0.into(),
    };
    let protocol = if headers.is_ipv4() { headers.protocol } else { 0 };
    Some(FragmentKey { origin, src: headers.src, dst: headers.dst, id: headers.fragment?.id, protocol })
}

impl TrackedDatagram {
    /// Records a fragment's range; an error drops the whole datagram.
    fn enter(&mut self, (start, end): (u32, u32), more: bool) -> Result<(), DropReason> {
        let at = self.seen.partition_point(|(_, seen_end)| *seen_end <= start);
        let overlaps = start >= end || self.seen.get(at).is_some_and(|(seen_start, _)| *seen_start < end);
        let beyond = self.end.is_some_and(|known| end > known || !more);
        let short = !more && self.seen.last().is_some_and(|(_, seen_end)| *seen_end > end);
        if overlaps || beyond || short {
            return Err(DropReason::FragmentOverlap);
        }
        if !more {
            self.end = Some(end);
        }
        let joins_before = at > 0 && self.seen[at - 1].1 == start;
        let joins_behind = self.seen.get(at).is_some_and(|(seen_start, _)| *seen_start == end);
        match (joins_before, joins_behind) {
            (true, true) => self.seen[at - 1].1 = self.seen.remove(at).1,
            (true, false) => self.seen[at - 1].1 = end,
            (false, true) => self.seen[at].0 = start,
            (false, false) if self.seen.len() >= MAX_PER_DATAGRAM => return Err(DropReason::FragmentLimit),
            (false, false) => self.seen.insert(at, (start, end)),
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        matches!((self.end, self.seen.as_slice()), (Some(end), [(0, seen_end)]) if end == *seen_end)
    }
}

impl FragmentTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.datagrams.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Takes in a first fragment, before it is decided. An error drops it and its datagram.
    pub(crate) fn first(
        &mut self,
        origin: PacketOrigin,
        packet: &[u8],
        headers: &Headers,
        now_ms: u64,
    ) -> Result<(), DropReason> {
        let (Some(key), Some(range)) = (key(origin, headers), range(packet, headers)) else {
            return Err(DropReason::Malformed);
        };
        self.enter(key, range, true, now_ms)
    }

    /// Applies the first fragment's verdict to its datagram: pending fragments are released or dropped.
    pub(crate) fn decide(&mut self, origin: PacketOrigin, headers: &Headers, verdict: Option<ResolvedPath>) {
        let Some(key) = key(origin, headers) else { return };
        let Some(path) = verdict else {
            self.refuse(&key, DropReason::FragmentRefused);
            return;
        };
        let Some(datagram) = self.datagrams.get_mut(&key) else { return };
        datagram.state = DatagramState::Passed(path);
        for packet in datagram.pending.drain(..) {
            self.pending_bytes -= packet.len();
            self.freed.push(FreedFragment { packet, origin, path });
        }
        if datagram.is_complete() {
            self.forget(&key);
        }
    }

    /// Decides a later fragment.
    pub(crate) fn later(
        &mut self,
        origin: PacketOrigin,
        packet: &[u8],
        headers: &Headers,
        now_ms: u64,
    ) -> FragmentVerdict {
        let (Some(key), Some(range)) = (key(origin, headers), range(packet, headers)) else {
            return FragmentVerdict::Drop(DropReason::Malformed);
        };
        let more = headers.fragment.is_some_and(|fragment| fragment.more);
        if let Err(reason) = self.enter(key, range, more, now_ms) {
            return FragmentVerdict::Drop(reason);
        }
        let Some(datagram) = self.datagrams.get_mut(&key) else {
            return FragmentVerdict::Drop(DropReason::FragmentLimit);
        };
        if let DatagramState::Passed(path) = datagram.state {
            if datagram.is_complete() {
                self.forget(&key);
            }
            return FragmentVerdict::Pass(path);
        }
        let bytes = packet.get(..usize::from(headers.total_len)).unwrap_or(packet);
        if datagram.pending.len() >= MAX_PER_DATAGRAM || self.pending_bytes + bytes.len() > MAX_PENDING_BYTES {
            self.refuse(&key, DropReason::FragmentLimit);
            return FragmentVerdict::Drop(DropReason::FragmentLimit);
        }
        self.pending_bytes += bytes.len();
        datagram.pending.push(bytes.to_vec());
        FragmentVerdict::Pending
    }

    fn enter(&mut self, key: FragmentKey, range: (u32, u32), more: bool, now_ms: u64) -> Result<(), DropReason> {
        if self.datagrams.get(&key).is_some_and(|datagram| datagram.deadline_ms <= now_ms) {
            self.time_out(&key);
        }
        if !self.datagrams.contains_key(&key) {
            self.remember(key, now_ms)?;
        }
        let Some(datagram) = self.datagrams.get_mut(&key) else { return Err(DropReason::FragmentLimit) };
        if datagram.state == DatagramState::Refused {
            return Err(DropReason::FragmentRefused);
        }
        if let Err(reason) = datagram.enter(range, more) {
            self.refuse(&key, reason);
            return Err(reason);
        }
        Ok(())
    }

    fn remember(&mut self, key: FragmentKey, now_ms: u64) -> Result<(), DropReason> {
        // This scans every entry, so do not repeat it for each packet of a flood.
        if self.datagrams.len() >= MAX_DATAGRAMS && self.searched_ms < now_ms {
            self.searched_ms = now_ms;
            self.expire(now_ms);
        }
        let of_source = self.per_source.get(&key.src).copied().unwrap_or(0);
        if self.datagrams.len() >= MAX_DATAGRAMS || of_source >= MAX_PER_SOURCE {
            return Err(DropReason::FragmentLimit);
        }
        *self.per_source.entry(key.src).or_insert(0) += 1;
        let deadline_ms = now_ms + LIFETIME_MS;
        let datagram = TrackedDatagram {
            state: DatagramState::Undecided,
            seen: Vec::new(),
            end: None,
            pending: Vec::new(),
            deadline_ms,
        };
        self.datagrams.insert(key, datagram);
        Ok(())
    }

    /// Refuses the rest of a datagram; its pending fragments count as dropped for `reason`.
    fn refuse(&mut self, key: &FragmentKey, reason: DropReason) {
        let Some(datagram) = self.datagrams.get_mut(key) else { return };
        datagram.state = DatagramState::Refused;
        datagram.seen = Vec::new();
        self.pending_bytes -= datagram.pending.iter().map(Vec::len).sum::<usize>();
        let pending = std::mem::take(&mut datagram.pending).len();
        if pending > 0 {
            self.lost.push((reason, pending as u32));
        }
    }

    fn time_out(&mut self, key: &FragmentKey) {
        self.refuse(key, DropReason::FragmentTimeout);
        self.forget(key);
    }

    fn forget(&mut self, key: &FragmentKey) {
        if self.datagrams.remove(key).is_none() {
            return;
        }
        if let Some(count) = self.per_source.get_mut(&key.src) {
            *count -= 1;
            if *count == 0 {
                self.per_source.remove(&key.src);
            }
        }
    }

    pub(crate) fn expire(&mut self, now_ms: u64) {
        let over: Vec<FragmentKey> =
            self.datagrams.iter().filter(|(_, d)| d.deadline_ms <= now_ms).map(|(key, _)| *key).collect();
        for key in over {
            self.time_out(&key);
        }
    }

    /// Fragments freed since last asked.
    pub(crate) fn freed(&mut self) -> std::vec::Drain<'_, FreedFragment> {
        self.freed.drain(..)
    }

    /// Pending fragments dropped since last asked.
    pub(crate) fn lost(&mut self) -> std::vec::Drain<'_, (DropReason, u32)> {
        self.lost.drain(..)
    }
}

#[cfg(test)]
mod tests;
