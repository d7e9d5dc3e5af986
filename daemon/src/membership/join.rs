//! Joining a cluster: the exchange over UDP from a host in standby, from the port it will use as a member.
//!
//! If UDP gets no answer, the same request goes over streams to the same addresses.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use overlay_config::{Config, HttpProxy, PublicKey};
use overlay_control::{ApiError, Code};
use overlay_routing::identity::IdentityKey;
use overlay_routing::membership::{JoinEvent, Joiner, Token};
use overlay_wire::membership::{JoinAdmission, JoinRefusal};
use rand_core::{OsRng, RngCore};
use tokio::net::UdpSocket;

use super::join_calls::JoinCalls;
use super::saved::{EncodedBytes, SavedMemberEndpoints, SavedMembership, SavedStream};
use super::token_names;
use crate::process::errors::{internal, socket_error};
use crate::state::streams::StreamEnd;
use overlay_forwarder::underlay::route::are_private_elsewhere;
use overlay_forwarder::underlay::{ListenPort, SocketError, UnderlayFamily, open_udp};

/// Long enough for several retransmissions over a bad path.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The port at which listeners are tried.
const HTTPS_PORT: u16 = 443;
/// The most addresses that are asked besides those of the token.
const MAX_AT: usize = 8;
/// The largest datagram of the exchange.
const MAX_DATAGRAM: usize = 2048;

/// Reads a token.
///
/// # Errors
/// When the text is not one.
fn parse(text: &str) -> Result<Token, ApiError> {
    text.parse().map_err(|error: overlay_routing::membership::TokenError| {
        ApiError::new(
            Code::Token,
            "this is not a token",
            error.to_string(),
            "copy it again from `OVL1-` to its end, or make a new one with `overlayctl invite` on an issuer",
        )
    })
}

/// The transports to try besides UDP to the token's addresses.
#[derive(Debug, Default)]
pub(crate) struct JoinFallbacks {
    /// More addresses. Port 0 stands for the token's UDP port and for TCP 443.
    pub(crate) at: Vec<SocketAddr>,
    pub(crate) proxy: Option<HttpProxy>,
}

/// Asks the issuer that a token names; nothing is stored yet. Without `fallbacks`, only UDP is used.
///
/// # Errors
/// When the token is invalid, the issuer refuses, or nobody answers.
pub(crate) async fn join(
    (text, fallbacks): (&str, Option<JoinFallbacks>),
    identity: &IdentityKey,
    name: &str,
    config: &Config,
) -> Result<SavedMembership, ApiError> {
    let mut token = parse(text)?;
    let mut named = token_names::resolve(text).await;
    named.addresses.retain(|address| !token.endpoints.contains(address));
    token.endpoints.splice(..0, named.addresses);

    let udp_port = token.endpoints.first().map_or(config.overlay.listen_port, SocketAddr::port);
    let (mut listeners, mut proxy) = (BTreeSet::new(), None);
    if let Some(JoinFallbacks { at, proxy: given }) = fallbacks {
        let with_port =
            |at: &SocketAddr, usual| SocketAddr::new(at.ip(), if at.port() == 0 { usual } else { at.port() });
        listeners.extend(at.iter().take(MAX_AT).map(|at| with_port(at, HTTPS_PORT)));
        listeners.extend(token.endpoints.iter().map(|at| SocketAddr::new(at.ip(), HTTPS_PORT)));
        listeners.extend(&config.relay.connect);
        token.endpoints.splice(..0, at.iter().take(MAX_AT).map(|at| with_port(at, udp_port)));
        proxy = config.relay.proxy.clone().or(given).or_else(HttpProxy::from_environment);
    }
    let translated = token_names::through_nat64(&token.endpoints, config.plumbing.mark_socket).await;
    token.endpoints.extend(translated);
    let endpoints = token.endpoints.clone();
    let mut seed = [0; 32];
    OsRng.fill_bytes(&mut seed);
    let joiner = Joiner::new(token, identity, name, seed, Instant::now(), JOIN_TIMEOUT).map_err(|error| {
        ApiError::new(
            Code::Invalid,
            "the join cannot begin",
            error.to_string(),
            "correct the reported problem and try again",
        )
    })?;
    let mut calls = JoinCalls::start(&listeners, proxy, joiner.request(), config.plumbing.mark_socket);
    match exchange(joiner, config, (&mut calls, udp_port)).await? {
        (JoinEvent::Admitted(admission), end) => Ok(SavedMembership {
            stream: end.map(|end| SavedStream { listener: end.remote, proxy: end.proxy.map(|proxy| proxy.reveal()) }),
            ..saved_membership(&admission)
        }),
        (JoinEvent::Refused(refusal), _) => Err(refused(refusal)),
        (JoinEvent::NoAnswer, _) => {
            let mut error = no_answer(&endpoints);
            if are_private_elsewhere(&endpoints, config.plumbing.mark_socket) {
                error = or_out_of_reach(error);
            }
            for failure in named.failures {
                error.why = format!("{}; {failure}", error.why);
            }
            Err(calls.explain(error))
        }
    }
}

/// Returns the outcome, and the stream over which it came if it did.
async fn exchange(
    mut joiner: Joiner,
    config: &Config,
    (calls, udp_port): (&mut JoinCalls, u16),
) -> Result<(JoinEvent, Option<StreamEnd>), ApiError> {
    let (port, mark) = (config.overlay.listen_port, config.plumbing.mark_socket);
    let v4 = socket(open_udp(UnderlayFamily::V4, ListenPort::Alone(port), mark).map_err(socket_error)?)?;
    // A kernel without IPv6 has no such socket. Any other failure is reported.
    let v6 = match open_udp(UnderlayFamily::V6, ListenPort::Alone(port), mark) {
        Ok(fd) => Some(socket(fd)?),
        Err(SocketError::Io { source, .. }) if source.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
        Err(error) => return Err(socket_error(error)),
    };
    let (mut first, mut second) = ([0; MAX_DATAGRAM], [0; MAX_DATAGRAM]);
    loop {
        while let Some(transmit) = joiner.poll_transmit() {
            let socket = if transmit.to.is_ipv4() { Some(&v4) } else { v6.as_ref() };
            if let Some(socket) = socket
                && let Err(error) = socket.send_to(&transmit.bytes, transmit.to).await
            {
                tracing::debug!(to = %transmit.to, cause = %error, "a request to join was not sent");
            }
        }
        if let Some(event) = joiner.poll_event() {
            return Ok((event, None));
        }
        let due = joiner.poll_timeout().unwrap_or_else(Instant::now);
        tokio::select! {
            received = v4.recv_from(&mut first) => take(&mut joiner, received, &first),
            received = receive(v6.as_ref(), &mut second) => take(&mut joiner, received, &second),
            (end, datagram) = calls.next() => {
                joiner.handle_datagram(SocketAddr::new(end.remote.ip(), udp_port), &datagram);
                if let Some(event) = joiner.poll_event() {
                    return Ok((event, Some(end)));
                }
            }
            () = tokio::time::sleep_until(due.into()) => joiner.handle_timeout(Instant::now()),
        }
    }
}

fn socket(fd: OwnedFd) -> Result<UdpSocket, ApiError> {
    let socket = std::net::UdpSocket::from(fd);
    let made = socket.set_nonblocking(true).and_then(|()| UdpSocket::from_std(socket));
    made.map_err(|error| internal("the underlay socket cannot be used", error))
}

async fn receive(socket: Option<&UdpSocket>, buffer: &mut [u8]) -> std::io::Result<(usize, SocketAddr)> {
    match socket {
        Some(socket) => socket.recv_from(buffer).await,
        None => std::future::pending().await,
    }
}

fn take(joiner: &mut Joiner, received: std::io::Result<(usize, SocketAddr)>, buffer: &[u8]) {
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
fn or_out_of_reach(error: ApiError) -> ApiError {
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
        let (near, elsewhere) = (no_answer(&endpoints), or_out_of_reach(no_answer(&endpoints)));
        assert!(near.why.contains("10.0.0.5:51821") && !near.why.contains("private addresses only"), "{near:?}");
        assert!(
            elsewhere.why.starts_with(&near.why) && elsewhere.why.contains("private addresses only"),
            "{elsewhere:?}"
        );
        assert!(elsewhere.next.starts_with(&near.next) && elsewhere.next.contains("--at"), "{elsewhere:?}");
    }
}
