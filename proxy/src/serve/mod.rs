//! Accepts the connections of clients. Each mode has a module that takes them from there to their first request.
//!
//! 1. [`accept`] takes a connection from a listener.
//! 2. [`admit`] gives it a permit, which counts against the proxy's limits until it is dropped.
//! 3. [`open`] lets the mode read the PROXY header, the TLS handshake or the first bytes.
//! 4. [`connection`] speaks HTTP on it, and passes each request to [`crate::request::handle`].
//!    TLS that the proxy does not terminate goes to [`passthrough`] instead.
//!
//! The accept loop never waits for a client: from step 3 on, each connection has its own task.

mod connection;
mod gateway;
mod handshake;
mod listen;
mod mesh;
mod opening;
mod passthrough;
mod site;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_routes::rewrite::Scheme;
use overlay_routes::values::is_in;
use tokio::net::TcpListener;
use tokio::time::timeout;

pub(crate) use self::listen::{listen, prepare};

use self::opening::OpeningConnection;
use crate::observe::ProxyEvent;
use crate::request::ClientNetwork;
use crate::shared::{ProcessStage, SharedState};
use crate::socket::Socket;
use crate::upstream::SocketAddresses;

/// The time for the PROXY header and the TLS handshake, or for the first bytes.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after `accept` has failed, as it does when no descriptor is left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The purpose of a listening socket, which decides the [mode](crate::request::ProxyMode) of its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListenerKind {
    Site {
        scheme: Scheme,
        network: ClientNetwork,
    },
    /// The Gateway's listeners at this port decide the protocol.
    Gateway {
        port: u16,
    },
    Mesh,
}

impl ListenerKind {
    /// Whether a load balancer can stand in front of the listener, and so send a PROXY header.
    fn may_have_load_balancer(self) -> bool {
        matches!(self, Self::Site { network: ClientNetwork::Host, .. } | Self::Gateway { .. })
    }
}

/// Accepts connections until the process stops serving.
pub(crate) async fn accept(shared: &'static SharedState, listener: TcpListener, kind: ListenerKind) {
    let mut replaced = std::pin::pin!(shared.wait_for_stage(ProcessStage::Replaced));

    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut replaced => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((tcp, client)) = accepted else {
            shared.observers.general.count(ProxyEvent::AcceptFailed);
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Ok(server) = tcp.local_addr() else {
            shared.observers.general.count(ProxyEvent::ConnectionRefused);
            continue;
        };

        let addresses = SocketAddresses { client: canonical(client), server: canonical(server) };
        admit(shared, kind, Socket::Tcp(tcp), addresses);
    }
}

/// Serves a new connection in the background, or closes it if there is no room for it.
pub(crate) fn admit(shared: &'static SharedState, kind: ListenerKind, socket: Socket, addresses: SocketAddresses) {
    let tables = shared.tables.load();
    let settings = &tables.settings;
    let peer = addresses.client.ip();

    // A device cannot speak for another client, even from a load balancer's range.
    let expects_proxy_header =
        kind.may_have_load_balancer() && is_in(&settings.proxy_protocol, peer) && !tables.devices.contains(peer);

    // Here the peer is not the client. The client's limits apply later, once the ticket or the PROXY header names it.
    let is_client_unknown = kind == ListenerKind::Mesh || expects_proxy_header;

    shared.clients.memory_task_started.call_once(|| {
        tokio::spawn(enforce_memory_budget(shared));
    });

    if let Some(permit) = shared.clients.accept(peer, settings)
        && (is_client_unknown || opening::admit_public(shared, &permit, peer))
    {
        let opening =
            OpeningConnection { shared, socket, buffered: Vec::new(), addresses, permit, expects_proxy_header };
        tokio::spawn(open(opening, kind));
    } else {
        shared.observers.general.count(ProxyEvent::ConnectionRefused);
    }
}

/// Evicts requests whenever they hold more memory than the budget. The first connection starts this task.
async fn enforce_memory_budget(shared: &'static SharedState) {
    loop {
        let interval = shared.clients.check_memory(&shared.tables.load().settings);
        tokio::time::sleep(interval).await;
    }
}

/// Finds out what a connection speaks, and hands it to a new task that holds only what this protocol needs.
async fn open(opening: OpeningConnection, kind: ListenerKind) {
    let shared = opening.shared;
    let client = opening.addresses.client;
    let permit = Arc::clone(&opening.permit);

    let handing_over = std::pin::pin!(async {
        match kind {
            ListenerKind::Site { scheme, network } => {
                timeout(OPENING_TIMEOUT, site::open(opening, scheme, network)).await?
            }
            ListenerKind::Gateway { port } => timeout(OPENING_TIMEOUT, gateway::open(opening, port)).await?,
            // The mesh sets its own timeouts, because a client's pool may open a connection long before it uses it.
            ListenerKind::Mesh => mesh::open(opening).await,
        }
    });

    // An eviction drops the future, which closes the socket. That does not count as a failure.
    if let Some(Err(error)) = permit.evicted.unless_raised(handing_over).await {
        shared.observers.general.count(ProxyEvent::OpeningFailed);
        tracing::debug!(%client, %error, "a connection has ended before its first request");
    }
}

/// Turns an IPv4-mapped address, as a dual-stack socket reports it, into plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests;
