//! The case of the header names in stored responses.
//!
//! hyper keeps the case in a private extension, which holds on to the read buffer of its connection. One for each stored
//! response would take many times the cache's size. So a rule's responses share one if they have the same header names.

use std::collections::VecDeque;

use hyper::HeaderMap;
use hyper::ext::ReasonPhrase;
use hyper::http::Extensions;
use parking_lot::Mutex;
use siphasher::sip::SipHasher13;

/// The most sets of names, and so the most read buffers that are kept alive. The least recently used set makes room.
const MAX_HEADER_CASES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct HeaderCases(Mutex<VecDeque<HeaderCase>>);

#[derive(Debug)]
struct HeaderCase {
    key: u64,
    extensions: Extensions,
}

impl HeaderCases {
    pub(super) fn insert(&self, rule_id: u64, headers: &HeaderMap, mut extensions: Extensions) {
        // This belongs to one response alone.
        extensions.remove::<ReasonPhrase>();
        if extensions.is_empty() {
            return;
        }

        let key = key(rule_id, headers);
        let mut header_cases = self.0.lock();
        header_cases.retain(|header_case| header_case.key != key);
        header_cases.push_front(HeaderCase { key, extensions });
        header_cases.truncate(MAX_HEADER_CASES);
    }

    /// The extensions for a stored response.
    pub(super) fn find(&self, rule_id: u64, headers: &HeaderMap) -> Option<Extensions> {
        let key = key(rule_id, headers);
        let mut header_cases = self.0.lock();
        let index = header_cases.iter().position(|header_case| header_case.key == key)?;

        let header_case = header_cases.remove(index)?;
        let extensions = header_case.extensions.clone();
        header_cases.push_front(header_case);
        Some(extensions)
    }
}

/// A hash that does not depend on the order of the names.
fn key(rule_id: u64, headers: &HeaderMap) -> u64 {
    let hasher = SipHasher13::new_with_keys(rule_id, 0);
    headers.keys().map(|name| hasher.hash(name.as_ref())).fold(0, u64::wrapping_add)
}
