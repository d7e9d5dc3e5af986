//! The body of an answer to a client, and the answers that the proxy makes itself.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use overlay_routes::Reason;

use crate::clients::RequestPermit;
use crate::observe::Record;
use crate::upstream::{BodyError, Download};

/// The largest piece of a body from memory, so that a slow client is seen to read on.
const PIECE_BYTES: usize = 64 * 1024;

/// The largest piece that a connection of HTTP/2 may keep without its request counting as under way.
const UNCOUNTED_BYTES: usize = 2048;

/// The origin of a body.
pub(crate) enum Source {
    Memory(Bytes),
    Backend(Download),
    /// Another source behind a filter.
    Filtered(Pin<Box<dyn Body<Data = Bytes, Error = BodyError> + Send>>),
}

impl Default for Source {
    fn default() -> Self {
        Self::Memory(Bytes::new())
    }
}

impl Body for Source {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Memory(bytes) => {
                Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(bytes.split_to(bytes.len().min(PIECE_BYTES))))))
            }
            Self::Backend(download) => Pin::new(download).poll_frame(context),
            Self::Filtered(body) => body.as_mut().poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Memory(bytes) => bytes.is_empty(),
            Self::Backend(download) => download.is_end_stream(),
            Self::Filtered(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Memory(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Backend(download) => download.size_hint(),
            Self::Filtered(body) => body.size_hint(),
        }
    }
}

/// An answer that is not yet accounted for. The proxy's own carry their [`Reason`] as an extension.
pub(crate) type Answer = Response<Source>;

/// The proxy's own answer.
pub(crate) fn local_response(reason: Reason) -> Answer {
    let (status, mut answer) = (reason.status(), Answer::default());
    if status != StatusCode::NO_CONTENT && !status.is_redirection() {
        *answer.body_mut() = Source::Memory(format!("{}: {}\n", reason.name(), reason.meaning()).into());
        answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    }
    *answer.status_mut() = status;
    with_reason(answer, reason)
}

/// Marks an answer as the proxy's own.
pub(crate) fn with_reason(mut answer: Answer, reason: Reason) -> Answer {
    answer.headers_mut().append("proxy-status", HeaderValue::from_static(reason.proxy_status()));
    answer.extensions_mut().insert(reason);
    answer
}

/// The proxy's own answer, with one more header.
pub(crate) fn local_response_with(reason: Reason, name: header::HeaderName, value: HeaderValue) -> Answer {
    let mut answer = local_response(reason);
    answer.headers_mut().insert(name, value);
    answer
}

/// A body with the account of its request, which ends with it.
pub(crate) struct ResponseBody {
    source: Source,
    /// `None` once a tunnel has taken it over.
    account: Option<(Record, RequestPermit)>,
    is_http2: bool,
    /// Takes the turn over when this is dropped. HTTP/2 drops a body as soon as it has queued the last piece.
    heir: Option<Arc<OnceLock<RequestPermit>>>,
}

/// A piece that keeps its request within the limits until it is written.
struct Queued {
    bytes: Bytes,
    _turn: Arc<OnceLock<RequestPermit>>,
}

impl AsRef<[u8]> for Queued {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ResponseBody {
    pub(crate) fn new(source: Source, account: Option<(Record, RequestPermit)>, is_http2: bool) -> Self {
        Self { source, account, is_http2, heir: None }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if let Some(heir) = self.heir.take()
            && let Some((_, mut turn)) = self.account.take()
        {
            turn.hand_over();
            let _ = heir.set(turn);
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { source, account, is_http2, heir } = self.get_mut();
        account.iter_mut().for_each(|(_, turn)| turn.go_on());
        let mut frame = ready!(Pin::new(source).poll_frame(context));
        match (&mut frame, account) {
            (Some(Ok(frame)), Some((record, turn))) => {
                record.sent_bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
                turn.hand_over();
                if let Some(data) = frame.data_mut().filter(|data| *is_http2 && data.len() > UNCOUNTED_BYTES) {
                    *data = Bytes::from_owner(Queued {
                        bytes: std::mem::take(data),
                        _turn: Arc::clone(heir.get_or_insert_default()),
                    });
                }
            }
            (Some(Err(_)), Some((record, _))) => record.series().count("answer_cut", 1),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}
