//! Writes a rule and its values in the form from which they are parsed.
//!
//! A proxy refuses keys that it does not know. Keys with their default value are left out, so a new key affects only the rules that
//! use it.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::{CookieName, HtpasswdUser, PathAndQuery, Rule, SignIn, UpstreamProtocol, ValueMatch};
use crate::cors::Origin;
use crate::jwt::{JwtKey, JwtKeySet};
use crate::keys::KeyValue;
use crate::limit::{Frequency, LimitBy};
use crate::rewrite::{HostName, Path, Template};
use crate::values::{
    AnchoredRegex, CertificateList, Field, FieldValue, Method, Range, RuleTarget, Size, Url, WeightedTargets,
};

/// The length of one coordinate of a point on P-384.
const P384_COORDINATE_BYTES: usize = 48;

impl Rule {
    /// The keys that differ from their defaults.
    #[must_use]
    pub fn to_table(&self) -> Map<String, Value> {
        let Ok(Value::Object(mut table)) = serde_json::to_value(self) else {
            unreachable!("a rule is a struct, and the keys of its maps are strings");
        };
        table.values_mut().for_each(remove_nulls);
        table
    }
}

impl KeyValue for WeightedTargets {
    fn is_default(&self) -> bool {
        self.0.is_empty()
    }
}

impl KeyValue for UpstreamProtocol {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        Value::Object(table) => {
            table.retain(|_, value| !value.is_null());
            table.values_mut().for_each(remove_nulls);
        }
        _ => {}
    }
}

/// Implements `Serialize` for types that are written as a string.
macro_rules! written_as {
    ($($name:ty: |$value:ident| $text:expr;)+) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let $value = self;
                serializer.collect_str(&$text)
            }
        }
    )+};
}

written_as! {
    LimitBy: |by| bucket_key(by);
    CertificateList: |certificates| pem(certificates);
    CookieName: |name| name.0;
    Field: |name| name.0;
    FieldValue: |value| String::from_utf8_lossy(value.0.as_bytes());
    Frequency: |frequency| rate(frequency);
    HostName: |name| name.0;
    JwtKeySet: |keys| key_set(keys);
    Method: |method| method.0;
    Origin: |origin| origin.0;
    Path: |path| path.0;
    PathAndQuery: |target| target.0;
    AnchoredRegex: |pattern| pattern.source();
    Range: |range| range.0;
    SignIn: |url| url.0;
    Size: |size| format!("{}B", size.0);
    RuleTarget: |target| target;
    Template: |template| template.0;
    Url: |url| url.0;
    HtpasswdUser: |user| format!("{}:{}", user.name, user.hash);
}

impl Serialize for WeightedTargets {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(target, weight)| (target, weight)))
    }
}

impl Serialize for ValueMatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Exactly(text) => serializer.serialize_str(text),
            Self::Like(pattern) => serializer.collect_map([("regex", pattern)]),
        }
    }
}

fn bucket_key(by: &LimitBy) -> String {
    match by {
        LimitBy::Client => "client".to_owned(),
        LimitBy::Site => "site".to_owned(),
        LimitBy::Header(name) => format!("header:{name}"),
    }
}

fn rate(frequency: &Frequency) -> String {
    match frequency.0 {
        (count, 1) => format!("{count}/s"),
        (count, 60) => format!("{count}/m"),
        (count, _) => format!("{count}/h"),
    }
}

fn pem(certificates: &CertificateList) -> String {
    let block = |der| format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der));
    certificates.0.iter().map(block).collect()
}

/// A JSON Web Key (RFC 7517, section 4).
#[derive(Default, Serialize)]
struct Jwk<'a> {
    kty: &'a str,
    kid: Option<&'a str>,
    alg: Option<&'a str>,
    crv: Option<&'a str>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

fn key_set(keys: &JwtKeySet) -> Value {
    let keys: Vec<_> = keys.0.iter().map(|(id, key)| Jwk { kid: id.as_deref(), ..jwk(key) }).collect();
    let mut set = serde_json::json!({ "keys": keys });
    remove_nulls(&mut set);
    set
}

fn jwk(key: &JwtKey) -> Jwk<'_> {
    let encode = |bytes: &[u8]| Some(URL_SAFE_NO_PAD.encode(bytes));
    match key {
        JwtKey::Rsa(modulus, exponent) => Jwk { kty: "RSA", n: encode(modulus), e: encode(exponent), ..Jwk::default() },
        JwtKey::Ec(point) => {
            // The first byte marks the point as uncompressed.
            let coordinates = point.get(1..).unwrap_or_default();
            let (x, y) = coordinates.split_at(coordinates.len() / 2);
            let curve = if x.len() == P384_COORDINATE_BYTES { "P-384" } else { "P-256" };
            Jwk { kty: "EC", crv: Some(curve), x: encode(x), y: encode(y), ..Jwk::default() }
        }
        JwtKey::Ed(public) => Jwk { kty: "OKP", crv: Some("Ed25519"), x: encode(public), ..Jwk::default() },
        JwtKey::Only(algorithm, key) => Jwk { alg: Some(algorithm), ..jwk(key) },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::values::read;

    #[test]
    fn every_kind_of_value_is_written_as_it_was_read() {
        let keys = json!({ "keys": [
            { "kty": "RSA", "kid": "one", "alg": "RS256", "n": "AQID", "e": "AQAB" },
            { "kty": "EC", "crv": "P-256", "x": "AQID", "y": "BAUG" },
            { "kty": "OKP", "crv": "Ed25519", "x": "AQID" },
        ] });
        let written = json!({
            "path": "/caf%C3%A9", "regex": "^(?:/a)$", "method": ["GET"],
            "header": { "a": "é", "b": { "regex": "x|y" } },
            "to": { "api:http": 9, "next": 1 },
            "redirect": { "scheme": "https", "host": "a.test", "path": "/${1}" },
            "request_headers": { "set": { "a": "é" }, "remove": ["b"] },
            "affinity": "Session", "protocol": "same", "timeout": "1m30s", "max_body": "7B", "cache": true,
            "rate_limit": [{ "rate": "1/s" }, { "rate": "2/m", "by": "site" }, { "rate": "3/h", "by": "header:a" }],
            "sources": ["10.0.0.0/8", "fd00::/8"],
            "basic_auth": [format!("ann:$2y$04${}", "a".repeat(53))],
            "jwt": { "issuer": "i", "audience": "a", "keys": keys.to_string(), "keys_url": "https://a.test/k?x" },
            "forward_auth": { "to": "auth", "path": "/check?a=1", "sign_in": "/start?rd=" },
        });

        assert_eq!(Value::Object(read::<Rule>(written.clone()).unwrap().to_table()), written);
    }

    #[test]
    fn written_certificates_are_read_back() {
        let certificates = CertificateList::try_from(include_str!("../authority.test.pem").repeat(2)).unwrap();
        assert_eq!(read(json!(certificates)), Ok(certificates));
    }

    #[test]
    fn unused_keys_are_left_out_but_an_empty_table_stays() {
        let rule = Rule { retry: Some(Box::default()), ..Rule::default() };
        assert_eq!(Value::Object(rule.to_table()), json!({ "retry": {} }));
    }

    #[test]
    fn tls_needs_a_name_unless_it_is_not_verified() {
        for written in [json!({ "tls": { "name": "a.test" } }), json!({ "tls": { "verify": false } })] {
            assert_eq!(Value::Object(read::<Rule>(written.clone()).unwrap().to_table()), written);
        }
        assert!(read::<Rule>(json!({ "tls": {} })).is_err());
    }
}
