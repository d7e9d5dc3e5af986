//! Tells the coordinator at once when the last process of a proxy has ended.
//!
//! The kernel reports the end of a process, so neither a busy machine nor a closed connection is mistaken for one. At a reload, the
//! successor asks for its tables before its predecessor ends. A proxy that cannot be watched, such as one in another pod, counts as
//! stopped once it has been silent for a few seconds.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use overlay_control::api::{ProxyRequest, Request};
use overlay_director::coordinator::ProxyKind;
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::control_socket::PeerCredentials;
use crate::coordinator::HostReader;
use crate::state::coordinator::SharedCoordinator;

/// The most processes of one proxy that are watched. The control socket takes no more connections than this.
const MAX_PROCESSES: usize = 64;

#[derive(Debug)]
pub(super) struct ProxyExits {
    coordinator: Arc<SharedCoordinator>,
    host_reader: Arc<HostReader>,
    site_pids: Mutex<BTreeSet<i32>>,
    mesh_pids: Mutex<BTreeSet<i32>>,
}

impl ProxyExits {
    pub(super) fn new(coordinator: &Arc<SharedCoordinator>, host_reader: &Arc<HostReader>) -> Arc<Self> {
        Arc::new(Self {
            coordinator: Arc::clone(coordinator),
            host_reader: Arc::clone(host_reader),
            site_pids: Mutex::default(),
            mesh_pids: Mutex::default(),
        })
    }

    /// Watches the caller's process from now on, if its request shows that it is a proxy.
    pub(super) fn watch(self: &Arc<Self>, caller: PeerCredentials, request: &Request) {
        let kind = match request {
            Request::Proxy(ProxyRequest::Watch { .. } | ProxyRequest::Report(_)) => ProxyKind::Sites,
            Request::MeshProxy(_) => ProxyKind::Mesh,
            _ => return,
        };
        let Some(pid) = caller.pid else { return };

        let mut pids = self.pids(kind).lock();
        if pids.contains(&pid) || pids.len() >= MAX_PROCESSES {
            return;
        }
        let Ok(process) = open_process(pid) else { return };
        pids.insert(pid);

        // The task must not keep the parts of a host that has left its cluster.
        let exits = Arc::downgrade(self);
        tokio::spawn(async move {
            if process.readable().await.is_ok()
                && let Some(exits) = exits.upgrade()
            {
                exits.handle_exit(kind, pid);
            }
        });
    }

    fn handle_exit(&self, kind: ProxyKind, pid: i32) {
        let host = self.host_reader.read();

        // The lock is held to the end, so that the report of a new process comes after this.
        let mut pids = self.pids(kind).lock();
        pids.remove(&pid);
        if pids.is_empty() {
            self.coordinator.update(|coordinator| coordinator.handle_proxy_exit(kind, &host));
        }
    }

    fn pids(&self, kind: ProxyKind) -> &Mutex<BTreeSet<i32>> {
        match kind {
            ProxyKind::Sites => &self.site_pids,
            ProxyKind::Mesh => &self.mesh_pids,
        }
    }
}

/// Opens a descriptor that becomes readable when the process ends. A process outside our PID namespace has the id 0.
#[expect(deprecated, reason = "it is sound for an owned descriptor, and its replacement is unsafe")]
fn open_process(pid: i32) -> io::Result<AsyncFd<OwnedFd>> {
    let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::NotFound)?;
    AsyncFd::with_interest(pidfd_open(pid, PidfdFlags::empty())?, Interest::READABLE)
}
