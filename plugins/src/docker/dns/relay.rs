//! Answers one container's queries from the daemon and from Docker's resolver.
//!
//! The daemon is asked first, and refuses the names that it does not have. While it is away or has just started, Docker's positive answers
//! are passed on, and no name is denied.
//!
//! Where the policy filters a container's queries, Docker's resolver gets only those that the daemon has left to it, because it would
//! pass them on. A *neighbour* is a container of this host for whose name Docker's resolver answers by itself.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use overlay_resolver::client::{is_truncated, over_stream, read_message, write_message};
use overlay_wire::Prefix;
use overlay_wire::dns_relay::{self, DnsRelayAction, PlainQuery, RelayedLink};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Notify, OnceCell, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::exchange::DatagramClient;
use super::listeners::DnsListeners;
use super::recent::{CACHE_TTL, RecentAnswers};
use super::redirect::{self, EXEMPT, RESOLVER};
use crate::attach::Namespace;
use crate::netlink::RtnetlinkClient;

/// Concurrent queries and connections of one container. Further ones wait in its own sockets.
const MAX_QUERIES: usize = MAX_DOCKER_QUERIES + 256;
const MAX_CONNECTIONS: usize = 64;
/// Those of its queries that may wait for Docker's resolver, which forwards no more than that either. Further ones are dropped, so
/// that dead outside servers do not hold up the overlay's names.
const MAX_DOCKER_QUERIES: usize = 1024;
/// The largest query in a datagram, in bytes.
const MAX_QUERY_BYTES: usize = 4096;
/// How long the daemon may take before it is asked again. It may be waiting for an outside server, which it does not ask twice.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a query waits for a daemon that is away or starting. Clients give up after five seconds.
const DAEMON_WAIT: Duration = Duration::from_millis(4500);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long Docker's resolver may take: it gives each of three servers four seconds. Idle connections last as long.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(13);
/// How long it may take for a name of its own.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_millis(250);
/// The TTL that it gives such a name.
const DOCKER_TTL: u32 = 600;

/// Response codes, flags of the third byte, and record types (RFC 1035).
const NOERROR: u8 = 0;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
const AUTHORITATIVE: u8 = 4;
const A: u16 = 1;
const PTR: u16 = 12;

/// The daemon's DNS server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::docker) enum DaemonDns {
    /// The daemon has not answered since the plugin started.
    #[default]
    Unknown,
    /// It has none that answers on behalf of containers.
    Off,
    At(IpAddr),
}

/// The connection to the daemon, which all containers share.
#[derive(Debug, Default)]
pub(in crate::docker) struct OverlayResolver {
    pub(in crate::docker) server: Mutex<DaemonDns>,
    /// The time until which Docker may know local names that the daemon does not.
    pub(in crate::docker) may_lack_names_until: Mutex<Option<Instant>>,
    /// If the policy filters queries, the addresses of the containers whose queries it does not.
    pub(in crate::docker) unfiltered_addresses: Mutex<Option<Vec<IpAddr>>>,
    client: Mutex<Option<Arc<DatagramClient>>>,
    is_silent: AtomicBool,
}

/// The container that asks.
#[derive(Debug)]
pub(in crate::docker) struct ClientContainer {
    pub(in crate::docker) namespace: Namespace,
    pub(in crate::docker) kernel: Mutex<RtnetlinkClient>,
    /// Its links, as the data of the EDNS option.
    pub(in crate::docker) links: Mutex<Vec<u8>>,
    /// The pools of its overlay networks on this host.
    pub(in crate::docker) pools: Mutex<Vec<Prefix>>,
}

impl ClientContainer {
    /// The subnets of its other networks, such as Docker's bridges. An overlay address has no subnet.
    pub(in crate::docker) fn other_subnets(&self) -> Vec<Prefix> {
        let addresses = self.kernel.lock().addresses().unwrap_or_default();
        let is_internal =
            |address: IpAddr| address.is_loopback() || matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let routed = addresses
            .iter()
            .filter(|address| !is_internal(address.local) && address.length < Prefix::host(address.local).len());
        routed.filter_map(|address| Prefix::truncating(address.local, address.length).ok()).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum QueryTransport {
    Udp,
    Tcp,
}

struct DnsRelay {
    container: Arc<ClientContainer>,
    overlay: Arc<OverlayResolver>,
    docker: DatagramClient,
    docker_permits: Semaphore,
    udp: UdpSocket,
    recent: Mutex<RecentAnswers>,
    /// The time until which the container is taken to have only overlay networks.
    only_overlay_until: Mutex<Instant>,
}

/// Serves a container until the returned tasks are dropped. The calling thread must be in its network namespace, and in a runtime.
pub(in crate::docker) fn start(
    listeners: &DnsListeners,
    container: Arc<ClientContainer>,
    overlay: Arc<OverlayResolver>,
) -> io::Result<JoinSet<()>> {
    let docker = std::net::UdpSocket::bind((EXEMPT, 0))?;
    redirect::mark(&docker)?;
    docker.connect(RESOLVER)?;
    listeners.udp.set_nonblocking(true)?;
    listeners.tcp.set_nonblocking(true)?;
    let udp = UdpSocket::from_std(listeners.udp.try_clone()?)?;
    let relay = Arc::new(DnsRelay {
        container,
        overlay,
        docker: DatagramClient::new(docker)?,
        docker_permits: Semaphore::new(MAX_DOCKER_QUERIES),
        recent: Mutex::default(),
        only_overlay_until: Mutex::new(Instant::now()),
        udp,
    });

    let mut tasks = JoinSet::new();
    tasks.spawn(Arc::clone(&relay).serve_connections(TcpListener::from_std(listeners.tcp.try_clone()?)?));
    tasks.spawn(relay.serve_datagrams());
    Ok(tasks)
}

impl DnsRelay {
    async fn serve_datagrams(self: Arc<Self>) {
        let permits = Arc::new(Semaphore::new(MAX_QUERIES));
        let mut buffer = vec![0; MAX_QUERY_BYTES];
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let Ok((length, client)) = self.udp.recv_from(&mut buffer).await else { continue };
            let recent = self.recent.lock().get(&buffer[..length], Instant::now());
            if let Some(response) = recent {
                let _ = self.udp.send_to(&response, client).await;
                continue;
            }
            let query = buffer[..length].to_vec();
            let relay = Arc::clone(&self);
            tokio::spawn(async move {
                if let Some(response) = relay.resolve(&query, QueryTransport::Udp).await {
                    let _ = relay.udp.send_to(&response, client).await;
                }
                drop(permit);
            });
        }
    }

    async fn serve_connections(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            if connections.len() >= MAX_CONNECTIONS {
                connections.join_next().await;
            }
            match listener.accept().await {
                Ok((stream, _)) => drop(connections.spawn(Arc::clone(&self).serve_connection(stream))),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream) -> Option<()> {
        stream.set_nodelay(true).ok()?;
        loop {
            let query = timeout(DOCKER_TIMEOUT, read_message(&mut stream)).await.ok()?.ok()?;
            let response = self.resolve(&query, QueryTransport::Tcp).await?;
            timeout(DOCKER_TIMEOUT, write_message(&mut stream, &response)).await.ok()?.ok()?;
        }
    }

    async fn resolve(&self, query: &[u8], transport: QueryTransport) -> Option<Vec<u8>> {
        let of_docker = OnceCell::new();
        let docker = || async { of_docker.get_or_init(|| self.ask_docker(query, transport)).await.clone() };
        let is_filtered = self.is_filtered();
        let plain = match PlainQuery::parse(query) {
            Some(plain) => plain,
            None if is_filtered => return None,
            None => return docker().await,
        };

        let relayed = plain.relayed(&self.container.links.lock());
        let delayed = Notify::new();
        let meanwhile = async {
            delayed.notified().await;
            docker().await.filter(|response| response_code(response) == NOERROR).inspect(|it| self.report(&plain, it))
        };
        let of_daemon = tokio::select! {
            biased;
            answered = timeout(DAEMON_WAIT, self.overlay.ask(&relayed, transport, &delayed)) => answered,
            Some(response) = meanwhile, if !is_filtered => return Some(response),
        };
        let mut response = match of_daemon {
            Ok((DnsRelayAction::PassOn, response)) => response,
            Ok((DnsRelayAction::AskEngine, _)) => return docker().await.inspect(|it| self.report(&plain, it)),
            // Docker would pass a name that it does not know on to the outside. Beside the overlay, it filters nothing anyway.
            Ok((DnsRelayAction::AskForNeighbour, _)) if self.has_other_networks() => return docker().await,
            Ok((DnsRelayAction::AskForNeighbour, _)) => return Some(plain.failure(NXDOMAIN)),
            Ok((DnsRelayAction::Repeat, _)) | Err(_) => return Some(plain.failure(SERVFAIL)),
        };

        // A neighbour that only Docker knows comes before a container of another host.
        let is_short_name = response[2] & AUTHORITATIVE == 0;
        let has_address = plain.first_ttl(&response).is_some();
        let may_have_neighbour = || self.overlay.may_lack_names() || self.has_other_networks();
        let is_reverse = plain.record_type == PTR && (!is_filtered || !is_short_name && self.has_other_networks());
        if (is_reverse || is_short_name && has_address && may_have_neighbour())
            && let Ok(Some(other)) = timeout(NEIGHBOUR_TIMEOUT, docker()).await
            && self.is_dockers_own_answer(&plain, &other)
        {
            response = other;
        } else {
            plain.adapt_response(&mut response);
        }
        if is_short_name && transport == QueryTransport::Udp {
            self.recent.lock().insert(query, &response, Instant::now());
        }
        Some(response)
    }

    /// Whether no query of this container may get round the daemon. A new container counts as filtered until the daemon says otherwise.
    fn is_filtered(&self) -> bool {
        self.overlay.unfiltered_addresses.lock().as_ref().is_some_and(|unfiltered_addresses| {
            let links = self.container.links.lock();
            let links = RelayedLink::parse_all(&links).unwrap_or_default();
            links.is_empty() || links.iter().any(|link| !unfiltered_addresses.contains(&link.address))
        })
    }

    /// Tells the daemon of Docker's answer, so that it can name the container's connections.
    fn report(&self, query: &PlainQuery<'_>, response: &[u8]) {
        if query.first_ttl(response).is_some()
            && let Some(client) = &*self.overlay.client.lock()
        {
            client.send_only(&dns_relay::report(response, &self.container.links.lock()));
        }
    }

    /// Asks the kernel, but not for every query: that costs as much as the rest of an answer.
    fn has_other_networks(&self) -> bool {
        let now = Instant::now();
        let mut only_overlay_until = self.only_overlay_until.lock();
        if now >= *only_overlay_until && self.container.other_subnets().is_empty() {
            *only_overlay_until = now + CACHE_TTL;
        }
        now >= *only_overlay_until
    }

    /// Whether Docker's resolver has answered by itself. Such a response ends with the address.
    fn is_dockers_own_answer(&self, query: &PlainQuery<'_>, response: &[u8]) -> bool {
        if query.first_ttl(response) != Some(DOCKER_TTL) {
            return false;
        }
        let address = match query.record_type {
            PTR => return true,
            A => response.last_chunk::<4>().copied().map(IpAddr::from),
            _ => response.last_chunk::<16>().copied().map(IpAddr::from),
        };
        let subnets = [self.container.other_subnets(), self.container.pools.lock().clone()].concat();
        address.is_some_and(|address| subnets.iter().any(|subnet| subnet.contains(address)))
    }

    async fn ask_docker(&self, query: &[u8], transport: QueryTransport) -> Option<Vec<u8>> {
        let _permit = self.docker_permits.try_acquire().ok()?;
        let exchange = async {
            if transport == QueryTransport::Udp {
                return self.docker.ask(query).await;
            }
            let socket = self.container.namespace.enter(TcpSocket::new_v4).flatten().ok()?;
            redirect::mark(&socket).ok()?;
            socket.bind((EXEMPT, 0).into()).ok()?;
            over_stream(socket.connect(RESOLVER.into()).await.ok()?, query, |_| true).await.ok()
        };
        timeout(DOCKER_TIMEOUT, exchange).await.ok()?
    }
}

impl OverlayResolver {
    fn may_lack_names(&self) -> bool {
        self.may_lack_names_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Asks until the daemon is sure. `delayed` is notified if that takes a while.
    async fn ask(&self, query: &[u8], transport: QueryTransport, delayed: &Notify) -> (DnsRelayAction, Vec<u8>) {
        if self.is_silent.load(Relaxed) {
            delayed.notify_one();
        }
        // An earlier attempt goes on beside the next, because its answer may only be slow.
        let mut attempts = FuturesUnordered::new();
        loop {
            let server = *self.server.lock();
            match server {
                DaemonDns::Off => return (DnsRelayAction::AskEngine, Vec::new()),
                DaemonDns::Unknown => {}
                DaemonDns::At(address) => {
                    attempts.push(self.ask_once((address, RESOLVER.port()).into(), query, transport))
                }
            }

            let ended = timeout(DAEMON_TIMEOUT, attempts.next()).await;
            let has_waited = ended.is_err();
            let response = ended.ok().flatten().flatten();
            self.is_silent.store(response.is_none(), Relaxed);
            match response.map(|mut response| (DnsRelayAction::take(&mut response), response)) {
                Some((DnsRelayAction::Repeat, _)) => {}
                // The name may be that of a container which has just started.
                Some((DnsRelayAction::AskForNeighbour, _)) if self.may_lack_names() => {}
                Some(answered) => return answered,
                // The kernel would go on leading this socket to the port of the daemon's last run.
                None => *self.client.lock() = None,
            }
            delayed.notify_one();
            if !has_waited {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn ask_once(&self, server: SocketAddr, query: &[u8], transport: QueryTransport) -> Option<Vec<u8>> {
        let response = self.client(server).ok()?.ask(query).await?;
        if transport == QueryTransport::Udp || !is_truncated(&response) {
            return Some(response);
        }
        over_stream(TcpStream::connect(server).await.ok()?, query, |_| true).await.ok()
    }

    fn client(&self, server: SocketAddr) -> io::Result<Arc<DatagramClient>> {
        let mut client = self.client.lock();
        if let Some(client) = &*client {
            return Ok(Arc::clone(client));
        }
        let socket = std::net::UdpSocket::bind((server.ip(), 0))?;
        socket.connect(server)?;
        Ok(Arc::clone(client.insert(Arc::new(DatagramClient::new(socket)?))))
    }
}

fn response_code(response: &[u8]) -> u8 {
    response[3] & 15
}
