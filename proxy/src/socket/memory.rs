//! A network in memory, for the test that runs on this thread.
//!
//! Paused time jumps ahead whenever all tasks wait, even if bytes are still in the kernel. With pipes in memory it
//! moves only when nothing else can happen.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;

use tokio::io::DuplexStream;
use tokio::sync::mpsc;

/// The buffer of each direction.
const BUFFER_BYTES: usize = 256 * 1024;

#[derive(Clone)]
enum MemoryPort {
    Open(mpsc::UnboundedSender<DuplexStream>),
    Silent,
}

thread_local! {
    static PORTS: RefCell<Option<HashMap<SocketAddr, MemoryPort>>> = const { RefCell::new(None) };
}

/// Keeps all further connections of this thread in memory.
pub(crate) fn enable() {
    PORTS.set(Some(HashMap::new()));
}

pub(crate) fn is_enabled() -> bool {
    PORTS.with_borrow(Option::is_some)
}

/// Accepts connections at an address until the receiver is dropped.
pub(crate) fn listen(address: SocketAddr) -> mpsc::UnboundedReceiver<DuplexStream> {
    let (sender, receiver) = mpsc::unbounded_channel();
    insert(address, MemoryPort::Open(sender));
    receiver
}

/// Makes attempts to connect to an address hang, as they do when its host is down.
pub(crate) fn silence(address: SocketAddr) {
    insert(address, MemoryPort::Silent);
}

/// Makes an address lead to the port that is at another one now.
pub(crate) fn alias(address: SocketAddr, target: SocketAddr) {
    insert(address, find(target).expect("the target has a port"));
}

/// The two ends of a new connection.
pub(crate) fn pipe() -> (DuplexStream, DuplexStream) {
    tokio::io::duplex(BUFFER_BYTES)
}

pub(crate) async fn connect(address: SocketAddr) -> io::Result<DuplexStream> {
    match find(address) {
        Some(MemoryPort::Open(listener)) => {
            let (client, server) = pipe();
            listener.send(server).map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok(client)
        }
        Some(MemoryPort::Silent) => std::future::pending().await,
        None => Err(io::ErrorKind::ConnectionRefused.into()),
    }
}

fn find(address: SocketAddr) -> Option<MemoryPort> {
    PORTS.with_borrow(|ports| ports.as_ref()?.get(&address).cloned())
}

fn insert(address: SocketAddr, port: MemoryPort) {
    PORTS.with_borrow_mut(|ports| ports.as_mut().expect("the network is enabled").insert(address, port));
}
