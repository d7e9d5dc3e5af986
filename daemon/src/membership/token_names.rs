//! The DNS names at the end of a token, which keep it usable after the addresses in it have changed.
//!
//! A false answer cannot mislead the joining host, because the token names the issuer's key.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_config::{ConfiguredEndpoint, HostName};
use overlay_forwarder::underlay::route::route_to;
use overlay_routing::gossip::is_reachable_from_elsewhere;
use overlay_routing::membership::Token;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use crate::net::nat64::Nat64Prefix;

/// The most names in a token, as many as it has addresses.
const MAX_NAMES: usize = 4;
/// The most addresses of each family that are asked for one name.
const MAX_PER_FAMILY: usize = 2;
/// The wait for the resolver, which asks its second server after five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(6);

/// The outcome of looking up a token's names.
#[derive(Debug, Default)]
pub(super) struct ResolvedTokenNames {
    pub(super) addresses: Vec<SocketAddr>,
    /// One clause for each name without an address.
    pub(super) failures: Vec<String>,
}

/// The text that follows a token.
pub(super) fn suffix(names: &[HostName]) -> String {
    let mut text = String::new();
    for name in names.iter().take(MAX_NAMES) {
        text.push(Token::NAME_SEPARATOR);
        text.push_str(&name.to_string());
    }
    text
}

/// Looks up all names of a token at once.
pub(super) async fn resolve(token: &str) -> ResolvedTokenNames {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let mut resolved = ResolvedTokenNames::default();
    let mut lookups = Vec::new();
    for text in token.trim().split(Token::NAME_SEPARATOR).skip(1).take(MAX_NAMES) {
        match text.parse() {
            Ok(ConfiguredEndpoint::Name(name)) => lookups.push((name.host.clone(), start_lookup(name))),
            Ok(ConfiguredEndpoint::Address(address)) => resolved.addresses.push(address),
            // The text is not shown: a token that was pasted twice has its secret there.
            Err(_) => resolved.failures.push("the token's end is damaged: it should be @NAME:PORT".to_owned()),
        }
    }

    for (host, lookup) in lookups {
        match timeout_at(deadline, lookup).await {
            Ok(Ok(Ok(addresses))) => resolved.addresses.extend(addresses),
            Ok(Ok(Err(why))) => resolved.failures.push(format!("{host} does not resolve: {why}")),
            _ => resolved.failures.push(format!("the resolver gave no answer for {host}")),
        }
    }
    resolved
}

/// The addresses behind a NAT64 translator of those endpoints that this host has no route to.
pub(super) async fn through_nat64(endpoints: &[SocketAddr], mark: u32) -> Vec<SocketAddr> {
    // The lookup may take seconds, so it is made only if nothing else can work.
    let has_route = |endpoint: &SocketAddr| route_to(*endpoint, mark).is_ok();
    if endpoints.iter().any(has_route) {
        return Vec::new();
    }

    let Ok(Ok(Ok(answer))) = timeout(LOOKUP_TIMEOUT, start_lookup(Nat64Prefix::name())).await else {
        return Vec::new();
    };
    let Some(nat64) = Nat64Prefix::from_answer(&answer) else { return Vec::new() };
    endpoints.iter().filter_map(|endpoint| nat64.translate(*endpoint)).collect()
}

/// A lookup cannot be cancelled, and one of the runtime's threads would delay the daemon's end.
fn start_lookup(name: HostName) -> oneshot::Receiver<Result<Vec<SocketAddr>, String>> {
    let (answer, receiver) = oneshot::channel();
    // Without the thread the sender is dropped, which reads as no answer.
    let _ = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || answer.send(look_up(&name)));
    receiver
}

fn look_up(name: &HostName) -> Result<Vec<SocketAddr>, String> {
    let mut found = overlay_resolver::lookup(&name.host, name.port).map_err(|error| error.to_string())?;
    found.retain(|address| is_reachable_from_elsewhere(address.ip().to_canonical()));
    if found.is_empty() {
        return Err("it has no address of another host".to_owned());
    }

    let (v4, v6): (Vec<SocketAddr>, Vec<SocketAddr>) = found.into_iter().partition(SocketAddr::is_ipv4);
    Ok([v4, v6].into_iter().flat_map(|family| family.into_iter().take(MAX_PER_FAMILY)).collect())
}
