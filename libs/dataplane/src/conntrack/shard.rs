//! One shard of the flow table: a slab of flows, a hash index over it, and the list of flows that may be evicted.
//!
//! All memory is reserved when the shard is made and touched only as flows come, so that an idle table costs nothing
//! and a busy one never allocates.

use super::entry::{FlowEntry, NO_SLOT, Tick};
use super::key::FlowKey;
use super::share::SourceQuotas;
use super::tcp::FlowDirection;
use crate::journal::DirtySlots;
use crate::slots::SharedSlots;

/// Names a flow in a shard; finds nothing once the flow is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct FlowHandle {
    pub(super) slot: u32,
    pub(super) generation: u32,
}

/// Slots scanned for an expired flow when the shard is full.
const SEARCH: usize = 32;
/// Slots scanned for an idle flow when a source has used up its share; an eighth or more belong to that source.
const SEARCH_OWN: usize = 64;
/// The length of a new index. It doubles whenever it is half full.
const FIRST_INDEX_WORDS: usize = 256;

#[derive(Debug)]
pub(crate) struct ConntrackShard {
    entries: Vec<FlowEntry>,
    free: Vec<u32>,
    /// Open addressing with linear probing: the low half of the hash and the slot plus one; 0 is empty.
    index: Vec<u64>,
    /// Flows that are not assured, oldest first.
    first: u32,
    last: u32,
    live: usize,
    sweep: usize,
    /// A source for which no idle flow was found, and when. This keeps a flood from repeating the search for every
    /// packet.
    failed_search: Option<([u64; 2], Tick)>,
    capacity: usize,
    /// The fast path's slots, so that removing a flow also stops it in the kernel.
    kernel_slots: Option<SharedSlots>,
    pub(super) journal: DirtySlots,
    /// The flows that were removed while the journal is kept, as expired ones.
    pub(super) removed: Vec<FlowEntry>,
}

impl ConntrackShard {
    pub(super) fn new(capacity: usize) -> Self {
        let most_words = (capacity * 2).next_power_of_two();
        let mut index = Vec::with_capacity(most_words);
        index.resize(most_words.min(FIRST_INDEX_WORDS), 0);

        Self {
            entries: Vec::with_capacity(capacity),
            free: Vec::with_capacity(capacity),
            index,
            first: NO_SLOT,
            last: NO_SLOT,
            live: 0,
            sweep: 0,
            failed_search: None,
            capacity,
            kernel_slots: None,
            journal: DirtySlots::default(),
            removed: Vec::new(),
        }
    }

    pub(super) fn share(&mut self, slots: SharedSlots) {
        self.kernel_slots = Some(slots);
    }

    pub(super) fn begin_journal(&mut self) {
        self.journal = DirtySlots::begun(self.capacity);
    }

    pub(super) fn live(&self) -> usize {
        self.live
    }

    #[cfg(test)]
    pub(super) fn reserved_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<FlowEntry>() + self.free.capacity() * 4 + self.index.capacity() * 8
    }

    #[inline]
    fn mask(&self) -> usize {
        self.index.len() - 1
    }

    /// Finds a live flow and the direction `key` goes in it.
    #[inline]
    pub(super) fn find(&self, key: &FlowKey, hash: u64) -> Option<(FlowHandle, FlowDirection)> {
        let tag = hash as u32;
        let mut at = tag as usize & self.mask();
        loop {
            let word = self.index[at];
            if word == 0 {
                return None;
            }
            if (word >> 32) as u32 == tag {
                let slot = word as u32 - 1;
                let entry = &self.entries[slot as usize];
                let handle = FlowHandle { slot, generation: entry.generation };
                if entry.original == *key {
                    return Some((handle, FlowDirection::Original));
                }
                if entry.reply == *key {
                    return Some((handle, FlowDirection::Reply));
                }
            }
            at = (at + 1) & self.mask();
        }
    }

    /// The flow behind a handle, if it still lives.
    #[inline]
    pub(super) fn get(&mut self, handle: FlowHandle) -> Option<&mut FlowEntry> {
        self.entries.get_mut(handle.slot as usize).filter(|entry| entry.live && entry.generation == handle.generation)
    }

    /// Inserts a flow; when the shard is full an expired or unassured flow makes room.
    pub(super) fn insert(
        &mut self,
        mut entry: FlowEntry,
        hash: u64,
        now: Tick,
        source_quotas: &SourceQuotas,
    ) -> Option<FlowHandle> {
        if self.live >= self.capacity && !self.evict_oldest(now, source_quotas) {
            return None;
        }
        if self.live >= self.index.len() / 2 {
            self.grow_index();
        }
        source_quotas.add(entry.original.source());
        entry.hash = hash;
        let slot = match self.free.pop() {
            Some(slot) => {
                entry.generation = self.entries[slot as usize].generation;
                self.entries[slot as usize] = entry;
                slot
            }
            None => {
                let slot = u32::try_from(self.entries.len()).expect("a shard holds fewer than 2^32 flows");
                self.entries.push(entry);
                slot
            }
        };
        self.live += 1;
        self.journal.note(slot);
        if !self.entries[slot as usize].assured {
            self.append(slot);
        }
        add_to_index(&mut self.index, hash, slot);
        Some(FlowHandle { slot, generation: self.entries[slot as usize].generation })
    }

    /// Doubles the index within its reserved memory.
    #[cold]
    fn grow_index(&mut self) {
        let words = self.index.len() * 2;
        self.index.clear();
        self.index.resize(words, 0);

        for (slot, entry) in (0..).zip(&self.entries).filter(|(_, entry)| entry.live) {
            add_to_index(&mut self.index, entry.hash, slot);
        }
    }

    fn evict_oldest(&mut self, now: Tick, source_quotas: &SourceQuotas) -> bool {
        if self.first != NO_SLOT {
            self.remove(self.first, source_quotas);
            return true;
        }
        self.expire(now, SEARCH, source_quotas) > 0
    }

    /// Removes one of a source's idle datagram flows, with a bounded amount of work. Returns whether it found one.
    pub(super) fn evict_idle_from(&mut self, source: [u64; 2], now: Tick, source_quotas: &SourceQuotas) -> bool {
        if self.failed_search == Some((source, now)) {
            return false;
        }
        for _ in 0..SEARCH_OWN.min(self.entries.len()) {
            let slot = self.sweep % self.entries.len();
            self.sweep = slot + 1;
            if self.entries[slot].is_idle_from(source, now) {
                self.remove(slot as u32, source_quotas);
                return true;
            }
        }
        self.failed_search = Some((source, now));
        false
    }

    /// Removes one of a source's TCP flows that are not connected, with a bounded amount of work. Returns whether it found one.
    pub(super) fn remove_unconnected_from(&mut self, source: [u64; 2], source_quotas: &SourceQuotas) -> bool {
        for _ in 0..SEARCH_OWN.min(self.entries.len()) {
            let slot = self.sweep % self.entries.len();
            self.sweep = slot + 1;
            if self.entries[slot].is_unconnected_from(source) {
                self.remove(slot as u32, source_quotas);
                return true;
            }
        }
        false
    }

    /// Whether [`Self::evict_idle_from`] would find one.
    pub(super) fn has_idle_from(&self, source: [u64; 2], now: Tick) -> bool {
        let slots = self.entries.len();
        (0..SEARCH_OWN.min(slots)).any(|step| self.entries[(self.sweep + step) % slots].is_idle_from(source, now))
    }

    /// Marks a flow as agreed to by both sides: it can no longer be evicted for one of another source.
    pub(super) fn assure(&mut self, handle: FlowHandle) {
        if self.get(handle).is_some_and(|entry| !std::mem::replace(&mut entry.assured, true)) {
            self.unlink(handle.slot);
        }
    }

    pub(super) fn remove(&mut self, slot: u32, source_quotas: &SourceQuotas) {
        let Some(entry) = self.entries.get_mut(slot as usize).filter(|entry| entry.live) else { return };
        entry.live = false;
        if self.journal.is_kept() && self.removed.len() < self.capacity {
            let mut gone = entry.clone();
            gone.expires = 0;
            self.removed.push(gone);
        }
        if let Some(carried) = self.kernel_slots.as_ref().and_then(|slots| slots.get(entry.slot)) {
            carried.stop();
        }
        entry.generation = entry.generation.wrapping_add(1);
        let (hash, assured, source) = (entry.hash, entry.assured, entry.original.source());
        source_quotas.remove(source);
        if !assured {
            self.unlink(slot);
        }
        self.unindex(hash, slot);
        self.live -= 1;
        self.free.push(slot);
    }

    /// Removes expired flows among the next `budget` slots; returns how many.
    pub(super) fn expire(&mut self, now: Tick, budget: usize, source_quotas: &SourceQuotas) -> usize {
        if self.live == 0 {
            return 0;
        }
        let mut removed = 0;
        for _ in 0..budget.min(self.entries.len()) {
            if self.sweep >= self.entries.len() {
                self.sweep = 0;
            }
            let slot = self.sweep;
            self.sweep += 1;
            if self.entries[slot].live && self.entries[slot].expires <= now {
                self.remove(slot as u32, source_quotas);
                removed += 1;
            }
        }
        removed
    }

    /// Whether a flow fits without evicting another.
    pub(super) fn has_space(&self) -> bool {
        self.live < self.capacity
    }

    /// Whether a new flow would fit, evicting another if necessary.
    pub(super) fn would_take_another(&self, now: Tick) -> bool {
        if self.live < self.capacity || self.first != NO_SLOT {
            return true;
        }
        // As far as `evict_oldest` would sweep.
        let slots = self.entries.len();
        let swept = (0..SEARCH.min(slots)).map(|step| &self.entries[(self.sweep + step) % slots]);
        swept.into_iter().any(|entry| entry.live && entry.expires <= now)
    }

    /// Up to `count` slots from `first` on, free ones among them; fewer at the end.
    pub(super) fn slots(&self, first: usize, count: usize) -> &[FlowEntry] {
        let end = first.saturating_add(count).min(self.entries.len());
        self.entries.get(first..end).unwrap_or_default()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &FlowEntry)> {
        (0u32..).zip(&self.entries).filter(|(_, entry)| entry.live)
    }

    fn append(&mut self, slot: u32) {
        let last = std::mem::replace(&mut self.last, slot);
        let entry = &mut self.entries[slot as usize];
        entry.previous = last;
        entry.next = NO_SLOT;
        match self.entries.get_mut(last as usize) {
            Some(before) => before.next = slot,
            None => self.first = slot,
        }
    }

    fn unlink(&mut self, slot: u32) {
        let (previous, next) = (self.entries[slot as usize].previous, self.entries[slot as usize].next);
        match self.entries.get_mut(previous as usize) {
            Some(before) => before.next = next,
            None => self.first = next,
        }
        match self.entries.get_mut(next as usize) {
            Some(behind) => behind.previous = previous,
            None => self.last = previous,
        }
    }

    /// Removes from the index and moves later members of the probe run up, so that no tombstones pile up.
    fn unindex(&mut self, hash: u64, slot: u32) {
        let mask = self.mask();
        let needle = (hash & 0xffff_ffff) << 32 | u64::from(slot + 1);
        let mut hole = hash as u32 as usize & mask;
        while self.index[hole] != needle {
            hole = (hole + 1) & mask;
        }
        let mut at = hole;
        loop {
            at = (at + 1) & mask;
            let word = self.index[at];
            if word == 0 {
                break;
            }
            let home = (word >> 32) as usize & mask;
            if (at.wrapping_sub(home) & mask) >= (at.wrapping_sub(hole) & mask) {
                self.index[hole] = word;
                hole = at;
            }
        }
        self.index[hole] = 0;
    }
}

/// Adds a slot to an index that has a free word, and whose length is a power of two.
#[inline]
fn add_to_index(index: &mut [u64], hash: u64, slot: u32) {
    let mask = index.len() - 1;
    let mut at = hash as u32 as usize & mask;
    while index[at] != 0 {
        at = (at + 1) & mask;
    }
    index[at] = (hash & 0xffff_ffff) << 32 | u64::from(slot + 1);
}
