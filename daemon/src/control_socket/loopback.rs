//! Opens connections to this host's loopback for the proxy, whose namespace has another.
//!
//! The proxy gets the socket itself. So the daemon sees none of the bytes, and the connection outlasts its restart.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;

use overlay_control::{ApiError, Code};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Begins a connection. The proxy waits for the handshake, so one slow server holds up no other.
pub(super) fn connect(address: SocketAddr) -> Result<Socket, ApiError> {
    let failed = |error: io::Error| {
        ApiError::new(Code::NotFound, format!("cannot connect to {address}"), error.to_string(), "check the site's URL")
    };

    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None).map_err(failed)?;
    match socket.connect(&address.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(failed(error)),
        _ => Ok(socket),
    }
}

/// Sends one byte that carries the socket.
pub(super) async fn pass(stream: &UnixStream, socket: Socket) -> io::Result<()> {
    let send = || {
        let descriptors = [socket.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));

        sendmsg(stream, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::NOSIGNAL)?;
        Ok(())
    };
    stream.async_io(Interest::WRITABLE, send).await
}
