//! Carries the translator's flows over a restart or a take-over.

use std::sync::atomic::Ordering;
use std::time::Instant;

use super::super::flows::{LegStep, NatFlow, NatKey, NatPhase, SHARDS};
use super::super::saved::SavedFlow;
use super::NatTranslator;

impl NatTranslator {
    /// The current flows, for a later run to restore.
    #[must_use]
    pub fn save(&self, now: Instant) -> Vec<SavedFlow> {
        let now_ms = self.now_ms(now);
        let mut all = Vec::new();
        for shard_index in 0..SHARDS {
            let Some(shard) = self.flows.nth_shard(shard_index) else { break };
            let is_open = |flow: &&NatFlow| {
                matches!(flow.phase, NatPhase::Open | NatPhase::Idle) && flow.unacknowledged.is_none()
            };
            all.extend(shard.iter().filter(is_open).map(|flow| flow.to_saved(now_ms)));
        }
        all
    }

    /// Restores flows of an earlier run and returns how many. Masks keep their port, which falls into a different shard
    /// if the hash keys differ; masked flows are then skipped.
    pub fn restore(&self, saved: &[SavedFlow], now: Instant) -> usize {
        let (now_ms, now) = self.flow_time(now);
        let fits = |saved: &&SavedFlow| {
            saved.mask.is_none_or(|mask| self.flows.shard_of(mask) == self.flows.shard_of(saved.client))
        };
        let add = |saved: &SavedFlow| {
            let mut shard = self.flows.shard(saved.client);
            let Some(flow) = self.flows.with_leg(&shard, NatFlow::restored(saved, now.at)) else { return false };
            let is_detour = flow.is_detour();
            let is_added = shard.add(flow, now_ms.saturating_sub(saved.idle_ms)).is_ok();
            let key = NatKey { protocol: saved.protocol, src: saved.client, dst: saved.vip };
            if is_added && let Some((_, flow)) = shard.find(&key, now_ms) {
                self.note_recent(flow, now_ms);
            }
            // Mid-stream packets are checked for detours only while this counter is not zero.
            self.detours.fetch_add(u64::from(is_added && is_detour), Ordering::Relaxed);
            is_added
        };
        let mut fitting: Vec<&SavedFlow> = saved.iter().filter(fits).collect();
        fitting.sort_by_key(|saved| LegStep::of(saved));
        fitting.into_iter().filter(|saved| add(saved)).count()
    }

    /// Begins to copy the table to a successor while packets pass. At first, all flows count as changed.
    pub fn begin_copy(&self) {
        self.flows.begin_copy();
    }

    /// Gives the copy up.
    pub fn end_copy(&self) {
        self.flows.end_copy();
    }

    /// Passes the changes since the last call to `write`, a few at a time and with no lock held.
    pub fn take_changes(&self, now: Instant, write: &mut dyn FnMut(&[u8])) {
        self.flows.take_changes(self.now_ms(now), write);
    }

    /// Puts the changes of a predecessor with the same seed in effect, and returns how many flows were invalid or had no room.
    /// Flows of the mesh depend on each other, so pass all that one call of [`Self::take_changes`] has written at once.
    pub fn apply_changes(&self, changes: &[u8], now: Instant) -> usize {
        let (refused, detours) = self.flows.apply_changes(changes, self.recent.as_ref(), (self.now_ms(now), now));
        self.detours.fetch_add(detours, Ordering::Relaxed);
        refused
    }

    /// The key of the table's hashes, to be saved with the flows.
    #[must_use]
    pub fn seed(&self) -> [u8; 16] {
        self.flows.seed()
    }
}
