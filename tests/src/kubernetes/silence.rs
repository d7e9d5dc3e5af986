//! Checks that traffic to `who` gets no answer. A daemon or the kernel may drop it, on any node, so they wait as [`crate::silence`] does.

use anyhow::{Result, bail, ensure};
use overlay_netns_harness::kubernetes::Kubernetes;
use overlay_netns_harness::netns;
use socket2::{Domain, Socket, Type};
use std::io::ErrorKind;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use super::client::Connection;
use crate::silence::wait_out;

/// Ensures that a port of these addresses answers neither TCP nor UDP, and returns how each attempt failed.
pub fn ensure_unanswered(
    cluster: &Kubernetes,
    network: &str,
    addresses: &[IpAddr],
    port: u16,
) -> Result<Vec<ErrorKind>> {
    let targets = addresses.iter().map(|address| SocketAddr::new(*address, port));
    let all = targets.flat_map(|to| [Type::STREAM, Type::DGRAM].map(|kind| (to, kind)));
    let mut attempts: Vec<_> = netns::within(network, || all.map(|(to, kind)| Attempt::start(to, kind)).collect())?;
    wait_out(cluster.lab(), || attempts.iter_mut().map(Attempt::check).filter(|is_decided| !is_decided).count() == 0)?;
    let failure = |attempt: &Attempt| match attempt.outcome {
        Some(Ok(())) => bail!("{} answers {network}", attempt.to),
        Some(Err(kind)) => Ok(kind),
        None => Ok(ErrorKind::TimedOut),
    };
    attempts.iter().map(failure).collect()
}

/// Ensures that one more datagram on a connected socket gets no answer.
pub fn ensure_flow_unanswered(cluster: &Kubernetes, socket: &UdpSocket) -> Result<()> {
    // An error that an earlier datagram has caused would keep this one from being sent.
    socket.take_error()?;
    socket.send(b"?")?;
    let mut outcome = None;
    wait_out(cluster.lab(), || {
        outcome = receive(&socket2::SockRef::from(socket));
        outcome.is_some()
    })?;
    ensure!(outcome != Some(Ok(())), "{} answers", socket.peer_addr()?);
    Ok(())
}

/// Ensures that one more request on each of these connections gets no answer.
pub fn ensure_cut(cluster: &Kubernetes, connections: &mut [Connection]) -> Result<()> {
    // A connection that has been reset refuses the request.
    connections.iter_mut().for_each(|connection| drop(connection.send("/")));
    wait_out(cluster.lab(), || connections.iter().any(Connection::has_answer))?;
    let survivors: Vec<_> = connections.iter().filter(|connection| connection.has_answer()).collect();
    ensure!(survivors.is_empty(), "a connection goes on: {survivors:?}");
    Ok(())
}

/// Whether an attempt was answered, or why it failed.
type Outcome = Result<(), ErrorKind>;

/// A first packet of TCP or UDP.
struct Attempt {
    to: SocketAddr,
    kind: Type,
    socket: Socket,
    outcome: Option<Outcome>,
}

impl Attempt {
    /// Sends it from the namespace of this thread.
    fn start(to: SocketAddr, kind: Type) -> Result<Attempt> {
        let socket = Socket::new(Domain::for_address(to), kind.nonblocking(), None)?;
        let send = |()| if kind == Type::DGRAM { socket.send(b"?").map(drop) } else { Ok(()) };
        let error = socket.connect(&to.into()).and_then(send).err();
        let outcome = error.filter(|it| it.raw_os_error() != Some(libc::EINPROGRESS)).map(|it| Err(it.kind()));
        Ok(Attempt { to, kind, socket, outcome })
    }

    /// Looks for the outcome, and returns whether there is one.
    fn check(&mut self) -> bool {
        let is_open = self.kind == Type::STREAM && self.socket.peer_addr().is_ok();
        self.outcome = self.outcome.or_else(|| if is_open { Some(Ok(())) } else { receive(&self.socket) });
        self.outcome.is_some()
    }
}

/// Takes the data or the error that waits on a socket.
fn receive(socket: &Socket) -> Option<Outcome> {
    let received = socket.recv_with_flags(&mut [MaybeUninit::uninit()], libc::MSG_DONTWAIT);
    Some(received.map(drop).map_err(|error| error.kind())).filter(|outcome| *outcome != Err(ErrorKind::WouldBlock))
}
