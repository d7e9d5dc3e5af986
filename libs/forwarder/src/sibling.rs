//! The packets that two processes pass each other while one takes over from the other. Each is the other's *sibling*.
//!
//! Both share the underlay's sockets, but only one reads them at a time, and a WireGuard session cannot move. So each passes on
//! what belongs to the other's sessions. A peer is named by the receiver index that the predecessor gave it.
//!
//! A message on the sequenced-packet socket has kind and TOS (1 byte each), receiver index (4, big-endian), then the content.

use std::collections::HashMap;
use std::io::{self, IoSlice, Read as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use overlay_wire::PeerIndex;
use socket2::{Domain, Socket, Type};

const HEAD_BYTES: usize = 6;
/// Room for a message with the largest packet and what describes it.
pub(crate) const MAX_MESSAGE_BYTES: usize = 65_535 + 64;
/// The buffer of each direction. It holds what a peer sends in its old session for one round trip.
const BUFFER_BYTES: usize = 16 << 20;
/// The receiver index of a packet from the TUN. Real ones have 24 bits.
pub(crate) const FROM_DEVICE: u32 = u32::MAX;

/// The kind of a message's content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SiblingMessageKind {
    /// To the successor: the response to one of its handshakes, or a cookie reply.
    Response = 1,
    /// To the predecessor: a datagram of one of its sessions.
    Sealed = 2,
    /// To the successor: the packet in that datagram, or nothing for a keepalive.
    Opened = 3,
    /// To the successor: a packet that waited for labels.
    Pending = 4,
}

/// One message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SiblingMessage<'a> {
    pub(crate) content: SiblingMessageKind,
    pub(crate) tos: u8,
    pub(crate) receiver: u32,
    pub(crate) bytes: &'a [u8],
}

/// The connection to the other process.
#[derive(Debug)]
pub struct SiblingConnection {
    socket: Socket,
    /// In the successor: its peer for each receiver index of the predecessor.
    peers: ArcSwap<HashMap<u32, PeerIndex>>,
}

impl SiblingConnection {
    /// Makes the predecessor's end, and the descriptor of the successor's.
    ///
    /// # Errors
    /// When no descriptor is left.
    pub fn pair() -> io::Result<(Self, OwnedFd)> {
        let (own, other) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
        [&own, &other].into_iter().for_each(|end| crate::underlay::socket::grow_send_buffer(end, BUFFER_BYTES));
        Ok((Self::new(own.into()), other.into()))
    }

    /// Takes one end.
    #[must_use]
    pub fn new(end: OwnedFd) -> Self {
        Self { socket: end.into(), peers: ArcSwap::default() }
    }

    /// Says which of the successor's peers each receiver index of the predecessor stands for.
    pub fn set_peers(&self, peers: HashMap<u32, PeerIndex>) {
        self.peers.store(Arc::new(peers));
    }

    /// Ends the connection at both ends, and with it the threads that read it.
    pub fn close(&self) {
        // It fails only if the other end has closed it already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    pub(crate) fn peer(&self, receiver: u32) -> Option<PeerIndex> {
        self.peers.load().get(&receiver).copied()
    }

    /// Sends a message without waiting. Returns whether there was space.
    pub(crate) fn send(&self, message: SiblingMessage<'_>) -> bool {
        let [a, b, c, d] = message.receiver.to_be_bytes();
        let head = [message.content as u8, message.tos, a, b, c, d];
        let parts = [IoSlice::new(&head), IoSlice::new(message.bytes)];
        self.socket.send_vectored_with_flags(&parts, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL).is_ok()
    }

    /// Waits for a message. Returns `None` after the timeout, and for one that this release does not know.
    ///
    /// # Errors
    /// When the connection has ended.
    pub(crate) fn receive<'a>(
        &self,
        buffer: &'a mut [u8],
        timeout: Option<Duration>,
    ) -> io::Result<Option<SiblingMessage<'a>>> {
        self.socket.set_read_timeout(timeout)?;
        let len = match (&self.socket).read(buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(len) => len,
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => 0,
            Err(error) => return Err(error),
        };
        let Some((&[kind, tos, a, b, c, d], bytes)) = buffer[..len].split_first_chunk::<HEAD_BYTES>() else {
            return Ok(None);
        };
        let known = [
            SiblingMessageKind::Response,
            SiblingMessageKind::Sealed,
            SiblingMessageKind::Opened,
            SiblingMessageKind::Pending,
        ];
        let content = known.into_iter().find(|content| *content as u8 == kind);
        Ok(content.map(|content| SiblingMessage { content, tos, receiver: u32::from_be_bytes([a, b, c, d]), bytes }))
    }
}
