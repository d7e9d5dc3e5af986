//! The body of a request. Its start is kept, so that it can be replayed to another instance or to a mirror.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::Either;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use overlay_routes::Reason;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::spool::UploadSpool;
use crate::protocol::{BodyError, RequestBody};

/// The most bytes that are kept for a replay.
const MAX_REPLAY_BYTES: u64 = 64 * 1024;
/// The most chunks that are kept. Each keeps a buffer of its connection alive.
const MAX_REPLAY_CHUNKS: usize = 64;

/// The body of a request to an instance.
#[derive(Debug, Clone)]
pub(crate) enum RequestContent {
    Whole(Bytes),
    Upload(Upload),
}

/// A body that comes from a client.
#[derive(Clone)]
pub(crate) struct Upload(Arc<Mutex<UploadState>>);

impl fmt::Debug for Upload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.progress().fmt(formatter)
    }
}

/// Removes the trailers that could pass for fields which a rule has checked or set.
type TrailerFilter = Box<dyn Fn(&mut HeaderMap) + Send + Sync>;

struct UploadState {
    source: Either<RequestBody, Box<UploadSpool>>,
    trailer_filter: TrailerFilter,
    trailers: Option<HeaderMap>,
    length: Option<u64>,
    max_bytes: u64,
    received_bytes: u64,
    /// Everything received so far, until that is too much.
    replay: Option<Vec<Bytes>>,
    /// The attempt that may read.
    attempt: u32,
    /// Whether that attempt has read it all.
    is_sent: bool,
    has_ended: bool,
    fault: Option<Reason>,
    waits_for_client: bool,
    last_read: Instant,
}

/// How far a body has come.
#[derive(Debug, Clone, Copy)]
pub(super) struct UploadProgress {
    /// When a chunk last arrived.
    pub(super) last_read: Instant,
    pub(super) waits_for_client: bool,
    pub(super) fault: Option<Reason>,
    pub(super) is_sent: bool,
    pub(super) can_replay: bool,
}

/// The body that one attempt sends.
#[derive(Debug)]
pub(crate) enum AttemptPayload {
    Whole(Bytes),
    Reader(UploadReader),
}

/// One attempt's position in an upload.
#[derive(Debug)]
pub(crate) struct UploadReader {
    upload: Upload,
    attempt: u32,
    read_chunks: usize,
    read_bytes: u64,
}

impl RequestContent {
    pub(crate) const NONE: Self = Self::Whole(Bytes::new());

    pub(crate) fn upload(&self) -> Option<&Upload> {
        match self {
            Self::Whole(_) => None,
            Self::Upload(upload) => Some(upload),
        }
    }

    /// The whole body, if it has arrived and was kept.
    pub(crate) fn whole(&self) -> Option<Bytes> {
        match self {
            Self::Whole(bytes) => Some(bytes.clone()),
            Self::Upload(upload) => {
                let state = upload.0.lock();
                let chunks = state.replay.as_ref()?;
                state.has_ended.then(|| chunks.concat().into())
            }
        }
    }

    /// The body for one attempt. Earlier attempts can read no more.
    pub(super) fn payload(&self) -> AttemptPayload {
        match self {
            Self::Whole(bytes) => AttemptPayload::Whole(bytes.clone()),
            Self::Upload(upload) => {
                let mut state = upload.0.lock();
                state.attempt += 1;
                state.is_sent = false;
                AttemptPayload::Reader(UploadReader {
                    upload: upload.clone(),
                    attempt: state.attempt,
                    read_chunks: 0,
                    read_bytes: 0,
                })
            }
        }
    }

    pub(super) fn progress(&self) -> Option<UploadProgress> {
        self.upload().map(Upload::progress)
    }
}

impl Upload {
    pub(crate) fn new(source: RequestBody, trailer_filter: TrailerFilter, max_bytes: u64, now: Instant) -> Self {
        Self::of(Either::Left(source), trailer_filter, max_bytes, now)
    }

    /// A body that has arrived whole, and so has passed its limit and lost its trailers.
    pub(crate) fn of_spool(spool: UploadSpool) -> Self {
        Self::of(Either::Right(Box::new(spool)), Box::new(|_| {}), u64::MAX, Instant::now())
    }

    fn of(
        source: Either<RequestBody, Box<UploadSpool>>,
        trailer_filter: TrailerFilter,
        max_bytes: u64,
        now: Instant,
    ) -> Self {
        let length = source.size_hint().exact();
        Self(Arc::new(Mutex::new(UploadState {
            source,
            trailer_filter,
            trailers: None,
            length,
            max_bytes,
            received_bytes: 0,
            replay: Some(Vec::new()),
            attempt: 0,
            is_sent: false,
            has_ended: false,
            fault: None,
            waits_for_client: false,
            last_read: now,
        })))
    }

    pub(super) fn progress(&self) -> UploadProgress {
        let UploadState { last_read, waits_for_client, fault, is_sent, ref replay, .. } = *self.0.lock();
        UploadProgress { last_read, waits_for_client, fault, is_sent, can_replay: replay.is_some() && fault.is_none() }
    }
}

impl UploadState {
    fn poll_client(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Reason>> {
        if self.has_ended {
            return Poll::Ready(Ok(None));
        }

        self.waits_for_client = true;
        let frame =
            ready!(Pin::new(&mut self.source).poll_frame(context)).transpose().map_err(|_| Reason::Malformed)?;
        let mut chunk = None;
        match frame.map(Frame::into_trailers) {
            Some(Ok(mut trailers)) => {
                (self.trailer_filter)(&mut trailers);
                self.trailers = Some(trailers);
            }
            Some(Err(frame)) => chunk = frame.into_data().ok(),
            None => {}
        }

        self.waits_for_client = false;
        self.last_read = Instant::now();
        self.has_ended = chunk.is_none() || self.source.is_end_stream();
        self.received_bytes += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);

        match &mut self.replay {
            Some(chunks) if self.received_bytes <= MAX_REPLAY_BYTES && chunks.len() < MAX_REPLAY_CHUNKS => {
                chunks.extend(chunk.clone())
            }
            _ => self.replay = None,
        }
        Poll::Ready(if self.received_bytes > self.max_bytes { Err(Reason::BodyTooLarge) } else { Ok(chunk) })
    }
}

impl UploadReader {
    fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, BodyError>> {
        let mut state = self.upload.0.lock();
        if state.attempt != self.attempt || state.fault.is_some() {
            return Poll::Ready(Err("the attempt was abandoned".into()));
        }

        let chunk = match state.replay.as_ref().and_then(|chunks| chunks.get(self.read_chunks)) {
            Some(chunk) => Some(chunk.clone()),
            // An earlier attempt has read on, beyond what was kept.
            None if self.read_bytes != state.received_bytes => {
                return Poll::Ready(Err("the start of the body is no longer buffered".into()));
            }
            None => {
                let result = ready!(state.poll_client(context));
                state.fault = result.as_ref().err().copied();
                result.map_err(Reason::meaning)?
            }
        };

        let Some(chunk) = chunk else {
            let was_sent = std::mem::replace(&mut state.is_sent, true);
            return Poll::Ready(Ok(if was_sent { None } else { state.trailers.clone().map(Frame::trailers) }));
        };

        self.read_chunks += 1;
        self.read_bytes += chunk.len() as u64;
        state.is_sent = state.has_ended && self.read_bytes == state.received_bytes && state.trailers.is_none();
        Poll::Ready(Ok(Some(Frame::data(chunk))))
    }
}

impl Drop for UploadReader {
    /// HTTP/1.1 stops reading at the declared length, while a client of HTTP/2 may end its stream in a further frame.
    fn drop(&mut self) {
        let mut state = self.upload.0.lock();
        if state.attempt == self.attempt && state.length == Some(self.read_bytes) {
            state.is_sent = true;
        }
    }
}

impl Body for AttemptPayload {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = match self.get_mut() {
            Self::Whole(bytes) if bytes.is_empty() => None,
            Self::Whole(bytes) => Some(Frame::data(std::mem::take(bytes))),
            Self::Reader(reader) => ready!(reader.poll_frame(context))?,
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(bytes) => bytes.is_empty(),
            Self::Reader(reader) => {
                let state = reader.upload.0.lock();
                state.is_sent && state.attempt == reader.attempt
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Reader(reader) => match reader.upload.0.lock().length {
                Some(length) => SizeHint::with_exact(length.saturating_sub(reader.read_bytes)),
                None => SizeHint::default(),
            },
        }
    }
}
