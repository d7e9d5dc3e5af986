//! Leads requests through the cache: answers from it, validates it, and fills it while an answer goes to its client.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{StatusCode, Uri};
use overlay_routes::cache::{Audience, CONDITIONS, Cache, Freshness, Stored, is_unchanged};
use overlay_routes::normalise;
use parking_lot::Mutex;

use crate::clock::unix_ms;
use crate::response::{Answer, Source};
use crate::upstream::BodyError;

/// The largest body is this fraction of the cache.
const LARGEST_SHARE: usize = 8;
/// The slots by which URLs count their invalidations are this many squared.
const GENERATIONS: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct SharedCache {
    stored: Mutex<Cache>,
    capacity: AtomicUsize,
    /// The bytes of all bodies: stored ones, those that are still arriving, and evicted ones that clients still read.
    held: AtomicUsize,
    /// An answer that was under way during an invalidation may be out of date, and is not stored.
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
    pub(crate) fn invalidate(&self, url: &str, answer: &HeaderMap) {
        let authority = url.split('/').next().unwrap_or_default();
        let named = [header::LOCATION, header::CONTENT_LOCATION].into_iter().filter_map(|name| {
            let uri: Uri = answer.get(name)?.to_str().ok()?.parse().ok()?;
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

/// One request's way through the cache.
#[derive(Debug)]
pub(crate) struct Lookup {
    cache: &'static SharedCache,
    url: String,
    /// The rule and the scheme.
    rule: u64,
    audience: Audience,
    generation: u64,
    asked_ms: u64,
    stored: Option<Arc<Stored>>,
    /// The client's own conditions, where those of the cache have taken their place.
    conditions: HeaderMap,
}

impl Lookup {
    pub(crate) fn new(
        cache: &'static SharedCache,
        (url, rule): (String, u64),
        audience: Audience,
        request: &HeaderMap,
    ) -> Self {
        let (generation, stored) =
            (cache.generation(&url).load(Relaxed), cache.stored.lock().find(&url, rule, request));
        Self { cache, url, rule, audience, generation, asked_ms: unix_ms(), stored, conditions: HeaderMap::new() }
    }

    /// The answer, if a fresh one is stored. Otherwise the request asks whether the stored one is still valid.
    pub(crate) fn answer(&mut self, request: &mut HeaderMap) -> Option<Answer> {
        let stored = self.stored.take()?;
        if stored.is_fresh_for(request, self.asked_ms) {
            let mut answer = from_memory(&stored, stored.headers.clone(), request, "overlay-proxy; hit");
            answer.headers_mut().insert(header::AGE, stored.age(self.asked_ms).into());
            return Some(answer);
        }
        stored.validators().next()?;
        self.conditions =
            CONDITIONS.into_iter().filter_map(|name| request.remove(&name).map(|value| (name, value))).collect();
        request.extend(stored.validators());
        self.stored = Some(stored);
        None
    }

    /// Gives the validation up if a 304 is about another version, and returns whether the request has to be sent again.
    pub(crate) fn must_ask_again(&mut self, request: &mut HeaderMap, status: StatusCode, response: &HeaderMap) -> bool {
        if self.stored.take_if(|old| status == StatusCode::NOT_MODIFIED && !old.is_validated_by(response)).is_none() {
            return false;
        }
        self.cache.stored.lock().remove(&self.url);
        for condition in CONDITIONS {
            request.remove(condition);
        }
        true
    }

    /// Takes the instance's answer, and returns the client's with the word for logs.
    pub(crate) fn finish(mut self, request: &HeaderMap, mut answer: Answer) -> (Answer, &'static str) {
        let asked_ms = self.asked_ms..unix_ms();
        if let Some(old) = self.stored.take().filter(|_| answer.status() == StatusCode::NOT_MODIFIED) {
            let headers = old.updated(answer.headers());
            match Freshness::of((old.status, &headers), self.audience, asked_ms) {
                Some(freshness) => {
                    self.store(Stored::new(self.rule, request, (old.status, &headers), freshness), old.body.clone())
                }
                None => self.cache.stored.lock().remove(&self.url),
            }
            return (
                from_memory(&old, headers, &self.conditions, "overlay-proxy; fwd=stale; fwd-status=304"),
                "revalidated",
            );
        }
        let head = (answer.status(), answer.headers());
        let largest = self.cache.capacity.load(Relaxed) / LARGEST_SHARE;
        let freshness = Freshness::of(head, self.audience, asked_ms)
            .filter(|_| answer.body().size_hint().lower() <= largest as u64);
        if let Some(stored) = freshness.map(|freshness| Stored::new(self.rule, request, head, freshness)) {
            let mut filling = Filling {
                source: std::mem::take(answer.body_mut()),
                body: Counted(Vec::new(), self.cache),
                largest,
                stored: Some(stored),
                lookup: self,
            };
            filling.store_if_whole(false);
            *answer.body_mut() = Source::Filtered(Box::pin(filling));
        }
        answer.headers_mut().append("cache-status", HeaderValue::from_static("overlay-proxy; fwd=miss"));
        (answer, "miss")
    }

    fn store(&self, mut stored: Stored, body: Bytes) {
        stored.body = body;
        let mut cache = self.cache.stored.lock();
        if self.cache.generation(&self.url).load(Relaxed) == self.generation {
            cache.insert(&self.url, Arc::new(stored), self.cache.capacity.load(Relaxed));
        }
    }
}

fn from_memory(stored: &Stored, headers: HeaderMap, conditions: &HeaderMap, status: &'static str) -> Answer {
    let mut answer = Answer::new(Source::Memory(stored.body.clone()));
    (*answer.status_mut(), *answer.headers_mut()) = (stored.status, headers);
    if stored.status == StatusCode::OK && is_unchanged(conditions, answer.headers()) {
        (*answer.status_mut(), *answer.body_mut()) = (StatusCode::NOT_MODIFIED, Source::default());
        answer.headers_mut().remove(header::CONTENT_LENGTH);
    }
    answer.headers_mut().append("cache-status", HeaderValue::from_static(status));
    answer
}

/// A body that is stored if it arrives whole.
struct Filling {
    source: Source,
    body: Counted,
    largest: usize,
    /// `None` once it is stored or given up.
    stored: Option<Stored>,
    lookup: Lookup,
}

impl Filling {
    fn store_if_whole(&mut self, has_ended: bool) {
        if let Some(stored) = self.stored.take_if(|_| has_ended || self.source.is_end_stream()) {
            let mut body = self.release();
            body.0.shrink_to_fit();
            self.lookup.store(stored, Bytes::from_owner(body));
        }
    }

    fn release(&mut self) -> Counted {
        self.stored = None;
        Counted(std::mem::take(&mut self.body.0), self.body.1)
    }
}

/// A body that counts as held for as long as it exists.
struct Counted(Vec<u8>, &'static SharedCache);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.1.held.fetch_sub(self.0.len(), Relaxed);
    }
}

impl Body for Filling {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.source).poll_frame(context));
        match frame.as_ref().map(|frame| frame.as_ref().ok().and_then(Frame::data_ref)) {
            Some(Some(piece)) if this.stored.is_some() => {
                this.body.0.extend_from_slice(piece);
                let held = this.lookup.cache.held.fetch_add(piece.len(), Relaxed);
                if this.body.0.len() > this.largest || held > 2 * this.largest * LARGEST_SHARE {
                    this.release();
                }
            }
            // An error, or trailers, which are not stored.
            Some(None) => _ = this.release(),
            _ => {}
        }
        this.store_if_whole(frame.is_none());
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}
