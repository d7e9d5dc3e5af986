//! SIGINT, SIGTERM and SIGHUP: ends everything that this process has started, before it ends itself.
//!
//! The signals have a handler and are not blocked, because children would inherit a mask.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI32};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::journal::ProcessId;
use crate::wait_at_most;

const SIGNALS: [libc::c_int; 3] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP];
const POLL: Duration = Duration::from_millis(100);
/// The time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(3);

/// The signal that has arrived, or 0.
static ARRIVED: AtomicI32 = AtomicI32::new(0);

/// A thread that waits for an interrupt. Dropping this ends the thread, and gives the signals their usual effect again.
#[derive(Debug)]
#[must_use]
pub struct Watch {
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Watch {
    pub(crate) fn start(clean_up: impl FnOnce() + Send + 'static) -> Watch {
        extern "C" fn note(signal: libc::c_int) {
            ARRIVED.store(signal, SeqCst);
        }
        set_handler(note as *const () as libc::sighandler_t);

        let is_over = Arc::new(AtomicBool::new(false));
        let should_end = Arc::clone(&is_over);
        let thread = thread::spawn(move || {
            while !should_end.load(SeqCst) && ARRIVED.load(SeqCst) == 0 {
                thread::park_timeout(POLL);
            }
            let signal = ARRIVED.load(SeqCst);
            if signal != 0 {
                // The terminal may be gone.
                let _ = writeln!(std::io::stderr(), "\ninterrupted, removing what was made");
                end_descendants();
                let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(clean_up));
                std::process::exit(128 + signal);
            }
        });
        Watch { is_over, thread: Some(thread) }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        hold_if_interrupted();
        set_handler(libc::SIG_DFL);
        self.is_over.store(true, SeqCst);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

/// Never returns after an interrupt, so that the caller neither starts more work nor exits during the clean-up.
pub fn hold_if_interrupted() {
    while ARRIVED.load(SeqCst) != 0 {
        thread::park();
    }
}

/// Leaves alone a signal that is ignored, as SIGHUP is under `nohup`.
fn set_handler(handler: libc::sighandler_t) {
    for signal in SIGNALS {
        // SAFETY: the handler is the default one, or only stores to an atomic.
        unsafe {
            if libc::signal(signal, handler) == libc::SIG_IGN {
                libc::signal(signal, libc::SIG_IGN);
            }
        }
    }
}

fn end_descendants() {
    // They are stopped first, because the new child of a dying process would no longer be found.
    let mut stopped: Vec<ProcessId> = Vec::new();
    loop {
        let mut found = descendants();
        found.retain(|process| !stopped.contains(process));
        if found.is_empty() {
            break;
        }
        found.iter().for_each(|process| process.signal(libc::SIGSTOP));
        stopped.append(&mut found);
    }

    for signal in [libc::SIGTERM, libc::SIGCONT] {
        stopped.iter().for_each(|process| process.signal(signal));
    }
    wait_at_most(GRACE, || !stopped.iter().any(ProcessId::is_alive));

    // A killed process takes a moment to end, and until then its lab does not count as abandoned.
    stopped.extend(descendants());
    stopped.iter().for_each(ProcessId::kill);
    wait_at_most(GRACE, || !stopped.iter().any(ProcessId::is_alive));
}

fn descendants() -> Vec<ProcessId> {
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else { continue };
        let status = fs::read_to_string(entry.path().join("status")).unwrap_or_default();
        if let Some(parent) = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok()) {
            children.entry(parent).or_default().push(pid);
        }
    }

    let mut found = Vec::new();
    let mut parents = vec![std::process::id().cast_signed()];
    while let Some(parent) = parents.pop() {
        let below = children.remove(&parent).unwrap_or_default();
        found.extend(below.iter().filter_map(|pid| ProcessId::of(*pid)));
        parents.extend(below);
    }
    found
}
