//! Datagrams in fragments: the first one has ports and is translated by them, the others get the same ends.
//!
//! Bounded are the datagrams remembered, those of one source among them, and the time for each.

use std::collections::HashMap;
use std::net::IpAddr;

use overlay_wire::packet::Headers;
use overlay_wire::rewrite::Ends;

/// Datagrams remembered.
const MAX_DATAGRAMS: usize = 4096;
/// Datagrams of one source remembered: an eighth.
const MAX_PER_SOURCE: u32 = 512;
/// How long fragments may come, in milliseconds.
const TIME_MS: u64 = 5000;
/// How long fragments may still arrive after the datagram's last fragment has overtaken them.
const LATE_MS: u64 = 100;

/// One fragmented datagram.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Datagram {
    src: IpAddr,
    dst: IpAddr,
    protocol: u8,
    id: u32,
}

impl Datagram {
    fn of(headers: &Headers) -> Option<Self> {
        let id = headers.fragment?.id;
        Some(Self { src: headers.src, dst: headers.dst, protocol: headers.protocol, id })
    }
}

/// The datagrams whose first fragment was translated and whose others may follow.
#[derive(Debug, Default)]
pub(super) struct Fragmented {
    /// The new ends, and until when they count.
    datagrams: HashMap<Datagram, (Ends, u64)>,
    per_source: HashMap<IpAddr, u32>,
    /// When the table was last scanned for room.
    searched_ms: u64,
}

impl Fragmented {
    /// Remembers the translation of a datagram's first fragment, if there is room.
    pub(super) fn remember(&mut self, headers: &Headers, ends: &Ends, now_ms: u64) {
        let Some(datagram) = Datagram::of(headers) else { return };
        let known = (*ends, now_ms + TIME_MS);
        if let Some(before) = self.datagrams.get_mut(&datagram) {
            *before = known;
            return;
        }
        // Evict datagrams whose last fragment has passed first. This scans every entry, so do not repeat it for each
        // packet of a flood.
        if !self.has_room(datagram.src) && self.searched_ms < now_ms {
            self.searched_ms = now_ms;
            self.expire(now_ms + LATE_MS);
        }
        if self.has_room(datagram.src) {
            *self.per_source.entry(datagram.src).or_default() += 1;
            self.datagrams.insert(datagram, known);
        }
    }

    fn has_room(&self, source: IpAddr) -> bool {
        let held = self.per_source.get(&source).copied().unwrap_or(0);
        self.datagrams.len() < MAX_DATAGRAMS && held < MAX_PER_SOURCE
    }

    /// The translation for a later fragment; `None` if the first fragment is unknown.
    pub(super) fn ends_of(&mut self, headers: &Headers, now_ms: u64) -> Option<Ends> {
        let (ends, until) = self.datagrams.get_mut(&Datagram::of(headers)?)?;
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
        self.datagrams.retain(|datagram, (_, until)| {
            let stays = *until > now_ms;
            if !stays && let Some(held) = per_source.get_mut(&datagram.src) {
                *held -= 1;
            }
            stays
        });
        per_source.retain(|_, held| *held > 0);
    }
}
