//! The sockets on published ports, which keep later containers and programs away as Docker's own do.
//!
//! The kernel translates most packets before they reach a socket, so most of these stay idle. Those of
//! [relayed ports](PublishedPort::is_relayed) take the calls.

mod relay;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use overlay_control::api::{PortProtocol, PublishedPort};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Socket, Type};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use self::relay::RelayLimit;

/// A port's address, protocol and target.
type PortKey = (SocketAddr, PortProtocol, SocketAddr);

/// The sockets of all endpoints.
#[derive(Debug, Default)]
pub(super) struct PortSockets {
    runtime: OnceLock<Handle>,
    limit: Arc<RelayLimit>,
    by_endpoint: Mutex<BTreeMap<String, BTreeMap<PortKey, HeldPort>>>,
}

#[derive(Debug)]
enum HeldPort {
    Reserved {
        _socket: Socket,
    },
    /// The task that owns the socket.
    Relayed(JoinHandle<()>),
}

/// A relay that cannot listen.
#[derive(Debug, thiserror::Error)]
#[error("port {port} cannot be opened: {source}; publish it on 0.0.0.0 to leave IPv6 out")]
pub(super) struct PortSocketError {
    port: String,
    source: io::Error,
}

/// Whether the kernel has IPv6.
pub(super) fn has_ipv6() -> bool {
    Socket::new(Domain::IPV6, Type::DGRAM, None).is_ok()
}

impl PortSockets {
    /// Lets relays run on this runtime. No socket is opened before.
    pub(super) fn start(&self, runtime: Handle) {
        let _ = self.runtime.set(runtime);
    }

    /// Makes an endpoint's sockets those of `ports`. A port that cannot be reserved still works, and is tried again at the next call.
    pub(super) fn hold(&self, endpoint: &str, ports: &[PublishedPort]) -> Result<(), PortSocketError> {
        let Some(runtime) = self.runtime.get() else { return Ok(()) };
        let desired: BTreeMap<PortKey, &PublishedPort> =
            ports.iter().map(|port| ((port.listen_address(), port.protocol, port.target), port)).collect();
        let mut by_endpoint = self.by_endpoint.lock();
        let (mut held, stale): (BTreeMap<_, _>, BTreeMap<_, _>) =
            by_endpoint.remove(endpoint).into_iter().flatten().partition(|(key, _)| desired.contains_key(key));
        close(runtime, stale);

        // Relays come first, because their ports do not work without a socket.
        let mut missing: Vec<_> = desired.into_iter().filter(|(key, _)| !held.contains_key(key)).collect();
        missing.sort_by_key(|(_, port)| !port.is_relayed());
        // The rest is for relayed flows, and for the plugin's other work.
        let room = (max_descriptors() / 8 * 5).saturating_sub(by_endpoint.values().map(BTreeMap::len).sum());

        let mut result = Ok(());
        let mut unreserved = None;
        for (key, port) in missing {
            let is_full = || io::Error::other("the plugin's limit on open files is too low for so many ports");
            match if held.len() < room { self.open(runtime, port) } else { Err(is_full()) } {
                Ok(socket) => drop(held.insert(key, socket)),
                Err(source) if port.is_relayed() => result = Err(PortSocketError { port: port.to_string(), source }),
                Err(error) => unreserved = Some((port, error)),
            }
        }
        if let Some((port, error)) = unreserved {
            eprintln!("port {port} is not reserved against other programs yet: {error}");
        }
        if !held.is_empty() {
            by_endpoint.insert(endpoint.to_owned(), held);
        }
        result
    }

    /// Closes an endpoint's sockets. Their ports are free when it returns.
    pub(super) fn release(&self, endpoint: &str) {
        // Nothing is opened, so nothing can fail.
        let _ = self.hold(endpoint, &[]);
    }

    fn open(&self, runtime: &Handle, port: &PublishedPort) -> io::Result<HeldPort> {
        let socket = bind(port)?;
        if !port.is_relayed() {
            return Ok(HeldPort::Reserved { _socket: socket });
        }

        let _context = runtime.enter();
        let limit = Arc::clone(&self.limit);
        Ok(HeldPort::Relayed(match port.protocol {
            PortProtocol::Tcp => runtime.spawn(relay::connections(relay::listen(socket)?, port.target, limit)),
            PortProtocol::Udp => runtime.spawn(relay::datagrams(relay::receive(socket)?, port.target, limit)),
        }))
    }
}

fn max_descriptors() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

/// Binds a port's socket. A TCP socket that does not listen still refuses the calls that are not translated.
fn bind(port: &PublishedPort) -> io::Result<Socket> {
    let address = port.listen_address();
    let kind = if port.protocol == PortProtocol::Tcp { Type::STREAM } else { Type::DGRAM };
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    // The host may get the address later.
    if address.is_ipv4() {
        socket.set_freebind_v4(true)?;
    } else {
        socket.set_freebind_v6(true)?;
        socket.set_only_v6(true)?;
    }

    let is_tcp = port.protocol == PortProtocol::Tcp;
    // A listener excludes others anyway, and its closed connections must not keep the port from the next one.
    socket.set_reuse_address(is_tcp && port.is_relayed())?;
    match socket.bind(&address.into()) {
        // Connections of the port's last user may be in TIME-WAIT. Without the option again, nobody else can listen beside us.
        Err(error) if is_tcp && !port.is_relayed() && error.kind() == io::ErrorKind::AddrInUse => {
            socket.set_reuse_address(true)?;
            socket.bind(&address.into())?;
            socket.set_reuse_address(false)?;
        }
        other => other?,
    }
    Ok(socket)
}

fn close(runtime: &Handle, ports: BTreeMap<PortKey, HeldPort>) {
    let mut relays = Vec::new();
    for port in ports.into_values() {
        if let HeldPort::Relayed(task) = port {
            task.abort();
            relays.push(task);
        }
    }
    if !relays.is_empty() {
        runtime.block_on(futures_util::future::join_all(relays));
    }
}
