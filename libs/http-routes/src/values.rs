//! The small values that definitions consist of. Each is checked as it is read, so a value that exists is valid.

use std::fmt;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderName, HeaderValue, Uri};
use overlay_wire::Prefix;
use overlay_wire::service::is_service_name;
use regex_lite::{Regex, RegexBuilder};
use rustls_pki_types::CertificateDer;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::backend_url::{self, BackendUrl, UrlError};

/// The most services that one rule divides its requests among.
const MAX_TARGETS: usize = 16;
/// The most bytes of a compiled regular expression. Matching takes time in proportion to it.
const MAX_PATTERN_BYTES: usize = 32 * 1024;
/// Headers that the proxy owns, because they frame or address a message.
const OWN_FIELDS: [&str; 7] =
    ["host", "connection", "content-length", "transfer-encoding", "upgrade", "te", "keep-alive"];

/// Why a definition is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}{}{why}", if key.is_empty() { "" } else { ": " })]
pub struct ValidationError {
    /// The path of the key at fault; empty for the whole.
    pub key: String,
    /// The cause.
    pub why: String,
}

impl ValidationError {
    /// Builds the error.
    pub fn new(key: impl Into<String>, why: impl Into<String>) -> Self {
        Self { key: key.into(), why: why.into() }
    }

    /// The same error, seen from the table that contains its own.
    #[must_use]
    pub fn below(self, parent: &str) -> Self {
        let dot = if parent.is_empty() || self.key.is_empty() { "" } else { "." };
        Self { key: format!("{parent}{dot}{}", self.key), ..self }
    }
}

/// Reads a value, and names the key of a fault.
///
/// # Errors
/// When the value is not a `T`.
pub fn read<T: DeserializeOwned>(value: Value) -> Result<T, ValidationError> {
    serde_path_to_error::deserialize(value).map_err(|error| {
        let key = error.path().to_string();
        ValidationError::new(
            if key == "." { String::new() } else { key },
            in_toml_terms(error.into_inner().to_string()),
        )
    })
}

/// Replaces the Rust type at the end of serde's message by what the user has to write.
fn in_toml_terms(message: String) -> String {
    let Some((found, expected)) = message.rsplit_once(", expected ") else { return message };
    let expected = match expected {
        "a sequence" => "a list, as in [\"a\", \"b\"]",
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" | "u64" | "usize" => "a whole number from 0",
        "f32" | "f64" => "a number",
        _ if expected == "a map" || expected.starts_with("struct ") => "a table; name one of its keys after a dot",
        _ => expected,
    };
    format!("{found}, expected {expected}")
}

/// A text as messages quote it.
#[must_use]
pub fn quoted(text: &str) -> String {
    format!("`{}`", text.chars().take(64).collect::<String>())
}

/// Declares a type that is written as a string.
macro_rules! parsed {
    ($(#[$meta:meta])* $name:ident($inner:ty), $expected:literal, $parse:expr) => {
        $(#[$meta])*
        #[derive(Debug, Clone, serde::Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(pub $inner);

        impl TryFrom<String> for $name {
            type Error = String;

            fn try_from(text: String) -> Result<Self, String> {
                let parse: fn(&str) -> Option<$inner> = $parse;
                parse(&text).map(Self).ok_or_else(|| format!("{} is not {}", $crate::values::quoted(&text), $expected))
            }
        }
    };
}
pub(crate) use parsed;

parsed! {
    /// A prefix, or one address.
    #[derive(PartialEq, Eq)]
    Range(Prefix), "an address, or a prefix without host bits",
    |text| text.parse().ok().or_else(|| text.parse().ok().map(Prefix::host))
}

/// Whether one of the ranges has an address.
#[must_use]
pub fn is_in(ranges: &[Range], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.0.contains(address))
}

parsed! {
    /// The name of a header that a rule may test or change.
    Field(HeaderName), "the name of a header that a rule may use; the proxy owns Host and the headers that frame a message",
    |text| text.parse().ok().filter(|name: &HeaderName| !OWN_FIELDS.contains(&name.as_str()))
}

impl PartialEq for Field {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for Field {}

impl PartialOrd for Field {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Field {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.as_str().cmp(other.0.as_str())
    }
}

parsed! {
    /// The value of a header.
    FieldValue(HeaderValue), "a header's value, which is one line of text",
    |text| HeaderValue::from_bytes(text.as_bytes()).ok()
}

parsed! {
    /// A method.
    Method(http::Method), "a method in upper case, such as GET",
    |text| text.parse().ok().filter(|_| !text.bytes().any(|byte| byte.is_ascii_lowercase()))
}

parsed! {
    /// A URL that the proxy calls.
    #[derive(PartialEq, Eq)]
    Url(Uri), "a URL that begins with http:// or https://, without a password",
    |text| text.parse().ok().filter(|uri: &Uri| {
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.authority().is_some_and(|it| !it.host().is_empty() && !it.as_str().contains('@'))
    })
}

parsed! {
    /// A number of bytes.
    Size(u64), "a size such as 512KiB or 10MiB",
    |text| {
        let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let units = [("B", 1), ("kB", 1000), ("KiB", 1 << 10), ("MB", 1_000_000), ("MiB", 1 << 20), ("GB", 1_000_000_000), ("GiB", 1 << 30)];
        number.parse::<u64>().ok()?.checked_mul(units.iter().find(|(name, _)| *name == unit.trim_start())?.1)
    }
}

/// Certificates in DER, written as PEM.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "String")]
pub struct CertificateList(pub Vec<Vec<u8>>);

impl TryFrom<String> for CertificateList {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.contains("PRIVATE KEY") {
            return Err("this has a private key, and every host of the cluster would store it; give only certificates");
        }
        let block = |rest: &str| {
            let digits: String = rest.split_once("-----END CERTIFICATE-----")?.0.split_whitespace().collect();
            STANDARD
                .decode(digits)
                .ok()
                .filter(|der| webpki::anchor_from_trusted_cert(&CertificateDer::from(&der[..])).is_ok())
        };
        let all: Option<Vec<_>> = text.split("-----BEGIN CERTIFICATE-----").skip(1).map(block).collect();
        match all {
            None => Err("a certificate is truncated or corrupt"),
            Some(all) if all.is_empty() => Err("this has no certificate; give the text in PEM, or `--set KEY=@FILE`"),
            Some(all) => Ok(Self(all)),
        }
    }
}

/// A regular expression that has to match a whole text.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct AnchoredRegex(pub Box<Regex>);

impl AnchoredRegex {
    /// The expression as it was written.
    #[must_use]
    pub fn source(&self) -> &str {
        let anchored = self.0.as_str();
        anchored.strip_prefix("^(?:").and_then(|rest| rest.strip_suffix(")$")).unwrap_or(anchored)
    }
}

impl TryFrom<String> for AnchoredRegex {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let build = |text: &str| RegexBuilder::new(text).size_limit(MAX_PATTERN_BYTES).build();
        // Compiled alone first, so that a stray parenthesis cannot close the anchoring group.
        let anchored = build(&text).and_then(|_| build(&format!("^(?:{text})$")));
        anchored
            .map(|it| Self(Box::new(it)))
            .map_err(|error| format!("{} is not a regular expression: {error}", quoted(&text)))
    }
}

/// A service and which of its ports, or the URL of a server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct RuleTarget {
    /// The service, or the whole URL in its normal form.
    pub service: String,
    /// The number or name of the port.
    pub port: Option<String>,
}

impl RuleTarget {
    /// Whether it names a server by URL.
    #[must_use]
    pub fn is_url(&self) -> bool {
        backend_url::is_url(&self.service)
    }

    /// Returns its URL, unless it is a service.
    #[must_use]
    pub fn url(&self) -> Option<BackendUrl> {
        if self.is_url() { self.service.parse().ok() } else { None }
    }
}

impl TryFrom<String> for RuleTarget {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text.contains('@') {
            return Err(UrlError::Credentials.to_string());
        }
        if backend_url::is_url(&text) {
            let url = text.parse::<BackendUrl>().map_err(|error| error.to_string())?;
            return Ok(Self { service: url.to_string(), port: None });
        }

        let (service, port) = text.split_once(':').map_or((text.as_str(), None), |(name, port)| (name, Some(port)));
        if !is_service_name(service) || !port.is_none_or(is_service_name) {
            let forms = "SERVICE or SERVICE:PORT, in lower case, or a URL such as http://nas.lan:5000";
            return Err(format!("{} is not {forms}", quoted(&text)));
        }
        Ok(Self { service: service.to_owned(), port: port.map(str::to_owned) })
    }
}

impl fmt::Display for RuleTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.service)?;
        self.port.iter().try_for_each(|port| write!(f, ":{port}"))
    }
}

/// Services with their weights, of which at least one is above zero.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(try_from = "Value")]
pub struct WeightedTargets(pub Vec<(RuleTarget, u32)>);

impl WeightedTargets {
    /// The position of the target that a random number chooses.
    #[must_use]
    pub fn choose(&self, random: u32) -> usize {
        let total: u64 = self.0.iter().map(|(_, weight)| u64::from(*weight)).sum();
        let (point, mut sum) = ((u64::from(random) * total) >> 32, 0);
        let reaches = |(_, weight): &(RuleTarget, u32)| {
            sum += u64::from(*weight);
            point < sum
        };
        self.0.iter().position(reaches).unwrap_or(0)
    }
}

impl TryFrom<Value> for WeightedTargets {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let weighted = |(name, weight): (String, Value)| {
            let weight = weight.as_u64().filter(|weight| *weight <= 1_000_000);
            Ok((name.try_into()?, weight.ok_or("a weight is a whole number from 0 to 1,000,000")? as u32))
        };
        let all: Vec<(RuleTarget, u32)> = match value {
            Value::String(name) => vec![(name.try_into()?, 1)],
            Value::Object(weights) => weights.into_iter().map(weighted).collect::<Result<_, String>>()?,
            _ => return Err("give a service, a URL, or weights as in { api = 90, api-next = 10 }".to_owned()),
        };
        if all.len() > MAX_TARGETS || all.iter().all(|(_, weight)| *weight == 0) {
            return Err(format!("give 1 to {MAX_TARGETS} services, and one with a weight above 0"));
        }
        Ok(Self(all))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn weights_divide_the_random_numbers_and_zero_gets_none() {
        let targets: WeightedTargets = read(json!({ "a": 90, "b": 0, "c": 10 })).unwrap();
        let mut counts = [0; 3];
        (0..1000).for_each(|n| counts[targets.choose(n * (u32::MAX / 1000) + 5000)] += 1);
        assert_eq!(counts, [900, 0, 100]);
    }

    #[test]
    fn pattern_cannot_escape_its_anchors() {
        let pattern = AnchoredRegex::try_from("/a|/b".to_owned()).unwrap();
        assert!(pattern.0.is_match("/b") && !pattern.0.is_match("/a/x") && !pattern.0.is_match("/x/b"));
        assert!(AnchoredRegex::try_from("/a)|(/b".to_owned()).is_err());
    }

    #[test]
    fn private_key_among_certificates_is_refused() {
        let certificate = include_str!("authority.test.pem").replace('\n', "\r\n");
        assert_eq!(CertificateList::try_from(certificate.repeat(2)).unwrap().0.len(), 2);
        assert!(CertificateList::try_from(certificate.replacen("MII", "MIJ", 1)).is_err());
        assert!(CertificateList::try_from(format!("{certificate}-----BEGIN EC PRIVATE KEY-----")).is_err());
        assert!(CertificateList::try_from("/etc/ca.pem".to_owned()).is_err());
    }

    #[test]
    fn value_of_the_wrong_type_is_explained_without_rust_types() {
        let why = read::<crate::rule::RetryPolicy>(3.into()).unwrap_err().why;
        assert_eq!(why, "invalid type: integer `3`, expected a table; name one of its keys after a dot");
    }
}
