//! One simulated host: its state machine, its clock, its disk and its socket.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_routing::gossip::Gossip;
use overlay_routing::membership::Joiner;

use super::disk::Disk;
use super::http::HttpHost;
use super::liar::Liar;
use super::machine::{HostConfig, Machine};

/// Bytes the socket of a stalled host keeps.
const SOCKET_BUFFER: usize = 212_992;

/// The process on a host.
pub(crate) enum Role {
    /// The state machine.
    Honest(Box<Gossip>),
    /// A member that signs anything with its own key.
    Liar(Box<Liar>),
    /// A host that is redeeming a token.
    Joining(Box<Joiner>),
    /// Nothing: it crashed.
    Dead,
}

/// Datagrams and bytes, IP and UDP headers included.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) datagrams: u64,
    pub(crate) bytes: u64,
}

/// One host.
pub(crate) struct Node {
    pub(crate) role: Role,
    pub(crate) disk: Disk,
    /// Its configuration, if it runs a director. Most scenarios measure gossip alone.
    pub(crate) config: Option<HostConfig>,
    /// Whether it uses that only for its file of definitions, and runs no director.
    pub(crate) is_store_only: bool,
    pub(crate) machine: Option<Machine>,
    /// Its proxies and their coordinator, in the scenario that has them.
    pub(crate) http: Option<HttpHost>,
    /// How far its clock is ahead of virtual time.
    pub(crate) ahead: Duration,
    /// The error of its wall clock alone.
    pub(crate) wall_error_ms: i64,
    /// Its process stands still until then.
    pub(crate) stalled_until: Option<Duration>,
    /// The datagrams that arrive meanwhile.
    pub(crate) inbox: VecDeque<(SocketAddr, Vec<u8>)>,
    inbox_bytes: usize,
    /// The wake-up in the event queue.
    pub(crate) wake: Option<Duration>,
    pub(crate) sent: Traffic,
    pub(crate) received: Traffic,
    /// The last time anything was wrong with it: a crash, a stall, a jump of its clock.
    pub(crate) disturbed: Option<Duration>,
}

impl Node {
    pub(crate) fn new(role: Role, disk: Disk) -> Self {
        Self {
            role,
            disk,
            config: None,
            is_store_only: false,
            machine: None,
            http: None,
            ahead: Duration::ZERO,
            wall_error_ms: 0,
            stalled_until: None,
            inbox: VecDeque::new(),
            inbox_bytes: 0,
            wake: None,
            sent: Traffic::default(),
            received: Traffic::default(),
            disturbed: None,
        }
    }

    /// The state machine of an honest host that runs.
    pub(crate) fn engine(&self) -> Option<&Gossip> {
        match &self.role {
            Role::Honest(gossip) => Some(gossip),
            Role::Liar(_) | Role::Joining(_) | Role::Dead => None,
        }
    }

    /// The same, for changes.
    pub(crate) fn engine_mut(&mut self) -> Option<&mut Gossip> {
        match &mut self.role {
            Role::Honest(gossip) => Some(gossip),
            Role::Liar(_) | Role::Joining(_) | Role::Dead => None,
        }
    }

    pub(crate) fn is_liar(&self) -> bool {
        matches!(self.role, Role::Liar(_))
    }

    /// Its own clock at a virtual time.
    pub(crate) fn clock(&self, base: Instant, now: Duration) -> Instant {
        base + now + self.ahead
    }

    /// When gossip, the director or the coordinator next has to run, by its own clock.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let machine = self.machine.as_ref().and_then(Machine::poll_timeout);
        let http = self.http.as_ref().and_then(HttpHost::poll_timeout);
        self.engine().and_then(Gossip::poll_timeout).into_iter().chain(machine).chain(http).min()
    }

    /// Queues a datagram for a stalled process, as long as the socket has room.
    pub(crate) fn enqueue(&mut self, from: SocketAddr, bytes: Vec<u8>) {
        // The kernel counts more than the payload.
        let charge = bytes.len() + 576;
        if self.inbox_bytes + charge <= SOCKET_BUFFER {
            self.inbox_bytes += charge;
            self.inbox.push_back((from, bytes));
        }
    }

    /// The datagrams that arrived while the process stood still.
    pub(crate) fn take_inbox(&mut self) -> VecDeque<(SocketAddr, Vec<u8>)> {
        self.inbox_bytes = 0;
        std::mem::take(&mut self.inbox)
    }
}
