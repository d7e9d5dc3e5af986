//! Serializes flows so that they survive a restart. They are saved in chunks while traffic flows, and loaded before the
//! first packet.
//!
//! This module handles only the table's content; the caller owns the file, with its version, checksum and clock. A
//! restored flow gets a revision that no tables have, so the filter checks it again before it is used. Doubt about what
//! happened since the save is always resolved leniently: windows that may have advanced are not enforced, and a
//! connection that may have ended gives way to a new SYN.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use overlay_wire::packet::protocol;
use parking_lot::MutexGuard;

use super::Conntrack;
use super::entry::{FlowEntry, NO_SLOT, ProtocolState, SINGLE_EXCHANGE, TICKS_PER_SECOND, Tick};
use super::key::{FlowKey, KEY_BYTES};
use super::sctp::{SctpState, SctpTrack};
use super::tcp::{TCP_BYTES, TcpState, TcpTrack};
use crate::journal::DirtySlots;
use crate::reason::TrafficCount;

/// Bytes of one saved flow.
pub const FLOW_BYTES: usize = KEY_BYTES + 2 + 8 + 32 + TCP_BYTES;
/// Slots scanned under one lock, which takes about ten microseconds.
const SLOTS: usize = 256;
/// A sentinel revision that forces a filter check before the flow is used.
const NEVER_ASKED: u64 = u64::MAX;
/// Connections are assumed to be unchanged after a gap of at most this long, because their ends take longer to give up.
const SHORT_GAP: Duration = Duration::from_secs(5);

const REPLIED: u8 = 1;
const ASSURED: u8 = 2;
const CARRIED: u8 = 4;

/// Which flows a pass writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SavePass {
    /// Flows both sides have agreed to.
    Assured,
    /// All others.
    Others,
}

/// Whether packets passed after the flows were saved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SavedWhile {
    /// None did: the packet path had ended.
    Stopped,
    /// They may have: the packet path was running, and was killed later.
    Running,
}

/// The progress of a pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SaveCursor {
    shard: usize,
    slot: usize,
}

/// The outcome of restoring saved flows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RestoreCounts {
    /// Flows that were restored.
    pub flows: usize,
    /// Expired.
    pub expired: usize,
    /// Entries that were invalid or did not fit.
    pub refused: usize,
}

impl Conntrack {
    /// Appends the flows of the next few slots to `out`, [`FLOW_BYTES`] each; false when the pass is over. One lock is held
    /// for microseconds; write `out` away between two calls.
    pub fn save(&self, pass: SavePass, cursor: &mut SaveCursor, now: Instant, out: &mut Vec<u8>) -> bool {
        let now = self.tick(now);
        // Allocate before taking the lock.
        out.reserve(SLOTS * FLOW_BYTES);
        let Some(shard) = self.shards.get(cursor.shard) else { return false };
        let shard = shard.lock();
        let slots = shard.slots(cursor.slot, SLOTS);
        for entry in slots.iter().filter(|entry| entry.is_live() && entry.expires > now) {
            if entry.assured == (pass == SavePass::Assured) {
                emit(entry, now, out);
            }
        }
        *cursor = if slots.len() < SLOTS {
            SaveCursor { shard: cursor.shard + 1, slot: 0 }
        } else {
            SaveCursor { slot: cursor.slot + SLOTS, ..*cursor }
        };
        // The next call would take the lock again before a waiting worker has woken.
        MutexGuard::unlock_fair(shard);
        cursor.shard < self.shards.len()
    }

    /// A hash that stays the same while no flow but an echo begins, ends or is renewed. It visits every flow.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let of_entry = |entry: &FlowEntry| {
            let mut hasher = DefaultHasher::new();
            (entry.original.symmetric_hash(&self.secret), entry.expires, entry.assured).hash(&mut hasher);
            hasher.finish()
        };
        let mut sum = 0;
        for shard in &self.shards {
            let shard = shard.lock();
            let entries =
                shard.iter().map(|(_, entry)| entry).filter(|entry| !matches!(entry.track, ProtocolState::Echo));
            sum = entries.map(of_entry).fold(sum, u64::wrapping_add);
        }
        sum
    }

    /// Restores flows saved `gap` ago. Nothing is evicted for them, and the filter checks each again at its next
    /// packet.
    ///
    /// If no packet followed the save, every connection is known, so mid-stream pickup is turned off, unless a saved
    /// flow did not fit or stands for SCTP associations whose ports were not saved.
    pub fn restore(&self, flows: &[u8], saved: SavedWhile, gap: Duration, now: Instant) -> RestoreCounts {
        let now = self.tick(now);
        let mut restored = RestoreCounts::default();
        let (flows, rest) = flows.as_chunks::<FLOW_BYTES>();
        restored.refused += usize::from(!rest.is_empty());
        let mut lacks_ports = false;
        for flow in flows {
            let Some(mut entry) = parse(flow, now, gap) else {
                restored.refused += 1;
                continue;
            };
            if entry.expires <= now {
                restored.expired += 1;
                continue;
            }
            lacks_ports |= entry.original.protocol() == protocol::SCTP && !entry.track.is_connection();
            if let ProtocolState::Tcp(track) = &mut entry.track {
                if saved == SavedWhile::Running {
                    track.forget_windows();
                }
                if saved == SavedWhile::Running || gap > SHORT_GAP {
                    track.set_uncertain();
                }
            }
            let hash = entry.original.symmetric_hash(&self.secret);
            let mut shard = self.shards[self.shard_of(hash)].lock();
            // A flow may have been saved twice: it moved while it was written.
            let fits = shard.find(&entry.original, hash).is_none()
                && shard.has_space()
                && self.source_quotas.allows(entry.original.source());
            match fits.then(|| shard.insert(entry, hash, now, &self.source_quotas)).flatten() {
                Some(_) => restored.flows += 1,
                None => restored.refused += 1,
            }
        }
        if saved == SavedWhile::Stopped && restored.refused == 0 && !lacks_ports {
            self.pickup_until.store(0, Ordering::Relaxed);
        }
        restored
    }

    /// Begins to copy the table to a successor while packets pass. At first, all flows count as changed.
    pub fn begin_copy(&self) {
        self.shards.iter().for_each(|shard| shard.lock().begin_journal());
    }

    /// Gives the copy up.
    pub fn end_copy(&self) {
        for shard in &self.shards {
            let shard = &mut *shard.lock();
            (shard.journal, shard.removed) = (DirtySlots::default(), Vec::new());
        }
    }

    /// Passes the flows that have changed since the last call to `write`, a few at a time and with no lock held. A flow that was
    /// removed has no time left.
    pub fn take_changes(&self, now: Instant, write: &mut dyn FnMut(&[u8])) {
        let (now, mut out) = (self.tick(now), Vec::with_capacity(64 * FLOW_BYTES));
        for shard in &self.shards {
            let (mut word, mut is_done) = (0, false);
            while !is_done {
                let mut shard = shard.lock();
                // Removals come first, because a new flow may have the key of one that is gone.
                shard.removed.drain(..).for_each(|entry| emit(&entry, now, &mut out));
                let slots = shard.journal.take(&mut word);
                is_done = slots.is_none();
                let changed = slots.into_iter().flatten().flat_map(|slot| shard.slots(slot, 1));
                changed.filter(|entry| entry.is_live()).for_each(|entry| emit(entry, now, &mut out));
                // The next round would take the lock again before a waiting worker has woken.
                MutexGuard::unlock_fair(shard);
                write(&out);
                out.clear();
            }
        }
    }

    /// Applies a predecessor's changes, and returns how many flows were invalid or had no room.
    pub fn apply_changes(&self, flows: &[u8], now: Instant) -> usize {
        let now = self.tick(now);
        let (flows, rest) = flows.as_chunks::<FLOW_BYTES>();
        let insert = |flow| {
            let entry = parse(flow, now, Duration::ZERO)?;
            let hash = entry.original.symmetric_hash(&self.secret);
            let mut shard = self.shards[self.shard_of(hash)].lock();
            if let Some((handle, _)) = shard.find(&entry.original, hash) {
                shard.remove(handle.slot, &self.source_quotas);
            }
            if entry.expires > now { shard.insert(entry, hash, now, &self.source_quotas).map(drop) } else { Some(()) }
        };
        flows.iter().map(insert).filter(Option::is_none).count() + usize::from(!rest.is_empty())
    }
}

fn emit(entry: &FlowEntry, now: Tick, out: &mut Vec<u8>) {
    entry.original.emit(out);
    let mark = |set: bool, mark| if set { mark } else { 0 };
    let kind = match entry.track {
        ProtocolState::Udp => 0,
        ProtocolState::Echo => 1,
        ProtocolState::Other | ProtocolState::Sctp(_) => 2,
        ProtocolState::Tcp(_) => 3,
    };
    let marks = mark(entry.replied, REPLIED) | mark(entry.assured, ASSURED) | mark(entry.is_carried, CARRIED);
    out.extend_from_slice(&[kind, marks]);
    out.extend_from_slice(&entry.expires.saturating_sub(now).to_be_bytes());
    out.extend_from_slice(&now.wrapping_sub(entry.created).to_be_bytes());
    for traffic in entry.traffic {
        out.extend_from_slice(&traffic.packets.to_be_bytes());
        out.extend_from_slice(&traffic.bytes.to_be_bytes());
    }
    match &entry.track {
        // The fast path may keep forwarding the flow, which advances the windows.
        ProtocolState::Tcp(track) if entry.slot != NO_SLOT => {
            let mut track = *track;
            track.forget_windows();
            track.emit(out);
        }
        ProtocolState::Tcp(track) => track.emit(out),
        ProtocolState::Sctp(track) => out.extend_from_slice(&track.emit()),
        ProtocolState::Udp | ProtocolState::Echo | ProtocolState::Other => out.extend_from_slice(&[0; TCP_BYTES]),
    }
}

/// Parses one flow; `None` if its state is impossible.
fn parse(bytes: &[u8; FLOW_BYTES], now: Tick, gap: Duration) -> Option<FlowEntry> {
    let mut rest = bytes.as_slice();
    let original = FlowKey::parse(take(&mut rest)?)?;
    let [kind, marks] = *take(&mut rest)?;
    let left = Tick::from_be_bytes(*take(&mut rest)?);
    let age = Tick::from_be_bytes(*take(&mut rest)?);
    let mut numbers = [0u64; 4];
    for number in &mut numbers {
        *number = u64::from_be_bytes(*take(&mut rest)?);
    }
    let is_tcp = original.protocol() == protocol::TCP;
    let is_echo = matches!(original.protocol(), protocol::ICMP | protocol::ICMPV6);
    let track = match kind {
        0 if original.protocol() == protocol::UDP => ProtocolState::Udp,
        1 if is_echo => ProtocolState::Echo,
        2 if original.protocol() == protocol::SCTP => {
            SctpTrack::parse(take(&mut rest)?).map_or(ProtocolState::Other, ProtocolState::Sctp)
        }
        2 if !is_tcp && !is_echo => ProtocolState::Other,
        3 if is_tcp => ProtocolState::Tcp(TcpTrack::parse(take(&mut rest)?)?),
        _ => return None,
    };
    if marks & !(REPLIED | ASSURED | CARRIED) != 0 {
        return None;
    }
    let replied = marks & REPLIED != 0;
    // A flow that is exempt from eviction must have earned that by being established or answered.
    let agreed = match &track {
        ProtocolState::Tcp(tcp) => !matches!(tcp.state, TcpState::SynSent),
        ProtocolState::Sctp(sctp) => sctp.state != SctpState::Opening,
        ProtocolState::Udp | ProtocolState::Echo | ProtocolState::Other => replied,
    };
    let gap = Tick::try_from(gap.as_millis() / u128::from(1000 / TICKS_PER_SECOND)).unwrap_or(Tick::MAX);
    let mut entry = FlowEntry::new(original, track, now, NEVER_ASKED, u32::MAX);
    entry.restored = true;
    entry.replied = replied;
    entry.is_carried = marks & CARRIED != 0;
    entry.assured = marks & ASSURED != 0 && agreed;
    entry.traffic = [0, 2].map(|at| TrafficCount { packets: numbers[at], bytes: numbers[at + 1] });
    // Its last packet set its expiry. Did that packet come more than a moment after the first?
    entry.is_long_lived = left.saturating_add(age) > entry.timeout_ticks() + SINGLE_EXCHANGE;
    entry.expires = now.saturating_add(left.min(entry.timeout_ticks()).saturating_sub(gap));
    // The table's time begins at the restart; older flows began before it.
    entry.created = now.wrapping_sub(age.saturating_add(gap));
    Some(entry)
}

fn take<'a, const N: usize>(rest: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    let (front, behind) = rest.split_first_chunk()?;
    *rest = behind;
    Some(front)
}

#[cfg(test)]
mod tests;
