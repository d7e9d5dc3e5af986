//! Receiving many datagrams with one system call (`recvmmsg`).

#![allow(unsafe_code)]

use std::io;
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::os::fd::RawFd;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::address::{CONTROL_LEN, ControlBuffer, read_address, read_control};

/// One received message: a datagram, or a run of equal-size datagrams joined by the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SocketMessage<Bytes> {
    /// The bytes, or their place; may hold several datagrams of [`Self::segment`] bytes, the last one shorter.
    pub bytes: Bytes,
    /// Bytes per datagram; the length of all when there is one.
    pub segment: usize,
    /// The sender.
    pub from: SocketAddr,
    /// Our address it was sent to.
    pub local: Option<IpAddr>,
    /// DSCP and ECN of the outer header, where the socket tells.
    pub tos: u8,
    /// When it arrived, since 1970, where the socket tells.
    pub arrived: Option<Duration>,
    /// How long it waited to be received; zero where the socket does not tell.
    pub waited: Duration,
    /// The datagram was longer than the buffer and is cut.
    pub truncated: bool,
}

/// A message that was received into the caller's memory.
pub(crate) type UdpMessage = SocketMessage<Range<usize>>;

/// The size at which a batch is full, as far as that can be predicted. It is limited because later packets wait for the
/// batch.
const ENOUGH_BYTES: usize = 128 * 1024;
/// Messages asked for at first, and at least where they are small.
const FEW: usize = 4;

/// Buffers for a batch of messages.
pub(crate) struct ReceiveBatch {
    /// How many messages the next call takes at most.
    batch_size: usize,
    buffers: Vec<u8>,
    buffer_len: usize,
    names: Vec<libc::sockaddr_storage>,
    controls: Vec<ControlBuffer>,
    vectors: Vec<libc::iovec>,
    headers: Vec<libc::mmsghdr>,
    /// When the last batch was received, since 1970.
    received: Duration,
}

// SAFETY: the raw pointers in `vectors` and `headers` point into the other fields only and are written anew before
// every system call.
unsafe impl Send for ReceiveBatch {}

impl ReceiveBatch {
    /// Makes room for `messages` messages of at most `buffer_len` bytes.
    #[must_use]
    pub(crate) fn new(messages: usize, buffer_len: usize) -> Self {
        Self { buffers: vec![0; messages * buffer_len], ..Self::without_buffers(messages, buffer_len) }
    }

    /// The same for [`Self::receive_into`].
    #[must_use]
    pub(crate) fn without_buffers(messages: usize, buffer_len: usize) -> Self {
        // SAFETY: all-zero bytes are valid for these plain C structures.
        let (name, vector, header) = unsafe { (mem::zeroed(), mem::zeroed::<libc::iovec>(), mem::zeroed()) };
        Self {
            batch_size: messages.min(FEW),
            buffers: Vec::new(),
            buffer_len,
            names: vec![name; messages],
            controls: vec![ControlBuffer([0; CONTROL_LEN]); messages],
            vectors: vec![vector; messages],
            headers: vec![header; messages],
            received: Duration::ZERO,
        }
    }

    /// Returns the memory of the buffers to the kernel, and with it the last batch.
    pub(crate) fn release_buffers(&mut self) {
        crate::pages::release(&mut self.buffers);
    }

    /// Receives at most one batch. Returns the number of messages and whether the socket is empty. Batches grow while
    /// they are full of small messages and shrink when they hold many bytes, which bounds the delay for whatever waits
    /// behind them.
    ///
    /// # Errors
    /// `WouldBlock` when nothing waits; whatever else the socket reports.
    pub(crate) fn receive(&mut self, fd: RawFd) -> io::Result<(usize, bool)> {
        let mut buffers = mem::take(&mut self.buffers);
        let received = self.receive_into(fd, &mut buffers);
        self.buffers = buffers;
        received
    }

    /// As [`Self::receive`], into the caller's memory. [`Self::locate`] finds the messages there.
    ///
    /// # Errors
    /// As for [`Self::receive`].
    pub(crate) fn receive_into(&mut self, fd: RawFd, buffers: &mut [u8]) -> io::Result<(usize, bool)> {
        let batch_size = self.batch_size.min(buffers.len() / self.buffer_len);
        for (i, buffer) in buffers.chunks_exact_mut(self.buffer_len).take(batch_size).enumerate() {
            self.vectors[i] = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
            let header = &mut self.headers[i].msg_hdr;
            header.msg_name = std::ptr::from_mut(&mut self.names[i]).cast();
            header.msg_namelen = mem::size_of::<libc::sockaddr_storage>() as libc::socklen_t;
            header.msg_iov = std::ptr::from_mut(&mut self.vectors[i]);
            header.msg_iovlen = 1;
            header.msg_control = self.controls[i].0.as_mut_ptr().cast();
            header.msg_controllen = CONTROL_LEN as _;
            header.msg_flags = 0;
        }
        // SAFETY: every header points to live memory of this batch or of `buffers`, exclusively borrowed for the call.
        let count = unsafe {
            libc::recvmmsg(
                fd,
                self.headers.as_mut_ptr(),
                batch_size as libc::c_uint,
                libc::MSG_DONTWAIT as _,
                std::ptr::null_mut(),
            )
        };
        if count < 0 {
            return Err(io::Error::last_os_error());
        }
        self.received = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let count = count as usize;
        let bytes: usize = self.headers[..count].iter().map(|header| header.msg_len as usize).sum();
        if bytes >= ENOUGH_BYTES {
            self.batch_size = (batch_size * ENOUGH_BYTES / bytes).max(1);
        } else if count == batch_size {
            self.batch_size = (batch_size * 2).min(self.headers.len());
        } else {
            // As many of this size as are enough, so that a burst of small ones takes a single call.
            self.batch_size = (count * ENOUGH_BYTES / bytes.max(1)).max(FEW).min(self.headers.len());
        }
        Ok((count, count < batch_size))
    }

    /// Message `index` of the last call; `None` when its sender's address is of no IP family.
    ///
    /// # Panics
    /// When `index` is not below the count the last call returned.
    #[must_use]
    pub(crate) fn message(&self, index: usize) -> Option<SocketMessage<&[u8]>> {
        self.describe(index, |place| &self.buffers[place])
    }

    /// As [`Self::message`], with the place of its bytes in the memory that was passed to [`Self::receive_into`].
    #[must_use]
    pub(crate) fn locate(&self, index: usize) -> Option<SocketMessage<Range<usize>>> {
        self.describe(index, |place| place)
    }

    fn describe<Bytes>(&self, index: usize, bytes: impl FnOnce(Range<usize>) -> Bytes) -> Option<SocketMessage<Bytes>> {
        let header = &self.headers[index];
        let len = (header.msg_len as usize).min(self.buffer_len);
        let start = index * self.buffer_len;
        let bytes = bytes(start..start + len);
        let control = read_control(&header.msg_hdr);
        let segment = control.segment.map_or(len, usize::from).max(1);
        Some(SocketMessage {
            bytes,
            segment,
            from: read_address(&self.names[index])?,
            local: control.local,
            tos: control.tos,
            arrived: control.arrived,
            waited: control.arrived.map_or(Duration::ZERO, |arrived| self.waited(arrived)),
            truncated: header.msg_hdr.msg_flags & libc::MSG_TRUNC != 0,
        })
    }
}

impl ReceiveBatch {
    /// A wait of over a second means that the clock was set meanwhile.
    fn waited(&self, arrived: Duration) -> Duration {
        self.received.checked_sub(arrived).filter(|waited| *waited < Duration::from_secs(1)).unwrap_or_default()
    }
}

impl std::fmt::Debug for ReceiveBatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReceiveBatch").field("messages", &self.headers.len()).finish_non_exhaustive()
    }
}
