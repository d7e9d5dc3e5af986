//! The body of a request. Its start is kept, so that it can be sent again to another instance or to a mirror.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::time::Instant;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use overlay_routes::Reason;
use parking_lot::Mutex;

use super::BodyError;

/// The most bytes that are kept, and the most pieces: each keeps a buffer of its connection alive.
const KEPT: (u64, usize) = (64 * 1024, 64);

/// The body of a request to an instance.
#[derive(Debug, Clone)]
pub(crate) enum Content {
    Whole(Bytes),
    Upload(Upload),
}

/// A body that comes from a client.
#[derive(Debug, Clone)]
pub(crate) struct Upload(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    source: Incoming,
    is_http2: bool,
    length: Option<u64>,
    max_bytes: u64,
    received: u64,
    /// Everything received so far, until that is too much.
    kept: Option<Vec<Bytes>>,
    /// The attempt that may read.
    attempt: u32,
    has_ended: bool,
    /// Whether that attempt has read it all.
    is_sent: bool,
    fault: Option<Reason>,
    waits_for_client: bool,
    moved: Instant,
}

/// How far a body has come.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    /// When a piece last arrived.
    pub(super) moved: Instant,
    pub(super) waits_for_client: bool,
    pub(super) fault: Option<Reason>,
    pub(super) is_sent: bool,
    pub(super) can_repeat: bool,
}

impl Upload {
    pub(crate) fn new((source, is_http2): (Incoming, bool), max_bytes: u64, now: Instant) -> Self {
        let length = source.size_hint().exact();
        Self(Arc::new(Mutex::new(State {
            source,
            is_http2,
            length,
            max_bytes,
            received: 0,
            kept: Some(Vec::new()),
            attempt: 0,
            has_ended: false,
            is_sent: false,
            fault: None,
            waits_for_client: false,
            moved: now,
        })))
    }

    pub(super) fn progress(&self) -> Progress {
        let State { moved, waits_for_client, fault, is_sent, ref kept, .. } = *self.0.lock();
        Progress { moved, waits_for_client, fault, is_sent, can_repeat: kept.is_some() && fault.is_none() }
    }

    /// The whole body, if it has arrived and was kept.
    pub(crate) fn whole(&self) -> Option<Bytes> {
        let state = self.0.lock();
        state.kept.as_ref().filter(|_| state.has_ended).map(|kept| kept.concat().into())
    }
}

impl Content {
    pub(crate) const NONE: Self = Self::Whole(Bytes::new());

    /// The body for one attempt. Earlier attempts can read no more.
    pub(super) fn payload(&self) -> Payload {
        match self {
            Self::Whole(bytes) => Payload::Whole(bytes.clone()),
            Self::Upload(upload) => {
                let mut state = upload.0.lock();
                (state.attempt, state.is_sent) = (state.attempt + 1, false);
                Payload::Reader { upload: upload.clone(), attempt: state.attempt, pieces: 0, bytes: 0 }
            }
        }
    }

    pub(super) fn progress(&self) -> Option<Progress> {
        if let Self::Upload(upload) = self { Some(upload.progress()) } else { None }
    }
}

/// The body that hyper sends. Trailers of requests are dropped, because no rule has seen them.
#[derive(Debug)]
pub(crate) enum Payload {
    Whole(Bytes),
    Reader { upload: Upload, attempt: u32, pieces: usize, bytes: u64 },
}

impl State {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Reason>> {
        if self.has_ended {
            return Poll::Ready(Ok(None));
        }
        self.waits_for_client = true;
        let frame =
            ready!(Pin::new(&mut self.source).poll_frame(context)).transpose().map_err(|_| Reason::Malformed)?;
        // hyper takes a reset with NO_ERROR for the end, even in the middle of a body.
        if frame.is_none() && self.is_http2 && !self.source.is_end_stream() {
            return Poll::Ready(Err(Reason::Malformed));
        }
        let piece = frame.and_then(|frame| frame.into_data().ok());
        (self.waits_for_client, self.moved) = (false, Instant::now());
        self.has_ended = piece.is_none() || self.source.is_end_stream();
        self.received += piece.as_ref().map_or(0, |piece| piece.len() as u64);
        self.kept.take_if(|kept| self.received > KEPT.0 || kept.len() >= KEPT.1);
        self.kept.iter_mut().for_each(|kept| kept.extend(piece.clone()));
        Poll::Ready(if self.received > self.max_bytes { Err(Reason::BodyTooLarge) } else { Ok(piece) })
    }
}

impl Body for Payload {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let (upload, attempt, pieces, bytes) = match self.get_mut() {
            Self::Whole(bytes) => {
                return Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(std::mem::take(bytes)))));
            }
            Self::Reader { upload, attempt, pieces, bytes } => (upload, attempt, pieces, bytes),
        };
        let mut state = upload.0.lock();
        let piece = match state.kept.as_ref().and_then(|kept| kept.get(*pieces)) {
            _ if state.attempt != *attempt || state.fault.is_some() => {
                return Poll::Ready(Some(Err("the attempt was given up".into())));
            }
            Some(piece) => Some(piece.clone()),
            // An earlier attempt has read on, beyond what was kept.
            None if *bytes != state.received => return Poll::Ready(Some(Err("the body's start is gone".into()))),
            None => ready!(state.poll_next(context)).map_err(|fault| state.fault.insert(fault).meaning())?,
        };
        (*pieces, *bytes) = (*pieces + 1, *bytes + piece.as_ref().map_or(0, |piece| piece.len() as u64));
        state.is_sent = state.has_ended && *bytes == state.received;
        Poll::Ready(piece.map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(bytes) => bytes.is_empty(),
            Self::Reader { upload, attempt, .. } => {
                let state = upload.0.lock();
                state.is_sent && state.attempt == *attempt
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Reader { upload, bytes, .. } => {
                upload.0.lock().length.map(|all| SizeHint::with_exact(all.saturating_sub(*bytes))).unwrap_or_default()
            }
        }
    }
}
