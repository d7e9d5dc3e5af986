//! Instances with their idle connections, and the pools from which a rule chooses. Both outlive changes of the sites.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32};

use arc_swap::ArcSwap;
use hyper::client::conn::{http1, http2};
use overlay_control::api::PoolInstance;
use overlay_routes::Reason;
use overlay_routes::balance::{self, Budget, Candidate, Health, Outcome};
use parking_lot::Mutex;

use super::connect::MAX_STREAMS;
use super::upload::Payload;
use crate::clock::now_ms;
use crate::digest;

/// How long a connection of HTTP/1.1 stays idle. Many servers close theirs after 5 s, and a request could cross that.
const IDLE_MS: u64 = 3000;
/// The same for HTTP/2, where a server says which requests it has not begun.
const MULTIPLEXED_IDLE_MS: u64 = 60_000;

#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) address: SocketAddr,
    /// Its id and host, for people.
    pub(crate) name: String,
    /// The value of the cookie that leads to it, on every proxy.
    pub(crate) token: String,
    pub(crate) health: Health,
    /// Whether it has failed or ended, so that requests stop waiting for it.
    pub(crate) is_gone: AtomicBool,
    /// Whether it has shown that a login holds for a whole connection.
    pub(super) binds_logins: AtomicBool,
    /// In the mesh, the port of a ticket that leads to it.
    pub(crate) number: AtomicU16,
    /// The connections that all clients of a site share.
    pub(crate) connections: Connections,
}

/// The open connections to one instance that no request has for itself.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// The newest comes last and is used first.
    idle: Mutex<Vec<Idle>>,
    multiplexed: Mutex<Vec<Multiplexed>>,
    /// Held while a connection of HTTP/2 is opened, so that a burst of requests opens one.
    pub(super) opening: tokio::sync::Mutex<()>,
    /// Whether they carry one client's login, and so stay for as long as the server lets them.
    is_private: bool,
}

/// The proxy's connections for one client of the mesh. They bear that client's address, so no other may use them.
#[derive(Debug)]
pub(crate) struct ClientPool {
    /// The address through which they are opened.
    ticket: IpAddr,
    lines: Mutex<HashMap<SocketAddr, Arc<Line>>>,
}

/// Those of them that lead to one instance.
#[derive(Debug, Default)]
pub(super) struct Line {
    connections: Connections,
    /// The failed attempts to connect. A rule may refuse this client alone, so they do not count for others.
    reach: Health,
}

impl ClientPool {
    pub(crate) fn new(ticket: IpAddr) -> Self {
        Self { ticket, lines: Mutex::default() }
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn sweep(&self, now_ms: u64) {
        self.lines.lock().retain(|_, line| {
            line.connections.sweep(now_ms);
            Arc::strong_count(line) > 1 || !line.connections.is_empty() || line.reach.has_failed_lately(now_ms)
        });
    }
}

#[derive(Debug)]
struct Idle {
    transport: u64,
    sender: http1::SendRequest<Payload>,
    since_ms: u64,
}

#[derive(Debug)]
struct Multiplexed {
    transport: u64,
    sender: http2::SendRequest<Payload>,
    /// Each request holds a clone.
    streams: Arc<()>,
    used_ms: u64,
}

impl Instance {
    pub(crate) fn new(told: &PoolInstance) -> Self {
        Self {
            address: told.address,
            name: format!("{} on {}", told.id, told.host),
            token: format!("{:016x}", digest::short(&[&told.host, &told.id])),
            health: Health::default(),
            is_gone: AtomicBool::new(false),
            binds_logins: AtomicBool::new(false),
            number: AtomicU16::new(told.address.port()),
            connections: Connections::default(),
        }
    }
}

impl Connections {
    pub(super) fn private() -> Self {
        Self { is_private: true, ..Self::default() }
    }

    fn is_empty(&self) -> bool {
        self.idle.lock().is_empty() && self.multiplexed.lock().is_empty()
    }

    pub(super) fn take_idle(&self, transport: u64, now_ms: u64) -> Option<http1::SendRequest<Payload>> {
        let mut idle = self.idle.lock();
        if self.is_private {
            idle.retain(|connection| !connection.sender.is_closed());
        }
        let at = idle.iter().rposition(|it| it.transport == transport && !it.sender.is_closed())?;
        Some(idle.remove(at)).filter(|it| self.is_private || now_ms < it.since_ms + IDLE_MS).map(|it| it.sender)
    }

    /// A connection of HTTP/2 with room for a request, and the request's hold on it.
    pub(super) fn take_stream(&self, transport: u64, now_ms: u64) -> Option<(http2::SendRequest<Payload>, Arc<()>)> {
        let mut all = self.multiplexed.lock();
        all.retain(|it| !it.sender.is_closed());
        let free = all
            .iter_mut()
            .find(|it| it.transport == transport && Arc::strong_count(&it.streams) <= MAX_STREAMS as usize)?;
        free.used_ms = now_ms;
        Some((free.sender.clone(), Arc::clone(&free.streams)))
    }

    pub(super) fn add_multiplexed(&self, transport: u64, sender: http2::SendRequest<Payload>) -> Arc<()> {
        let streams = Arc::new(());
        self.multiplexed.lock().push(Multiplexed {
            transport,
            sender,
            streams: Arc::clone(&streams),
            used_ms: now_ms(),
        });
        streams
    }

    /// Sends no further request on the connection with this hold.
    pub(super) fn retire(&self, streams: &Arc<()>) {
        self.multiplexed.lock().retain(|it| !Arc::ptr_eq(&it.streams, streams));
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn sweep(&self, now_ms: u64) {
        self.idle.lock().retain(|it| now_ms < it.since_ms + IDLE_MS && !it.sender.is_closed());
        self.multiplexed
            .lock()
            .retain(|it| now_ms < it.used_ms + MULTIPLEXED_IDLE_MS || Arc::strong_count(&it.streams) > 1);
    }
}

/// An instance that gets new requests.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) instance: Arc<Instance>,
    pub(crate) weight: u16,
}

impl Candidate for Member {
    fn weight(&self) -> u16 {
        self.weight
    }

    fn health(&self) -> &Health {
        &self.instance.health
    }
}

/// The instances of one service that may serve a site.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    pub(crate) members: ArcSwap<Vec<Member>>,
    pub(super) budget: Budget,
    pub(super) in_flight: AtomicU32,
}

impl Pool {
    /// Chooses an instance, if possible one that has not been tried.
    pub(crate) fn choose(&self, tried: &[SocketAddr], now_ms: u64) -> Result<Arc<Instance>, Reason> {
        let members = self.members.load();
        let choose = |tried: &[SocketAddr]| {
            balance::choose(&members, |it| !tried.contains(&it.instance.address), fastrand::u64(..), now_ms)
        };
        let chosen = choose(tried).or_else(|| if tried.is_empty() { None } else { choose(&[]) });
        let reason = if members.is_empty() { Reason::NoInstance } else { Reason::CircuitOpen };
        chosen.map(|member| Arc::clone(&member.instance)).ok_or(reason)
    }

    /// The same for a client of the mesh, among the instances of its family that accept its connections.
    pub(super) fn choose_for(
        &self,
        client_pool: &ClientPool,
        tried: &[SocketAddr],
        now_ms: u64,
    ) -> Result<Arc<Instance>, Reason> {
        let (members, lines) = (self.members.load(), client_pool.lines.lock());
        let has_family = |it: &Member| it.instance.address.is_ipv4() == client_pool.ticket.is_ipv4();
        let barred = |it: &Member| lines.get(&it.instance.address).filter(|line| line.reach.is_unreachable(now_ms));
        let choose = |tried: &[SocketAddr]| {
            let is_wanted =
                |it: &Member| has_family(it) && !tried.contains(&it.instance.address) && barred(it).is_none();
            balance::choose(&members, is_wanted, fastrand::u64(..), now_ms)
        };
        // If all that this client can reach are ejected, they are still better than none.
        let any =
            || members.iter().find(|it| has_family(it) && barred(it).is_none_or(|line| line.reach.take_probe(now_ms)));
        let chosen = choose(tried).or_else(|| if tried.is_empty() { None } else { choose(&[]) }).or_else(any);
        let reason = || if members.iter().any(has_family) { Reason::CircuitOpen } else { Reason::NoInstance };
        chosen.map(|member| Arc::clone(&member.instance)).ok_or_else(reason)
    }

    /// The instance that a cookie leads to, if it is still usable.
    pub(crate) fn find(&self, token: &[u8], now_ms: u64) -> Option<Arc<Instance>> {
        let members = self.members.load();
        let found = members.iter().find(|it| it.instance.token.as_bytes() == token && !it.health().is_ejected(now_ms));
        found.map(|member| Arc::clone(&member.instance))
    }
}

/// One request's use of an instance.
#[derive(Debug)]
pub(crate) struct Lease {
    pool: Arc<Pool>,
    pub(super) instance: Arc<Instance>,
    /// In the mesh, the client's ticket and its own connections.
    own: Option<(IpAddr, Arc<Line>)>,
    /// The connections that carry the client's login.
    pub(super) private: Option<Arc<Connections>>,
    /// Its connection of HTTP/1.1, with the transport's id, if that may serve another request.
    pub(super) connection: Option<(u64, http1::SendRequest<Payload>)>,
    /// Its hold on a connection of HTTP/2.
    pub(super) stream: Option<Arc<()>>,
}

impl Lease {
    pub(super) fn new(pool: &Arc<Pool>, instance: Arc<Instance>, client_pool: Option<&ClientPool>) -> Self {
        pool.in_flight.fetch_add(1, Relaxed);
        instance.health.in_flight.fetch_add(1, Relaxed);
        let own = client_pool.map(|it| (it.ticket, Arc::clone(it.lines.lock().entry(instance.address).or_default())));
        Self { pool: Arc::clone(pool), instance, own, private: None, connection: None, stream: None }
    }

    /// The address at which a new connection is opened.
    pub(super) fn address(&self) -> SocketAddr {
        self.own
            .as_ref()
            .map_or(self.instance.address, |(ticket, _)| (*ticket, self.instance.number.load(Relaxed)).into())
    }

    pub(super) fn connections(&self) -> &Connections {
        let shared = self.own.as_ref().map_or(&self.instance.connections, |(_, line)| &line.connections);
        self.private.as_deref().unwrap_or(shared)
    }

    /// Notes that the instance binds logins to connections. A shared connection may have one now, so it is not used again.
    pub(super) fn note_bound_logins(&mut self) {
        self.instance.binds_logins.store(true, Relaxed);
        if self.private.is_none() {
            self.connection = None;
            if let Some(stream) = &self.stream {
                self.connections().retire(stream);
            }
        }
    }

    /// The record of the attempts to connect.
    pub(super) fn reach(&self) -> &Health {
        self.own.as_ref().map_or(&self.instance.health, |(_, line)| &line.reach)
    }

    /// Notes the end of the attempt, and returns whether it has ejected the instance.
    pub(super) fn note(&self, outcome: Outcome, now_ms: u64) -> bool {
        if outcome == Outcome::Unreachable {
            return self.reach().note(outcome, now_ms);
        }
        self.own.iter().for_each(|(_, line)| _ = line.reach.note(Outcome::Answered, now_ms));
        self.instance.health.note(outcome, now_ms)
    }

    /// Keeps the connection for the next request. Both bodies must have ended.
    pub(super) fn keep_connection(&mut self) {
        if let Some((transport, sender)) = self.connection.take().filter(|(_, sender)| !sender.is_closed()) {
            self.connections().idle.lock().push(Idle { transport, sender, since_ms: now_ms() });
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.pool.in_flight.fetch_sub(1, Relaxed);
        self.instance.health.in_flight.fetch_sub(1, Relaxed);
    }
}
