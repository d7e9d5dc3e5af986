//! An upload that is received whole before an instance gets it. A small one stays in memory, and a larger one goes to a file.
//!
//! The file has no name, so it disappears with the request or with the process.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, SizeHint};
use overlay_routes::Reason;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use crate::clients::{DISK_BUDGET_BYTES, DiskShare, SPOOL_MEMORY_BYTES};
use crate::protocol::{BodyError, RequestBody};

#[derive(Debug)]
pub(crate) struct UploadSpool {
    /// The start of the body, if it has outgrown the memory.
    file: Option<Arc<File>>,
    file_bytes: u64,
    /// The rest.
    tail: Vec<u8>,
    /// How much of the file has been passed on.
    sent_bytes: u64,
    reading: Option<JoinHandle<io::Result<Vec<u8>>>>,
    share: DiskShare,
}

/// The reason why a body was not received.
#[derive(Debug)]
pub(crate) enum SpoolFailure {
    Refused(Reason),
    Disk(io::Error),
}

impl SpoolFailure {
    pub(crate) fn reason(&self) -> Reason {
        match self {
            Self::Refused(reason) => *reason,
            Self::Disk(_) => Reason::UploadNotStored,
        }
    }
}

impl UploadSpool {
    /// Reads a body to its end, without its trailers. The client may be silent for `stall_timeout` at a time.
    pub(crate) async fn receive(
        mut body: RequestBody,
        max_bytes: u64,
        stall_timeout: Duration,
    ) -> Result<Self, SpoolFailure> {
        if body.requester.awaits_continue() {
            body.requester.invite_body();
        }

        let share = DiskShare::new(Arc::clone(&body.requester.permit));
        let mut spool = Self { file: None, file_bytes: 0, tail: Vec::new(), sent_bytes: 0, reading: None, share };
        loop {
            let frame =
                timeout(stall_timeout, body.frame()).await.map_err(|_| SpoolFailure::Refused(Reason::ClientSlow))?;
            let Some(frame) = frame else { return Ok(spool) };
            let frame = frame.map_err(|_| SpoolFailure::Refused(Reason::Malformed))?;
            let Some(chunk) = frame.data_ref() else { continue };

            if spool.unsent_bytes() + chunk.len() as u64 > max_bytes.min(DISK_BUDGET_BYTES) {
                return Err(SpoolFailure::Refused(Reason::BodyTooLarge));
            }
            spool.share.grow(chunk.len() as u64).map_err(SpoolFailure::Refused)?;
            spool.tail.extend_from_slice(chunk);
            if spool.tail.len() > SPOOL_MEMORY_BYTES {
                spool.write_tail().await.map_err(SpoolFailure::Disk)?;
            }
        }
    }

    fn unsent_bytes(&self) -> u64 {
        self.file_bytes - self.sent_bytes + self.tail.len() as u64
    }

    async fn write_tail(&mut self) -> io::Result<()> {
        let file = self.file.clone();
        let offset = self.file_bytes;
        let tail = std::mem::take(&mut self.tail);
        self.file_bytes += tail.len() as u64;

        let write = move || {
            let file = file.map_or_else(|| unnamed_file().map(Arc::new), Ok)?;
            file.write_all_at(&tail, offset).map(|()| file)
        };
        self.file = Some(spawn_blocking(write).await??);
        Ok(())
    }

    fn poll_file(&mut self, file: Arc<File>, context: &mut Context<'_>) -> Poll<io::Result<Vec<u8>>> {
        let offset = self.sent_bytes;
        let length = (self.file_bytes - offset).min(SPOOL_MEMORY_BYTES as u64) as usize;
        let read = move || {
            let mut chunk = vec![0; length];
            file.read_exact_at(&mut chunk, offset).map(|()| chunk)
        };

        let chunk = ready!(Pin::new(self.reading.get_or_insert_with(|| spawn_blocking(read))).poll(context));
        self.reading = None;
        self.sent_bytes += length as u64;
        Poll::Ready(chunk?)
    }
}

/// Not every file system has `O_TMPFILE`, so the file has a name for a moment.
fn unnamed_file() -> io::Result<File> {
    let path = std::env::temp_dir().join(format!("overlay-upload-{:032x}", fastrand::u128(..)));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

impl Body for UploadSpool {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let chunk = match this.file.clone().filter(|_| this.sent_bytes < this.file_bytes) {
            Some(file) => ready!(this.poll_file(file, context))?,
            None => std::mem::take(&mut this.tail),
        };
        Poll::Ready((!chunk.is_empty()).then(|| Ok(Frame::data(chunk.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent_bytes() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.unsent_bytes())
    }
}
