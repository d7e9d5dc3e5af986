//! The queue of *offers* from the workers to the fast path's thread: flows that the kernel could carry.

use std::time::Duration;

use overlay_dataplane::FlowTuple;
use parking_lot::{Condvar, Mutex};

/// Flows that may wait. One that finds no room is offered again a second later.
const MAX_OFFERS: usize = 4096;

/// Flows that the kernel could carry, and nobody has looked at yet.
#[derive(Debug)]
pub struct OfferQueue {
    /// The flows, and whether the thread has been woken for another reason.
    waiting: Mutex<(Vec<FlowTuple>, bool)>,
    arrival: Condvar,
    /// Ends a pause, which new flows do not.
    wake_up: Condvar,
}

impl Default for OfferQueue {
    fn default() -> Self {
        Self {
            waiting: Mutex::new((Vec::with_capacity(MAX_OFFERS), false)),
            arrival: Condvar::new(),
            wake_up: Condvar::new(),
        }
    }
}

impl OfferQueue {
    #[cold]
    pub(crate) fn push(&self, flows: impl Iterator<Item = FlowTuple>) {
        let mut waiting = self.waiting.lock();
        let space_left = MAX_OFFERS - waiting.0.len();
        waiting.0.extend(flows.take(space_left));
        drop(waiting);
        self.arrival.notify_one();
    }

    /// Ends the thread's current or next wait.
    pub(crate) fn wake(&self) {
        self.waiting.lock().1 = true;
        self.arrival.notify_one();
        self.wake_up.notify_one();
    }

    /// Waits for a wake-up, for `longest` at most, and returns the flows that have come meanwhile.
    pub(crate) fn wait_and_drain(&self, longest: Duration) -> Vec<FlowTuple> {
        let mut waiting = self.waiting.lock();
        if !waiting.1 {
            self.wake_up.wait_for(&mut waiting, longest);
        }
        #[expect(clippy::drain_collect, reason = "the queue keeps its capacity, so that workers do not allocate")]
        waiting.0.drain(..).collect()
    }

    /// Waits for flows or a wake-up, for `longest` at most, and moves the flows to `out`.
    pub(crate) fn take(&self, longest: Duration, out: &mut Vec<FlowTuple>) {
        let mut waiting = self.waiting.lock();
        if waiting.0.is_empty() && !waiting.1 {
            self.arrival.wait_for(&mut waiting, longest);
        }
        waiting.1 = false;
        out.append(&mut waiting.0);
    }
}
