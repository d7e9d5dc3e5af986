//! The listening sockets: loopback and a socket file for the host's users, and the overlay addresses for its containers.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use overlay_config::ContainerAccess;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use super::caller::{ApiClient, HostUser, LoopbackConnection, WriteScope};
use crate::control_socket::access::AccessLevel;
use crate::control_socket::{AccessControl, PeerCredentials};
use crate::http_api::HttpParts;
use crate::net::quota::{ClientQuota, QuotaExceeded, QuotaPermit};

/// One listening socket, with its quota of connections per user id or container address.
#[derive(Debug)]
pub(super) enum HttpListener {
    Loopback(TcpListener, ClientQuota<QuotaKey>, WriteScope),
    /// The socket file.
    File {
        listener: UnixListener,
        access: AccessControl,
        users: ClientQuota<QuotaKey>,
    },
    /// At an address that containers reach.
    Overlay(TcpListener, Arc<HttpParts>, ClientQuota<QuotaKey>),
}

#[derive(Debug)]
pub(super) enum ClientStream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl HttpListener {
    /// The local address to check `Host` headers against.
    pub(super) fn local(&self) -> io::Result<IpAddr> {
        match self {
            Self::Loopback(listener, ..) | Self::Overlay(listener, ..) => Ok(listener.local_addr()?.ip()),
            Self::File { .. } => Ok(Ipv4Addr::LOCALHOST.into()),
        }
    }

    /// Accepts the next connection and identifies its client. Connections over a client's quota are closed.
    pub(super) async fn accept(&self) -> io::Result<(ClientStream, ApiClient, Option<ClientSlot>)> {
        match self {
            Self::Loopback(listener, users, scope) => loop {
                let (stream, peer) = listener.accept().await?;
                let loopback = LoopbackConnection::new(&stream, peer, stream.local_addr()?)?;
                if let Ok(slot) = user_slot(users, loopback.user()) {
                    return Ok((
                        ClientStream::Tcp(stream),
                        ApiClient::User(HostUser::over_loopback(loopback, *scope)),
                        slot,
                    ));
                }
            },
            Self::File { listener, access, users, .. } => loop {
                let (stream, _) = listener.accept().await?;
                let user = stream.peer_cred()?;
                if let Ok(slot) = user_slot(users, Some(user.uid())) {
                    let right = access.right(PeerCredentials { uid: user.uid(), gid: user.gid(), pid: user.pid() });
                    return Ok((ClientStream::Unix(stream), ApiClient::User(HostUser::by_file(right)), slot));
                }
            },
            Self::Overlay(listener, parts, containers) => loop {
                let (stream, peer) = listener.accept().await?;
                let address = peer.ip().to_canonical();
                // The host's users may connect here too, but only to read: redirection hides their socket from the owner lookup.
                if parts.host_info.addresses.contains(&address) {
                    return Ok((ClientStream::Tcp(stream), ApiClient::User(HostUser::with(AccessLevel::Read)), None));
                }
                // The source address was checked when the packet left the container. Unknown clients and containers over quota are disconnected.
                let is_container = parts.packet_path.shared.snapshot.load().tables.is_own_container(address);
                if let Some(slot) = is_container.then(|| containers.take(QuotaKey::Container(address))).flatten() {
                    let may_register = parts.settings.config.load().services.containers == ContainerAccess::Register;
                    return Ok((ClientStream::Tcp(stream), ApiClient::Container { address, may_register }, Some(slot)));
                }
            },
        }
    }
}

/// Makes the kernel close a connection whose client stops reading (RFC 5482), which frees its memory.
pub(super) fn limit(stream: &TcpStream, answer: Duration) {
    let socket = socket2::SockRef::from(stream);
    let prepared = socket.set_tcp_user_timeout(Some(answer)).and_then(|()| socket.set_tcp_nodelay(true));
    if let Err(error) = prepared {
        tracing::debug!(cause = %error, "an HTTP connection has no time limit");
    }
}

/// Takes a slot from a user's quota. Root needs none.
fn user_slot(users: &ClientQuota<QuotaKey>, user: Option<u32>) -> Result<Option<ClientSlot>, QuotaExceeded> {
    user.filter(|user| *user != 0).map(|user| users.take_units(QuotaKey::User(user), 1)).transpose()
}

/// The client that a connection counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum QuotaKey {
    Container(IpAddr),
    User(u32),
}

pub(super) type ClientSlot = QuotaPermit<QuotaKey>;

/// A quota of connections per client. It has no total, because the server stops accepting when it is full.
pub(super) fn per_client(connections: usize) -> ClientQuota<QuotaKey> {
    ClientQuota::new(usize::MAX, connections)
}

#[cfg(test)]
mod tests {
    use super::super::server::ListenerLimits;
    use super::*;

    #[test]
    fn container_has_so_many_connections_and_takes_none_from_others() {
        let [one, other] = [4, 5].map(|last| QuotaKey::Container([10, 42, 1, last].into()));
        let containers = per_client(16);
        let mut held: Vec<ClientSlot> = (0..100).filter_map(|_| containers.take(one)).collect();
        assert_eq!(held.len(), 16);
        assert!(containers.take(one).is_none() && containers.take(other).is_some());
        held.pop();
        assert!(containers.take(one).is_some());
        drop(held);
        assert!(containers.is_unused());
    }

    #[test]
    fn few_containers_leave_most_places_to_the_others() {
        let limits = ListenerLimits { connections: 4352, ..ListenerLimits::reduced() };
        let containers = per_client(limits.per_container());
        let all_of = |last: u8| {
            (0..limits.connections)
                .filter_map(|_| containers.take(QuotaKey::Container([10, 42, 1, last].into())))
                .collect()
        };
        let held: Vec<Vec<ClientSlot>> = (1..=3).map(all_of).collect();
        let count: usize = held.iter().map(Vec::len).sum();
        assert!(count == 3 * 544 && count < limits.connections / 2, "{count}");
    }

    #[test]
    fn user_has_a_share_and_root_all() {
        let users = per_client(ListenerLimits { connections: 8, ..ListenerLimits::reduced() }.per_user());
        let held: Vec<Option<ClientSlot>> = (0..100).filter_map(|_| user_slot(&users, Some(1000)).ok()).collect();
        assert_eq!(held.len(), 2);
        assert!(user_slot(&users, Some(1001)).is_ok_and(|slot| slot.is_some()));
        // An unknown owner needs no slot: such a connection is already closed.
        assert!((0..100).all(|_| [Some(0), None].into_iter().all(|user| user_slot(&users, user).is_ok())));
    }
}
