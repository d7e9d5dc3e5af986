//! Compresses text with gzip. Whatever the instance has sent is passed on as soon as it pauses.

use std::io::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::body::{Body, Frame};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use overlay_routes::normalise::{has_token, tokens};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::response::{Answer, Source};
use crate::upstream::BodyError;

/// The answers that are compressed at a time, with about 300 KiB each. Further ones go out as they are.
static ROOM: Semaphore = Semaphore::const_new(256);
/// The smallest body that is worth it.
const MIN_BYTES: u64 = 256;
/// gzip's level. Higher ones take several times as long and save a few percent.
const LEVEL: u32 = 2;
/// The most bytes that are compressed before other requests get a turn.
const TURN_BYTES: usize = 128 * 1024;

/// Compresses an answer if its kind and the client allow that.
pub(crate) fn compress(request: &Parts, answer: &mut Answer) {
    let is_whole =
        !matches!(answer.status(), StatusCode::PARTIAL_CONTENT | StatusCode::NOT_MODIFIED | StatusCode::NO_CONTENT);
    let is_small =
        answer.body().size_hint().exact().is_some_and(|bytes| bytes < MIN_BYTES) && request.method != Method::HEAD;
    let headers = answer.headers_mut();
    let is_fixed =
        headers.contains_key(header::CONTENT_ENCODING) || has_token(headers, header::CACHE_CONTROL, "no-transform");
    if !is_whole || is_small || is_fixed || !is_text(headers) {
        return;
    }
    if !has_token(headers, header::VARY, "accept-encoding") {
        headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    }
    let is_wanted = request.method != Method::HEAD && accepts_gzip(&request.headers);
    let Some(_room) = is_wanted.then(|| ROOM.try_acquire().ok()).flatten() else { return };
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    if let Some(tag) = headers.get_mut(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/")) {
        *tag = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat()).unwrap_or_else(|_| tag.clone());
    }
    let (source, encoder) =
        (std::mem::take(answer.body_mut()), Some(GzEncoder::new(Vec::new(), Compression::new(LEVEL))));
    *answer.body_mut() =
        Source::Filtered(Box::pin(Gzip { source, encoder, has_unflushed: false, trailers: None, _room }));
}

fn is_text(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|it| it.to_str().ok()?.split(';').next()).unwrap_or_default();
    let kind = kind.trim().to_ascii_lowercase();
    let endings = ["/json", "+json", "/xml", "+xml", "/javascript", "/wasm"];
    let is_stream = kind == "text/event-stream" || kind.starts_with("application/grpc");
    !is_stream && (kind.starts_with("text/") || endings.iter().any(|ending| kind.ends_with(ending)))
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let quality = |wanted: &str| {
        let mut codings = tokens(request, header::ACCEPT_ENCODING).map(|it| it.split_once(';').unwrap_or((it, "q=1")));
        let (_, weight) = codings.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted))?;
        weight.split_once('=')?.1.trim().parse::<f32>().ok()
    };
    quality("gzip").or_else(|| quality("*")).is_some_and(|quality| quality > 0.0)
}

struct Gzip {
    source: Source,
    /// `None` after the end.
    encoder: Option<GzEncoder<Vec<u8>>>,
    has_unflushed: bool,
    trailers: Option<Frame<Bytes>>,
    _room: SemaphorePermit<'static>,
}

impl Body for Gzip {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let (this, mut taken) = (self.get_mut(), 0);
        let data = |bytes: Vec<u8>| Poll::Ready(Some(Ok(Frame::data(bytes.into()))));
        while let Some(encoder) = &mut this.encoder {
            if !encoder.get_ref().is_empty() && taken > 0 && !this.source.is_end_stream() {
                return data(std::mem::take(encoder.get_mut()));
            }
            if taken >= TURN_BYTES {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            match Pin::new(&mut this.source).poll_frame(context)?.map(|frame| frame.map(Frame::into_data)) {
                Poll::Pending if std::mem::take(&mut this.has_unflushed) => {
                    encoder.flush()?;
                    return data(std::mem::take(encoder.get_mut()));
                }
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Ok(piece))) => {
                    encoder.write_all(&piece)?;
                    (this.has_unflushed, taken) = (true, taken + piece.len());
                }
                Poll::Ready(last) => {
                    encoder.try_finish()?;
                    let rest = std::mem::take(encoder.get_mut());
                    (this.encoder, this.trailers) = (None, last.and_then(Result::err));
                    return data(rest);
                }
            }
        }
        Poll::Ready(this.trailers.take().map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }
}
