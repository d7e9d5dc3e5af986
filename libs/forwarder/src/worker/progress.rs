//! Lets a worker wait until the others have opened the datagrams that arrived before its own.
//!
//! That is needed only where several workers share a session, and one of them would push the others' datagrams out of the replay
//! window. The worker with the oldest datagram never waits.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The longest wait. After it, the others' datagrams may be dropped as too old.
const MAX_WAIT: Duration = Duration::from_millis(200);
const LOOK_EVERY: Duration = Duration::from_micros(50);

/// Aligned so that two workers do not share a cache line.
#[derive(Debug)]
#[repr(align(64))]
struct WorkerPosition {
    sockets: Vec<Arc<OwnedFd>>,
    /// The arrival of the message that it began last, in nanoseconds since 1970.
    position: AtomicU64,
    /// Whether it may have received datagrams that it has not opened yet.
    has_batch: AtomicBool,
}

impl WorkerPosition {
    fn has_reached(&self, arrived_ns: u64) -> bool {
        if self.position.load(Ordering::Acquire) >= arrived_ns {
            return true;
        }
        // The sockets come first: a batch is announced before it is taken from them.
        !self.sockets.iter().any(|socket| is_readable(socket)) && !self.has_batch.load(Ordering::SeqCst)
    }
}

/// One worker's view of how far all workers have got with their UDP sockets.
#[derive(Debug)]
pub struct ReceiveProgress {
    receivers: Arc<[WorkerPosition]>,
    own: usize,
}

impl ReceiveProgress {
    /// Makes the view of each worker from its UDP sockets.
    #[must_use]
    pub fn of_workers(sockets: impl IntoIterator<Item = Vec<Arc<OwnedFd>>>) -> Vec<Self> {
        let receivers: Arc<[WorkerPosition]> = sockets
            .into_iter()
            .map(|sockets| WorkerPosition { sockets, position: 0.into(), has_batch: false.into() })
            .collect();
        (0..receivers.len()).map(|own| Self { receivers: Arc::clone(&receivers), own }).collect()
    }

    /// The view of a worker that has no others.
    pub(super) fn alone() -> Self {
        Self::of_workers([Vec::new()]).swap_remove(0)
    }

    #[inline]
    pub(super) fn begin_batch(&self) {
        self.own().has_batch.store(true, Ordering::Release);
    }

    /// Reports the arrival of the message that is opened next.
    #[inline]
    pub(super) fn begin_message(&self, arrived: Option<Duration>) {
        self.own().position.store(arrived.unwrap_or_default().as_nanos() as u64, Ordering::Release);
    }

    #[inline]
    pub(super) fn end_batch(&self) {
        self.own().has_batch.store(false, Ordering::Release);
    }

    /// Reports that nobody should wait for this worker any more.
    pub(super) fn stop(&self) {
        self.own().position.store(u64::MAX, Ordering::Release);
    }

    /// Waits until the others have opened all that arrived before the current message. No lock may be held.
    #[cold]
    pub(super) fn wait_for_others(&self) {
        let arrived_ns = self.own().position.load(Ordering::Relaxed);
        let deadline = Instant::now() + MAX_WAIT;
        for receiver in self.receivers.iter() {
            while !receiver.has_reached(arrived_ns) && Instant::now() < deadline {
                std::thread::sleep(LOOK_EVERY);
            }
        }
    }

    #[inline]
    fn own(&self) -> &WorkerPosition {
        &self.receivers[self.own]
    }
}

fn is_readable(socket: &OwnedFd) -> bool {
    let mut polled = libc::pollfd { fd: socket.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: the one entry lives through the call.
    unsafe { libc::poll(&mut polled, 1, 0) > 0 }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn worker_is_waited_for_while_it_may_have_an_older_datagram() {
        let (sender, socket) = UnixDatagram::pair().unwrap();
        let worker = ReceiveProgress::of_workers([vec![Arc::new(socket.try_clone().unwrap().into())]]).remove(0);
        let has_caught_up = || worker.receivers[0].has_reached(1000);
        assert!(has_caught_up(), "idle");

        sender.send(b"older").unwrap();
        assert!(!has_caught_up(), "in its socket");
        worker.begin_batch();
        socket.recv(&mut [0; 8]).unwrap();
        assert!(!has_caught_up(), "in its batch");
        worker.begin_message(Some(Duration::from_nanos(999)));
        assert!(!has_caught_up(), "being opened");

        sender.send(b"newer").unwrap();
        worker.begin_message(Some(Duration::from_nanos(1001)));
        assert!(has_caught_up(), "busy with newer ones");
        worker.end_batch();
        assert!(has_caught_up(), "delivering newer ones");
        worker.stop();
        assert!(worker.receivers[0].has_reached(5000), "handed over");
    }
}
