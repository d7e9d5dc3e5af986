//! Decides which responses are compressed with gzip.
//!
//! The `ETag` stays as it is, because clients send it back in `If-Match` and compare it with those in listings. Both
//! encodings thus share a tag, which matters only to `If-Range`: see [`must_ask_for_whole`].

mod body;
mod encoder;

use hyper::body::Body as _;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use overlay_routes::normalise::{has_token, tokens};
use tokio::sync::Semaphore;

use self::body::GzipBody;
use crate::response::{BodySource, ProxyResponse};

/// The responses that are compressed at a time, with about 370 KiB each. Further ones go out as they are.
static ENCODERS: Semaphore = Semaphore::const_new(256);
/// The smallest body that is worth it.
const MIN_BYTES: u64 = 256;
/// The headers with a checksum of the encoded body, which compression would make wrong.
const DIGESTS: [&str; 4] = ["content-digest", "repr-digest", "digest", "content-md5"];

/// Compresses a response if its kind and the client allow that.
pub(crate) fn compress(request: &Parts, response: &mut ProxyResponse) {
    if !is_compressible(request, response) {
        return;
    }

    let headers = response.headers_mut();
    if !has_token(headers, header::VARY, "accept-encoding") {
        headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    }
    if request.method == Method::HEAD || !accepts_gzip(&request.headers) {
        return;
    }
    let Ok(permit) = ENCODERS.try_acquire() else { return };

    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));

    let gzip = GzipBody::new(std::mem::take(response.body_mut()), permit);
    *response.body_mut() = BodySource::Filtered(Box::pin(gzip));
}

/// Removes the range from a request that may resume a compressed download, and returns whether to send it again.
///
/// The instance's part is not compressed, so it would not fit the bytes that the client has.
pub(crate) fn must_ask_for_whole(request: &mut HeaderMap, status: StatusCode, response: &HeaderMap) -> bool {
    let is_resumed = status == StatusCode::PARTIAL_CONTENT && request.contains_key(header::IF_RANGE);
    if !is_resumed || !accepts_gzip(request) || !may_encode(response) {
        return false;
    }

    request.remove(header::IF_RANGE);
    request.remove(header::RANGE);
    true
}

fn is_compressible(request: &Parts, response: &ProxyResponse) -> bool {
    let headers = response.headers();
    let length = response.body().size_hint().exact();

    let is_whole =
        !matches!(response.status(), StatusCode::PARTIAL_CONTENT | StatusCode::NOT_MODIFIED | StatusCode::NO_CONTENT);
    let is_small = length.is_some_and(|bytes| bytes < MIN_BYTES) && request.method != Method::HEAD;
    is_whole && !is_small && may_encode(headers)
}

fn may_encode(response: &HeaderMap) -> bool {
    is_text(response)
        && !response.contains_key(header::CONTENT_ENCODING)
        && !has_token(response, header::CACHE_CONTROL, "no-transform")
        && !DIGESTS.iter().any(|name| response.contains_key(*name))
}

fn is_text(headers: &HeaderMap) -> bool {
    let kind =
        headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next()).unwrap_or_default();
    let kind = kind.trim().to_ascii_lowercase();

    let endings = ["/json", "+json", "/xml", "+xml", "/javascript", "/wasm"];
    let is_stream = kind == "text/event-stream" || kind.starts_with("application/grpc");
    !is_stream && (kind.starts_with("text/") || endings.iter().any(|ending| kind.ends_with(ending)))
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let quality = |coding_name: &str| {
        let mut codings =
            tokens(request, header::ACCEPT_ENCODING).map(|coding| coding.split_once(';').unwrap_or((coding, "q=1")));
        let (_, weight) = codings.find(|(name, _)| name.trim().eq_ignore_ascii_case(coding_name))?;
        weight.split_once('=')?.1.trim().parse::<f32>().ok()
    };
    quality("gzip").or_else(|| quality("*")).is_some_and(|quality| quality > 0.0)
}

#[cfg(test)]
mod tests;
