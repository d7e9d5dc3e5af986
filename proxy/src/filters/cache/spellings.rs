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
const MAX_SPELLINGS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Spellings(Mutex<VecDeque<Spelling>>);

#[derive(Debug)]
struct Spelling {
    key: u64,
    extensions: Extensions,
}

impl Spellings {
    pub(super) fn insert(&self, rule_id: u64, headers: &HeaderMap, mut extensions: Extensions) {
        // This belongs to one response alone.
        extensions.remove::<ReasonPhrase>();
        if extensions.is_empty() {
            return;
        }

        let key = key(rule_id, headers);
        let mut spellings = self.0.lock();
        spellings.retain(|spelling| spelling.key != key);
        spellings.push_front(Spelling { key, extensions });
        spellings.truncate(MAX_SPELLINGS);
    }

    /// The extensions for a stored response.
    pub(super) fn find(&self, rule_id: u64, headers: &HeaderMap) -> Option<Extensions> {
        let key = key(rule_id, headers);
        let mut spellings = self.0.lock();
        let index = spellings.iter().position(|spelling| spelling.key == key)?;

        let spelling = spellings.remove(index)?;
        let extensions = spelling.extensions.clone();
        spellings.push_front(spelling);
        Some(extensions)
    }
}

/// A hash that does not depend on the order of the names.
fn key(rule_id: u64, headers: &HeaderMap) -> u64 {
    let hasher = SipHasher13::new_with_keys(rule_id, 0);
    headers.keys().map(|name| hasher.hash(name.as_ref())).fold(0, u64::wrapping_add)
}
