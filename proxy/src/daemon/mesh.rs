//! Applies the mesh's tables, and asks the daemon what tickets stand for.
//!
//! Nothing is kept on disk, because no packet reaches this proxy without the daemon.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use overlay_control::api::{MESH_NEEDED_FILE, MeshTables, MeshUpdate, call};
use overlay_wire::mesh::{MeshSide, PROXY_PORT};
use tokio::sync::{mpsc, watch};

use super::connection::ControlConnection;
use super::follower::{DaemonFollower, TablesOrigin, TablesSubscriber};
use crate::clients::DeploymentKind;
use crate::clock::now_ms;
use crate::shared::SharedState;
use crate::tables::{FailureReport, MeshCompiler};
use crate::tickets::TicketLookup;

/// How long a lookup is repeated while the daemon is being replaced.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);
const LOOKUP_RETRY: Duration = Duration::from_millis(20);
/// The shortest time between two sweeps. The filter may change far more often.
const SWEEP_INTERVAL_MS: u64 = 1000;

/// The proxy's behaviour while its host does not need it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenUnneeded {
    /// It ends, and systemd starts it again.
    End,
    /// It waits, as the pod of a DaemonSet has to.
    Wait,
}

/// Keeps the tables up to date, and looks tickets up, for as long as the process lives.
pub(crate) fn follow_mesh(
    shared: &'static SharedState,
    socket: &Path,
    unneeded: WhenUnneeded,
) -> io::Result<watch::Receiver<TablesOrigin>> {
    let (sender, lookups) = mpsc::unbounded_channel();
    let _ = shared.tickets.lookups.set(sender);
    let connection = ControlConnection::new(socket);
    thread::Builder::new().name("tickets".into()).spawn(move || look_up_tickets(connection, lookups))?;

    let (origin, receiver) = watch::channel(TablesOrigin::Nothing);
    DaemonFollower::new(shared, socket, MeshSubscriber::new(shared, unneeded, origin)).spawn()?;
    Ok(receiver)
}

pub(super) struct MeshSubscriber {
    shared: &'static SharedState,
    unneeded: WhenUnneeded,
    origin: watch::Sender<TablesOrigin>,
    compiler: MeshCompiler,
    revision: u64,
    filter_revision: u64,
    next_sweep_ms: u64,
}

impl TablesSubscriber for MeshSubscriber {
    type Watch = call::mesh_proxy::Watch;

    const NEEDED_FILE: &str = MESH_NEEDED_FILE;

    fn watch(&self) -> Self::Watch {
        call::mesh_proxy::Watch { revision: self.revision, filter: self.filter_revision }
    }

    fn handle_update(&mut self, update: MeshUpdate) {
        if update.filter != self.filter_revision {
            self.filter_revision = update.filter;
            self.shared.tickets.note_new_filter();
        }

        if let Some(tables) = update.tables {
            self.apply(*tables);
        }
    }

    fn handle_reconnect(&mut self) {
        // Another daemon may have reached the same revision with other rules.
        self.shared.tickets.note_new_filter();
    }

    fn handle_unneeded(&mut self) {
        if self.unneeded == WhenUnneeded::End {
            self.origin.send_replace(TablesOrigin::Unneeded);
        }
    }

    fn sweep(&mut self) {
        let now_ms = now_ms();
        if now_ms < self.next_sweep_ms {
            return;
        }
        self.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;

        self.compiler.sweep(now_ms);
        self.shared.tickets.sweep(now_ms);

        let local_pools = self.shared.tickets.local_pools.sweep(now_ms);
        FailureReport::of_mesh(&self.shared.tables.load(), &local_pools, now_ms).publish(&self.shared.status);

        self.shared.status.set_problems("issuers", self.shared.token_issuers.problems());
        self.shared.status.set_problems("warnings", self.shared.fallbacks());
        let overload = self.shared.clients.problems(DeploymentKind::Mesh, &self.shared.tables.load().settings);
        self.shared.status.set_problems("clients", overload);
    }
}

impl MeshSubscriber {
    pub(super) fn new(
        shared: &'static SharedState,
        unneeded: WhenUnneeded,
        origin: watch::Sender<TablesOrigin>,
    ) -> Self {
        Self {
            shared,
            unneeded,
            origin,
            compiler: MeshCompiler::default(),
            revision: 0,
            filter_revision: 0,
            next_sweep_ms: 0,
        }
    }

    fn apply(&mut self, update: MeshTables) {
        let is_needed = update.is_wanted;
        self.revision = update.revision;

        match self.compiler.compile(update, now_ms()) {
            Ok(tables) => self.shared.activate(Arc::new(tables)),
            Err(error) => tracing::error!("the tables are not active: {error:#}"),
        }
        self.shared.status.wake();
        self.shared.status.set_problems("tables", self.compiler.problems());

        if !is_needed {
            self.handle_unneeded();
        }
        if *self.origin.borrow() == TablesOrigin::Nothing {
            self.origin.send_replace(TablesOrigin::Daemon);
        }
    }
}

fn look_up_tickets(mut connection: ControlConnection, mut lookups: mpsc::UnboundedReceiver<TicketLookup>) {
    while let Some(TicketLookup { address, reply }) = lookups.blocking_recv() {
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        // The first failure usually means only that the old connection was closed.
        let mut pause = Duration::ZERO;

        while !reply.is_closed() && Instant::now() < deadline {
            if let Ok(info) = connection.call(call::mesh_proxy::Ticket { address }) {
                let _ = reply.send(info.map(|info| *info));
                break;
            }

            thread::sleep(pause);
            pause = LOOKUP_RETRY;
        }
    }
}

/// The addresses from which this process reaches tickets. Connecting a datagram socket sends nothing.
pub(crate) fn own_addresses() -> Vec<IpAddr> {
    let source = |any: IpAddr| {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((MeshSide::Client.ticket(any, 1), PROXY_PORT)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].into_iter().filter_map(source).collect()
}
