//! A cache of rendered responses. A change wakes all watchers of a part at once, and they all get the same bytes.

use std::collections::VecDeque;
use std::net::IpAddr;

use axum::body::Bytes;
use overlay_services::consul::ConsulFilter;
use parking_lot::Mutex;

/// Limits of the cache.
const MAX_ANSWERS: usize = 64;
const MAX_BYTES: usize = 16 * 1024 * 1024;

/// Everything that a response depends on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ResponseKey {
    /// The container that asks. All users of the host see the same.
    pub(super) container: Option<IpAddr>,
    pub(super) path: String,
    pub(super) filter: ConsulFilter,
    pub(super) index: u64,
}

/// The last answers, the oldest first.
#[derive(Debug, Default)]
pub(super) struct RenderCache(Mutex<VecDeque<(ResponseKey, Bytes)>>);

impl RenderCache {
    /// Returns the cached response, or renders and caches it.
    pub(super) fn get(&self, key: ResponseKey, make: impl FnOnce() -> Vec<u8>) -> Bytes {
        let mut cache = self.0.lock();
        if let Some((_, bytes)) = cache.iter().rev().find(|(known, _)| *known == key) {
            return bytes.clone();
        }
        let bytes = Bytes::from(make());
        // Responses with an older index are never requested again.
        cache.retain(|(known, _)| {
            known.container != key.container || known.path != key.path || known.filter != key.filter
        });
        cache.push_back((key, bytes.clone()));
        while cache.len() > MAX_ANSWERS || cache.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > MAX_BYTES {
            cache.pop_front();
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_is_made_once_for_each_number_and_what_is_kept_is_bounded() {
        let (response_cache, mut made) = (RenderCache::default(), 0);
        let mut ask = |path: &str, index, bytes| {
            let key = ResponseKey { container: None, path: path.to_owned(), filter: ConsulFilter::default(), index };
            response_cache.get(key, || {
                made += 1;
                vec![0; bytes]
            });
            made
        };
        assert_eq!(
            [ask("/a", 1, 5), ask("/a", 1, 5), ask("/b", 1, 5), ask("/a", 2, 5), ask("/a", 2, 5)],
            [1, 1, 2, 3, 3]
        );
        assert_eq!(ask("/large", 1, MAX_BYTES + 1), 4);
        assert!(response_cache.0.lock().is_empty());
        let mut ask = |number: usize| {
            let key =
                ResponseKey { container: None, path: number.to_string(), filter: ConsulFilter::default(), index: 1 };
            response_cache.get(key, Vec::new);
        };
        (0..2 * MAX_ANSWERS).for_each(&mut ask);
        assert_eq!(response_cache.0.lock().len(), MAX_ANSWERS);
    }
}
