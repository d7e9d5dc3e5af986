//! The TXT record that answers one challenge.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ChallengeRecord {
    /// The record's name after any CNAMEs, without a final dot.
    pub(super) name: String,
    /// The name that is validated, without `*.`.
    pub(super) domain: String,
    pub(super) key_authorization: String,
}

/// A request to a provider. Both are safe to repeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordChange {
    Add,
    Remove,
}

impl ChallengeRecord {
    pub(super) fn new(domain: &str, key_authorization: &str) -> Self {
        let domain = domain.trim_start_matches("*.").to_owned();
        Self { name: format!("_acme-challenge.{domain}"), domain, key_authorization: key_authorization.to_owned() }
    }

    pub(super) fn value(&self) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, self.key_authorization.as_bytes()))
    }

    /// The challenge's token (RFC 8555, section 8.1).
    pub(super) fn token(&self) -> &str {
        self.key_authorization.split('.').next().unwrap_or_default()
    }
}
