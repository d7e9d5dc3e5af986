//! The connection between two daemons: frames with a checksum, some with descriptors.
//!
//! ```text
//! kind u8 | descriptors u8 | length u32, big-endian | checksum (8) | payload
//! ```
//!
//! The checksum is the start of BLAKE2s-256 over the first six bytes and the payload. This layout never changes. All calls block.

use std::io::{self, IoSlice, IoSliceMut, Read as _};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blake2::{Blake2s256, Digest as _};
use overlay_control::ApiError;
use parking_lot::Mutex;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};

use super::message::HandOverMessage;
use crate::process::upgrades::failure;

const HEAD_BYTES: usize = 14;
/// The largest payload: the records and documents of the largest cluster.
const MAX_PAYLOAD_BYTES: usize = 512 << 20;
/// The most descriptors in one frame. The kernel allows 253.
const MAX_DESCRIPTORS: usize = 64;
/// How long either side may take for one step.
pub(super) const STEP_WITHIN: Duration = Duration::from_secs(10);

/// The kinds of frame.
const MESSAGE: u8 = 1;
const FILTER_FLOWS: u8 = 2;
const SERVICE_FLOWS: u8 = 3;

/// One of the two tables of flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlowTableKind {
    Filter,
    Services,
}

/// The content of a frame.
#[derive(Debug)]
pub(super) enum HandOverFrame {
    Message(HandOverMessage),
    Descriptors(Vec<(String, OwnedFd)>),
    Flows(FlowTableKind, Vec<u8>),
}

/// Why a hand-over cannot go on.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandOverError {
    #[error("it ended, or closed the connection")]
    Closed,
    #[error("it did not respond within {} s", .0.as_secs())]
    Silent(Duration),
    #[error("its hand-over is damaged: {0}")]
    Damaged(String),
    #[error("{0}")]
    Io(io::Error),
    /// The other side has given up, and said why.
    #[error("{}", .0.what)]
    Failed(ApiError),
}

impl HandOverError {
    /// The error as it is shown. `what` says what has failed, unless the other side has said that.
    pub(super) fn to_api(&self, what: &str) -> ApiError {
        match self {
            Self::Failed(error) => error.clone(),
            other => failure(what, other),
        }
    }

    pub(super) fn unexpected_message() -> Self {
        Self::Damaged("a message arrived out of order".to_owned())
    }

    fn of(error: impl Into<io::Error>, timeout: Duration) -> Self {
        let error = error.into();
        match error.kind() {
            io::ErrorKind::WouldBlock => Self::Silent(timeout),
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => Self::Closed,
            io::ErrorKind::UnexpectedEof => Self::Damaged("it is cut off".to_owned()),
            _ => Self::Io(error),
        }
    }
}

/// One end of the connection. One thread may read while others write.
#[derive(Debug)]
pub(super) struct HandOverLink {
    stream: UnixStream,
    writing: Mutex<()>,
}

impl HandOverLink {
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(false)?;
        stream.set_write_timeout(Some(STEP_WITHIN))?;
        Ok(Self { stream, writing: Mutex::new(()) })
    }

    /// Ends the connection, and wakes a thread that reads it.
    pub(super) fn close(&self) {
        // It fails only if the other side has closed it already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    /// Whether the other side has closed the connection. It discards whatever has not been read.
    pub(super) fn is_closed(&self) -> bool {
        loop {
            match rustix::net::recv(&self.stream, &mut [0; 4096], RecvFlags::DONTWAIT) {
                Ok((1.., _)) => {}
                Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => return false,
                Ok(_) | Err(_) => return true,
            }
        }
    }

    pub(super) fn send(&self, message: &HandOverMessage) -> Result<(), HandOverError> {
        self.send_with(message, &[])
    }

    /// Sends a last message if that is possible without waiting for the other side.
    pub(super) fn send_last(&self, message: &HandOverMessage) {
        let _ = self.stream.set_write_timeout(Some(Duration::from_millis(1)));
        let _ = self.send(message);
    }

    pub(super) fn send_descriptors(&self, descriptors: &[(String, OwnedFd)]) -> Result<(), HandOverError> {
        descriptors.chunks(MAX_DESCRIPTORS).try_for_each(|some| {
            let (names, fds): (Vec<_>, Vec<_>) = some.iter().map(|(name, fd)| (name.clone(), fd.as_fd())).unzip();
            self.send_with(&HandOverMessage::Descriptors(names), &fds)
        })
    }

    pub(super) fn send_flows(&self, table: FlowTableKind, flows: &[u8]) -> Result<(), HandOverError> {
        self.send_frame(if table == FlowTableKind::Filter { FILTER_FLOWS } else { SERVICE_FLOWS }, flows, &[])
    }

    fn send_with(&self, message: &HandOverMessage, fds: &[BorrowedFd<'_>]) -> Result<(), HandOverError> {
        let payload = serde_json::to_vec(message).map_err(|error| HandOverError::Io(error.into()))?;
        self.send_frame(MESSAGE, &zeroize::Zeroizing::new(payload), fds)
    }

    fn send_frame(&self, kind: u8, payload: &[u8], fds: &[BorrowedFd<'_>]) -> Result<(), HandOverError> {
        if payload.len() > MAX_PAYLOAD_BYTES {
            return Err(HandOverError::Io(io::ErrorKind::FileTooLarge.into()));
        }
        let [a, b, c, d] = (payload.len() as u32).to_be_bytes();
        let start = [kind, fds.len() as u8, a, b, c, d];
        let sum = checksum(&start, payload);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !fds.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(fds));
        }
        let mut parts = [IoSlice::new(&start), IoSlice::new(&sum), IoSlice::new(payload)];
        let (mut left, _guard) = (&mut parts[..], self.writing.lock());
        while left.iter().any(|part| !part.is_empty()) {
            match rustix::net::sendmsg(&self.stream, left, &mut control, SendFlags::NOSIGNAL) {
                Ok(sent) => {
                    control.clear();
                    IoSlice::advance_slices(&mut left, sent);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(HandOverError::of(error, STEP_WITHIN)),
            }
        }
        Ok(())
    }

    /// Receives a frame that must be a message.
    pub(super) fn receive_message(&self, timeout: Duration) -> Result<HandOverMessage, HandOverError> {
        match self.receive(timeout)? {
            HandOverFrame::Message(message) => Ok(message),
            HandOverFrame::Descriptors(_) | HandOverFrame::Flows(..) => Err(HandOverError::unexpected_message()),
        }
    }

    /// Receives the next frame. The timeout applies to each pause. [`HandOverMessage::Failed`] becomes an error.
    pub(super) fn receive(&self, timeout: Duration) -> Result<HandOverFrame, HandOverError> {
        let (failed, damaged) =
            (|error| HandOverError::of(error, timeout), |why: &str| HandOverError::Damaged(why.to_owned()));
        self.stream.set_read_timeout(Some(timeout)).map_err(failed)?;
        let mut head = [0; HEAD_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let first = rustix::io::retry_on_intr(|| {
            rustix::net::recvmsg(&self.stream, &mut [IoSliceMut::new(&mut head)], &mut control, RecvFlags::CMSG_CLOEXEC)
        });
        let have = Some(first.map_err(|error| failed(error.into()))?.bytes).filter(|have| *have > 0);
        let have = have.ok_or(HandOverError::Closed)?;
        let mut fds = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                fds.extend(received);
            }
        }
        (&self.stream).read_exact(&mut head[have..]).map_err(failed)?;
        let [kind, count, a, b, c, d, sum @ ..] = head;
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if length > MAX_PAYLOAD_BYTES {
            return Err(damaged("a frame has an impossible length"));
        }
        // The buffer grows as data arrives, so a head alone cannot force a large allocation.
        let mut payload = Vec::with_capacity(length.min(1 << 20));
        (&self.stream).take(length as u64).read_to_end(&mut payload).map_err(failed)?;
        if payload.len() < length {
            return Err(damaged("it is cut off"));
        }
        if checksum(&head[..6], &payload) != sum {
            return Err(damaged("a checksum is wrong"));
        }
        match kind {
            FILTER_FLOWS => Ok(HandOverFrame::Flows(FlowTableKind::Filter, payload)),
            SERVICE_FLOWS => Ok(HandOverFrame::Flows(FlowTableKind::Services, payload)),
            // The parser's message could quote a secret, so only the place is shown.
            MESSAGE => match serde_json::from_slice(&zeroize::Zeroizing::new(payload)) {
                Err(error) => Err(damaged(&format!("a message cannot be read at byte {}", error.column()))),
                Ok(HandOverMessage::Failed(error)) => Err(HandOverError::Failed(error)),
                Ok(HandOverMessage::Descriptors(names))
                    if names.len() == fds.len() && fds.len() == usize::from(count) =>
                {
                    Ok(HandOverFrame::Descriptors(names.into_iter().zip(fds).collect()))
                }
                Ok(HandOverMessage::Descriptors(_)) => {
                    Err(damaged("descriptors are missing, perhaps for lack of space"))
                }
                Ok(message) => Ok(HandOverFrame::Message(message)),
            },
            _ => Err(damaged("a frame is of an unknown kind")),
        }
    }
}

fn checksum(start: &[u8], payload: &[u8]) -> [u8; 8] {
    let hash: [u8; 32] = Blake2s256::new().chain_update(start).chain_update(payload).finalize().into();
    *hash.first_chunk().expect("a hash has 32 bytes")
}
