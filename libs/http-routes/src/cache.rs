//! A shared cache by RFC 9111, in bounded memory. It stores only what a response allows explicitly, and never serves a stale response.
//!
//! A response belongs to its scheme, host and target, and to the rule that fetched it. The least recently used target makes room.

mod freshness;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode};

pub use self::freshness::{CacheAudience, CacheFreshness};
use self::freshness::{CacheControl, date};
use crate::matching::field;
use crate::normalise::tokens;

/// The most responses for one target.
const MAX_VARIANTS: usize = 16;
/// The estimated memory of an entry and of a header, beside their texts.
const OVERHEAD_BYTES: (usize, usize) = (512, 128);
/// The conditions that the cache answers itself.
pub const CONDITIONS: [HeaderName; 2] = [header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE];

/// A response in the cache.
#[derive(Debug, Clone)]
pub struct CachedResponse {
    /// Its status.
    pub status: StatusCode,
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body.
    pub body: Bytes,
    freshness: CacheFreshness,
    /// The rule that fetched it.
    rule: u64,
    /// The request's values of the headers in `Vary`.
    selected_by: Vec<(HeaderName, Option<Vec<u8>>)>,
}

/// Whether a request may be answered from the cache, or its response be stored.
#[must_use]
pub fn is_cacheable(method: &Method, request: &HeaderMap) -> bool {
    let others = [header::RANGE, header::IF_MATCH, header::IF_UNMODIFIED_SINCE];
    *method == Method::GET
        && !others.iter().any(|name| request.contains_key(name))
        && !CacheControl::of(request).has("no-store")
}

/// A copy that does not keep the buffer of its connection alive.
fn detached(value: &HeaderValue) -> HeaderValue {
    HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone())
}

impl CachedResponse {
    /// A response that still lacks its body.
    #[must_use]
    pub fn new(
        rule: u64,
        request: &HeaderMap,
        (status, headers): (StatusCode, &HeaderMap),
        freshness: CacheFreshness,
    ) -> Self {
        let varied = tokens(headers, header::VARY).filter_map(|name| name.parse::<HeaderName>().ok());
        let selected_by = varied.map(|name| (name.clone(), field(request, &name).map(Into::into))).collect();
        let mut headers: HeaderMap = headers.iter().map(|(name, value)| (name.clone(), detached(value))).collect();
        headers.entry(header::DATE).or_insert_with(|| freshness.arrival());
        Self { status, headers, body: Bytes::new(), freshness, rule, selected_by }
    }

    /// Whether it may answer a request without asking the backend.
    #[must_use]
    pub fn is_fresh_for(&self, request: &HeaderMap, now_ms: u64) -> bool {
        self.freshness.satisfies(request, now_ms)
    }

    /// Its age in seconds.
    #[must_use]
    pub fn age(&self, now_ms: u64) -> u64 {
        self.freshness.age(now_ms)
    }

    /// The conditions that ask the backend whether it is still valid.
    pub fn validators(&self) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
        let pairs = CONDITIONS.into_iter().zip([header::ETAG, header::LAST_MODIFIED]);
        pairs.filter_map(|(condition, validator)| Some((condition, self.headers.get(validator)?.clone())))
    }

    /// Whether a 304 is about this response, and not about another version (section 4.3.4).
    #[must_use]
    pub fn is_validated_by(&self, response: &HeaderMap) -> bool {
        let Some(tag) = response.get(header::ETAG) else {
            let dates = response.get(header::LAST_MODIFIED).zip(self.headers.get(header::LAST_MODIFIED));
            return dates.is_none_or(|(told, own)| told == own);
        };
        let weak = tag.as_bytes().strip_prefix(b"W/");
        self.headers.get(header::ETAG).is_some_and(|own| own == tag || weak == Some(own.as_bytes()))
    }

    /// Its headers, brought up to date by a 304 (section 3.2).
    #[must_use]
    pub fn updated(&self, response: &HeaderMap) -> HeaderMap {
        let (mut headers, mut updates) = (self.headers.clone(), response.clone());
        headers.remove(header::AGE);
        headers.remove(header::DATE);
        // These describe the stored bytes.
        for name in [header::CONTENT_LENGTH, header::CONTENT_ENCODING, header::CONTENT_RANGE, header::ETAG] {
            updates.remove(name);
        }
        updates.remove("content-md5");
        headers.extend(updates);
        headers
    }

    fn fits(&self, rule: u64, request: &HeaderMap) -> bool {
        self.rule == rule
            && self.selected_by.iter().all(|(name, value)| field(request, name).as_deref() == value.as_deref())
    }

    /// The memory that it takes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let fields = self.headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        let selecting = self.selected_by.iter().map(|(_, value)| value.as_ref().map_or(0, Vec::len));
        OVERHEAD_BYTES.0
            + self.body.len()
            + fields.chain(selecting).map(|bytes| bytes + OVERHEAD_BYTES.1).sum::<usize>()
    }
}

/// Whether the client has this response already, by the conditions of its request (section 4.3.2).
#[must_use]
pub fn is_unchanged(request: &HeaderMap, response: &HeaderMap) -> bool {
    fn opaque(tag: &str) -> &str {
        tag.strip_prefix("W/").unwrap_or(tag)
    }
    if request.contains_key(header::IF_NONE_MATCH) {
        let own = response.get(header::ETAG).and_then(|tag| tag.to_str().ok()).map(opaque);
        return tokens(request, header::IF_NONE_MATCH).any(|tag| tag == "*" || Some(opaque(tag)) == own);
    }
    let changed = date(response, header::LAST_MODIFIED).or_else(|| date(response, header::DATE));
    changed.zip(date(request, header::IF_MODIFIED_SINCE)).is_some_and(|(changed, known)| changed <= known)
}

/// The responses for one target.
#[derive(Debug, Default)]
struct CachedVariants {
    /// The newest comes last.
    responses: Vec<Arc<CachedResponse>>,
    used: u64,
    bytes: usize,
}

/// The stored responses, by URL.
#[derive(Debug, Default)]
pub struct ResponseCache {
    entries: BTreeMap<Arc<str>, CachedVariants>,
    by_use: BTreeMap<u64, Arc<str>>,
    uses: u64,
    bytes: usize,
}

impl ResponseCache {
    /// The memory in use.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The response that fits a request, whether it is fresh or not.
    pub fn find(&mut self, url: &str, rule: u64, request: &HeaderMap) -> Option<Arc<CachedResponse>> {
        let variants = self.entries.get_mut(url)?;
        self.uses += 1;
        let key = self.by_use.remove(&std::mem::replace(&mut variants.used, self.uses))?;
        self.by_use.insert(self.uses, key);
        variants.responses.iter().rfind(|stored| stored.fits(rule, request)).cloned()
    }

    /// Stores a response in place of the one for the same requests, within `capacity` bytes.
    pub fn insert(&mut self, url: &str, stored: Arc<CachedResponse>, capacity: usize) {
        let mut responses = self.take(url);
        responses.retain(|old| old.rule != stored.rule || old.selected_by != stored.selected_by);
        responses.push(stored);
        responses.drain(..responses.len().saturating_sub(MAX_VARIANTS));
        let (url, bytes): (Arc<str>, _) =
            (url.into(), url.len() + responses.iter().map(|it| it.bytes()).sum::<usize>());
        (self.uses, self.bytes) = (self.uses + 1, self.bytes + bytes);
        self.by_use.insert(self.uses, Arc::clone(&url));
        self.entries.insert(url, CachedVariants { responses, used: self.uses, bytes });
        self.shrink(capacity);
    }

    /// Removes the responses for a URL.
    pub fn remove(&mut self, url: &str) {
        self.take(url);
    }

    /// Removes responses until the rest fits `capacity` bytes.
    pub fn shrink(&mut self, capacity: usize) {
        while self.bytes > capacity
            && let Some((_, url)) = self.by_use.pop_first()
        {
            self.take(&url);
        }
    }

    fn take(&mut self, url: &str) -> Vec<Arc<CachedResponse>> {
        let Some(variants) = self.entries.remove(url) else { return Vec::new() };
        self.by_use.remove(&variants.used);
        self.bytes -= variants.bytes;
        variants.responses
    }
}

/// Forbids shared caches to store a response. The client's own cache may go on as before.
pub fn make_private(response: &mut HeaderMap) {
    let is_kept = |directive: &&str| {
        let name = directive.split('=').next().unwrap_or_default().to_ascii_lowercase();
        !directive.contains('"')
            && matches!(
                name.as_str(),
                "max-age" | "no-cache" | "no-store" | "no-transform" | "must-revalidate" | "immutable"
            )
    };
    let kept = crate::normalise::tokens(response, header::CACHE_CONTROL).filter(is_kept);
    let line = ["private"].into_iter().chain(kept).collect::<Vec<_>>().join(", ");
    response.insert(header::CACHE_CONTROL, line.try_into().expect("the directives come from a header"));

    // These overrule Cache-Control at content delivery networks (RFC 9213).
    response.remove("cdn-cache-control");
    response.remove("surrogate-control");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::normalise::tests::head;

    fn stored(rule: u64, language: &str) -> Arc<CachedResponse> {
        let request = head("GET /", &[("accept-language", language)]).headers;
        let response = head("GET /", &[("cache-control", "max-age=9"), ("vary", "Accept-Language")]).headers;
        let freshness =
            CacheFreshness::of((StatusCode::OK, &response), freshness::CacheAudience::Anybody, 0..0).unwrap();
        Arc::new(CachedResponse {
            body: vec![0; 1000].into(),
            ..CachedResponse::new(rule, &request, (StatusCode::OK, &response), freshness)
        })
    }

    #[test]
    fn answer_belongs_to_its_rule_and_the_headers_that_it_varies_by() {
        let mut cache = ResponseCache::default();
        cache.insert("u", stored(1, "de"), usize::MAX);
        let mut has =
            |rule, language| cache.find("u", rule, &head("GET /", &[("accept-language", language)]).headers).is_some();
        assert_eq!([has(1, "de"), has(1, "en"), has(2, "de")], [true, false, false]);
    }

    #[test]
    fn least_recently_used_goes_and_the_memory_stays_bounded() {
        let (mut cache, request) = (ResponseCache::default(), head("GET /", &[("accept-language", "de")]).headers);
        for n in 0..100 {
            cache.insert(&n.to_string(), stored(1, "de"), 10_000);
            assert!(cache.find("0", 1, &request).is_some() && cache.bytes() <= 10_000);
        }
        assert!(cache.find("1", 1, &request).is_none());
        cache.shrink(0);
        assert_eq!((cache.bytes(), cache.entries.len(), cache.by_use.len()), (0, 0, 0));
    }
}
