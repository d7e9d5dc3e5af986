//! The HTTP API for services: for Consul clients, Eureka clients and Prometheus, and our native API.
//!
//! The server has its own thread. Thousands of blocking queries, and the burst of responses when a change arrives,
//! therefore cost at most one processor and delay neither gossip nor the packet path. It listens on loopback and on a
//! socket file, and anyone who can connect may read. Write access is decided as on the control socket (`caller.rs`),
//! and writes take the same path as those from the command line. This host's containers are admitted too (`container_access.rs`),
//! as far as the configuration allows, and see only what they may call (`container_view.rs`).

mod caller;
mod consul;
mod consul_query;
mod container_access;
mod container_view;
mod eureka;
mod listener;
mod machine;
mod memory;
mod native;
mod overview;
mod page;
mod policies;
mod refusal;
mod response_cache;
mod scrape;
mod server;
mod sites;
#[cfg(test)]
mod tests;
mod unsupported;
mod waiters;
mod write_timeout;

use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::Duration;

use axum::Router;
use overlay_config::ContainerAccess;
use overlay_control::ProblemCode;
use overlay_control::api::{PortProtocol, Problem};
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::ports::table::{OwnServer, SERVICES_PORT};
use overlay_services::{IndexedCatalogue, WatchScope};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::changes::director_handle::DirectorHandle;
use crate::control_socket::AccessControl;
use crate::control_socket::socket_file;
use crate::discovery::consul_agent::leave_to_agent;
use crate::discovery::names::NameState;
use crate::discovery::names::is_warmed_up;
use crate::discovery::services::ServiceState;
use crate::health::metrics::HttpMetrics;
use crate::process::descriptors::{DescriptorLifetime, DescriptorStore};
use crate::process::shutdown::{ShutdownMode, wait_for_shutdown};
use crate::requests::{MetricsPage, RequestDispatcher, ServiceRequests};
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;
use container_access::RequestClient;
use container_view::ContainerViews;
use listener::{HttpListener, per_client};
use memory::MemoryBudget;
use refusal::HttpError;
use response_cache::RenderCache;
use server::ListenerLimits;
use waiters::BlockingQueries;

/// The socket file, in the daemon's runtime directory.
const SOCKET: &str = "http.sock";

/// Concurrent blocking queries.
const MAX_WAITING: usize = 16_384;

const WARM_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The parts that the HTTP server answers from.
#[derive(Debug)]
pub(crate) struct HttpParts {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) http_metrics: Arc<HttpMetrics>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) api: Arc<RequestDispatcher>,
    pub(crate) service_requests: Arc<ServiceRequests>,
    pub(crate) metrics_page: Arc<MetricsPage>,
}

/// The state that all handlers share.
#[derive(Debug)]
struct HttpState {
    parts: Arc<HttpParts>,
    waiters: BlockingQueries,
    wait_slots: Arc<Semaphore>,
    response_cache: RenderCache,
    container_views: ContainerViews,
    warmed_up: watch::Sender<bool>,
    /// A halt ends blocking queries and event streams early.
    shutdown: watch::Receiver<ShutdownMode>,
}

/// The slot of one blocking query or event stream.
#[derive(Debug)]
struct WaitSlot {
    _permit: OwnedSemaphorePermit,
    metrics: Arc<HttpMetrics>,
}

impl Drop for WaitSlot {
    fn drop(&mut self) {
        self.metrics.waiting.fetch_sub(1, Relaxed);
    }
}

impl HttpState {
    fn new(parts: Arc<HttpParts>, wait_slots: usize, shutdown: watch::Receiver<ShutdownMode>) -> Self {
        Self {
            shutdown,
            parts,
            waiters: BlockingQueries::default(),
            wait_slots: Arc::new(Semaphore::new(wait_slots)),
            response_cache: RenderCache::default(),
            container_views: ContainerViews::default(),
            warmed_up: watch::Sender::new(false),
        }
    }

    /// Waits until the catalogue is complete. Just after a start, clients would get partial lists and drop the other hosts' instances.
    async fn warmed_up(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.warmed_up.subscribe().wait_for(|warmed_up| *warmed_up).await;
    }

    /// Polls until the warm-up is over, then wakes the waiting requests.
    async fn poll_warm_up(&self) {
        let shared = &self.parts.packet_path.shared;
        while !is_warmed_up(shared) {
            tokio::time::sleep(WARM_UP_POLL_INTERVAL).await;
        }
        self.warmed_up.send_replace(true);
    }

    fn wait_slot(&self) -> Result<WaitSlot, HttpError> {
        let permit = Arc::clone(&self.wait_slots).try_acquire_owned().map_err(|_| HttpError::too_many())?;
        let metrics = Arc::clone(&self.parts.http_metrics);
        metrics.waiting.fetch_add(1, Relaxed);
        Ok(WaitSlot { _permit: permit, metrics })
    }

    /// The catalogue that a client may see, once the index of `part` differs from `known` or `wait` has passed.
    async fn after(
        &self,
        client: &RequestClient,
        part: &WatchScope,
        known: Option<u64>,
        wait: Duration,
    ) -> Result<Arc<IndexedCatalogue>, HttpError> {
        let now = self.catalogue_for(client);
        let Some(known) = known.filter(|known| now.index(part) == *known) else { return Ok(now) };
        let _slot = self.wait_slot()?;
        if client.container().is_some() {
            self.unless_shut_down(tokio::time::timeout(wait, self.view_changed(client, part, known))).await;
        } else {
            self.unless_shut_down(self.waiters.wait(&self.parts.service_state.catalogue, part, known, wait)).await;
        }
        Ok(self.catalogue_for(client))
    }

    /// Waits for something, but not beyond a halt.
    async fn unless_shut_down<T>(&self, waited: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            outcome = waited => Some(outcome),
            _ = wait_for_shutdown(&self.shutdown) => None,
        }
    }
}

/// Starts the server in this thread's network namespace, to run until it is halted. Returns its sockets for containers and its thread.
///
/// # Errors
/// With the problem to show: the daemon works without it.
pub(crate) fn start(
    parts: &Arc<HttpParts>,
    address: SocketAddr,
    descriptors: &DescriptorStore,
    shutdown: watch::Receiver<ShutdownMode>,
) -> Result<(Vec<OwnServer>, JoinHandle<()>), Problem> {
    let problem = |error: std::io::Error| Problem {
        code: ProblemCode::HttpListen.into(),
        what: format!("the HTTP API cannot be served at {address}"),
        why: error.to_string(),
        next: "free the address, or set services.http to another one or to \"off\", and restart overlayd".to_owned(),
    };
    if let Err(error) = leave_to_agent(&parts.settings.config.load(), "services.http") {
        let next = format!(
            "where the agent does not use it, write `http = \"{address}\"` below [services], else another address or \"off\", and \
             restart overlayd"
        );
        return Err(Problem { next, ..problem(error) });
    }
    let sockets = ApiSockets::open(parts, address, descriptors).map_err(problem)?;
    let servers = sockets.servers().map_err(problem)?;
    let parts = Arc::clone(parts);
    let body = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let serve = |runtime: tokio::runtime::Runtime| runtime.block_on(serve(sockets, parts, MAX_WAITING, shutdown));
        if let Err(error) = runtime.and_then(serve) {
            tracing::error!(cause = %error, "the HTTP server ended; services are not served by it until a restart");
        }
    };
    Ok((servers, std::thread::Builder::new().name("http".into()).spawn(body).map_err(problem)?))
}

/// The sockets before the server runs.
struct ApiSockets {
    loopback: TcpListener,
    file: Option<UnixListener>,
    overlay: Vec<TcpListener>,
}

impl ApiSockets {
    fn open(parts: &HttpParts, address: SocketAddr, descriptors: &DescriptorStore) -> std::io::Result<Self> {
        // First, because the others would stay open although nothing serves them.
        let loopback = descriptors.listen("http", address)?;
        let config = parts.settings.config.load();
        let (file, access) =
            (config.paths.runtime_dir.join(SOCKET), AccessControl::new(overlay_forwarder::device::own_uid()));
        let file = descriptors.listen_at(&file, DescriptorLifetime::Member, || socket_file::bind(&file, &access));
        let is_open = config.services.containers != ContainerAccess::Off;
        // Without an address on the overlay the host itself is still served.
        let refused =
            |error: &std::io::Error| tracing::warn!(cause = %error, "containers cannot ask for services here");
        let overlay = parts.host_info.addresses.iter().filter(|_| is_open);
        let overlay = overlay.filter_map(|own| {
            descriptors.listen(&format!("http-{own}"), SocketAddr::new(*own, 0)).inspect_err(refused).ok()
        });
        Ok(Self {
            loopback,
            file: file
                .inspect_err(|error| tracing::warn!(cause = %error, "the HTTP API cannot be served on this socket"))
                .ok(),
            overlay: overlay.collect(),
        })
    }

    /// The sockets that containers' requests to the usual port are redirected to.
    fn servers(&self) -> std::io::Result<Vec<OwnServer>> {
        let one = |listener: &TcpListener| {
            Ok(OwnServer { asked: SERVICES_PORT, protocol: PortProtocol::Tcp, address: listener.local_addr()? })
        };
        self.overlay.iter().map(one).collect()
    }

    fn listeners(self, parts: &Arc<HttpParts>) -> std::io::Result<Vec<HttpListener>> {
        let containers = per_client(ListenerLimits::reduced().per_container());
        let users = per_client(ListenerLimits::default().per_user());
        let is_open = parts.settings.config.load().services.changes_over_loopback;
        let scope = if is_open { caller::WriteScope::All } else { caller::WriteScope::Registration };
        let mut all = vec![HttpListener::Loopback(tokio::net::TcpListener::from_std(self.loopback)?, users, scope)];
        if let Some(listener) = self.file {
            let listener = tokio::net::UnixListener::from_std(listener)?;
            let (access, users) = (
                AccessControl::new(overlay_forwarder::device::own_uid()),
                per_client(ListenerLimits::reduced().per_user()),
            );
            all.push(HttpListener::File { listener, access, users });
        }
        for listener in self.overlay {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            all.push(HttpListener::Overlay(listener, Arc::clone(parts), containers.clone()));
        }
        Ok(all)
    }
}

async fn serve(
    sockets: ApiSockets,
    parts: Arc<HttpParts>,
    wait_slots: usize,
    shutdown: watch::Receiver<ShutdownMode>,
) -> std::io::Result<()> {
    let http = Arc::new(HttpState::new(parts, wait_slots, shutdown.clone()));
    let parts = Arc::clone(&http.parts);
    let router = Router::new()
        .merge(consul::routes())
        .merge(native::routes())
        .merge(overview::routes())
        .merge(policies::routes())
        .merge(sites::routes())
        .merge(page::routes())
        .merge(eureka::routes())
        .merge(scrape::routes())
        .fallback(unsupported::unknown)
        .with_state(Arc::clone(&http));
    let (memory, mut running) = (MemoryBudget::default(), tokio::task::JoinSet::new());
    for http_listener in sockets.listeners(&parts)? {
        let router = server::guarded(router.clone(), http_listener.local()?, memory.clone());
        let limits = if matches!(http_listener, HttpListener::Loopback(..)) {
            ListenerLimits::default()
        } else {
            ListenerLimits::reduced()
        };
        let server = server::HttpServer { http_listener, limits, metrics: Arc::clone(&parts.http_metrics) };
        running.spawn(server.run(router, shutdown.clone()));
    }
    let notifying = async {
        tokio::join!(http.poll_warm_up(), http.waiters.run(&parts.service_state.catalogue));
        Ok(())
    };
    tokio::select! {
        ended = running.join_all() => ended.into_iter().collect(),
        outcome = notifying => outcome,
    }
}
