//! Connections to a host's loopback. The proxy's namespace has its own, so its daemon opens them and passes them over. The daemon of
//! another host relays them.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use overlay_control::api::call;
use overlay_control::{ControlClient, ControlError};
use overlay_wire::loopback_relay::{RelayAnswer, emit_request};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::socket::Socket;

/// Like the namespace, this connection to the daemon belongs to the whole process. The daemon answers at once, so one is enough.
static DAEMON: OnceLock<Mutex<LoopbackConnector>> = OnceLock::new();

struct LoopbackConnector {
    socket: PathBuf,
    client: Option<ControlClient>,
}

/// Names the control socket of the daemon that opens the connections.
pub(crate) fn reach_loopback_through(socket: &Path) {
    DAEMON.get_or_init(|| Mutex::new(LoopbackConnector { socket: socket.to_owned(), client: None }));
}

pub(super) async fn connect(address: SocketAddr) -> io::Result<Socket> {
    let daemon =
        DAEMON.get().ok_or_else(|| io::Error::other("only a proxy for sites can reach its host's loopback"))?;
    let mut daemon = daemon.lock().await;
    let descriptor = tokio::task::spawn_blocking(move || daemon.open(address)).await??;

    let tcp = TcpStream::from_std(descriptor.into())?;
    tcp.writable().await?;
    match tcp.take_error()? {
        Some(error) => Err(error),
        None => Socket::to_server(tcp),
    }
}

/// Connects to a server on the loopback of the relay's host.
pub(super) async fn connect_through(relay: SocketAddr, server: SocketAddr) -> io::Result<Socket> {
    let at_relay = |error: io::Error| io::Error::new(error.kind(), format!("overlayd at {relay}: {error}"));
    let mut socket = Socket::connect(relay).await.map_err(at_relay)?;
    socket.write_all(&emit_request(server)).await.map_err(at_relay)?;

    match RelayAnswer::parse(socket.read_u8().await.map_err(at_relay)?) {
        Some(RelayAnswer::Connected) => Ok(socket),
        Some(RelayAnswer::Unreachable) => Err(io::Error::other("nothing accepts connections there")),
        Some(RelayAnswer::Denied) => Err(io::Error::other("its host's sites or policy do not let this proxy call it")),
        None => Err(io::Error::other(format!("another program than overlayd answers at {relay}"))),
    }
}

impl LoopbackConnector {
    fn open(&mut self, address: SocketAddr) -> io::Result<OwnedFd> {
        // The daemon closes an idle connection, so a failure on the old one says nothing.
        if let Some(client) = self.client.take()
            && let Ok(descriptor) = self.ask(client, address)
        {
            return Ok(descriptor);
        }

        let client = ControlClient::connect(&self.socket).map_err(explain)?;
        self.ask(client, address)
    }

    fn ask(&mut self, mut client: ControlClient, address: SocketAddr) -> io::Result<OwnedFd> {
        client.call(call::proxy::Connect { address }).map_err(explain)?;

        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&client, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
        self.client = Some(client);

        let descriptor = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        descriptor.ok_or_else(|| io::Error::other("the socket from overlayd has not arrived"))
    }
}

fn explain(error: ControlError) -> io::Error {
    io::Error::other(format!("{error}: {}", error.to_api().why))
}
