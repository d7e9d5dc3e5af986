//! Lets the containers of a network ask for their addresses one at a time, so that the plugin knows who is asking
//! ([ADR 43](../../../docs/adr/0043-containers-keep-their-addresses.md)).
//!
//! Shortly before dockerd asks for a container's address, it opens a file of that container: its *barrier file*. fanotify(7) delays that
//! `open` while another container of the network has passed the barrier and is not served yet. Only stopped containers are watched.
//!
//! dockerd also opens these files when it inspects or unmounts a container. A container that has passed has a *permit*.
//! In those cases it ends once dockerd has unlocked the container.
//! Nothing is ever denied, a permit holds others up only for a limited time, and if the plugin dies, the kernel lets everybody go.

mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use nix::fcntl::AT_FDCWD;
use nix::sys::fanotify::{
    EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags, Response,
};
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use super::dockerd::Dockerd;
use queue::{ANY_NETWORK, BarrierQueue, may_join};

/// The longest wait for a container that has passed the barrier, while dockerd makes no call.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit while it does. On a busy machine, the container waits for the one before it to be attached.
const LONGEST_PERMIT: Duration = Duration::from_secs(600);
/// How long to wait for dockerd to unlock a container before the queue is looked at again.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// The last file of a container that dockerd opens before it asks for an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum BarrierFile {
    /// `lower` in the folder of its overlay2 layer, before Docker 28.
    Layer(PathBuf),
    /// `hosts` in the container's own folder, in Docker 28.
    Hosts(PathBuf),
}

/// A stopped container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WatchedContainer {
    pub(super) file: BarrierFile,
    pub(super) networks: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct ContainerBarrier {
    /// Absent until the plugin serves, and if the kernel refuses it.
    fanotify: OnceLock<Fanotify>,
    inner: Mutex<BarrierState>,
    has_waiting: Condvar,
}

#[derive(Debug, Default)]
struct BarrierState {
    /// The containers whose barrier file has a mark, by id.
    watched: BTreeMap<String, WatchedContainer>,
    queue: BarrierQueue<FanotifyEvent>,
    phase: DockerdPhase,
    /// The number of dockerd's calls that are being answered.
    active_calls: usize,
    /// Since when there has been one.
    busy_since: Option<Instant>,
}

/// The state of dockerd.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum DockerdPhase {
    /// It starts no containers, but may be cleaning up after an earlier run.
    #[default]
    Down,
    /// It has called the plugin, and starts its containers without answering queries.
    Starting,
    /// Its stream of events is open.
    Running,
}

impl WatchedContainer {
    fn is_new(&self) -> bool {
        self.networks.contains(ANY_NETWORK)
    }
}

impl BarrierFile {
    fn folder(&self) -> &Path {
        let (Self::Layer(folder) | Self::Hosts(folder)) = self;
        folder
    }

    fn mark(&self, fanotify: &Fanotify, change: MarkFlags) -> nix::Result<()> {
        let (path, mask) = match self {
            Self::Layer(folder) => (folder.join("lower"), MaskFlags::FAN_OPEN_PERM),
            // A new container has no files yet.
            Self::Hosts(folder) => (folder.clone(), MaskFlags::FAN_OPEN_PERM | MaskFlags::FAN_EVENT_ON_CHILD),
        };
        fanotify.mark(change, mask, AT_FDCWD, Some(&path))
    }
}

impl ContainerBarrier {
    /// Asks the kernel for the right to delay `open`. Without it, nothing is watched.
    pub(super) fn open(&self) -> io::Result<()> {
        let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC;
        let fanotify = Fanotify::init(flags, EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC)?;
        self.fanotify.get_or_init(|| fanotify);
        Ok(())
    }

    /// Replaces the watched containers, except the new ones. One whose barrier file cannot be marked is left out.
    pub(super) fn watch(&self, mut desired: BTreeMap<String, WatchedContainer>) {
        let Some(fanotify) = self.fanotify.get() else { return };
        let watched = &mut self.inner.lock().watched;
        desired.extend(watched.iter().filter(|(_, one)| one.is_new()).map(|(id, one)| (id.clone(), one.clone())));

        let has_same_file = |all: &BTreeMap<String, WatchedContainer>, id: &str, one: &WatchedContainer| {
            all.get(id).is_some_and(|other| other.file == one.file)
        };
        for (_, ended) in watched.iter().filter(|(id, one)| !has_same_file(&desired, id, one)) {
            // The mark of a removed container is gone already.
            let _ = ended.file.mark(fanotify, MarkFlags::FAN_MARK_REMOVE);
        }
        desired.retain(|id, one| {
            has_same_file(watched, id, one) || one.file.mark(fanotify, MarkFlags::FAN_MARK_ADD).is_ok()
        });
        *watched = desired;
    }

    /// Watches a new container, which counts as being in every network until [`Self::set_networks`].
    pub(super) fn watch_new(&self, container: &str, file: BarrierFile) {
        let mut inner = self.inner.lock();
        if self.fanotify.get().is_some_and(|fanotify| file.mark(fanotify, MarkFlags::FAN_MARK_ADD).is_ok()) {
            let networks = BTreeSet::from([ANY_NETWORK.to_owned()]);
            inner.watched.insert(container.to_owned(), WatchedContainer { file, networks });
        }
    }

    /// Sets the networks of a new container.
    pub(super) fn set_networks(&self, container: &str, networks: BTreeSet<String>) {
        let mut inner = self.inner.lock();
        inner.queue.set_networks(container, &networks);
        if let Some(watched) = inner.watched.get_mut(container) {
            watched.networks = networks;
        }
        self.admit(&mut inner);
    }

    /// Whether a container cannot be asking for an address in a network, because it has not passed the barrier.
    pub(super) fn holds_back(&self, container: &str, network: &str) -> bool {
        let inner = self.inner.lock();
        let is_watched = inner.watched.get(container).is_some_and(|watched| may_join(&watched.networks, network));
        is_watched && inner.phase != DockerdPhase::Down && !inner.queue.has_passed(container, network)
    }

    /// Notes that a container has its endpoint in a network, and lets the next one through.
    pub(super) fn note_served(&self, container: &str, network: &str) {
        let mut inner = self.inner.lock();
        inner.queue.note_served(container, network);
        self.admit(&mut inner);
    }

    /// Ends the permit of a container that dockerd has removed.
    pub(super) fn forget(&self, container: &str) {
        let mut inner = self.inner.lock();
        inner.queue.end_where(|id| id == container);
        self.admit(&mut inner);
    }

    /// Answers a call of dockerd. No permit runs out meanwhile.
    pub(super) fn while_answering<T>(&self, answer: impl FnOnce() -> T) -> T {
        let mut inner = self.inner.lock();
        inner.active_calls += 1;
        inner.busy_since.get_or_insert_with(Instant::now);
        drop(inner);

        let answered = answer();
        let mut inner = self.inner.lock();
        inner.renew_permits();
        inner.active_calls -= 1;
        inner.busy_since = inner.busy_since.filter(|_| inner.active_calls > 0);
        answered
    }

    pub(super) fn phase(&self) -> DockerdPhase {
        self.inner.lock().phase
    }

    /// Notes dockerd's first call. It comes before any container starts, or else whenever the plugin is first needed.
    pub(super) fn note_first_call(&self) {
        let mut inner = self.inner.lock();
        if inner.phase != DockerdPhase::Running {
            inner.phase = DockerdPhase::Starting;
            inner.queue.end_where(|_| true);
        }
    }

    pub(super) fn note_running(&self) {
        self.inner.lock().phase = DockerdPhase::Running;
    }

    /// Notes that the stream of events has ended, and lets everybody go. A starting dockerd has no such stream yet.
    pub(super) fn note_events_ended(&self) {
        let mut inner = self.inner.lock();
        if inner.phase == DockerdPhase::Running {
            inner.phase = DockerdPhase::Down;
            inner.queue.clear().iter().for_each(|event| self.allow(event));
        }
    }

    /// Answers the kernel. Runs forever, and never waits for dockerd.
    pub(super) fn run(&self) {
        let Some(fanotify) = self.fanotify.get() else { return };
        loop {
            match fanotify.read_events() {
                Ok(events) => events.into_iter().for_each(|event| self.handle(event)),
                Err(error) => {
                    eprintln!("a starting container was not noticed: {error}");
                    std::thread::sleep(PROBE_TIMEOUT);
                }
            }
        }
    }

    fn handle(&self, event: FanotifyEvent) {
        let path = event.fd().and_then(|file| std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok());
        let mut inner = self.inner.lock();
        match path.filter(|_| inner.phase != DockerdPhase::Down).and_then(|path| inner.container_of_file(&path)) {
            Some((container, networks)) => {
                inner.queue.arrive(container, networks, event, Instant::now());
                self.admit(&mut inner);
            }
            None => self.allow(&event),
        }
    }

    /// Ends the permits of containers that were not starting after all, while others wait for them. Runs forever.
    pub(super) fn run_probes(&self, dockerd: &Dockerd) {
        loop {
            let mut inner = self.inner.lock();
            self.admit(&mut inner);
            let obstacles = inner.queue.blocking_permits(Instant::now());
            if obstacles.is_empty() {
                self.has_waiting.wait(&mut inner);
                continue;
            }
            drop(inner);

            let began = Instant::now();
            let probes: Vec<_> = obstacles.iter().map(|(container, _)| dockerd.probe(container)).collect();
            let mut has_ended = false;
            for (probe, (container, permit)) in probes.into_iter().zip(&obstacles) {
                let is_free =
                    probe.map(|probe| probe.is_answered_within(PROBE_TIMEOUT.saturating_sub(began.elapsed())));
                let mut inner = self.inner.lock();
                // A dockerd that cannot be asked is starting or stopping. If it is stopping, it starts no containers.
                if is_free.unwrap_or(inner.phase != DockerdPhase::Starting) {
                    inner.queue.end(container, *permit);
                    self.admit(&mut inner);
                    has_ended = true;
                }
            }
            if !has_ended {
                std::thread::sleep(PROBE_TIMEOUT.saturating_sub(began.elapsed()));
            }
        }
    }

    fn admit(&self, inner: &mut BarrierState) {
        inner.renew_permits();
        inner.queue.admit(Instant::now()).iter().for_each(|event| self.allow(event));
        if inner.queue.has_waiting() {
            self.has_waiting.notify_one();
        }
    }

    fn allow(&self, event: &FanotifyEvent) {
        if let (Some(fanotify), Some(file)) = (self.fanotify.get(), event.fd()) {
            // It fails if the process was killed while it waited.
            let _ = fanotify.write_response(FanotifyResponse::new(file, Response::FAN_ALLOW));
        }
    }
}

impl BarrierState {
    fn renew_permits(&mut self) {
        if let Some(since) = self.busy_since {
            self.queue.renew(since, Instant::now());
        }
    }

    /// The container that has this barrier file, with its networks. Only the end of the path counts, because dockerd has its own mounts.
    fn container_of_file(&self, path: &Path) -> Option<(String, BTreeSet<String>)> {
        let folder = path.parent()?.file_name();
        let (id, watched) = self.watched.iter().find(|(_, watched)| watched.file.folder().file_name() == folder)?;
        let is_its_file = match &watched.file {
            BarrierFile::Layer(_) => true,
            BarrierFile::Hosts(folder) => {
                // dockerd writes `hosts`, then `hostname`, and comes back to `hosts` once the task exists.
                let written = |name| folder.join(name).metadata().and_then(|file| file.modified()).ok();
                path.ends_with("hosts") && written("hostname") >= written("hosts") && written("hostname").is_some()
            }
        };
        is_its_file.then(|| (id.clone(), watched.networks.clone()))
    }
}
