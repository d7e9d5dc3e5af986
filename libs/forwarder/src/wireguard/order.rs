//! Keeps the datagrams that several workers send to one peer within its replay window.
//!
//! A worker seals under the peer's lock and sends later, without it. If it loses its processor in between, other workers can send
//! so many higher counters that the peer drops its whole batch as too old. So each peer records where every worker's unsent datagrams
//! begin, and a worker that would get too far ahead of another waits for that one's flush. Workers that keep pace never wait.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// How far a counter may be ahead of an unsent one. `boringtun` accepts 1,024, the smallest window in use; the rest is left for what
/// the handshake thread seals.
const MAX_AHEAD: u64 = 896;
/// A worker flushes early when its own oldest datagram is this far behind, so that others seldom have to wait for it.
const FLUSH_BEHIND: u64 = 256;
/// The longest wait for another worker. After it, that worker's batch may be dropped as too old.
const MAX_WAIT: Duration = Duration::from_millis(200);

/// How often a worker has flushed.
#[derive(Debug, Default)]
struct FlushCounter {
    count: Mutex<u64>,
    changed: Condvar,
}

/// A worker's flush count, which it publishes to the others.
#[derive(Debug, Default)]
pub struct FlushPublisher {
    flushes: Arc<FlushCounter>,
    /// The number of the batch being filled; the same as the count of flushes.
    batch: u64,
    has_sealed: bool,
}

impl FlushPublisher {
    /// Reports that the batch was offered to the kernel. Nobody waits for what a full socket refused, since that could
    /// take arbitrarily long.
    #[inline]
    pub(crate) fn handle_flush(&mut self) {
        if std::mem::take(&mut self.has_sealed) {
            self.batch += 1;
            *self.flushes.count.lock() = self.batch;
            self.flushes.changed.notify_all();
        }
    }
}

/// A worker's latest batch with datagrams for one peer.
#[derive(Debug, Clone)]
pub struct WorkerBatch {
    flushes: Arc<FlushCounter>,
    number: u64,
    /// The position of its first datagram among all for this peer; `None` once nobody has to wait for it.
    first: Option<u64>,
}

impl WorkerBatch {
    /// Waits until it is flushed, for 200 ms at most. The caller has flushed its own batch and holds no peer's lock, so two workers
    /// never wait for each other.
    pub fn wait(&self) {
        let mut count = self.flushes.count.lock();
        self.flushes.changed.wait_while_for(&mut count, |count| *count == self.number, MAX_WAIT);
    }

    fn is_of(&self, sender: &FlushPublisher) -> bool {
        Arc::ptr_eq(&self.flushes, &sender.flushes)
    }
}

/// The step that a worker must take before it seals more.
#[derive(Debug)]
pub enum FlushFirst {
    /// Flush its own batch.
    Own,
    /// Flush its own batch, wait for this one, and then call [`SendOrder::forget`].
    Other(WorkerBatch),
}

/// Each worker's send position for one peer, under the peer's lock.
#[derive(Debug, Default)]
pub struct SendOrder {
    sealed: u64,
    batches: Vec<WorkerBatch>,
}

impl SendOrder {
    /// Reserves the next `count` positions for a worker's batch.
    ///
    /// # Errors
    /// When a batch has to be sent first; nothing is reserved then.
    #[inline]
    pub fn reserve(&mut self, sender: &mut FlushPublisher, count: u64) -> Result<(), FlushFirst> {
        // A super-packet of tiny segments can fill the window alone. It counts as shorter, or it might never be sent.
        let end = self.sealed + count.min(FLUSH_BEHIND);
        let mut own = None;
        for batch in &mut self.batches {
            if batch.is_of(sender) {
                own = Some(batch);
            } else if batch.first.is_some_and(|first| end - first > MAX_AHEAD) {
                if *batch.flushes.count.lock() == batch.number {
                    return Err(FlushFirst::Other(batch.clone()));
                }
                batch.first = None;
            }
        }
        match own {
            Some(WorkerBatch { number, first: Some(first), .. }) if *number == sender.batch => {
                if end - *first > FLUSH_BEHIND {
                    return Err(FlushFirst::Own);
                }
            }
            Some(batch) => (batch.number, batch.first) = (sender.batch, Some(self.sealed)),
            None => {
                let flushes = Arc::clone(&sender.flushes);
                self.batches.push(WorkerBatch { flushes, number: sender.batch, first: Some(self.sealed) });
            }
        }
        (self.sealed, sender.has_sealed) = (self.sealed + count, true);
        Ok(())
    }

    /// Stops waiting for a batch, flushed or not.
    pub fn forget(&mut self, waited: &WorkerBatch) {
        for batch in &mut self.batches {
            if Arc::ptr_eq(&batch.flushes, &waited.flushes) && batch.number == waited.number {
                batch.first = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends single datagrams until another worker is in the way, 5,000 at most; how many, and the batch in the way.
    fn run(order: &mut SendOrder, sender: &mut FlushPublisher) -> (u64, Option<WorkerBatch>) {
        for sent in 0..5000 {
            if let Err(FlushFirst::Other(batch)) = order.reserve(sender, 1) {
                return (sent, Some(batch));
            }
            sender.handle_flush();
        }
        (5000, None)
    }

    #[test]
    fn worker_stays_within_the_window_of_an_unsent_batch_until_that_is_flushed() {
        let (mut order, mut slow, mut quick) =
            (SendOrder::default(), FlushPublisher::default(), FlushPublisher::default());
        order.reserve(&mut slow, 10).expect("nobody else sends");
        let (sent, batch) = run(&mut order, &mut quick);
        assert_eq!(10 + sent, MAX_AHEAD);
        slow.handle_flush();
        batch.expect("one in the way").wait();
        assert_eq!(run(&mut order, &mut quick).0, 5000);
    }

    #[test]
    fn worker_that_never_flushes_is_waited_for_once() {
        let (mut order, mut stuck, mut quick) =
            (SendOrder::default(), FlushPublisher::default(), FlushPublisher::default());
        order.reserve(&mut stuck, 1).expect("nobody else sends");
        let batch = run(&mut order, &mut quick).1.expect("one in the way");
        batch.wait();
        order.forget(&batch);
        assert_eq!(run(&mut order, &mut quick).0, 5000);
    }

    #[test]
    fn long_batch_is_flushed_early_and_a_run_of_any_length_gets_its_turn() {
        let (mut order, mut sender) = (SendOrder::default(), FlushPublisher::default());
        order.reserve(&mut sender, FLUSH_BEHIND).expect("an empty batch");
        assert!(matches!(order.reserve(&mut sender, 1), Err(FlushFirst::Own)));
        sender.handle_flush();
        order.reserve(&mut FlushPublisher::default(), 1).expect("another worker");
        order.reserve(&mut sender, 2 * MAX_AHEAD).expect("an empty batch");
    }
}
