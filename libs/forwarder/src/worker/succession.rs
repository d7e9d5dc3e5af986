//! A worker's part in a take-over: the predecessor's last iterations, and the packets that it passes to the successor.

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};

use super::Worker;
use super::inbound::ReadySockets;

/// The longest wait for a full underlay socket to take the backlog. No packet passes meanwhile.
const BACKLOG_WITHIN: Duration = Duration::from_millis(50);
/// The longest time for which packets that a rate limit has deferred are still sent.
const DEFERRED_WITHIN: Duration = Duration::from_secs(2);

impl Worker {
    /// Like [`Self::run`], but reads nothing before `start` gets a message. Ends if its sender is dropped instead.
    pub fn run_after(self, start: &Receiver<()>) {
        if start.recv().is_ok() {
            self.queue.iter().for_each(|queue| queue.set_filter(&self.device));
            self.run();
        }
    }

    /// Stops reading, decides what has been read, and reports that to `done`. The flow tables do not change after that.
    pub(super) fn hand_over(&mut self, done: &Sender<()>) {
        let began = Instant::now();
        self.progress.stop();
        self.inbound.ready = ReadySockets::NONE;
        self.is_device_drained = true;
        while (self.blocked || !self.backlog.is_empty() || !self.to_inject.is_empty())
            && began.elapsed() < BACKLOG_WITHIN
        {
            self.run_once(Instant::now());
        }
        let snapshot = self.shared.snapshot.load_full();
        self.pass_pending_on(&snapshot);
        let _ = done.send(());
        while let Some(due) = self.deferred.next_due().filter(|due| *due < began + DEFERRED_WITHIN) {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            self.send_deferred(&snapshot, Instant::now());
            self.transmitter.flush();
            self.blocked = false;
            self.deferred.resume();
        }
    }
}
