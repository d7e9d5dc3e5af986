//! The responses to pending ACME challenges: HTTP-01 (RFC 8555, section 8.3) and TLS-ALPN-01 (RFC 8737).

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::clock::now_ms;
use crate::tls;

/// How long a response is kept.
const LIFETIME_MS: u64 = 300_000;
/// The most responses. The oldest gives way to a new one.
const MAX_PENDING: usize = 256;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ChallengeResponse {
    pub(super) name: String,
    /// The token, a dot, and the thumbprint of the account's key.
    pub(super) key_authorization: String,
}

impl ChallengeResponse {
    fn has_token(&self, token: &str) -> bool {
        self.key_authorization.split('.').next() == Some(token)
    }
}

#[derive(Debug, Default)]
pub(crate) struct PendingChallenges {
    /// The newest comes last.
    pending: Mutex<VecDeque<PendingChallenge>>,
}

#[derive(Debug)]
struct PendingChallenge {
    response: ChallengeResponse,
    expires_ms: u64,
}

impl PendingChallenges {
    pub(super) fn insert(&self, response: ChallengeResponse) {
        let now_ms = now_ms();
        let mut pending = self.pending.lock();

        pending.retain(|entry| now_ms < entry.expires_ms);
        if pending.len() >= MAX_PENDING {
            pending.pop_front();
        }
        pending.push_back(PendingChallenge { response, expires_ms: now_ms + LIFETIME_MS });
    }

    /// The response body for HTTP-01.
    pub(crate) fn http_response(&self, name: &str, token: &str) -> Option<String> {
        self.key_authorization(|response| response.name == name && response.has_token(token))
    }

    /// The certificate for TLS-ALPN-01.
    pub(crate) fn tls_certificate(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let key_authorization = self.key_authorization(|response| response.name == name)?;
        let hash = digest(&SHA256, key_authorization.as_bytes());

        let mut params = CertificateParams::new([name.to_owned()]).ok()?;
        params.custom_extensions = vec![CustomExtension::new_acme_identifier(hash.as_ref())];
        let key = KeyPair::generate().ok()?;
        let certificate = params.self_signed(&key).ok()?.der().clone();

        let key = tls::PROVIDER.key_provider.load_private_key(PrivateKeyDer::Pkcs8(key.serialize_der().into())).ok()?;
        Some(Arc::new(CertifiedKey::new(vec![certificate], key)))
    }

    fn key_authorization(&self, matches: impl Fn(&ChallengeResponse) -> bool) -> Option<String> {
        let pending = self.pending.lock();
        let newest = pending.iter().rfind(|entry| matches(&entry.response) && now_ms() < entry.expires_ms)?;
        Some(newest.response.key_authorization.clone())
    }
}
