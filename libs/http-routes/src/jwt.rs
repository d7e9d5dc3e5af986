//! JSON Web Tokens (RFC 7519) that are signed with a public key (RFC 7517 and 7518). The caller verifies the signature.
//!
//! Shared secrets are not supported, because every host of the cluster stores a site's definition.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::values::{CertificateList, Field, Url};

/// How far the issuer's clock may be from the proxy's.
const LEEWAY_SECONDS: f64 = 60.0;
/// The most by which a token may seem to come from the future.
const MAX_CLOCK_LAG_SECONDS: f64 = 24.0 * 3600.0;
/// A time in the year 5138.
const MAX_UNIX_SECONDS: f64 = 1e11;
/// The most keys of a set that are tried for one token.
const MAX_KEYS: usize = 32;
/// The event that marks a logout token of OpenID Connect, which need not have a `typ`.
const LOGOUT_EVENT: &str = "http://schemas.openid.net/event/backchannel-logout";
/// The age from which fetched keys are renewed in the background.
const RENEW_AFTER_MS: u64 = 240_000;
/// The age from which they admit nobody before the issuer has been asked.
const STALE_AFTER_MS: u64 = 300_000;

/// The tokens that a rule accepts.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JwtPolicy {
    /// The value of `iss`.
    pub issuer: String,
    /// A value of `aud`.
    pub audience: String,
    /// The issuer's keys.
    pub keys: Option<JwtKeySet>,
    /// The place from which the proxy fetches them.
    pub keys_url: Option<Url>,
    /// The authorities of that server's certificate; those of the system if absent.
    pub ca: Option<CertificateList>,
    /// The claims that the backend gets, each with its header.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<String, Field>,
}

/// A public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JwtKey {
    /// An RSA modulus and exponent.
    Rsa(Vec<u8>, Vec<u8>),
    /// An uncompressed point on P-256 or P-384.
    Ec(Vec<u8>),
    /// An Ed25519 key.
    Ed(Vec<u8>),
    /// A key that its issuer has published for one algorithm (RFC 8725, section 3.1).
    Only(String, Box<JwtKey>),
}

/// A set of keys, each with its id. Keys of other kinds, and for other uses, are left out.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct JwtKeySet(pub Vec<(Option<String>, JwtKey)>);

impl TryFrom<String> for JwtKeySet {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let set: Value = serde_json::from_str(&text).unwrap_or_default();
        let listed = set["keys"].as_array().ok_or("a key set is JSON with the list `keys`")?;
        if listed.iter().any(|key| key.get("d").or(key.get("k")).is_some()) {
            return Err("the set has a private or shared key; give only public ones");
        }
        let key = |key: &Value| {
            let part = |name: &str| URL_SAFE_NO_PAD.decode(key[name].as_str()?.trim_end_matches('=')).ok();
            let number = |name| Some(part(name)?.into_iter().skip_while(|byte| *byte == 0).collect());
            let public = match (key["kty"].as_str()?, key["crv"].as_str()) {
                ("RSA", _) => JwtKey::Rsa(number("n")?, number("e")?),
                ("EC", Some("P-256" | "P-384")) => JwtKey::Ec([vec![4], part("x")?, part("y")?].concat()),
                ("OKP", Some("Ed25519")) => JwtKey::Ed(part("x")?),
                _ => return None,
            };
            // The curve of any other key leaves no choice.
            let public = match (key["alg"].as_str(), &public) {
                (Some(algorithm), JwtKey::Rsa(..)) => JwtKey::Only(algorithm.to_owned(), Box::new(public)),
                _ => public,
            };
            key.get("use").is_none_or(|it| it == "sig").then(|| (key["kid"].as_str().map(str::to_owned), public))
        };
        let keys: Vec<_> = listed.iter().filter_map(key).collect();
        match keys.len() {
            1..=MAX_KEYS => Ok(Self(keys)),
            _ => Err("the set needs 1 to 32 signing keys of RSA, P-256, P-384 or Ed25519"),
        }
    }
}

/// The check that a token has failed. The messages fit into `error_description` (RFC 6750, section 3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum JwtRejection {
    #[error("the request has no bearer token")]
    Missing,
    #[error("the request has several Authorization headers")]
    Repeated,
    #[error("the token is not a signed JSON Web Token")]
    Malformed,
    #[error("the token needs an unsupported extension (crit)")]
    CriticalExtension,
    #[error("the token is neither an access token nor an ID token (typ, events)")]
    Purpose,
    #[error("the token's issuer (iss) is missing or wrong")]
    Issuer,
    #[error("the token's audience (aud) is missing or wrong")]
    Audience,
    #[error("the token has no expiry time (exp)")]
    NoExpiry,
    #[error("the token has expired (exp)")]
    Expired,
    #[error("the token is not valid yet (nbf)")]
    NotValidYet,
    #[error("the token's algorithm (alg) is not supported")]
    Algorithm,
    #[error("the issuer has no key for the token's key id (kid) and algorithm")]
    UnknownKey,
    #[error("the token's signature is wrong")]
    Signature,
    #[error("the proxy's clock is behind, so it cannot tell whether the token has expired")]
    ClockBehind,
}

/// A token whose signature has not been verified.
#[derive(Debug)]
pub struct UnverifiedToken<'a> {
    /// The value of `alg`.
    pub algorithm: String,
    /// The value of `kid`.
    pub key_id: Option<String>,
    /// The signed text.
    pub signed: &'a str,
    /// The signature.
    pub signature: Vec<u8>,
    claims: Value,
}

impl<'a> TryFrom<&'a str> for UnverifiedToken<'a> {
    type Error = JwtRejection;

    fn try_from(text: &'a str) -> Result<Self, JwtRejection> {
        let decode = |part| URL_SAFE_NO_PAD.decode(part).map_err(|_| JwtRejection::Malformed);
        let json = |part| serde_json::from_slice::<Value>(&decode(part)?).map_err(|_| JwtRejection::Malformed);
        let (signed, signature) = text.rsplit_once('.').ok_or(JwtRejection::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(JwtRejection::Malformed)?;

        let header = json(header)?;
        if header.get("crit").is_some() {
            return Err(JwtRejection::CriticalExtension);
        }
        if !may_grant_access(&header["typ"]) {
            return Err(JwtRejection::Purpose);
        }

        Ok(Self {
            algorithm: header["alg"].as_str().ok_or(JwtRejection::Malformed)?.to_owned(),
            key_id: header["kid"].as_str().map(str::to_owned),
            signed,
            signature: decode(signature)?,
            claims: json(claims)?,
        })
    }
}

impl<'a> UnverifiedToken<'a> {
    /// Parses the compact form.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        Self::try_from(text).ok()
    }

    /// The keys that may have signed it.
    pub fn candidates<'k>(&self, keys: &'k JwtKeySet) -> impl Iterator<Item = &'k JwtKey> {
        let named = keys.0.iter().filter(|(id, _)| id.is_none() || self.key_id.is_none() || *id == self.key_id);
        named.filter_map(|(_, key)| match key {
            JwtKey::Only(algorithm, key) => (*algorithm == self.algorithm).then_some(&**key),
            key => Some(key),
        })
    }
}

impl JwtPolicy {
    /// Whether a token's claims are acceptable at a time.
    #[must_use]
    pub fn accepts(&self, token: &UnverifiedToken<'_>, unix_seconds: u64) -> bool {
        self.check_claims(token, unix_seconds).is_ok()
    }

    /// Checks a token's claims at a time.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn check_claims(&self, token: &UnverifiedToken<'_>, unix_seconds: u64) -> Result<(), JwtRejection> {
        let claims = &token.claims;
        if claims["iss"] != *self.issuer {
            return Err(JwtRejection::Issuer);
        }
        if claims["events"].get(LOGOUT_EVENT).is_some() {
            return Err(JwtRejection::Purpose);
        }

        let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
        if !audiences.iter().any(|audience| *audience == *self.audience) {
            return Err(JwtRejection::Audience);
        }

        let now = unix_seconds as f64;
        let end = claims["exp"].as_f64().ok_or(JwtRejection::NoExpiry)?;
        if now >= end + LEEWAY_SECONDS {
            return Err(JwtRejection::Expired);
        }
        if let Some(start) = claims.get("nbf")
            && start.as_f64().is_none_or(|start| now + LEEWAY_SECONDS < start)
        {
            return Err(JwtRejection::NotValidYet);
        }

        // A clock that is far behind would let expired tokens in. Some issuers wrongly write milliseconds.
        let issued = claims["iat"].as_f64().filter(|issued| *issued < MAX_UNIX_SECONDS);
        if issued.is_some_and(|issued| issued > now + MAX_CLOCK_LAG_SECONDS) {
            return Err(JwtRejection::ClockBehind);
        }
        Ok(())
    }

    /// The headers that tell the backend a token's claims.
    pub fn headers(&self, token: &UnverifiedToken<'_>) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
        self.claims.iter().filter_map(|(claim, Field(name))| {
            let value = token.claims.get(claim).or_else(|| nested(&token.claims, claim))?;
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            Some((name.clone(), HeaderValue::from_bytes(text.as_bytes()).ok()?))
        })
    }
}

/// The claim with a name such as `realm_access.roles`.
fn nested<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    name.split('.').try_fold(claims, |outer, part| outer.get(part))
}

/// Whether a `typ` leaves room for an access token or an ID token. Issuers sign other kinds with the same keys (RFC 8725, section 3.11).
fn may_grant_access(kind: &Value) -> bool {
    let kind = kind.as_str().unwrap_or_default().to_ascii_lowercase();
    let purpose = kind.strip_suffix("+jwt").and_then(|name| name.rsplit(['/', '-', '.']).next());
    purpose.is_none_or(|purpose| matches!(purpose, "at" | "id" | "id_token" | "access" | "access_token"))
}

/// The state of fetched keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyAge {
    /// They are used as they are.
    Fresh,
    /// They are used, and fetched again meanwhile.
    Due,
    /// A request waits until they have been fetched again, or that has failed.
    Stale,
}

impl KeyAge {
    /// The state by the milliseconds since the last fetch that worked, and since the last attempt.
    #[must_use]
    pub fn of(since_fetch_ms: u64, since_attempt_ms: u64) -> Self {
        if since_attempt_ms >= STALE_AFTER_MS {
            Self::Stale
        } else if since_fetch_ms >= RENEW_AFTER_MS {
            Self::Due
        } else {
            Self::Fresh
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn issuer_audience_and_times_all_count() {
        let jwt: JwtPolicy = crate::values::read(json!({ "issuer": "i", "audience": "a" })).unwrap();
        let accepts = |claims: Value| {
            let [header, claims] = [json!({ "alg": "ES256" }), claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
            jwt.accepts(&UnverifiedToken::parse(&format!("{header}.{claims}.")).unwrap(), 1000)
        };
        assert!(accepts(json!({ "iss": "i", "aud": ["x", "a"], "exp": 1001, "nbf": 999 })));
        for bad in [
            json!({ "iss": "j", "aud": "a", "exp": 1001 }),
            json!({ "iss": "i", "aud": "b", "exp": 1001 }),
            json!({ "iss": "i", "aud": "a", "exp": 900 }),
            json!({ "iss": "i", "aud": "a" }),
            json!({ "iss": "i", "aud": "a", "exp": 2000, "nbf": 1100 }),
            json!({ "iss": "i", "aud": "a", "exp": 200_000, "iat": 100_000 }),
            json!([]),
        ] {
            assert!(!accepts(bad.clone()), "{bad}");
        }
    }

    #[test]
    fn secret_keys_are_refused() {
        let keys = |key: Value| JwtKeySet::try_from(json!({ "keys": [key] }).to_string());
        assert!(keys(json!({ "kty": "OKP", "crv": "Ed25519", "x": "AA" })).is_ok());
        assert!(keys(json!({ "kty": "OKP", "crv": "Ed25519", "x": "AA", "d": "AA" })).is_err());
        assert!(keys(json!({ "kty": "oct", "k": "AA" })).is_err());
    }

    #[test]
    fn idle_keys_are_not_used_before_the_issuer_has_been_asked() {
        assert_eq!(KeyAge::of(1000, 1000), KeyAge::Fresh);
        assert_eq!(KeyAge::of(250_000, 250_000), KeyAge::Due);
        assert_eq!(KeyAge::of(330_000, 330_000), KeyAge::Stale);
        assert_eq!(KeyAge::of(330_000, 1000), KeyAge::Due, "an issuer that is down holds up one request only");
    }
}
