//! The DNS server. It has its own thread, so a flood of queries costs at most one processor.
//!
//! It listens on high ports of the host's overlay addresses, and the plumbing redirects queries from containers and
//! from the host there. The overlay's names are answered from [`DnsZone`], which the director replaces atomically; all
//! other queries are forwarded.

mod external;
mod forward;
mod in_flight;
mod internal_clients;
mod limit;
mod lookups;
mod moves;
mod own_lookups;
pub(crate) mod relayed;
mod server;
mod sockets;
mod state;
mod upstream;
mod warm_up;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::thread::JoinHandle;

use arc_swap::ArcSwap;
use overlay_config::Config;
use overlay_services::DnsZone;
use tokio::sync::watch;

use crate::discovery::consul_agent::leave_to_agent;
use crate::process::descriptors::DescriptorStore;
use crate::process::shutdown::ShutdownMode;
use overlay_plumbing::ports::table::OwnServer;

pub(crate) use external::{allowing_line, container_addresses, refusal_text, with_advice};
pub(crate) use internal_clients::InternalClients;
pub(crate) use lookups::{DnsQueryEventQueue, LookupEvent};
pub(crate) use moves::MoveReporter;
pub(crate) use own_lookups::OwnLookups;
pub(crate) use relayed::RelayedQueries;
pub(crate) use state::NameState;
pub(crate) use upstream::{ClusterDns, DnsUpstreams};
pub(crate) use warm_up::is_warmed_up;

/// Counts of DNS queries, by outcome.
#[derive(Debug, Default)]
pub(crate) struct NameCounters {
    /// Answered from the zone or the cache.
    pub answered: AtomicU64,
    /// Forwarded upstream.
    pub forwarded: AtomicU64,
    /// Forwarded without getting a response.
    pub failed: AtomicU64,
    /// Refused because of a limit, a forwarding loop, a client in an internal network, or the policy.
    pub refused: AtomicU64,
    /// Messages that were not valid queries.
    pub malformed: AtomicU64,
}

/// The shared state that the server uses.
#[derive(Debug, Clone)]
pub(crate) struct NameParts {
    pub(crate) zone: Arc<ArcSwap<DnsZone>>,
    pub(crate) counters: Arc<NameCounters>,
    pub(crate) upstreams: Arc<DnsUpstreams>,
    pub(crate) lookups: Arc<DnsQueryEventQueue>,
    pub(crate) relayed: Arc<RelayedQueries>,
    /// This host's addresses on the overlay.
    pub(crate) addresses: Vec<IpAddr>,
    /// Clients whose queries are never forwarded.
    pub(crate) internal_clients: InternalClients,
}

/// Starts the server in this thread's network namespace, to run until it is halted. Returns its overlay sockets and its thread.
///
/// # Errors
/// When an address cannot be listened on, or there is no thread left.
pub(crate) fn start(
    parts: NameParts,
    config: &Config,
    descriptors: &DescriptorStore,
    shutdown: watch::Receiver<ShutdownMode>,
) -> std::io::Result<(Vec<OwnServer>, JoinHandle<()>)> {
    let mut sockets = sockets::DnsSockets::bind(&parts.addresses, descriptors)?;
    // Queries are redirected only to the overlay sockets, so list them before adding Consul's.
    let servers = sockets.own_servers()?;
    if let Some(address) = config.services.consul_dns
        && let Err(error) =
            leave_to_agent(config, "services.consul_dns").and_then(|()| sockets.add(address, descriptors))
    {
        tracing::warn!(%address, cause = %error, "Consul clients cannot resolve names here; `services.consul_dns` names another address, or \"off\"");
    }
    let body = move || {
        let local = tokio::task::LocalSet::new();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let serve = |runtime: tokio::runtime::Runtime| {
            runtime.block_on(local.run_until(server::serve(sockets, parts, shutdown)))
        };
        if let Err(error) = runtime.and_then(serve) {
            tracing::error!(cause = %error, "the DNS server stopped; queries are not answered until a restart");
        }
    };
    Ok((servers, std::thread::Builder::new().name("names".into()).spawn(body)?))
}
