//! Passes requests through the cache: responds from it, validates it, and fills it while a response goes to its client.

mod header_cases;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::Extensions;
use hyper::{StatusCode, Uri};
use overlay_routes::cache::{CONDITIONS, CacheAudience, CacheFreshness, CachedResponse, ResponseCache, is_unchanged};
use overlay_routes::normalise;
use parking_lot::Mutex;

use self::header_cases::HeaderCases;
use crate::clock::unix_ms;
use crate::protocol::BodyError;
use crate::response::{BodySource, ProxyResponse};

/// The largest body is this fraction of the cache.
const LARGEST_SHARE: usize = 8;
/// The slots by which URLs count their invalidations are this many squared.
const GENERATIONS: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct SharedCache {
    stored: Mutex<ResponseCache>,
    header_cases: HeaderCases,
    capacity: AtomicUsize,
    /// The bytes of all bodies: stored ones, those that are still arriving, and evicted ones that clients still read.
    body_bytes: AtomicUsize,
    /// A response that was in flight during an invalidation may be out of date, and is not stored.
    generations: [[AtomicU64; GENERATIONS]; GENERATIONS],
}

impl SharedCache {
    pub(crate) fn resize(&self, capacity: usize) {
        self.capacity.store(capacity, Relaxed);
        self.stored.lock().shrink(capacity);
    }

    fn generation(&self, url: &str) -> &AtomicU64 {
        &self.generations.as_flattened()[crate::digest::short(&[url]) as usize % GENERATIONS.pow(2)]
    }

    /// Forgets what a successful change to a URL may have outdated (RFC 9111, section 4.4). A URL here is `AUTHORITY/TARGET`.
    pub(crate) fn invalidate(&self, url: &str, response: &HeaderMap) {
        let authority = url.split('/').next().unwrap_or_default();
        let named = [header::LOCATION, header::CONTENT_LOCATION].into_iter().filter_map(|name| {
            let uri: Uri = response.get(name)?.to_str().ok()?.parse().ok()?;
            let target = normalise::with_path(&uri, &normalise::path(uri.path()).ok()?).ok()?;
            uri.authority().is_none_or(|other| other == authority).then(|| format!("{authority}{target}"))
        });
        for url in named.chain([url.to_owned()]) {
            let mut stored = self.stored.lock();
            self.generation(&url).fetch_add(1, Relaxed);
            stored.remove(&url);
        }
    }
}

/// The properties of a request that decide which responses it may share.
#[derive(Debug)]
pub(crate) struct CacheKey {
    /// `AUTHORITY/TARGET`, with the normal form of the client's path.
    pub(crate) url: String,
    /// A hash of the site's definition, the rule, the scheme and the path's spelling.
    pub(crate) rule_id: u64,
    pub(crate) audience: CacheAudience,
}

/// The origin of a cacheable request's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CacheStatus {
    Hit,
    /// An instance has confirmed the stored response.
    Revalidated,
    Miss,
}

impl CacheStatus {
    /// Its name in the access log.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Revalidated => "revalidated",
            Self::Miss => "miss",
        }
    }

    /// Adds `Cache-Status` (RFC 9211).
    fn mark(self, response: &mut ProxyResponse) {
        let value = match self {
            Self::Hit => "overlay-proxy; hit",
            Self::Revalidated => "overlay-proxy; fwd=stale; fwd-status=304",
            Self::Miss => "overlay-proxy; fwd=miss",
        };
        response.headers_mut().append("cache-status", HeaderValue::from_static(value));
    }
}

/// The state of one request's lookup in the cache.
#[derive(Debug)]
pub(crate) struct CacheLookup {
    cache: &'static SharedCache,
    key: CacheKey,
    generation: u64,
    requested_ms: u64,
    stored: Option<Arc<CachedResponse>>,
    /// The client's own conditions, where those of the cache have taken their place.
    conditions: HeaderMap,
}

impl CacheLookup {
    pub(crate) fn new(cache: &'static SharedCache, key: CacheKey, request: &HeaderMap) -> Self {
        let generation = cache.generation(&key.url).load(Relaxed);
        let stored = cache.stored.lock().find(&key.url, key.rule_id, request);
        Self { cache, key, generation, requested_ms: unix_ms(), stored, conditions: HeaderMap::new() }
    }

    /// The stored response, if it is fresh. If it is stale and has validators, the request becomes a conditional one.
    pub(crate) fn fresh_response(&mut self, request: &mut HeaderMap) -> Option<ProxyResponse> {
        let stored = self.stored.take()?;
        if stored.is_fresh_for(request, self.requested_ms) {
            let mut response = stored_response(&stored, stored.headers.clone(), request);
            *response.extensions_mut() = self.header_case_of(&stored);
            CacheStatus::Hit.mark(&mut response);
            response.headers_mut().insert(header::AGE, stored.age(self.requested_ms).into());
            return Some(response);
        }

        if stored.validators().next().is_some() {
            for name in CONDITIONS {
                if let Some(value) = request.remove(&name) {
                    self.conditions.insert(name, value);
                }
            }
            request.extend(stored.validators());
            self.stored = Some(stored);
        }
        None
    }

    /// Gives the validation up if a 304 is about another version, and returns whether the request has to be sent again.
    pub(crate) fn must_ask_again(&mut self, request: &mut HeaderMap, status: StatusCode, response: &HeaderMap) -> bool {
        let Some(stale) = &self.stored else { return false };
        if status != StatusCode::NOT_MODIFIED || stale.is_validated_by(response) {
            return false;
        }

        self.stored = None;
        self.cache.stored.lock().remove(&self.key.url);
        for condition in CONDITIONS {
            request.remove(condition);
        }
        true
    }

    /// Turns the instance's response into the client's, and stores it if it may be stored.
    pub(crate) fn finish(mut self, request: &HeaderMap, response: &mut ProxyResponse) -> CacheStatus {
        let status = match self.stored.take() {
            Some(stale) if response.status() == StatusCode::NOT_MODIFIED => {
                *response = self.refresh(&stale, request, response.headers());
                CacheStatus::Revalidated
            }
            _ => {
                self.fill(request, response);
                CacheStatus::Miss
            }
        };
        status.mark(response);
        status
    }

    /// Updates a stored response with the headers of a 304, and returns it.
    fn refresh(&self, stale: &CachedResponse, request: &HeaderMap, not_modified: &HeaderMap) -> ProxyResponse {
        let headers = stale.updated(not_modified);
        let header_case = self.header_case_of(stale);
        match self.entry(request, stale.status, &headers) {
            Some(entry) => {
                self.cache.header_cases.insert(self.key.rule_id, &entry.headers, header_case.clone());
                self.store(entry, stale.body.clone());
            }
            None => self.cache.stored.lock().remove(&self.key.url),
        }

        let mut response = stored_response(stale, headers, &self.conditions);
        *response.extensions_mut() = header_case;
        response
    }

    fn header_case_of(&self, stored: &CachedResponse) -> Extensions {
        self.cache.header_cases.find(self.key.rule_id, &stored.headers).unwrap_or_default()
    }

    /// Copies a response into the cache while it goes to the client.
    fn fill(self, request: &HeaderMap, response: &mut ProxyResponse) {
        let max_bytes = self.cache.capacity.load(Relaxed) / LARGEST_SHARE;
        // A hit would lack the trailers.
        if response.body().size_hint().lower() > max_bytes as u64 || response.headers().contains_key(header::TRAILER) {
            return;
        }
        let Some(entry) = self.entry(request, response.status(), response.headers()) else { return };
        self.cache.header_cases.insert(self.key.rule_id, &entry.headers, response.extensions().clone());

        let mut filling = CacheFillBody {
            source: std::mem::take(response.body_mut()),
            copy: CountedBody { bytes: Vec::new(), cache: self.cache },
            max_bytes,
            entry: Some(entry),
            lookup: self,
        };
        // Nobody polls an empty body.
        if filling.source.is_end_stream() {
            filling.store();
        }
        *response.body_mut() = BodySource::Filtered(Box::pin(filling));
    }

    /// The entry for a response, still without its body; `None` if it may not be stored.
    fn entry(&self, request: &HeaderMap, status: StatusCode, headers: &HeaderMap) -> Option<CachedResponse> {
        let freshness = CacheFreshness::of((status, headers), self.key.audience, self.requested_ms..unix_ms())?;
        Some(CachedResponse::new(self.key.rule_id, request, (status, headers), freshness))
    }

    fn store(&self, mut entry: CachedResponse, body: Bytes) {
        entry.body = body;
        let mut cache = self.cache.stored.lock();
        if self.cache.generation(&self.key.url).load(Relaxed) == self.generation {
            cache.insert(&self.key.url, Arc::new(entry), self.cache.capacity.load(Relaxed));
        }
    }
}

/// A response from the cache, or 304 if the client's conditions show that it has this version.
fn stored_response(stored: &CachedResponse, mut headers: HeaderMap, conditions: &HeaderMap) -> ProxyResponse {
    let mut response = ProxyResponse::default();
    if stored.status == StatusCode::OK && is_unchanged(conditions, &headers) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        headers.remove(header::CONTENT_LENGTH);
    } else {
        *response.status_mut() = stored.status;
        *response.body_mut() = BodySource::Memory(stored.body.clone());
    }

    *response.headers_mut() = headers;
    response
}

/// A body that is stored if it arrives whole.
struct CacheFillBody {
    source: BodySource,
    copy: CountedBody,
    max_bytes: usize,
    /// `None` once it is stored or given up.
    entry: Option<CachedResponse>,
    lookup: CacheLookup,
}

impl CacheFillBody {
    fn append(&mut self, chunk: &[u8]) {
        if self.entry.is_none() {
            return;
        }
        self.copy.bytes.extend_from_slice(chunk);
        let all_bytes = self.copy.cache.body_bytes.fetch_add(chunk.len(), Relaxed);

        let capacity = self.max_bytes * LARGEST_SHARE;
        if self.copy.bytes.len() > self.max_bytes || all_bytes > 2 * capacity {
            self.give_up();
        }
    }

    fn store(&mut self) {
        let Some(entry) = self.entry.take() else { return };
        let mut body = self.copy.take();
        body.bytes.shrink_to_fit();
        self.lookup.store(entry, Bytes::from_owner(body));
    }

    fn give_up(&mut self) {
        self.entry = None;
        drop(self.copy.take());
    }
}

/// A body that counts against the cache's memory for as long as it exists.
struct CountedBody {
    bytes: Vec<u8>,
    cache: &'static SharedCache,
}

impl CountedBody {
    fn take(&mut self) -> Self {
        Self { bytes: std::mem::take(&mut self.bytes), cache: self.cache }
    }
}

impl AsRef<[u8]> for CountedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for CountedBody {
    fn drop(&mut self) {
        self.cache.body_bytes.fetch_sub(self.bytes.len(), Relaxed);
    }
}

impl Body for CacheFillBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.source).poll_frame(context));

        if let Some(result) = &frame {
            match result.as_ref().ok().and_then(Frame::data_ref) {
                Some(chunk) => this.append(chunk),
                // An error, or trailers, which are not stored.
                None => this.give_up(),
            }
        }
        if frame.is_none() || this.source.is_end_stream() {
            this.store();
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

#[cfg(test)]
mod tests;
