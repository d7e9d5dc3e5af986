//! Notices when the machine holds up a daemon's elections. A standby then takes over, or the daemon claims its addresses anew.

use overlay_tests::Overlay;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::edge::site::HOSTS;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The shortest stall that can move an address is `SILENCE` less `WATCH_EVERY` in `libs/services/src/edge/announcer.rs`: 900 ms. The
/// looks may miss a little at each end.
const HARMFUL: Duration = Duration::from_millis(700);

/// It watches until it is dropped.
pub(crate) struct Stalls {
    longest: Arc<Mutex<Duration>>,
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Stalls {
    pub(crate) fn watch(overlay: Arc<Overlay>) -> Stalls {
        let longest = Arc::new(Mutex::new(Duration::ZERO));
        let (noted, (stop, stopped)) = (Arc::clone(&longest), mpsc::channel());
        let thread = std::thread::spawn(move || {
            let mut threads = HOSTS.map(|_| Elections { task: None, waiting: None, since: Instant::now() });
            while stopped.recv_timeout(LOOK_EVERY) == Err(RecvTimeoutError::Timeout) {
                for (host, thread) in HOSTS.iter().zip(&mut threads) {
                    let (stall, mut longest) = (thread.look(overlay.lab.daemon_pid(host).ok()), noted.lock().unwrap());
                    *longest = stall.max(*longest);
                }
            }
        });
        Stalls { longest, thread: Some((stop, thread)) }
    }

    /// The longest stall so far, if it could move an address.
    pub(crate) fn harmful(&self) -> Option<Duration> {
        Some(*self.longest.lock().unwrap()).filter(|stall| *stall >= HARMFUL)
    }
}

impl Drop for Stalls {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// The thread that holds the elections of one daemon.
struct Elections {
    /// Its directory in `/proc`.
    task: Option<PathBuf>,
    /// Its scheduler statistics, if it wanted to run at the last look.
    waiting: Option<String>,
    /// When it was last seen to be well.
    since: Instant,
}

impl Elections {
    /// Returns how long the thread may have been held up. That includes a delay of the look itself, when the whole machine stalls.
    fn look(&mut self, daemon: Option<i32>) -> Duration {
        self.task = self.task.take().filter(|task| task.exists()).or_else(|| find_task(daemon?));
        let (waiting, stall) = (self.task.as_deref().and_then(statistics_if_awake), self.since.elapsed());
        if waiting.is_none() || waiting != self.waiting {
            self.since = Instant::now();
        }
        self.waiting = waiting;
        stall
    }
}

fn find_task(daemon: i32) -> Option<PathBuf> {
    let mut tasks = fs::read_dir(format!("/proc/{daemon}/task")).ok()?.flatten().map(|task| task.path());
    tasks.find(|task| fs::read_to_string(task.join("comm")).is_ok_and(|name| name == "edge\n"))
}

/// The statistics of a thread that waits for a processor or for the kernel. They change whenever it runs. A thread that sleeps, or
/// that the test has frozen, has another state (proc_pid_stat(5)).
fn statistics_if_awake(task: &Path) -> Option<String> {
    let stat = fs::read_to_string(task.join("stat")).ok()?;
    stat.rsplit_once(") ")?.1.starts_with(['R', 'D']).then(|| fs::read_to_string(task.join("schedstat")).ok())?
}
