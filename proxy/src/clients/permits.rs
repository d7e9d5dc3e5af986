//! Permits for connections and requests. Each counts against the proxy's limits until it is dropped, and carries the signal to evict it.

use std::fmt;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Poll, Waker};

use hyper::Version;
use overlay_routes::limit::client_key;
use parking_lot::Mutex;

use super::ClientLimiter;
use super::weak_list::WeakList;
use crate::clock::now_ms;
use crate::signal::OnceSignal;

/// The inputs on which a client was admitted to a site. Only the tables, which are built on this module, know their type.
type AnyAdmission = Arc<dyn std::any::Any + Send + Sync>;

/// The daemon's name for the clients that are not in the cluster.
const OUTSIDE_CLIENT: &str = "outside";

/// The unit among which capacity is shared.
#[derive(Debug, Clone)]
pub(crate) struct ClientId {
    pub(super) address: IpAddr,
    /// Its name in the mesh.
    name: Option<Arc<str>>,
}

impl ClientId {
    /// A client of a site or a Gateway: an IPv4 address, or a /64.
    pub(crate) fn public(address: IpAddr) -> Self {
        Self { address: client_key(address), name: None }
    }

    /// A client of the mesh. Containers share a /64, so each of their addresses counts by itself.
    pub(crate) fn in_mesh(address: IpAddr, name: &str) -> Self {
        let address = if name == OUTSIDE_CLIENT { client_key(address) } else { address };
        Self { address, name: Some(name.into()) }
    }

    /// Whether it calls the mesh from outside the cluster.
    pub(super) fn is_outsider(&self) -> bool {
        self.name.as_deref() == Some(OUTSIDE_CLIENT)
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(formatter, "{name} at {}", self.address),
            None => self.address.fmt(formatter),
        }
    }
}

#[derive(Debug)]
pub(super) struct ClientUsage {
    pub(super) client: ClientId,
    pub(super) connections: AtomicU32,
    pub(super) requests: AtomicU32,
}

#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    pub(super) clients: &'static ClientLimiter,
    peer: IpAddr,
    /// Empty until the client is known, and for a proxy in front.
    usage: OnceLock<Arc<ClientUsage>>,
    requests: AtomicU32,
    pub(super) request_permits: WeakList<RequestPermit>,
    /// When it was opened, a request last ended, or bytes last passed its tunnel.
    pub(crate) active_ms: AtomicU64,
    pub(crate) has_had_request: AtomicBool,
    pub(crate) is_tunnel: AtomicBool,
    /// Whether bytes wait for the client to read on.
    pub(crate) is_blocked: AtomicBool,
    /// Whether it comes from a trusted proxy in front.
    pub(super) is_intermediary: AtomicBool,
    /// Whether it should end after the requests in flight, because it need not pass the proxy any more.
    pub(crate) is_ending: AtomicBool,
    /// The admission of its tunnel, or else of its last request to a site.
    pub(crate) last_admission: Mutex<Option<AnyAdmission>>,
    /// Raised when it is evicted.
    pub(crate) evicted: OnceSignal,
}

impl ConnectionPermit {
    pub(super) fn new(clients: &'static ClientLimiter, peer: IpAddr) -> Self {
        clients.connections.fetch_add(1, Relaxed);
        Self {
            clients,
            peer,
            usage: OnceLock::new(),
            requests: AtomicU32::new(0),
            request_permits: WeakList::default(),
            active_ms: AtomicU64::new(now_ms()),
            has_had_request: AtomicBool::new(false),
            is_tunnel: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            is_intermediary: AtomicBool::new(false),
            is_ending: AtomicBool::new(false),
            last_admission: Mutex::default(),
            evicted: OnceSignal::default(),
        }
    }

    /// Counts a request, even one that will be refused.
    pub(crate) fn begin_request(self: &Arc<Self>, version: Version, head_bytes: usize) -> Arc<RequestPermit> {
        self.has_had_request.store(true, Relaxed);
        self.requests.fetch_add(1, Relaxed);
        self.clients.requests.fetch_add(1, Relaxed);
        if let Some(usage) = self.usage() {
            usage.requests.fetch_add(1, Relaxed);
        }

        let permit = Arc::new(RequestPermit {
            connection: Arc::clone(self),
            version,
            head_bytes,
            forwarded_client: OnceLock::new(),
            admission: OnceLock::new(),
            site_id: AtomicUsize::new(0),
            pool_id: AtomicUsize::new(0),
            active_ms: AtomicU64::new(0),
            bodies: Mutex::default(),
            spooled_bytes: AtomicU64::new(0),
            task: OnceLock::new(),
            evicted: OnceSignal::default(),
        });
        self.request_permits.insert(&permit);
        permit
    }

    /// Makes the connection end after the requests in flight.
    pub(crate) fn end_connection(&self) {
        self.is_ending.store(true, Relaxed);
    }

    pub(crate) fn requests_in_flight(&self) -> Vec<Arc<RequestPermit>> {
        self.request_permits.members()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.requests.load(Relaxed) == 0 && !self.is_tunnel.load(Relaxed)
    }

    /// Frees the memory of requests that have ended.
    pub(crate) fn sweep(&self) {
        self.request_permits.shrink();
    }

    pub(super) fn assign(&self, client: ClientId) -> &ClientUsage {
        self.usage.get_or_init(|| {
            let mut by_client = self.clients.by_client.lock();
            let usage = by_client.entry(client.address).or_insert_with(|| {
                Arc::new(ClientUsage { client, connections: AtomicU32::new(0), requests: AtomicU32::new(0) })
            });
            usage.connections.fetch_add(1, Relaxed);
            Arc::clone(usage)
        })
    }

    pub(super) fn usage(&self) -> Option<&ClientUsage> {
        self.usage.get().map(Arc::as_ref)
    }

    pub(super) fn client(&self) -> ClientId {
        match self.usage() {
            Some(usage) => usage.client.clone(),
            None => ClientId { address: self.peer, name: None },
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.clients.connections.fetch_sub(1, Relaxed);
        let Some(usage) = self.usage() else { return };

        let mut by_client = self.clients.by_client.lock();
        if usage.connections.fetch_sub(1, Relaxed) == 1 {
            by_client.remove(&usage.client.address);
        }
    }
}

/// One of the two bodies of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BodyDirection {
    Upload,
    Download,
}

/// The part of a body that is in the proxy's memory.
#[derive(Debug, Default)]
pub(crate) struct BufferedBody {
    /// An estimate of the bytes that have been read, and wait to be written.
    pub(crate) unsent_bytes: usize,
    pub(crate) backlog: Option<Weak<dyn StreamBacklog>>,
}

/// The bytes that have arrived on a stream of HTTP/2, and wait to be read.
pub(crate) trait StreamBacklog: Send + Sync {
    /// Packs them tightly, and returns their number.
    fn compact(&self) -> usize;
}

#[derive(Debug)]
pub(crate) struct RequestPermit {
    pub(super) connection: Arc<ConnectionPermit>,
    version: Version,
    pub(super) head_bytes: usize,
    /// The client that a trusted proxy in front has named.
    pub(crate) forwarded_client: OnceLock<IpAddr>,
    /// Set once it has passed the guards of a site.
    pub(crate) admission: OnceLock<AnyAdmission>,
    /// The identity of its site; 0 while it has none.
    pub(crate) site_id: AtomicUsize,
    /// The same for the pool of its service.
    pub(crate) pool_id: AtomicUsize,
    /// When it began, or one of its bodies last moved.
    pub(crate) active_ms: AtomicU64,
    bodies: Mutex<[BufferedBody; 2]>,
    /// The size of its upload, while that is buffered.
    pub(super) spooled_bytes: AtomicU64,
    /// The task that handles it.
    task: OnceLock<Waker>,
    /// Raised when it is evicted.
    pub(crate) evicted: OnceSignal,
}

impl RequestPermit {
    /// Has the current task woken for an eviction or an interim response.
    pub(crate) async fn bind_to_task(&self) {
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let _ = self.task.set(waker);
    }

    pub(crate) fn wake_task(&self) {
        if let Some(task) = self.task.get() {
            task.wake_by_ref();
        }
    }

    /// Runs a future of that task; `None` if the request is evicted. This is cheaper than waiting for the signal.
    pub(crate) fn unless_evicted<F: Future>(&self, mut future: Pin<&mut F>) -> impl Future<Output = Option<F::Output>> {
        poll_fn(move |context| match future.as_mut().poll(context) {
            Poll::Pending if self.evicted.is_raised() => Poll::Ready(None),
            polled => polled.map(Some),
        })
    }

    pub(crate) fn update_buffered(&self, direction: BodyDirection, update: impl FnOnce(&mut BufferedBody)) {
        update(&mut self.bodies.lock()[direction as usize]);
    }

    /// Whether bodies should be read ahead as little as possible.
    pub(crate) fn is_memory_short(&self) -> bool {
        self.connection.clients.is_memory_short.load(Relaxed)
    }

    /// Ends the request. Over HTTP/1.1, that takes its connection along.
    pub(crate) fn evict(&self) {
        self.evicted.raise();
        self.wake_task();
        if self.version != Version::HTTP_2 {
            self.connection.evicted.raise();
        }
    }

    pub(super) fn client(&self) -> ClientId {
        self.forwarded_client.get().map_or_else(|| self.connection.client(), |address| ClientId::public(*address))
    }

    pub(super) fn body_bytes(&self) -> usize {
        let mut bytes = 0;
        for body in self.bodies.lock().iter() {
            bytes += body.unsent_bytes;
            bytes += body.backlog.as_ref().and_then(Weak::upgrade).map_or(0, |backlog| backlog.compact());
        }
        bytes
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.connection.active_ms.store(now_ms(), Relaxed);
        self.connection.requests.fetch_sub(1, Relaxed);
        self.connection.clients.requests.fetch_sub(1, Relaxed);
        if let Some(usage) = self.connection.usage() {
            usage.requests.fetch_sub(1, Relaxed);
        }
    }
}
