//! The queue of flow events from the workers to the daemon's history. It bypasses the director, whose queue they would crowd.

use overlay_dataplane::policy::FlowEventBatch;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Batches that may wait: over six seconds of one worker's, and 7 MiB at most. The flows of further ones are only counted.
const MAX_BATCHES: usize = 64;

/// The batches that nobody has taken yet.
#[derive(Debug, Default)]
pub struct FlowEventQueue {
    /// The batches, and how many flows were in those that found no room.
    waiting: Mutex<(Vec<FlowEventBatch>, u64)>,
    arrival: Notify,
}

impl FlowEventQueue {
    #[cold]
    pub(crate) fn push(&self, batch: FlowEventBatch) {
        let mut waiting = self.waiting.lock();
        if waiting.0.len() < MAX_BATCHES {
            waiting.0.push(batch);
        } else {
            waiting.1 += batch.flows();
        }
        drop(waiting);
        self.arrival.notify_one();
    }

    /// Waits until a batch has arrived since the last call.
    pub async fn arrival(&self) {
        self.arrival.notified().await;
    }

    /// Takes the batches, and the number of flows that were lost since the last call.
    #[must_use]
    pub fn take(&self) -> (Vec<FlowEventBatch>, u64) {
        std::mem::take(&mut *self.waiting.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_that_find_no_room_are_counted() {
        let queue = FlowEventQueue::default();
        for _ in 0..MAX_BATCHES + 2 {
            queue.push(FlowEventBatch { missed: 5, ..Default::default() });
        }
        let (batches, lost) = queue.take();
        assert_eq!((batches.len(), lost, queue.take().1), (MAX_BATCHES, 10, 0));
    }
}
