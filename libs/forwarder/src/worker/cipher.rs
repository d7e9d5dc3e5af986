//! A worker's cipher thread, which seals and opens bulk traffic on a second core (ADR 45).
//!
//! The worker keeps everything else: it reads, decides, sends and delivers. It passes packets to the thread in *jobs*, and takes them
//! back in the same order. The thread is used only while the worker is busy and a core is free, and starts with the first bulk transfer.

mod cores;
mod jobs;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};
use rustix::time::ClockId;

use crate::clock::read_clock;
use crate::device::QueueIndex;
use cores::Usage;
use jobs::Runnable;
pub(super) use jobs::{Job, Jobs, Marks, OVERDUE};

/// How often the use of the thread is reconsidered. The kernel reports idle time in hundredths of a second.
const WINDOW: Duration = Duration::from_millis(100);
/// Less bulk traffic than this in a window, 160 Mbit/s, saturates no worker.
const MIN_WINDOW_BYTES: usize = 2_000_000;
/// Requests that wait at most. A job whose request does not fit is run by its worker.
const MAX_REQUESTS: usize = 16;
/// If this variable is set, all bulk traffic goes through the thread. Tests cannot count on a free core.
const ALWAYS_VARIABLE: &str = "OVERLAY_TEST_CIPHER_THREADS";

/// Has the processor fetch the start of a buffer that the other thread has used last.
#[inline]
pub(super) fn prefetch(bytes: &[u8], for_writing: bool) {
    #[cfg(target_arch = "x86_64")]
    for line in bytes.iter().take(1536).step_by(64) {
        // SAFETY: a prefetch has no effect on the program.
        unsafe {
            if for_writing {
                std::arch::asm!("prefetchw [{}]", in(reg) line, options(nostack, readonly, preserves_flags));
            } else {
                std::arch::asm!("prefetcht0 [{}]", in(reg) line, options(nostack, readonly, preserves_flags));
            }
        }
    }
}

enum Request {
    Run(Arc<dyn Runnable>),
    /// Decide whether the thread helps. The worker has used this much processor time so far.
    Judge(Duration),
}

/// The part of a cipher thread that its queues of jobs share.
#[derive(Clone)]
pub(super) struct CipherHandle {
    requests: Sender<Request>,
    is_on: Arc<AtomicBool>,
}

/// A worker's control over its cipher thread.
pub(super) struct CipherThread {
    handle: CipherHandle,
    /// `None` once it runs.
    unstarted: Option<Runner>,
    worker: QueueIndex,
    window_began: Instant,
    mode: Mode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Judged,
    Always,
    Never,
}

impl CipherThread {
    /// `wake` is the worker's eventfd.
    pub(super) fn new(worker: QueueIndex, wake: OwnedFd, now: Instant) -> Self {
        let (requests, received) = crossbeam_channel::bounded(MAX_REQUESTS);
        let is_on = Arc::new(AtomicBool::new(false));
        Self {
            unstarted: Some(Runner { requests: received, is_on: Arc::clone(&is_on), wake }),
            handle: CipherHandle { requests, is_on },
            worker,
            window_began: now,
            mode: if std::env::var_os(ALWAYS_VARIABLE).is_some() { Mode::Always } else { Mode::Judged },
        }
    }

    pub(super) fn handle(&self) -> CipherHandle {
        self.handle.clone()
    }

    /// Whether [`Self::end_window`] is due.
    #[inline]
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.window_began) >= WINDOW
    }

    /// Has the thread reconsider its use, given the bulk traffic since the last call. Call it on the worker's thread.
    pub(super) fn end_window(&mut self, bulk_bytes: usize, now: Instant) {
        self.window_began = now;
        if self.mode == Mode::Always {
            self.start();
            self.handle.is_on.store(true, Ordering::Relaxed);
        } else if self.mode == Mode::Judged && bulk_bytes >= MIN_WINDOW_BYTES {
            self.start();
            let _ = self.handle.requests.try_send(Request::Judge(read_clock(ClockId::ThreadCPUTime)));
        } else {
            self.handle.is_on.store(false, Ordering::Relaxed);
        }
    }

    fn start(&mut self) {
        let Some(runner) = self.unstarted.take() else { return };
        let thread = std::thread::Builder::new().name(format!("cipher-{}", self.worker.0));
        if let Err(error) = thread.spawn(move || runner.run()) {
            tracing::warn!(cause = %error, "a cipher thread cannot start, so one connection uses one core");
            self.mode = Mode::Never;
        }
    }

    /// Has jobs queued from now on. Unless `is_running`, the thread never takes one.
    #[cfg(test)]
    pub(super) fn force(&mut self, is_running: bool) {
        if is_running {
            self.start();
        }
        self.unstarted = None;
        self.mode = Mode::Always;
        self.handle.is_on.store(true, Ordering::Relaxed);
    }
}

/// The thread's own state.
struct Runner {
    requests: Receiver<Request>,
    is_on: Arc<AtomicBool>,
    wake: OwnedFd,
}

impl Runner {
    /// Runs until its worker has ended.
    fn run(self) {
        let mut last_usage = None;
        let mut has_warned = false;

        for request in &self.requests {
            match request {
                Request::Run(jobs) => {
                    while jobs.run_next() {
                        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
                    }
                }
                Request::Judge(worker_time) => {
                    if let Err(error) = self.judge(worker_time, &mut last_usage)
                        && !std::mem::replace(&mut has_warned, true)
                    {
                        tracing::warn!(cause = %error, "/proc/stat cannot be read, so one connection uses one core");
                    }
                }
            }
        }
    }

    fn judge(&self, worker_time: Duration, last: &mut Option<Usage>) -> io::Result<()> {
        let was_on = self.is_on.load(Ordering::Relaxed);
        let usage = Usage::read(worker_time + read_clock(ClockId::ThreadCPUTime));
        let usage = usage.inspect_err(|_| self.is_on.store(false, Ordering::Relaxed))?;

        let is_on = last.replace(usage).is_some_and(|last| usage.wants_second_core(&last, was_on));
        self.is_on.store(is_on, Ordering::Relaxed);
        Ok(())
    }
}
