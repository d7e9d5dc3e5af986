//! Identifies the client of a connection, and decides whether it may read and make changes.
//!
//! On loopback we ask the kernel who owns the other socket; on the socket file the kernel reports the user directly. A
//! change needs the same right as on the control socket. On loopback, a container that shares the host's network and
//! user cannot be distinguished from a user of the host, so by default only services may be registered there.
//! Containers with their own network are identified by their address, which the kernel prevents anyone else from using.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};

use axum::extract::{FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;

use super::container_access::{self, RequestClient};
use super::refusal::HttpError;
use crate::control_socket::access::{AccessControl, AccessLevel};
use overlay_forwarder::netlink::{TcpSocket, tcp_socket};

/// The kernel's `TCP_ESTABLISHED`.
const TCP_ESTABLISHED: u8 = 1;
/// The same state in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";
/// Paths that accept writes over loopback. The policy test only reads, but has a body.
const OVER_LOOPBACK: [&str; 6] = [
    "/v1/agent/service/",
    "/v1/agent/check/",
    "/v1/catalog/",
    "/v1/overlay/instances",
    "/v1/overlay/policies/test",
    "/eureka/",
];

/// The client of one connection.
#[derive(Debug)]
pub(super) enum ApiClient {
    User(HostUser),
    /// A container of this host.
    Container {
        address: IpAddr,
        may_register: bool,
    },
}

/// The changes that an administrator may make over a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteScope {
    /// Registering services.
    Registration,
    All,
}

/// A user of this host.
#[derive(Debug)]
pub(super) struct HostUser {
    /// The connection, if it came over loopback.
    loopback: Option<LoopbackConnection>,
    is_on_socket_file: bool,
    scope: WriteScope,
    /// Looked up on first use. A connection never changes its user.
    right: OnceLock<AccessLevel>,
}

impl HostUser {
    pub(super) fn over_loopback(loopback: LoopbackConnection, scope: WriteScope) -> Self {
        Self { loopback: Some(loopback), is_on_socket_file: false, scope, right: OnceLock::new() }
    }

    pub(super) fn with(right: AccessLevel) -> Self {
        Self { loopback: None, is_on_socket_file: false, scope: WriteScope::All, right: right.into() }
    }

    pub(super) fn by_file(right: AccessLevel) -> Self {
        Self { is_on_socket_file: true, ..Self::with(right) }
    }

    fn right(&self) -> AccessLevel {
        *self.right.get_or_init(|| {
            let user = self.loopback.as_ref().and_then(LoopbackConnection::owner);
            user.map_or(AccessLevel::None, |uid| {
                AccessControl::new(overlay_forwarder::device::own_uid()).right_of_user(uid)
            })
        })
    }
}

/// A connection over loopback.
#[derive(Debug)]
pub(super) struct LoopbackConnection {
    client: SocketAddr,
    server: SocketAddr,
    /// The `SO_COOKIE` of our socket.
    cookie: u64,
    /// The owner of the client's socket when the connection was accepted.
    user: Option<u32>,
}

impl LoopbackConnection {
    /// Looks up the owner of a new connection.
    pub(super) fn new(stream: &impl AsFd, client: SocketAddr, server: SocketAddr) -> io::Result<Self> {
        let cookie = socket2::SockRef::from(stream).cookie()?;
        let user = is_answered(server).then(|| tcp_socket(client, server, None).and_then(socket_owner)).flatten();
        Ok(Self { client, server, cookie, user })
    }

    pub(super) fn user(&self) -> Option<u32> {
        self.user
    }

    /// The owner of the client's socket, if both ends are still open. Our end is checked last, which proves that no other user had
    /// reused the client's port at the time of the lookup.
    fn owner(&self) -> Option<u32> {
        if !is_answered(self.server) {
            return user_of(self.client, self.server);
        }
        let user = tcp_socket(self.client, self.server, None).and_then(socket_owner)?;
        let own = tcp_socket(self.server, self.client, Some(self.cookie))?;
        (own.state == TCP_ESTABLISHED).then_some(user)
    }
}

/// Whether the kernel supports socket lookups, tested on the listener. Cached, because otherwise it would try to load the module on
/// every lookup.
fn is_answered(server: SocketAddr) -> bool {
    static ANSWERED: OnceLock<bool> = OnceLock::new();
    let nobody = || SocketAddr::new(if server.is_ipv4() { [0; 4].into() } else { [0; 16].into() }, 0);
    *ANSWERED.get_or_init(|| tcp_socket(server, nobody(), None).is_some())
}

/// The owner of an open socket. For a closed one the kernel reports 0, which must not be taken for root.
fn socket_owner(socket: TcpSocket) -> Option<u32> {
    (socket.state == TCP_ESTABLISHED && socket.inode != 0).then_some(socket.user)
}

impl<S: Sync> FromRequestParts<S> for RequestClient {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        match parts.extensions.get::<Arc<ApiClient>>().map(|client| &**client) {
            Some(ApiClient::User(_)) => Ok(Self(None)),
            Some(ApiClient::Container { address, .. }) => Ok(Self(Some(*address))),
            None => Err(HttpError::new(StatusCode::FORBIDDEN, "this is open to this host and its containers")),
        }
    }
}

/// The address of the container that makes a request, if one does.
pub(super) fn container(request: &Request) -> Option<IpAddr> {
    match request.extensions().get::<Arc<ApiClient>>().map(|client| &**client) {
        Some(ApiClient::Container { address, .. }) => Some(*address),
        _ => None,
    }
}

/// Whether a request came by the socket file.
pub(super) fn is_on_socket_file(request: &Request) -> bool {
    request
        .extensions()
        .get::<Arc<ApiClient>>()
        .is_some_and(|client| matches!(&**client, ApiClient::User(user) if user.is_on_socket_file))
}

/// Whether the client's user could read the cluster's definitions at the control socket.
pub(super) fn may_read_definitions(request: &Request) -> bool {
    match request.extensions().get::<Arc<ApiClient>>().map(|client| &**client) {
        Some(ApiClient::User(user)) => matches!(user.right(), AccessLevel::Read | AccessLevel::Change),
        _ => false,
    }
}

/// Checks that the client may make this request.
pub(super) fn check_request(request: &Request) -> Result<(), HttpError> {
    match request.extensions().get::<Arc<ApiClient>>().map(|client| &**client) {
        Some(ApiClient::User(user))
            if user.is_on_socket_file && matches!(user.right(), AccessLevel::Proxy | AccessLevel::Mesh) =>
        {
            Err(HttpError::new(StatusCode::FORBIDDEN, "the proxy's user may only watch its tables and report"))
        }
        Some(ApiClient::User(_)) if container_access::is_read(request.method()) => Ok(()),
        Some(ApiClient::User(_)) => may_change(request),
        Some(ApiClient::Container { .. }) if container_access::is_read(request.method()) => {
            container_access::may_read(request.uri().path())
        }
        Some(ApiClient::Container { .. }) => may_change(request),
        None => Err(HttpError::new(StatusCode::FORBIDDEN, "only this host and its containers are answered")),
    }
}

/// Checks that the client may make this change.
pub(super) fn may_change(request: &Request) -> Result<(), HttpError> {
    let message = "changes are made by root, the daemon's user and the group overlay-admin: add your user to the group \
                (`groupadd --system overlay-admin` makes it), or ask an administrator";
    match request.extensions().get::<Arc<ApiClient>>().map(|client| &**client) {
        Some(ApiClient::User(user)) if user.right() == AccessLevel::Change => match user.scope {
            WriteScope::Registration => may_change_over_loopback(request.uri().path()),
            WriteScope::All => Ok(()),
        },
        Some(ApiClient::Container { may_register, .. }) => {
            container_access::may_write(request.uri().path(), *may_register)
        }
        _ => Err(HttpError::new(StatusCode::FORBIDDEN, message)),
    }
}

/// Refuses changes over loopback other than service registration.
fn may_change_over_loopback(path: &str) -> Result<(), HttpError> {
    if OVER_LOOPBACK.iter().any(|open| path.starts_with(open)) || super::unsupported::is_missing(path) {
        return Ok(());
    }
    let message = format!(
        "over loopback services are registered, and nothing else is changed: a container with the host's network reaches it too. Ask \
         at the socket file, `curl --unix-socket /run/overlay/http.sock http://localhost{path}`, or use overlayctl. \
         `services.changes_over_loopback = true` allows it here"
    );
    Err(HttpError::new(StatusCode::FORBIDDEN, message))
}

/// The user of the socket at `client` that is connected to `server`, by the list of all sockets (proc(5), `/proc/net/tcp`).
fn user_of(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let lists = [("/proc/thread-self/net/tcp", false), ("/proc/thread-self/net/tcp6", true)];
    lists.into_iter().filter(|(_, wide)| *wide || client.is_ipv4()).find_map(|(path, wide)| {
        let ends = format!(" {} {} ", proc_net_address(client, wide), proc_net_address(server, wide));
        let lines = BufReader::new(File::open(path).ok()?).lines().map_while(Result::ok);
        lines.filter(|line| line.contains(&ends)).find_map(|line| user_in(&line))
    })
}

/// The owner in a line of `/proc/net/tcp`. A closed socket shows 0, which must not be taken for root.
fn user_in(line: &str) -> Option<u32> {
    let mut fields = line.split_ascii_whitespace().skip(3);
    let (state, user, inode) = (fields.next()?, fields.nth(3)?, fields.nth(1)?);
    if state != ESTABLISHED || inode == "0" { None } else { user.parse().ok() }
}

/// Formats an address as `/proc/net/tcp` does, or `tcp6` if `wide`: native-endian 32-bit words in hexadecimal.
fn proc_net_address(address: SocketAddr, wide: bool) -> String {
    let bytes = match address.ip() {
        IpAddr::V4(ip) if wide => ip.to_ipv6_mapped().octets().to_vec(),
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let hex: String =
        bytes.as_chunks::<4>().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect();
    format!("{hex}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn user_is_found_in_both_families_while_the_socket_is_open() {
        for (listen, connect) in [("127.0.0.1:0", None), ("[::1]:0", None), ("127.0.0.1:0", Some("::ffff:127.0.0.1"))] {
            let listener = TcpListener::bind(listen).expect("a free port");
            let server = listener.local_addr().expect("bound");
            let to = connect.map_or(server, |ip| SocketAddr::new(ip.parse().expect("an address"), server.port()));
            let client = TcpStream::connect(to).expect("it listens");
            let (accepted, peer) = listener.accept().expect("a client");
            let own = Some(overlay_forwarder::device::own_uid());
            assert_eq!(user_of(peer, server), own, "{listen} {connect:?}");
            let loopback = LoopbackConnection::new(&accepted, peer, server).expect("a connection");
            assert_eq!((loopback.user(), loopback.owner()), (own, own), "{listen} {connect:?}");
            // A different socket between the same ports, as when another client reuses the port.
            assert_eq!(LoopbackConnection { cookie: loopback.cookie + 1, ..loopback }.owner(), None);
            // A closed socket has no owner, whatever the list says.
            let loopback = LoopbackConnection::new(&accepted, peer, server).expect("a connection");
            // A child that another test has just forked may still hold the descriptor, so dropping it is not enough.
            client.shutdown(Shutdown::Both).expect("it is connected");
            drop(client);
            assert_eq!((user_of(peer, server), loopback.owner()), (None, None), "{listen} {connect:?}");
            drop(accepted);
        }
    }

    #[test]
    fn no_more_than_services_is_changed_over_loopback() {
        for open in ["/v1/agent/service/register", "/v1/overlay/instances/web/drain", "/eureka/apps/WEB"] {
            assert!(may_change_over_loopback(open).is_ok(), "{open}");
        }
        for closed in [
            "/v1/overlay/policies",
            "/v1/overlay/policies/confirm",
            "/v1/overlay/services/web",
            "/v1/agent/maintenance",
            "/v1/anything",
        ] {
            let refusal = may_change_over_loopback(closed).expect_err(closed);
            assert!(refusal.message.contains(&format!("http.sock http://localhost{closed}")), "{}", refusal.message);
        }
    }

    #[test]
    fn setting_opens_loopback_to_administrators_only() {
        let ask = |right: AccessLevel, scope| {
            let mut request = Request::new(axum::body::Body::empty());
            *request.uri_mut() = axum::http::Uri::from_static("/v1/overlay/policies");
            request.extensions_mut().insert(Arc::new(ApiClient::User(HostUser { scope, ..HostUser::with(right) })));
            may_change(&request)
        };
        assert!(ask(AccessLevel::Change, WriteScope::All).is_ok() && ask(AccessLevel::Read, WriteScope::All).is_err());
        let refusal = ask(AccessLevel::Change, WriteScope::Registration).expect_err("it is closed");
        assert!(refusal.message.contains("services.changes_over_loopback"), "{}", refusal.message);
    }

    #[test]
    fn closed_sockets_are_not_of_root() {
        let socket = |state, inode| socket_owner(TcpSocket { state, user: 0, inode });
        assert_eq!((socket(1, 4711), socket(1, 0), socket(5, 4711)), (Some(0), None, None));
        let line = |state: &str, inode: &str| {
            format!(
                "   1: 0100007F:D431 0100007F:2134 {state} 00000000:00000000 00:00000000 00000000  1000        0 {inode} 1 0"
            )
        };
        assert_eq!(user_in(&line("01", "4711")), Some(1000));
        assert_eq!(user_in(&line("01", "0")), None);
        assert_eq!(user_in(&line("05", "4711")), None);
        assert_eq!(user_in("  sl  local_address"), None);
    }
}
