//! A certificate with its key: as it is saved and sent to peers, and as handshakes use it.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use instant_acme::CertificateIdentifier;
use overlay_control::Timestamp;
use overlay_control::api::CertificateState;
use overlay_routes::site::Source;
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, Der, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use zeroize::Zeroizing;

use crate::{digest, tls};

/// The name under which the inner authority is kept.
pub(crate) const AUTHORITY: &str = "";
/// The digits of a fingerprint that reports carry.
const SHOWN_DIGITS: usize = 16;

/// A certificate and its key, in PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bundle {
    /// The site that it is for, or the file that it came from.
    pub(crate) name: String,
    pub(crate) chain: String,
    pub(crate) key: Zeroizing<String>,
    /// The directory of its ACME authority, or the domain of the inner one.
    #[serde(default)]
    pub(crate) origin: String,
    /// The ACME account that has ordered it.
    #[serde(default)]
    pub(crate) account: String,
    /// The ids of all hosts that may have had the key.
    #[serde(default)]
    pub(crate) known_to: BTreeSet<String>,
}

impl fmt::Debug for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bundle").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Bundle {
    /// The name of its file in the storage. A site's own may be too long for one.
    pub(crate) fn file(name: &str) -> String {
        digest::fingerprint(name.as_bytes())[..32].to_owned()
    }
}

/// Writes DER as PEM (RFC 7468).
pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// A checked bundle.
#[derive(Debug)]
pub(crate) struct Certificate {
    pub(crate) key: Arc<CertifiedKey>,
    /// The names that it covers, in lower case.
    pub(crate) names: Vec<String>,
    pub(crate) bundle: Bundle,
    pub(crate) fingerprint: String,
    /// Its validity, in Unix milliseconds.
    pub(crate) valid_ms: std::ops::Range<u64>,
    /// Its name for renewal information (RFC 9773).
    pub(crate) identifier: Option<CertificateIdentifier<'static>>,
}

impl Certificate {
    /// Checks a chain and its key.
    pub(crate) fn of_pem(chain: &str, key: &str) -> Result<Self> {
        Self::new(Bundle { chain: chain.to_owned(), key: key.to_owned().into(), ..Bundle::default() })
    }

    pub(crate) fn new(bundle: Bundle) -> Result<Self> {
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(bundle.chain.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| anyhow!("the certificate is not valid PEM"))?;
        let first = chain.first().context("there is no certificate in PEM")?.clone();
        let (_, parsed) = x509_parser::parse_x509_certificate(&first).context("the certificate cannot be read")?;
        ensure!(!bundle.key.contains("ENCRYPTED"), "the key has a passphrase");
        let key = PrivateKeyDer::from_pem_slice(bundle.key.as_bytes())
            .map_err(|_| anyhow!("there is no private key in PEM"))?;
        let key = CertifiedKey::from_der(chain, key, &tls::PROVIDER).map_err(|error| match error {
            tokio_rustls::rustls::Error::InconsistentKeys(_) => {
                anyhow!("the key does not belong to the first certificate")
            }
            other => anyhow!("{other}; RSA with 2,048 to 4,096 bits, P-256, P-384 and Ed25519 are supported"),
        })?;
        let (mut names, mut identifier) = (Vec::new(), None);
        for extension in parsed.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(listed) => {
                    let dns = listed
                        .general_names
                        .iter()
                        .filter_map(|it| if let GeneralName::DNSName(name) = it { Some(name) } else { None });
                    names.extend(dns.map(|name| name.to_ascii_lowercase()));
                }
                ParsedExtension::AuthorityKeyIdentifier(issuer) => {
                    let serial = Der::from_slice(parsed.raw_serial());
                    identifier = issuer
                        .key_identifier
                        .as_ref()
                        .map(|id| CertificateIdentifier::new(Der::from_slice(id.0), serial).into_owned());
                }
                _ => {}
            }
        }
        let [from, to] = [parsed.validity().not_before, parsed.validity().not_after]
            .map(|at| u64::try_from(at.timestamp()).unwrap_or(0) * 1000);
        let fingerprint = digest::fingerprint(&first)[..SHOWN_DIGITS].to_owned();
        Ok(Self { key: Arc::new(key), names, bundle, fingerprint, valid_ms: from..to.max(from), identifier })
    }

    /// The time after some sixths of its validity.
    pub(crate) fn after_sixths(&self, sixths: u64) -> u64 {
        self.valid_ms.start + (self.valid_ms.end - self.valid_ms.start) / 6 * sixths
    }

    /// Its expiry in words, if that is near or past: in its last sixth, and at most 14 days before.
    pub(crate) fn expiry_words(&self, now_ms: u64) -> Option<String> {
        let is_near = now_ms >= self.after_sixths(5).max(self.valid_ms.end.saturating_sub(14 * 86_400_000));
        let verb = if now_ms >= self.valid_ms.end { "expired" } else { "expires" };
        is_near.then(|| format!("{verb} at {}", Timestamp::from_unix_ms(self.valid_ms.end).to_short_string()))
    }

    pub(crate) fn state(&self, name: &str, source: Source) -> CertificateState {
        let (fingerprint, expires) = (self.fingerprint.clone(), Some(Timestamp::from_unix_ms(self.valid_ms.end)));
        CertificateState { name: name.to_owned(), source: source.name().to_owned(), fingerprint, expires, failures: 0 }
    }
}
