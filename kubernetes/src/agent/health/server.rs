//! The HTTP server of the health checks: one request on each connection, with bounded size, time and number.
//!
//! A port is opened for all addresses, because a Node may list addresses that the machine gets later or never. A connection to
//! an address that is not served is closed without an answer.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::answers::HealthState;

/// The most connections at all ports together. One more closes the oldest, so idle clients cannot keep a check out.
pub(super) const MAX_CONNECTIONS: usize = 256;
/// How long a connection may last.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest request, in bytes.
const REQUEST_BYTES: u64 = 8192;
/// How many connections may wait in the kernel at each port.
const BACKLOG: i32 = 512;
/// The pause after a connection could not be accepted, as when no descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A task that ends when this is dropped.
struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Answers single connections.
#[derive(Clone)]
struct HealthResponder {
    health: Arc<Mutex<HealthState>>,
    node_health_port: u16,
}

/// The open ports and their connections.
pub(super) struct HealthServer {
    responder: HealthResponder,
    listeners: BTreeMap<u16, AbortOnDrop>,
    /// Oldest first.
    connections: Arc<Mutex<VecDeque<AbortOnDrop>>>,
}

impl HealthServer {
    pub(super) fn new(health: Arc<Mutex<HealthState>>, node_health_port: u16) -> Self {
        Self {
            responder: HealthResponder { health, node_health_port },
            listeners: BTreeMap::new(),
            connections: Arc::default(),
        }
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        self.listeners.keys().copied()
    }

    pub(super) fn has(&self, port: u16) -> bool {
        self.listeners.contains_key(&port)
    }

    /// Closes all other ports.
    pub(super) fn retain(&mut self, should_keep: impl Fn(u16) -> bool) {
        self.listeners.retain(|port, _| should_keep(*port));
    }

    pub(super) fn open(&mut self, port: u16) -> io::Result<()> {
        let socket = bind(port, PortSharing::WithAgents)?;
        socket.listen(BACKLOG)?;
        socket.set_nonblocking(true)?;
        let accepting =
            accept(TcpListener::from_std(socket.into())?, self.responder.clone(), Arc::clone(&self.connections));
        self.listeners.insert(port, AbortOnDrop(tokio::spawn(accepting)));
        Ok(())
    }
}

/// Whether another agent may listen at the same port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortSharing {
    Exclusive,
    /// During a rollout, the agents of both pods answer.
    WithAgents,
}

/// Binds a port on all addresses of both families, or only IPv4 on a kernel without IPv6. The socket blocks no other
/// program until it listens.
pub(super) fn bind(port: u16, sharing: PortSharing) -> io::Result<Socket> {
    let (socket, everywhere) = match Socket::new(Domain::IPV6, Type::STREAM, None) {
        Ok(socket) => {
            socket.set_only_v6(false)?;
            (socket, IpAddr::from(Ipv6Addr::UNSPECIFIED))
        }
        Err(_) => (Socket::new(Domain::IPV4, Type::STREAM, None)?, Ipv4Addr::UNSPECIFIED.into()),
    };
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(sharing == PortSharing::WithAgents)?;
    socket.bind(&SocketAddr::new(everywhere, port).into())?;
    Ok(socket)
}

async fn accept(listener: TcpListener, responder: HealthResponder, connections: Arc<Mutex<VecDeque<AbortOnDrop>>>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let responder = responder.clone();
        // A client that is slow or gone needs no answer.
        let task =
            AbortOnDrop(tokio::spawn(async move { drop(timeout(CONNECTION_TIMEOUT, responder.serve(stream)).await) }));
        let mut open = connections.lock();
        open.retain(|task| !task.0.is_finished());
        if open.len() >= MAX_CONNECTIONS {
            open.pop_front();
        }
        open.push_back(task);
    }
}

impl HealthResponder {
    async fn serve(self, mut stream: TcpStream) -> io::Result<()> {
        let local = stream.local_addr()?;
        if !self.health.lock().is_served(local.ip().to_canonical()) {
            return Ok(());
        }
        let mut reader = BufReader::new((&mut stream).take(REQUEST_BYTES));
        let (mut first, mut header) = (String::new(), Vec::new());
        reader.read_line(&mut first).await?;
        // Closing a connection with unread bytes would reset it, and the client might lose the answer.
        while !matches!(&header[..], b"\r\n" | b"\n") {
            header.clear();
            if reader.read_until(b'\n', &mut header).await? == 0 {
                return Ok(());
            }
        }
        match self.response(local.port(), &first) {
            Some(response) => stream.write_all(response.as_bytes()).await,
            None => Ok(()),
        }
    }

    fn response(&self, port: u16, request_line: &str) -> Option<String> {
        let mut parts = request_line.split_ascii_whitespace();
        let (method, path) = (parts.next()?, parts.next()?.split('?').next()?);
        let health = self.health.lock();
        let answer = if port == self.node_health_port {
            health.about_node(path, SystemTime::now().into())
        } else {
            health.about_service(port)?
        };
        Some(answer.emit(method))
    }
}
