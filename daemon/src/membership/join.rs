//! Joins a cluster from a host in standby.
//!
//! [`Joiner`] has the protocol. This file finds the addresses to ask, owns the sockets, and explains failures.
//! The request goes over UDP, from the port that the host will use as a member. If no answer comes soon, [`JoinCalls`]
//! also sends it over streams (WebSockets). The first valid answer ends the join.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use getrandom::SysRng;
use overlay_config::{Config, HttpProxy, PublicKey};
use overlay_control::{ApiError, Code};
use overlay_forwarder::underlay::route::are_private_elsewhere;
use overlay_forwarder::underlay::{ListenPort, SocketError, UnderlayFamily, open_udp};
use overlay_routing::identity::IdentityKey;
use overlay_routing::membership::{JoinEvent, Joiner, JoinerError, Token, TokenError};
use overlay_wire::membership::{JoinAdmission, JoinRefusal};
use rand_core::{Rng, UnwrapErr};
use tokio::net::UdpSocket;

use super::join_calls::JoinCalls;
use super::saved::{EncodedBytes, SavedMemberEndpoints, SavedMembership, SavedStream};
use super::token_names;
use crate::process::errors::{internal, socket_error};
use crate::state::streams::StreamEnd;

/// Long enough for several retransmissions over a bad path.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The default port for streams.
const HTTPS_PORT: u16 = 443;
/// The most addresses that are asked besides those of the token.
const MAX_EXTRA_ADDRESSES: usize = 8;
/// The largest datagram of the exchange.
const MAX_DATAGRAM_BYTES: usize = 2048;

/// The transports to try besides UDP to the token's addresses.
#[derive(Debug, Default)]
pub(crate) struct JoinFallbacks {
    /// The addresses from `overlayctl join --at`. Port 0 stands for the token's UDP port and for TCP 443.
    pub(crate) at: Vec<SocketAddr>,
    /// The caller's HTTP proxy for streams. One in the configuration takes precedence.
    pub(crate) proxy: Option<HttpProxy>,
}

/// The end of an exchange.
struct JoinOutcome {
    event: JoinEvent,
    /// The stream that carried the answer, unless that came over UDP or not at all.
    stream: Option<StreamEnd>,
}

/// Asks the token's issuer to admit this host, and returns the membership for the caller to save.
///
/// Without `fallbacks`, only UDP is used.
///
/// # Errors
/// When the token or the name is invalid, a socket cannot be opened, the issuer refuses, or nobody answers.
pub(crate) async fn join(
    (token_text, fallbacks): (&str, Option<JoinFallbacks>),
    identity: &IdentityKey,
    name: &str,
    config: &Config,
) -> Result<SavedMembership, ApiError> {
    let mark = config.plumbing.mark_socket;
    let mut token = token_text.parse::<Token>().map_err(invalid_token)?;

    // The token's addresses may be out of date, so those of its DNS names go first.
    let mut resolved = token_names::resolve(token_text).await;
    resolved.addresses.retain(|address| !token.endpoints.contains(address));
    token.endpoints.splice(..0, resolved.addresses);
    let udp_port = token.endpoints.first().map_or(config.overlay.listen_port, SocketAddr::port);

    let mut listeners = BTreeSet::new();
    let mut proxy = None;
    if let Some(JoinFallbacks { at: mut extra_addresses, proxy: callers_proxy }) = fallbacks {
        extra_addresses.truncate(MAX_EXTRA_ADDRESSES);
        listeners.extend(extra_addresses.iter().map(|address| with_default_port(*address, HTTPS_PORT)));
        listeners.extend(token.endpoints.iter().map(|endpoint| SocketAddr::new(endpoint.ip(), HTTPS_PORT)));
        listeners.extend(&config.relay.connect);

        token.endpoints.splice(..0, extra_addresses.iter().map(|address| with_default_port(*address, udp_port)));
        proxy = config.relay.proxy.clone().or(callers_proxy).or_else(HttpProxy::from_environment);
    }

    // A host with only IPv6 may reach an IPv4 issuer through NAT64.
    let translated = token_names::through_nat64(&token.endpoints, mark).await;
    token.endpoints.extend(translated);
    let endpoints = token.endpoints.clone();

    let mut seed = [0; 32];
    UnwrapErr(SysRng).fill_bytes(&mut seed);
    let joiner = Joiner::new(token, identity, name, seed, Instant::now(), JOIN_TIMEOUT).map_err(cannot_begin)?;
    let mut calls = JoinCalls::start(&listeners, proxy, joiner.request(), mark);
    let outcome = exchange(joiner, config, &mut calls, udp_port).await?;

    match outcome.event {
        // A host that needed a stream to join will probably need it as a member too.
        JoinEvent::Admitted(admission) => {
            Ok(SavedMembership { stream: outcome.stream.map(saved_stream), ..saved_membership(&admission) })
        }
        JoinEvent::Refused(refusal) => Err(refused(refusal)),
        JoinEvent::NoAnswer => {
            let mut error = no_answer(&endpoints);
            if are_private_elsewhere(&endpoints, mark) {
                error = with_private_address_hint(error);
            }
            for failure in resolved.failures {
                error.why = format!("{}; {failure}", error.why);
            }
            Err(calls.explain(error))
        }
    }
}

fn with_default_port(address: SocketAddr, default_port: u16) -> SocketAddr {
    let port = if address.port() == 0 { default_port } else { address.port() };
    SocketAddr::new(address.ip(), port)
}

/// Drives the joiner until it has an answer or gives up. `udp_port` is the issuer's port, as far as the token tells.
async fn exchange(
    mut joiner: Joiner,
    config: &Config,
    calls: &mut JoinCalls,
    udp_port: u16,
) -> Result<JoinOutcome, ApiError> {
    let port = config.overlay.listen_port;
    let mark = config.plumbing.mark_socket;
    let v4 = async_socket(open_udp(UnderlayFamily::V4, ListenPort::Alone(port), mark).map_err(socket_error)?)?;
    // A kernel without IPv6 has no such socket. Any other failure is reported.
    let v6 = match open_udp(UnderlayFamily::V6, ListenPort::Alone(port), mark) {
        Ok(fd) => Some(async_socket(fd)?),
        Err(SocketError::Io { source, .. }) if source.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
        Err(error) => return Err(socket_error(error)),
    };

    let mut v4_buffer = [0; MAX_DATAGRAM_BYTES];
    let mut v6_buffer = [0; MAX_DATAGRAM_BYTES];
    loop {
        while let Some(transmit) = joiner.poll_transmit() {
            let socket = if transmit.to.is_ipv4() { Some(&v4) } else { v6.as_ref() };
            // A failure is not fatal, because another address or a stream may work.
            if let Some(socket) = socket
                && let Err(error) = socket.send_to(&transmit.bytes, transmit.to).await
            {
                tracing::debug!(to = %transmit.to, cause = %error, "a request to join was not sent");
            }
        }
        if let Some(event) = joiner.poll_event() {
            return Ok(JoinOutcome { event, stream: None });
        }

        let due = joiner.poll_timeout().unwrap_or_else(Instant::now);
        tokio::select! {
            received = v4.recv_from(&mut v4_buffer) => handle_received(&mut joiner, received, &v4_buffer),
            received = receive(v6.as_ref(), &mut v6_buffer) => handle_received(&mut joiner, received, &v6_buffer),
            (stream, datagram) = calls.next() => {
                // The joiner keeps the sender as the issuer's first UDP endpoint, so it must not get the TCP port.
                joiner.handle_datagram(SocketAddr::new(stream.remote.ip(), udp_port), &datagram);
                if let Some(event) = joiner.poll_event() {
                    return Ok(JoinOutcome { event, stream: Some(stream) });
                }
            }
            () = tokio::time::sleep_until(due.into()) => joiner.handle_timeout(Instant::now()),
        }
    }
}

fn async_socket(fd: OwnedFd) -> Result<UdpSocket, ApiError> {
    let socket = std::net::UdpSocket::from(fd);
    let registered = socket.set_nonblocking(true).and_then(|()| UdpSocket::from_std(socket));
    registered.map_err(|error| internal("the underlay socket cannot be used", error))
}

/// Receives a datagram. Without a socket, it never completes.
async fn receive(socket: Option<&UdpSocket>, buffer: &mut [u8]) -> std::io::Result<(usize, SocketAddr)> {
    match socket {
        Some(socket) => socket.recv_from(buffer).await,
        None => std::future::pending().await,
    }
}

fn handle_received(joiner: &mut Joiner, received: std::io::Result<(usize, SocketAddr)>, buffer: &[u8]) {
    match received {
        Ok((length, from)) => {
            let datagram = buffer.get(..length).unwrap_or_default();
            tracing::trace!(%from, length, "a datagram while joining");
            joiner.handle_datagram(from, datagram);
        }
        // Possibly an ICMP error for an earlier datagram. Keep trying until the timeout.
        Err(error) => tracing::debug!(cause = %error, "the underlay socket reports an error"),
    }
}

fn saved_stream(stream: StreamEnd) -> SavedStream {
    SavedStream { listener: stream.remote, proxy: stream.proxy.map(|proxy| proxy.reveal()) }
}

/// Builds the membership to save. The issuer is its only peer; gossip brings the others.
fn saved_membership(admission: &JoinAdmission) -> SavedMembership {
    let authorities = std::iter::once(admission.ca).chain(admission.other_ca).map(PublicKey).collect();
    let mut saved = SavedMembership::new(&admission.settings, authorities, &admission.certificate);
    saved.peers.push(SavedMemberEndpoints {
        certificate: EncodedBytes(admission.issuer.to_bytes()),
        endpoints: admission.endpoints.clone(),
    });
    saved
}

/// Whether a join failed with this refusal.
pub(crate) fn is_refusal(error: &ApiError, refusal: JoinRefusal) -> bool {
    *error == refused(refusal)
}

fn invalid_token(error: TokenError) -> ApiError {
    ApiError::new(
        Code::Token,
        "this is not a token",
        error.to_string(),
        "copy it again from `OVL1-` to its end, or make a new one with `overlayctl invite` on an issuer",
    )
}

fn cannot_begin(error: JoinerError) -> ApiError {
    ApiError::new(
        Code::Invalid,
        "the join cannot begin",
        error.to_string(),
        "correct the reported problem and try again",
    )
}

fn refused(refusal: JoinRefusal) -> ApiError {
    let (why, next) = match refusal {
        JoinRefusal::Expired => ("the token has expired", "make a new one with `overlayctl invite` on the issuer"),
        JoinRefusal::UsedUp => (
            "the token has reached its usage limit",
            "make a new one with `overlayctl invite`; `overlayctl token list` there shows whom it admitted",
        ),
        JoinRefusal::NameTaken => (
            "another member has the name",
            "if this host replaces that member, run `overlayctl node rm NAME` on the issuer and join again with the same token; \
             otherwise choose another name with --name",
        ),
        JoinRefusal::NoSubnet => (
            "the issuer has no subnet left, or the one of the token is not free, or is reserved for another host",
            "invite on another issuer, or remove a host with `overlayctl node rm` and name its subnet in `overlayctl invite --subnet`",
        ),
        JoinRefusal::Revoked => (
            "the token was withdrawn or has ended with the authority's old key, or this host's identity was revoked",
            "make a new token; a revoked host comes back with a new identity: move its identity.key away",
        ),
        JoinRefusal::Full => ("the cluster has reached its member limit", "`overlayctl node rm` those that are gone"),
        JoinRefusal::Unavailable => (
            "the issuer could not store the admission",
            "free space on the issuer's disk and try again: the token is still valid",
        ),
    };
    ApiError::new(Code::JoinRefused, format!("the issuer refuses this host: {}", refusal.name()), why, next)
}

fn no_answer(endpoints: &[SocketAddr]) -> ApiError {
    let listed = endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    ApiError::new(
        Code::JoinTimeout,
        format!("nobody answered within {} s", JOIN_TIMEOUT.as_secs()),
        format!(
            "UDP to {listed} or back is filtered, overlayd does not run there, it does not know this token, it does not trust its clock, or the responder \
             does not hold the authority's key that the token names"
        ),
        "on the issuer: `overlayctl status` and `overlayctl token list`; then try again, also with the same token",
    )
}

/// Extends a timeout error for a token whose addresses are all in private networks that this host may have no route to.
fn with_private_address_hint(error: ApiError) -> ApiError {
    let why = format!(
        "{}; or there is no route: the token has private addresses only, of a network that this host is not connected to",
        error.why
    );
    let next = format!(
        "{}; if there is no route, add `--at` with the public address of the issuer or of any member, and open its UDP port",
        error.next
    );
    ApiError { why, next, ..error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_addresses_elsewhere_are_one_more_cause_of_silence() {
        let endpoints = [SocketAddr::from(([10, 0, 0, 5], 51821))];
        let near = no_answer(&endpoints);
        let elsewhere = with_private_address_hint(no_answer(&endpoints));
        assert!(near.why.contains("10.0.0.5:51821") && !near.why.contains("private addresses only"), "{near:?}");
        assert!(
            elsewhere.why.starts_with(&near.why) && elsewhere.why.contains("private addresses only"),
            "{elsewhere:?}"
        );
        assert!(elsewhere.next.starts_with(&near.next) && elsewhere.next.contains("--at"), "{elsewhere:?}");
    }
}
