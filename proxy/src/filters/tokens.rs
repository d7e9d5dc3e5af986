//! Verifies JSON Web Tokens, and keeps the keys that their issuers publish.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::anyhow;
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_routes::Reason;
use overlay_routes::jwt::{JwtKey, JwtKeySet, JwtPolicy, JwtRejection, KeyAge, UnverifiedToken};
use overlay_routes::values::Url;
use parking_lot::Mutex;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};

use super::refusal::AuthRefusal;
use crate::clock::{now_ms, unix_ms};
use crate::status::problem;
use crate::upstream::{FetchTrust, HttpFetcher};

/// 2024-01-01. A clock before that has not been set since the machine booted.
const EARLIEST_UNIX: u64 = 1_704_067_200;
/// The shortest time between two fetches, however many tokens name unknown keys.
const FETCH_EVERY_MS: u64 = 5000;
/// How long an issuer that no request has needed is remembered.
const UNUSED_MS: u64 = 3_600_000;
/// How long `status` shows a failed fetch.
const FAILURE_SHOWN_MS: u64 = 60_000;
/// The values of `alg` that [`is_signed_by`] knows.
const ALGORITHMS: [&str; 10] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "Ed25519"];

/// The issuers' keys, by URL and by the servers that may supply them.
#[derive(Debug, Default)]
pub(crate) struct TokenIssuers(Mutex<BTreeMap<(String, FetchTrust), Arc<TokenIssuer>>>);

#[derive(Debug, Default)]
struct TokenIssuer {
    cached: Mutex<CachedKeys>,
    fetching: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Clone, Default)]
struct CachedKeys {
    keys: Option<Arc<JwtKeySet>>,
    fetched_ms: u64,
    tried_ms: u64,
    failure: Option<String>,
}

impl TokenIssuers {
    /// The headers for the backend, if the request has a valid token. `hosts` may supply the keys.
    pub(crate) async fn check(
        &self,
        jwt: &JwtPolicy,
        realm: &str,
        hosts: Option<&[String]>,
        headers: &HeaderMap,
        fetcher: &'static HttpFetcher,
    ) -> Result<HeaderMap, AuthRefusal> {
        let refuse = |rejection| AuthRefusal::of_token(realm, rejection);
        let token = bearer_token(headers).map_err(refuse)?;
        let unix_now = unix_ms() / 1000;
        if unix_now < EARLIEST_UNIX {
            return Err(refuse(JwtRejection::ClockBehind));
        }
        jwt.check_claims(&token, unix_now).map_err(refuse)?;

        let fetched = match &jwt.keys_url {
            Some(url) => Some(self.keys(url, FetchTrust::new(jwt.ca.as_ref(), hosts), &token, fetcher).await?),
            None => None,
        };
        let keys = jwt.keys.as_ref().or(fetched.as_deref()).ok_or(Reason::AuthUnavailable)?;

        check_signature(&token, keys).map_err(refuse)?;
        Ok(jwt.headers(&token).collect())
    }

    async fn keys(
        &self,
        url: &Url,
        trust: FetchTrust,
        token: &UnverifiedToken<'_>,
        fetcher: &'static HttpFetcher,
    ) -> Result<Arc<JwtKeySet>, AuthRefusal> {
        let issuer = Arc::clone(self.0.lock().entry((url.0.to_string(), trust.clone())).or_default());
        let CachedKeys { keys, fetched_ms, tried_ms, .. } = issuer.cached.lock().clone();
        let has_key = keys.as_ref().is_some_and(|keys| token.candidates(keys).next().is_some());
        let age = KeyAge::of(now_ms().saturating_sub(fetched_ms), now_ms().saturating_sub(tried_ms));
        let is_due = now_ms() >= tried_ms + FETCH_EVERY_MS && (!has_key || age != KeyAge::Fresh);

        if is_due && let Ok(fetching) = Arc::clone(&issuer.fetching).try_lock_owned() {
            let issuer = Arc::clone(&issuer);
            let url = url.clone();
            // A task of its own, so that a client that leaves does not end the fetch.
            tokio::spawn(async move {
                issuer.fetch(url, &trust, fetcher).await;
                drop(fetching);
            });
        }
        if has_key
            && age != KeyAge::Stale
            && let Some(keys) = keys
        {
            return Ok(keys);
        }

        // The request waits for the fetch in flight, if there is one.
        drop(issuer.fetching.lock().await);
        let CachedKeys { keys, failure, .. } = issuer.cached.lock().clone();
        keys.ok_or_else(|| AuthRefusal {
            response: Reason::AuthUnavailable.into(),
            cause: failure.map(|why| format!("the keys cannot be fetched: {why}")),
        })
    }

    /// The URLs that have never supplied keys and have failed recently, each with the cause.
    pub(crate) fn without_keys(&self) -> BTreeMap<String, String> {
        let all = self.0.lock();
        let failed = all.iter().filter_map(|((url, _), issuer)| {
            let cached = issuer.cached.lock();
            let is_current = cached.keys.is_none() && now_ms() < cached.tried_ms + FAILURE_SHOWN_MS;
            Some((url.clone(), cached.failure.clone().filter(|_| is_current)?))
        });
        failed.collect()
    }

    /// The recent failures to fetch keys.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut all = self.0.lock();
        all.retain(|_, issuer| Arc::strong_count(issuer) > 1 || now_ms() < issuer.cached.lock().tried_ms + UNUSED_MS);

        let failed = all.iter().filter_map(|((url, _), issuer)| {
            let cached = issuer.cached.lock();
            let why = cached.failure.as_ref()?;
            if now_ms() >= cached.tried_ms + FAILURE_SHOWN_MS {
                return None;
            }
            Some(problem(
                ProblemCode::ProxyFault,
                format!("the keys at {url} cannot be fetched"),
                why,
                "check the site's `jwt.keys_url`, and that its `hosts` name the host of that server",
            ))
        });
        failed.collect()
    }
}

impl TokenIssuer {
    async fn fetch(&self, url: Url, trust: &FetchTrust, fetcher: &HttpFetcher) {
        let body = fetcher.get(url.0, trust).await;
        let keys = body.and_then(|body| {
            JwtKeySet::try_from(String::from_utf8_lossy(&body).into_owned()).map_err(|why| anyhow!(why))
        });

        let mut cached = self.cached.lock();
        cached.tried_ms = now_ms();
        cached.failure = keys.as_ref().err().map(ToString::to_string);
        if let Ok(keys) = keys {
            cached.keys = Some(Arc::new(keys));
            cached.fetched_ms = now_ms();
        }
    }
}

fn bearer_token(headers: &HeaderMap) -> Result<UnverifiedToken<'_>, JwtRejection> {
    if headers.get_all(AUTHORIZATION).iter().count() > 1 {
        return Err(JwtRejection::Repeated);
    }
    UnverifiedToken::try_from(super::credentials(headers, "Bearer").ok_or(JwtRejection::Missing)?)
}

fn check_signature(token: &UnverifiedToken<'_>, keys: &JwtKeySet) -> Result<(), JwtRejection> {
    if !ALGORITHMS.contains(&token.algorithm.as_str()) {
        return Err(JwtRejection::Algorithm);
    }
    if token.candidates(keys).next().is_none() {
        return Err(JwtRejection::UnknownKey);
    }
    if !token.candidates(keys).any(|key| is_signed_by(token, key)) {
        return Err(JwtRejection::Signature);
    }
    Ok(())
}

/// Whether a key has signed a token. The key's kind limits the algorithms, so `none` and HMAC never pass.
fn is_signed_by(token: &UnverifiedToken<'_>, key: &JwtKey) -> bool {
    let message = token.signed.as_bytes();
    let given = &token.signature[..];
    let rsa = |n: &[u8], e: &[u8], scheme| RsaPublicKeyComponents { n, e }.verify(scheme, message, given);

    let verified = match (token.algorithm.as_str(), key) {
        ("RS256", JwtKey::Rsa(n, e)) => rsa(n, e, &signature::RSA_PKCS1_2048_8192_SHA256),
        ("RS384", JwtKey::Rsa(n, e)) => rsa(n, e, &signature::RSA_PKCS1_2048_8192_SHA384),
        ("RS512", JwtKey::Rsa(n, e)) => rsa(n, e, &signature::RSA_PKCS1_2048_8192_SHA512),
        ("PS256", JwtKey::Rsa(n, e)) => rsa(n, e, &signature::RSA_PSS_2048_8192_SHA256),
        ("PS384", JwtKey::Rsa(n, e)) => rsa(n, e, &signature::RSA_PSS_2048_8192_SHA384),
        ("PS512", JwtKey::Rsa(n, e)) => rsa(n, e, &signature::RSA_PSS_2048_8192_SHA512),
        ("ES256", JwtKey::Ec(point)) => {
            UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, point).verify(message, given)
        }
        ("ES384", JwtKey::Ec(point)) => {
            UnparsedPublicKey::new(&signature::ECDSA_P384_SHA384_FIXED, point).verify(message, given)
        }
        ("EdDSA" | "Ed25519", JwtKey::Ed(key)) => {
            UnparsedPublicKey::new(&signature::ED25519, key).verify(message, given)
        }
        _ => return false,
    };
    verified.is_ok()
}

#[cfg(test)]
mod tests;
