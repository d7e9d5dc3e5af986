//! The bounded queue between a worker and its cipher thread.
//!
//! Jobs run one at a time and in order, so counters rise as they would on one thread. Either thread may run the next one. A worker that
//! needs a result therefore never waits for a thread that has no processor, unless that has begun the job.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{CipherHandle, Request};

/// The jobs under way at most: one that runs, two that wait for it, and one that is done.
pub(super) const DEPTH: usize = 4;
/// The worker runs a job itself if the cipher thread has not begun it by then.
pub(in crate::worker) const OVERDUE: Duration = Duration::from_millis(2);

/// Packets to seal or to open.
pub(in crate::worker) trait Job: Send + 'static {
    fn run(&mut self);
}

/// A set of flows or peers, by one bit of their hash. A false match only makes a packet wait for the jobs before it.
#[derive(Clone, Copy, Default, Debug)]
pub(in crate::worker) struct Marks(u64);

impl Marks {
    #[inline]
    pub(in crate::worker) fn insert(&mut self, hash: u32) {
        self.0 |= 1 << (hash % 64);
    }

    #[inline]
    pub(in crate::worker) fn contains(self, hash: u32) -> bool {
        self.0 >> (hash % 64) & 1 == 1
    }
}

/// A queue as the cipher thread sees it.
pub(super) trait Runnable: Send + Sync {
    /// Runs the oldest waiting job, unless another one is running. Returns whether it did.
    fn run_next(&self) -> bool;
}

struct Queue<J> {
    state: Mutex<State<J>>,
    finished: Condvar,
}

struct State<J> {
    waiting: VecDeque<Box<J>>,
    is_running: bool,
    done: VecDeque<Box<J>>,
}

impl<J: Job> Queue<J> {
    fn run_locked(&self, state: &mut MutexGuard<'_, State<J>>) -> bool {
        if state.is_running {
            return false;
        }
        let Some(mut job) = state.waiting.pop_front() else { return false };

        state.is_running = true;
        MutexGuard::unlocked(state, || job.run());
        state.is_running = false;
        state.done.push_back(job);
        self.finished.notify_one();
        true
    }
}

impl<J: Job> Runnable for Queue<J> {
    fn run_next(&self) -> bool {
        self.run_locked(&mut self.state.lock())
    }
}

/// A worker's jobs of one direction.
pub(in crate::worker) struct Jobs<J> {
    thread: CipherHandle,
    queue: Arc<Queue<J>>,
    /// What each job under way contains and when it was submitted, oldest first.
    under_way: VecDeque<(Marks, Instant)>,
    /// Finished jobs, whose buffers are used again.
    pub(in crate::worker) spare: Vec<Box<J>>,
    /// The bytes that were worth a job in this window, whether they got one or not.
    pub(in crate::worker) bulk_bytes: usize,
    /// The jobs submitted so far.
    pub(in crate::worker) submitted: u64,
}

impl<J: Job> Jobs<J> {
    pub(in crate::worker) fn new(thread: CipherHandle) -> Self {
        let state = State { waiting: VecDeque::new(), is_running: false, done: VecDeque::new() };
        Self {
            thread,
            queue: Arc::new(Queue { state: Mutex::new(state), finished: Condvar::new() }),
            under_way: VecDeque::new(),
            spare: Vec::new(),
            bulk_bytes: 0,
            submitted: 0,
        }
    }

    /// Whether bulk traffic should go to the cipher thread.
    #[inline]
    pub(in crate::worker) fn is_on(&self) -> bool {
        self.thread.is_on.load(Ordering::Relaxed)
    }

    #[inline]
    pub(in crate::worker) fn is_empty(&self) -> bool {
        self.under_way.is_empty()
    }

    /// Whether a job has to be taken before the next is submitted.
    pub(in crate::worker) fn is_full(&self) -> bool {
        self.under_way.len() >= DEPTH
    }

    /// Whether a job under way may have packets of this flow or peer, which later ones must not overtake.
    #[inline]
    pub(in crate::worker) fn contains(&self, hash: u32) -> bool {
        self.under_way.iter().any(|(marks, _)| marks.contains(hash))
    }

    pub(in crate::worker) fn submit(&mut self, job: Box<J>, marks: Marks) {
        debug_assert!(!self.is_full());
        self.under_way.push_back((marks, Instant::now()));
        self.submitted += 1;
        self.queue.state.lock().waiting.push_back(job);
        self.wake_thread();
    }

    /// Takes the oldest job if it is done or overdue. It never waits for the cipher thread.
    pub(in crate::worker) fn poll(&mut self) -> Option<Box<J>> {
        let (_, submitted_at) = self.under_way.front()?;
        let is_ready = {
            let state = self.queue.state.lock();
            !state.done.is_empty() || !state.is_running && submitted_at.elapsed() >= OVERDUE
        };
        if is_ready { self.finish_oldest() } else { None }
    }

    /// Takes the oldest job. If that is not done, it waits for it or runs it.
    pub(in crate::worker) fn finish_oldest(&mut self) -> Option<Box<J>> {
        self.under_way.pop_front()?;

        let mut state = self.queue.state.lock();
        while state.done.is_empty() {
            if !self.queue.run_locked(&mut state) {
                self.queue.finished.wait(&mut state);
            } else if !state.waiting.is_empty() {
                // The thread may have woken meanwhile, found a job running, and gone back to sleep.
                self.wake_thread();
            }
        }
        state.done.pop_front()
    }

    fn wake_thread(&self) {
        let queue = Arc::clone(&self.queue);
        let _ = self.thread.requests.try_send(Request::Run(queue));
    }
}
