//! The mark of a first contact: a MAC in the last 8 bytes of its nonce, which tells it from junk before any key agreement.
//!
//! Its key comes from the recipient's identity, which members and tokens have, and which never travels in clear. A mark only chooses
//! a budget and authenticates nobody.

use crate::crypto::{first_eight, kdf};
use crate::identity::IdentityPublic;

const MARK_DOMAIN: &[u8] = b"overlay contact mark v1\0";
const MARK_BYTES: usize = 8;

/// A mark that was verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ContactMark(u64);

impl ContactMark {
    /// The mark at the end of an INTRODUCE's or a JOIN's header, if it was made for this recipient.
    pub(crate) fn verify(recipient: &IdentityPublic, header: &[u8]) -> Option<Self> {
        let (covered, found) = header.split_last_chunk::<MARK_BYTES>()?;
        let found = u64::from_be_bytes(*found);
        (found == u64::from_be_bytes(mac(recipient, covered))).then_some(Self(found))
    }
}

/// Replaces the end of a random nonce by the mark. `header_with` makes the header, which ends with the nonce.
pub(crate) fn mark_nonce(
    recipient: &IdentityPublic,
    nonce: &mut [u8; 24],
    header_with: impl FnOnce(&[u8; 24]) -> Vec<u8>,
) {
    let header = header_with(nonce);
    let mark = mac(recipient, &header[..header.len() - MARK_BYTES]);
    nonce[24 - MARK_BYTES..].copy_from_slice(&mark);
}

fn mac(recipient: &IdentityPublic, covered: &[u8]) -> [u8; MARK_BYTES] {
    first_eight(&kdf(recipient.as_bytes(), &[MARK_DOMAIN, covered]))
}
