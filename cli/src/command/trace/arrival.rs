//! The path from a client to a proxy: the host that answers at the address which it calls, and the source that the proxy sees.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{ProxyHost, ProxyInfo, Status, Trace, TraceOutcome};
use overlay_control::codes::Code;

use super::source;
use super::tracer::packet;
use crate::args::TraceArgs;
use crate::command::Context;
use crate::output::CliError;

/// A client's connection, as far as this host can trace it.
pub(super) enum ClientConnection {
    Traced(Box<Trace>),
    /// It does not pass this host, for this reason.
    Unknown(String),
}

/// The end of a connection at a proxy.
pub(super) struct ProxyArrival {
    pub(super) host: String,
    pub(super) client: IpAddr,
    /// Whether it is at the proxy's own address, and not at a port of its host.
    pub(super) is_inner: bool,
}

/// Traces the connection to the first of some addresses that the client can call.
pub(super) fn connect(
    context: &mut Context<'_>,
    args: &TraceArgs,
    addresses: &[IpAddr],
    port: u16,
) -> Result<ClientConnection, CliError> {
    let mut reason = "the proxy has no address".to_owned();
    for address in addresses {
        match source::ask(context, packet(args, &args.from, (&address.to_string(), port)).0) {
            Ok(trace) => return Ok(ClientConnection::Traced(Box::new(trace))),
            Err(CliError::Api(error)) if error.code == Code::Invalid.name() => {
                reason = format!("{}; {}", error.what, error.next)
            }
            Err(other) => return Err(other),
        }
    }
    Ok(ClientConnection::Unknown(reason))
}

/// The proxy at which a connection arrives.
pub(super) fn find(connection: &Trace, proxies: &[ProxyInfo]) -> Option<ProxyArrival> {
    if let Some(receiver) = connection.receiver.as_ref().filter(|receiver| receiver.is_proxy) {
        return Some(ProxyArrival { host: receiver.host.clone(), client: receiver.source, is_inner: false });
    }
    let host = proxies.iter().flat_map(|proxy| &proxy.hosts).find(|host| host.addresses.contains(&connection.to))?;
    let arrives = connection.outcome == TraceOutcome::Pass && matches!(connection.port, 80 | 443);
    arrives.then(|| ProxyArrival { host: host.name.clone(), client: connection.from, is_inner: true })
}

/// The addresses that a public name probably has: the proxy's public ones, or else those of its host.
pub(super) fn likely_addresses(proxy: &ProxyInfo, host: &ProxyHost, status: &Status) -> Vec<IpAddr> {
    let of_host = match status.peers.iter().find(|peer| peer.name == host.name) {
        Some(peer) => peer
            .endpoint
            .iter()
            .chain(&peer.endpoints)
            .filter_map(|at| Some(at.parse::<SocketAddr>().ok()?.ip()))
            .collect(),
        None => status.host.addresses.clone(),
    };
    [proxy.public.clone(), of_host].concat()
}
