//! The flow state that the daemon shares with the kernel's fast path: whether it may pass, its counters and its TCP windows.
//! One flow's state is its *slot*. The daemon changes the *generation*, a number, to suspend all slots until it has rechecked them.
//!
//! The memory is shared with the programs, so a flow is stopped by one store and read without a system call. While a flow has a
//! slot, its windows are those in the slot: the programs and the workers both check against them and move them. The layout is
//! `struct side` in `libs/forwarder/src/fast_path/program.c`.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64};

use crate::reason::TrafficCount;

/// Memory that holds slots.
pub trait SlotMemory: Debug + Send + Sync {
    /// All slots, used or not.
    fn slots(&self) -> &[FlowSlot];
}

impl SlotMemory for Vec<FlowSlot> {
    fn slots(&self) -> &[FlowSlot] {
        self
    }
}

/// One flow: its original direction, then its reply direction.
#[derive(Debug, Default)]
#[repr(C)]
pub struct FlowSlot(pub [SlotSide; 2]);

/// One direction of a flow. All zeros are a valid value.
#[derive(Debug, Default)]
#[repr(C)]
pub struct SlotSide {
    /// Packets that the kernel carried.
    pub packets: AtomicU64,
    /// Their inner bytes.
    pub bytes: AtomicU64,
    /// The kernel carries this direction only while this is the current generation, which is never 0.
    pub generation: AtomicU32,
    /// The sequence number that follows all that this side has sent.
    pub end: AtomicU32,
    pub(crate) max_end: AtomicU32,
    pub(crate) max_window: AtomicU32,
    pub(crate) max_ack: AtomicU32,
    /// The window scale, and [`SlotSide::IS_LIBERAL`].
    pub(crate) scale: AtomicU32,
}

impl SlotSide {
    /// The windows are not enforced.
    pub(crate) const IS_LIBERAL: u32 = 1 << 8;
}

impl FlowSlot {
    /// Leaves all further packets to the daemon.
    pub fn stop(&self) {
        self.0.iter().for_each(|side| side.generation.store(0, Release));
    }

    /// Whether it has not been stopped.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.0.iter().any(|side| side.generation.load(Relaxed) != 0)
    }

    /// Prepares it for another flow.
    pub fn clear(&self) {
        self.stop();
        for side in &self.0 {
            side.packets.store(0, Relaxed);
            side.bytes.store(0, Relaxed);
        }
    }

    /// The traffic that the kernel has carried in each direction.
    #[must_use]
    pub fn traffic(&self) -> [TrafficCount; 2] {
        self.0
            .each_ref()
            .map(|side| TrafficCount { packets: side.packets.load(Relaxed), bytes: side.bytes.load(Relaxed) })
    }
}

/// The flow tables' shared handle to the slots.
#[derive(Clone, Debug)]
pub struct SharedSlots(Arc<dyn SlotMemory>);

impl SharedSlots {
    /// Uses this memory.
    #[must_use]
    pub fn new(memory: Arc<dyn SlotMemory>) -> Self {
        Self(memory)
    }

    /// The slot with this number.
    #[inline]
    #[must_use]
    pub fn get(&self, number: u32) -> Option<&FlowSlot> {
        self.0.slots().get(number as usize)
    }
}
