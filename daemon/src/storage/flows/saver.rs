//! The thread that saves flows while packets pass.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_dataplane::{Conntrack, SavedWhile};

use super::FlowStore;
use crate::health::events::EventLog;
use crate::health::problem_table::{ProblemSource, ProblemTable};

/// Interval between saves. It is short because a kill loses newer flows, and a typical save takes a few milliseconds.
const EVERY: Duration = Duration::from_secs(3);
/// A table with more flows is saved without asking whether it has changed.
const MAX_COMPARED: usize = 8192;
/// Minimum ratio of a pause to the last save's processor time. Limits saving to 2 % of one processor.
const PAUSE_PER_WORK: u32 = 50;
/// Minimum ratio of a pause to the last save's duration. Limits saving to 10 % of a slow disk's time.
const PAUSE_PER_SAVE: u32 = 10;

/// Metrics about saving flows.
#[derive(Debug, Default)]
pub(crate) struct SaveMetrics {
    /// Saves that succeeded.
    pub saved: AtomicU64,
    /// Saves that did not.
    pub failed: AtomicU64,
    /// Flows in the last file.
    pub flows: AtomicU64,
    /// How long the last save took, in microseconds.
    pub took_us: AtomicU64,
}

/// The running thread.
#[derive(Debug)]
pub(crate) struct FlowSaver {
    stop: Sender<SavedWhile>,
    thread: JoinHandle<()>,
}

impl FlowSaver {
    /// Starts to save a table.
    ///
    /// # Errors
    /// When no thread can be made.
    pub(crate) fn start(parts: SaverParts) -> std::io::Result<Self> {
        let (stop, stopped) = crossbeam_channel::bounded(1);
        let thread = std::thread::Builder::new().name("flows".into()).spawn(move || parts.run(&stopped))?;
        Ok(Self { stop, thread })
    }

    /// Saves once more and stops the thread. `saved` says whether packets may still pass.
    pub(crate) fn finish(self, saved: SavedWhile) {
        // The thread runs until it gets this message.
        let _ = self.stop.send(saved);
        let _ = self.thread.join();
    }
}

/// The shared state that the thread uses.
pub(crate) struct SaverParts {
    pub(crate) store: FlowStore,
    /// The state directory, which the problem names.
    pub(crate) state_dir: PathBuf,
    pub(crate) table: Arc<Conntrack>,
    pub(crate) metrics: Arc<SaveMetrics>,
    pub(crate) events: EventLog,
    pub(crate) problem_table: Arc<ProblemTable>,
}

impl SaverParts {
    fn run(&self, stopped: &Receiver<SavedWhile>) {
        let (mut pause, mut in_file) = (EVERY, None);
        loop {
            let last = match stopped.recv_timeout(pause) {
                Ok(saved) => Some(saved),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            // The members' echoes alone must not keep a disk awake.
            let fingerprint = (self.table.len() <= MAX_COMPARED).then(|| self.table.fingerprint());
            if last.is_none() && fingerprint.is_some() && fingerprint == in_file {
                continue;
            }

            let before = processor_time();
            let (took, is_saved) = self.save(last.unwrap_or(SavedWhile::Running));
            in_file = fingerprint.filter(|_| is_saved);
            if last.is_some() {
                return;
            }
            let worked = processor_time().saturating_sub(before);
            pause = EVERY.max(worked * PAUSE_PER_WORK).max(took * PAUSE_PER_SAVE);
        }
    }

    /// Returns how long it took, and whether it succeeded.
    fn save(&self, saved: SavedWhile) -> (Duration, bool) {
        let start = Instant::now();
        let outcome = self.store.save(&self.table, saved);
        let (took, is_saved) = (start.elapsed(), outcome.is_ok());
        match outcome {
            Ok(flows) => {
                self.metrics.saved.fetch_add(1, Relaxed);
                self.metrics.flows.store(flows as u64, Relaxed);
                self.metrics.took_us.store(took.as_micros() as u64, Relaxed);
                if !self.problem_table.set(ProblemSource::Flows, None).is_empty() {
                    self.events.info("flows-saved", None, "flows are saved again");
                }
            }
            Err(error) => {
                self.metrics.failed.fetch_add(1, Relaxed);
                // Logged once, not every few seconds.
                if self.problem_table.set(ProblemSource::Flows, [self.problem(error.to_string())]).is_empty() {
                    self.events.warn("flows-not-saved", None, error.to_string());
                }
            }
        }
        (took, is_saved)
    }

    fn problem(&self, why: String) -> Problem {
        Problem {
            code: ProblemCode::FlowsNotSaved.into(),
            what: "tracked flows cannot be saved for a restart".to_owned(),
            why,
            next: format!(
                "free some space, or make {} writable for the daemon's user; until then a restart forgets established connections",
                self.state_dir.display()
            ),
        }
    }
}

/// The processor time that the calling thread has used.
fn processor_time() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}
