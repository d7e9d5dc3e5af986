//! The versions of TLS that a site can require.

use serde::Deserialize;
use serde_json::Value;

/// A version of TLS that the proxy speaks. It is written as a number or as a text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "Value")]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    Tls12,
    /// TLS 1.3.
    Tls13,
}

impl TlsVersion {
    /// Its number, such as `1.3`.
    #[must_use]
    pub fn number(self) -> &'static str {
        match self {
            Self::Tls12 => "1.2",
            Self::Tls13 => "1.3",
        }
    }
}

impl TryFrom<Value> for TlsVersion {
    type Error = &'static str;

    fn try_from(written: Value) -> Result<Self, Self::Error> {
        let number = match written {
            Value::String(text) => text,
            other => other.to_string(),
        };
        let found = [Self::Tls12, Self::Tls13].into_iter().find(|version| version.number() == number);
        found.ok_or("write 1.2 or 1.3; the proxy speaks no other version")
    }
}
