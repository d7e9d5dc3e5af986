//! Translates fragmented datagrams: the first fragment by its ports, and the others in the same way.
//!
//! New ports change SCTP's checksum in a way that depends on the datagram's length, so there the first fragment waits for the last.
//!
//! Everything is bounded: datagrams, datagrams per source, pending bytes, and time.

use std::collections::HashMap;
use std::net::IpAddr;

use overlay_wire::packet::Headers;
use overlay_wire::rewrite::AddressRewrite;

const MAX_DATAGRAMS: usize = 4096;
/// Datagrams of one source remembered: an eighth.
const MAX_PER_SOURCE: u32 = 512;
/// How long fragments may come, in milliseconds.
const TIME_MS: u64 = 5000;
/// How long fragments may still arrive after the datagram's last fragment has overtaken them.
const LATE_MS: u64 = 100;
/// Bytes of first fragments that wait.
const MAX_PENDING_BYTES: usize = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct DatagramKey {
    src: IpAddr,
    dst: IpAddr,
    protocol: u8,
    id: u32,
}

impl DatagramKey {
    fn of(headers: &Headers) -> Option<Self> {
        let id = headers.fragment?.id;
        Some(Self { src: headers.src, dst: headers.dst, protocol: headers.protocol, id })
    }
}

#[derive(Debug)]
struct DatagramEntry {
    ends: AddressRewrite,
    until_ms: u64,
    first: FirstFragment,
}

#[derive(Debug)]
enum FirstFragment {
    Translated,
    /// It waits, untranslated.
    Pending(Box<[u8]>),
    /// It is on its way to be translated, and the datagram has this length.
    Released(u16),
}

impl FirstFragment {
    fn bytes(&self) -> usize {
        if let Self::Pending(packet) = self { packet.len() } else { 0 }
    }
}

/// The datagrams whose first fragment was translated and whose others may follow.
#[derive(Debug, Default)]
pub(super) struct FragmentTranslations {
    datagrams: HashMap<DatagramKey, DatagramEntry>,
    pending_bytes: usize,
    per_source: HashMap<IpAddr, u32>,
    /// When the table was last scanned for free space.
    searched_ms: u64,
}

impl FragmentTranslations {
    /// Remembers the translation of a datagram's first fragment, if there is space.
    pub(super) fn remember(&mut self, headers: &Headers, ends: &AddressRewrite, now_ms: u64) {
        self.insert(
            headers,
            DatagramEntry { ends: *ends, until_ms: now_ms + TIME_MS, first: FirstFragment::Translated },
            now_ms,
        );
    }

    /// Does the same for a first fragment that must wait for the last; false if there is no room.
    pub(super) fn keep(&mut self, headers: &Headers, packet: &[u8], ends: &AddressRewrite, now_ms: u64) -> bool {
        let known =
            || DatagramEntry { ends: *ends, until_ms: now_ms + TIME_MS, first: FirstFragment::Pending(packet.into()) };
        self.pending_bytes + packet.len() <= MAX_PENDING_BYTES && self.insert(headers, known(), now_ms)
    }

    /// Takes the first fragment that has waited for this last one.
    pub(super) fn release(&mut self, last: &Headers) -> Option<Box<[u8]>> {
        let fragment = last.fragment.filter(|fragment| !fragment.more)?;
        let len = fragment.offset_bytes.checked_add(last.total_len - last.l4_offset)?;
        let known = self.datagrams.get_mut(&DatagramKey::of(last)?)?;
        let FirstFragment::Pending(packet) = &mut known.first else { return None };
        let packet = std::mem::take(packet);
        known.first = FirstFragment::Released(len);
        self.pending_bytes -= packet.len();
        Some(packet)
    }

    /// The length of the datagram whose first fragment was just released.
    pub(super) fn take_len(&mut self, first: &Headers) -> Option<u16> {
        let known = self.datagrams.get_mut(&DatagramKey::of(first)?)?;
        let FirstFragment::Released(len) = known.first else { return None };
        known.first = FirstFragment::Translated;
        Some(len)
    }

    fn insert(&mut self, headers: &Headers, known: DatagramEntry, now_ms: u64) -> bool {
        let Some(datagram) = DatagramKey::of(headers) else { return false };
        if let Some(before) = self.datagrams.get_mut(&datagram) {
            self.pending_bytes = self.pending_bytes - before.first.bytes() + known.first.bytes();
            *before = known;
            return true;
        }
        // Evict datagrams whose last fragment has passed first. This scans every entry, so do not repeat it for each
        // packet of a flood.
        if !self.has_space(datagram.src) && self.searched_ms < now_ms {
            self.searched_ms = now_ms;
            self.expire(now_ms + LATE_MS);
        }
        let has_space = self.has_space(datagram.src);
        if has_space {
            self.pending_bytes += known.first.bytes();
            *self.per_source.entry(datagram.src).or_default() += 1;
            self.datagrams.insert(datagram, known);
        }
        has_space
    }

    fn has_space(&self, source: IpAddr) -> bool {
        let held = self.per_source.get(&source).copied().unwrap_or(0);
        self.datagrams.len() < MAX_DATAGRAMS && held < MAX_PER_SOURCE
    }

    /// The translation for a later fragment; `None` if the first fragment is unknown.
    pub(super) fn ends_of(&mut self, headers: &Headers, now_ms: u64) -> Option<AddressRewrite> {
        let DatagramEntry { ends, until_ms: until, .. } = self.datagrams.get_mut(&DatagramKey::of(headers)?)?;
        if *until <= now_ms {
            return None;
        }
        if headers.fragment.is_some_and(|fragment| !fragment.more) {
            *until = (*until).min(now_ms + LATE_MS);
        }
        Some(*ends)
    }

    /// Forgets datagrams whose time is over.
    pub(super) fn expire(&mut self, now_ms: u64) {
        let per_source = &mut self.per_source;
        self.datagrams.retain(|datagram, known| {
            let stays = known.until_ms > now_ms;
            self.pending_bytes -= if stays { 0 } else { known.first.bytes() };
            if !stays && let Some(held) = per_source.get_mut(&datagram.src) {
                *held -= 1;
            }
            stays
        });
        per_source.retain(|_, held| *held > 0);
    }
}
