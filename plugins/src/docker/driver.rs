//! Dispatches dockerd's calls, and holds the state that their handlers share.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use overlay_control::ControlError;
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde_json::{Value, json};

use super::barrier::{ContainerBarrier, DockerdPhase};
use super::call::DockerCall;
use super::dockerd::Dockerd;
use super::inventory_entry::StalePart;
use super::port_sockets::PortSockets;
use super::refusal::CallRefusal;
use super::sandboxes::SandboxTable;
use super::state::PluginState;
use crate::daemon::timeouts::DaemonTimeouts;
use crate::daemon::{BUDGET, DaemonSession};

/// The prefix of the owner of everything created for Docker.
pub(super) const OWNER_PREFIX: &str = overlay_control::api::DOCKER_OWNER;
/// The address space of pools that are ours.
pub(super) const ADDRESS_SPACE: &str = "overlayd";
/// The longest wait for a silent daemon while dockerd is starting, counted from the first silence.
pub(super) const BOOT_WAIT: Duration = Duration::from_secs(120);
/// How long to wait for a daemon that is still starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between connection attempts during that wait.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// When a call must be answered.
#[derive(Clone)]
pub(super) struct CallDeadline {
    startup_end: Instant,
    timeouts: DaemonTimeouts,
}

impl CallDeadline {
    /// A deadline for work that can be done later: half the usual silence, and no waiting for an absent daemon.
    pub(super) fn for_attempt() -> Self {
        Self { startup_end: Instant::now(), timeouts: DaemonTimeouts::new(BUDGET / 2) }
    }

    /// A deadline for the first part of a call, which leaves the same amount of time for the rest.
    pub(super) fn half(&self) -> Self {
        Self { timeouts: self.timeouts.half(), ..*self }
    }
}

/// The plugin's state and its access to the daemon.
#[derive(Debug)]
pub(crate) struct DockerDriver {
    socket: PathBuf,
    pub(super) state: Mutex<PluginState>,
    /// Held while releases from dockerd are passed to the daemon, so that nothing is released twice.
    pub(super) flush_lock: Mutex<()>,
    pub(super) dockerd: Arc<Dockerd>,
    pub(super) sandboxes: SandboxTable,
    /// It may be used while `state` is locked.
    pub(super) port_sockets: PortSockets,
    /// It may be used while `state` is locked.
    pub(super) barrier: ContainerBarrier,
    /// Whether a container has started or ended since their labels were last inspected.
    pub(super) have_containers_changed: AtomicBool,
    /// The time at which calls of a starting dockerd began to wait for a silent daemon.
    boot_wait_began: Arc<Mutex<Option<Instant>>>,
    /// The endpoints whose container may have become fit or unfit since the last report to the daemon.
    pub(super) stale_fitness: Mutex<BTreeSet<String>>,
    /// Whether a container may be down because a call was refused.
    pub(super) has_refused: AtomicBool,
    /// Whether a lookup of names has been requested; `wake_name_lookup` signals the request.
    pub(super) needs_name_lookup: Mutex<bool>,
    pub(super) wake_name_lookup: Condvar,
    /// The containers to read again; `wake_inventory` signals a new one.
    pub(super) stale_inventory: Mutex<BTreeSet<StalePart>>,
    pub(super) wake_inventory: Condvar,
    /// The time until which dockerd is not queried while it is itself waiting for an answer.
    pub(super) skip_queries_until: Mutex<Option<Instant>>,
}

impl DockerDriver {
    /// Opens the state directory.
    ///
    /// # Errors
    /// When it cannot be made or read, or a file in it is damaged.
    pub(crate) fn open(state_dir: &Path, socket: &Path, dockerd: Dockerd) -> io::Result<Self> {
        Ok(Self {
            socket: socket.to_owned(),
            state: Mutex::new(PluginState::open(state_dir)?),
            flush_lock: Mutex::new(()),
            dockerd: Arc::new(dockerd),
            sandboxes: SandboxTable::default(),
            port_sockets: PortSockets::default(),
            barrier: ContainerBarrier::default(),
            have_containers_changed: AtomicBool::new(true),
            boot_wait_began: Arc::default(),
            stale_fitness: Mutex::default(),
            has_refused: AtomicBool::new(true),
            needs_name_lookup: Mutex::new(false),
            wake_name_lookup: Condvar::new(),
            stale_inventory: Mutex::default(),
            wake_inventory: Condvar::new(),
            skip_queries_until: Mutex::new(None),
        })
    }

    /// Connects to the daemon, waiting briefly if it is not running yet or not yet a member.
    pub(super) fn daemon(&self, deadline: &CallDeadline) -> Result<DaemonSession, ControlError> {
        loop {
            match DaemonSession::connect_with(&self.socket, deadline.timeouts.clone()) {
                Err(ControlError::NotRunning { .. }) if Instant::now() < deadline.startup_end => {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                other => return other,
            }
        }
    }

    /// The lock for flushing pending releases; `None` if the deadline passes first.
    pub(super) fn lock_pending(&self, deadline: &CallDeadline) -> Option<MutexGuard<'_, ()>> {
        loop {
            if let Some(guard) = self.flush_lock.try_lock_for(RETRY_INTERVAL) {
                return Some(guard);
            }
            deadline.timeouts.check_alive(&self.socket).ok()?;
        }
    }

    /// The deadline of a call. dockerd never repeats the starts that fail while it is starting, so those wait much longer.
    fn deadline(&self) -> CallDeadline {
        let (dockerd, began) = (Arc::clone(&self.dockerd), Arc::clone(&self.boot_wait_began));
        let keep_waiting = move || {
            let is_starting = dockerd.is_starting();
            let mut began = began.lock();
            began.take_if(|began| !is_starting || began.elapsed() > BOOT_WAIT * 5);
            is_starting && began.get_or_insert_with(Instant::now).elapsed() < BOOT_WAIT
        };
        let timeouts = DaemonTimeouts::new(BUDGET).with_keep_waiting(Arc::new(keep_waiting));
        CallDeadline { startup_end: Instant::now() + STARTUP_TIMEOUT, timeouts }
    }

    /// Answers one call.
    pub(super) fn answer(&self, path: &str, body: &[u8]) -> Result<Value, CallRefusal> {
        let call = DockerCall::read(path, body)?;
        self.barrier
            .while_answering(|| self.dispatch(call, &self.deadline()))
            .inspect_err(|_| self.has_refused.store(true, Relaxed))
    }

    fn dispatch(&self, call: DockerCall, deadline: &CallDeadline) -> Result<Value, CallRefusal> {
        match call {
            DockerCall::Activate => {
                self.barrier.note_first_call();
                if self.barrier.phase() == DockerdPhase::Starting {
                    self.finish_releases();
                }
                Ok(json!({ "Implements": ["NetworkDriver", "IpamDriver"] }))
            }
            // Swarm does not take plugins of this kind, so the scope is the host's; containers reach other hosts all the same.
            DockerCall::NetworkCapabilities => Ok(json!({ "Scope": "local", "ConnectivityScope": "global" })),
            DockerCall::AddressCapabilities => {
                Ok(json!({ "RequiresMACAddress": false, "RequiresRequestReplay": false }))
            }
            DockerCall::AddressSpaces => {
                Ok(json!({ "LocalDefaultAddressSpace": ADDRESS_SPACE, "GlobalDefaultAddressSpace": "overlayd-global" }))
            }
            DockerCall::RequestPool(request) => self.request_pool(&request, deadline),
            DockerCall::ReleasePool(request) => self.release_pool(&request),
            DockerCall::RequestAddress(request) => self.request_address(&request, deadline),
            DockerCall::ReleaseAddress(request) => self.release_address(&request),
            DockerCall::CreateNetwork(request) => self.create_network(&request, deadline),
            DockerCall::DeleteNetwork(request) => self.delete_network(&request),
            DockerCall::CreateEndpoint(call) => self.create_endpoint(&call),
            DockerCall::DeleteEndpoint(call) => self.delete_endpoint(&call),
            DockerCall::Join(call) => self.join(&call, deadline),
            DockerCall::Leave(call) => self.leave(&call),
            DockerCall::Publish(call) => self.publish(&call, deadline),
            DockerCall::Unpublish(call) => self.unpublish(&call),
            DockerCall::OperInfo => Ok(json!({ "Value": {} })),
            DockerCall::Discover => Ok(json!({})),
        }
    }
}

/// The name of an endpoint at the daemon.
pub(super) fn endpoint_name(endpoint: &str) -> String {
    format!("docker-{endpoint}")
}
