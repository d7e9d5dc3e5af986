//! The listening sockets: loopback and a socket file for the host's users, and the overlay addresses for its containers.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use overlay_config::ContainerAccess;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use super::caller::{Client, Loopback, Scope, User};
use crate::control_socket::access::Right;
use crate::control_socket::socket_file::SocketFile;
use crate::control_socket::{Access, Caller};
use crate::http::HttpParts;

/// One listening socket, with its quota of connections per user id or container address.
#[derive(Debug)]
pub(super) enum Entrance {
    Loopback(TcpListener, Guests, Scope),
    /// The socket file, which is removed on drop.
    File {
        listener: UnixListener,
        access: Access,
        users: Guests,
        _file: SocketFile,
    },
    /// At an address that containers reach.
    Overlay(TcpListener, Arc<HttpParts>, Guests),
}

#[derive(Debug)]
pub(super) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Entrance {
    /// The local address to check `Host` headers against.
    pub(super) fn local(&self) -> io::Result<IpAddr> {
        match self {
            Self::Loopback(listener, ..) | Self::Overlay(listener, ..) => Ok(listener.local_addr()?.ip()),
            Self::File { .. } => Ok(Ipv4Addr::LOCALHOST.into()),
        }
    }

    /// Accepts the next connection and identifies its client. Connections over a client's quota are closed.
    pub(super) async fn accept(&self) -> io::Result<(Stream, Client, Option<Guest>)> {
        match self {
            Self::Loopback(listener, users, scope) => loop {
                let (stream, peer) = listener.accept().await?;
                let loopback = Loopback::new(&stream, peer, stream.local_addr()?)?;
                if let Ok(place) = place_of(users, loopback.user()) {
                    return Ok((Stream::Tcp(stream), Client::User(User::over(loopback, *scope)), place));
                }
            },
            Self::File { listener, access, users, .. } => loop {
                let (stream, _) = listener.accept().await?;
                let user = stream.peer_cred()?;
                if let Ok(place) = place_of(users, Some(user.uid())) {
                    let right = access.right(Caller { uid: user.uid(), gid: user.gid(), pid: user.pid() });
                    return Ok((Stream::Unix(stream), Client::User(User::by_file(right)), place));
                }
            },
            Self::Overlay(listener, parts, guests) => loop {
                let (stream, peer) = listener.accept().await?;
                let address = peer.ip().to_canonical();
                // The host's users may connect here too, but only to read: redirection hides their socket from the owner lookup.
                if parts.host_facts.addresses.contains(&address) {
                    return Ok((Stream::Tcp(stream), Client::User(User::with(Right::Read)), None));
                }
                // The source address was checked when the packet left the container. Strangers and containers over quota are disconnected.
                let is_guest = parts.packet_path.shared.snapshot.load().tables.is_own_container(address);
                if let Some(guest) = is_guest.then(|| guests.enter(Who::Container(address))).flatten() {
                    let may_register = parts.settings.config.load().services.containers == ContainerAccess::Register;
                    return Ok((Stream::Tcp(stream), Client::Container { address, may_register }, Some(guest)));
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
fn place_of(users: &Guests, user: Option<u32>) -> Result<Option<Guest>, Full> {
    user.filter(|user| *user != 0).map(|user| users.enter(Who::User(user)).ok_or(Full)).transpose()
}

/// The user's quota is used up.
struct Full;

/// Who has a share of the connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Who {
    /// A container, by its address.
    Container(IpAddr),
    /// A user of this host.
    User(u32),
}

/// How many connections each has.
#[derive(Clone, Debug)]
pub(super) struct Guests {
    /// Of one at once.
    most: usize,
    counts: Arc<Mutex<HashMap<Who, usize>>>,
}

impl Guests {
    pub(super) fn new(most: usize) -> Self {
        Self { most, counts: Arc::default() }
    }

    fn enter(&self, who: Who) -> Option<Guest> {
        let mut counts = self.counts.lock();
        let count = counts.entry(who).or_default();
        if *count >= self.most {
            return None;
        }
        *count += 1;
        Some(Guest { who, guests: self.clone() })
    }
}

/// One connection of somebody who has a share.
#[derive(Debug)]
pub(super) struct Guest {
    who: Who,
    guests: Guests,
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut counts = self.guests.counts.lock();
        if let Some(count) = counts.get_mut(&self.who) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.who);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::server::Limits;
    use super::*;

    #[test]
    fn container_has_so_many_connections_and_takes_none_from_others() {
        let [one, other] = [4, 5].map(|last| Who::Container([10, 42, 1, last].into()));
        let guests = Guests::new(16);
        let mut held: Vec<Guest> = (0..100).filter_map(|_| guests.enter(one)).collect();
        assert_eq!(held.len(), 16);
        assert!(guests.enter(one).is_none() && guests.enter(other).is_some());
        held.pop();
        assert!(guests.enter(one).is_some());
        drop(held);
        assert!(guests.counts.lock().is_empty());
    }

    #[test]
    fn few_containers_leave_most_places_to_the_others() {
        let limits = Limits { connections: 4352, ..Limits::few() };
        let guests = Guests::new(limits.of_one());
        let all_of = |last: u8| {
            (0..limits.connections).filter_map(|_| guests.enter(Who::Container([10, 42, 1, last].into()))).collect()
        };
        let held: Vec<Vec<Guest>> = (1..=3).map(all_of).collect();
        let count: usize = held.iter().map(Vec::len).sum();
        assert!(count == 3 * 544 && count < limits.connections / 2, "{count}");
    }

    #[test]
    fn user_has_a_share_and_root_all() {
        let users = Guests::new(Limits { connections: 8, ..Limits::few() }.of_user());
        let held: Vec<Option<Guest>> = (0..100).filter_map(|_| place_of(&users, Some(1000)).ok()).collect();
        assert_eq!(held.len(), 2);
        assert!(place_of(&users, Some(1001)).is_ok_and(|place| place.is_some()));
        // An unknown owner needs no slot: such a connection is already closed.
        assert!((0..100).all(|_| [Some(0), None].into_iter().all(|user| place_of(&users, user).is_ok())));
    }
}
