//! Hashes that are the same in every proxy and every run.

use std::hash::Hasher as _;

use ring::digest::{SHA256, digest};
use siphasher::sip::SipHasher13;

/// The SHA-256 of some bytes, in hexadecimal.
pub(crate) fn fingerprint(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A short hash of several texts.
pub(crate) fn short(parts: &[&str]) -> u64 {
    let mut hasher = SipHasher13::new();
    for part in parts {
        hasher.write(part.as_bytes());
        hasher.write(&[0]);
    }
    hasher.finish()
}
