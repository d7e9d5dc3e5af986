//! The tickets in use. A *ticket* is an address that stands for the mesh proxy's right to act for one client.
//! It lasts for as long as the table has one of its client's connections to the proxy.
//!
//! Each flow names its ticket, so tickets are restored with the flows and need no file of their own.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use overlay_wire::mesh::MeshSide;
use parking_lot::Mutex;

/// The addresses that are tried for a ticket. The flows fill a small part of the range at most.
const MAX_ADDRESS_ATTEMPTS: u64 = 16;
/// How often ended tickets are forgotten, in milliseconds.
const SWEEP_MS: u64 = 5000;
/// How long an instance's answer shows that a client may call its service, in milliseconds. It outlasts a repeated SYN.
const ADMITTED_MS: u64 = 2000;

/// The proxy's right to act for one client, towards what that client has called.
#[derive(Debug)]
pub struct MeshTicket {
    /// The address that stands for it.
    pub address: IpAddr,
    /// The client.
    pub client: IpAddr,
    /// The service's address, or on the server's side the instance's.
    pub called: SocketAddr,
    /// Until when, and under which revision of the tables, the client is known to be admitted.
    admitted: Mutex<(u64, u64)>,
}

impl MeshTicket {
    pub(super) fn note_admitted(&self, revision: u64, now_ms: u64) {
        *self.admitted.lock() = (now_ms + ADMITTED_MS, revision);
    }

    pub(super) fn is_admitted(&self, revision: u64, now_ms: u64) -> bool {
        let (until_ms, under) = *self.admitted.lock();
        now_ms < until_ms && under == revision
    }
}

/// A flow's part in the mesh.
#[derive(Debug, Clone, Default)]
pub(crate) enum MeshLeg {
    /// It has none.
    #[default]
    None,
    /// It leads from a client to the proxy.
    ToProxy(Arc<MeshTicket>),
    /// It leads from the proxy to an instance, for this client.
    FromProxy(IpAddr),
}

/// The tickets by their addresses. No other lock is taken while its own is held.
#[derive(Debug, Default)]
pub(crate) struct TicketTable {
    /// With the time of the next sweep.
    known: Mutex<(HashMap<IpAddr, Weak<MeshTicket>>, u64)>,
    /// Whether any may be of the server's side.
    has_servers: AtomicBool,
}

impl TicketTable {
    pub(super) fn get(&self, address: IpAddr) -> Option<Arc<MeshTicket>> {
        self.known.lock().0.get(&address)?.upgrade()
    }

    /// Finds or makes the ticket of a client and what it has called. `hash` is a keyed hash of the two.
    pub(super) fn issue(
        &self,
        side: MeshSide,
        (client, called): (IpAddr, SocketAddr),
        hash: u64,
    ) -> Option<Arc<MeshTicket>> {
        candidate_addresses(side, client, hash).find_map(|address| self.claim(address, (client, called)))
    }

    /// The same at one address; `None` if that stands for something else.
    pub(super) fn claim(&self, address: IpAddr, (client, called): (IpAddr, SocketAddr)) -> Option<Arc<MeshTicket>> {
        let known = &mut self.known.lock().0;
        if let Some(ticket) = known.get(&address).and_then(Weak::upgrade) {
            return ((ticket.client, ticket.called) == (client, called)).then_some(ticket);
        }
        let ticket = Arc::new(MeshTicket { address, client, called, admitted: Mutex::default() });
        known.insert(address, Arc::downgrade(&ticket));
        self.has_servers.fetch_or(MeshSide::of(address) == Some(MeshSide::Server), Relaxed);
        Some(ticket)
    }

    /// Whether connections to this host's instances may be passing the proxy.
    #[inline]
    pub(super) fn has_servers(&self) -> bool {
        self.has_servers.load(Relaxed)
    }

    /// Forgets the tickets that have ended.
    pub(super) fn expire(&self, now_ms: u64) {
        let (known, due_ms) = &mut *self.known.lock();
        if now_ms >= *due_ms {
            *due_ms = now_ms + SWEEP_MS;
            known.retain(|_, ticket| ticket.strong_count() > 0);
            self.has_servers.store(known.keys().any(|it| MeshSide::of(*it) == Some(MeshSide::Server)), Relaxed);
        }
    }
}

/// Whether [`TicketTable::issue`] may have chosen this address for a client, given the same hash.
pub(super) fn may_stand_for(address: IpAddr, client: IpAddr, hash: u64) -> bool {
    MeshSide::of(address).is_some_and(|side| candidate_addresses(side, client, hash).any(|tried| tried == address))
}

/// The addresses that a ticket may get, in the order in which they are tried.
fn candidate_addresses(side: MeshSide, client: IpAddr, hash: u64) -> impl Iterator<Item = IpAddr> {
    (0..MAX_ADDRESS_ATTEMPTS).map(move |step| side.ticket(client, hash.wrapping_add(step)))
}
