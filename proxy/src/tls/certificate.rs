//! A certificate with its key: as it is saved and sent to peers, and as handshakes use it.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use instant_acme::CertificateIdentifier;
use overlay_control::Timestamp;
pub(crate) use overlay_routes::pem::encode as pem;
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, Der};
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::time::ASN1Time;
use zeroize::Zeroizing;

use super::private_key;
use crate::digest;

/// The name under which the inner authority is kept.
pub(crate) const INNER_AUTHORITY: &str = "";
/// The digits of a fingerprint that reports carry.
const SHOWN_DIGITS: usize = 16;
/// The longest time before its expiry at which a certificate is reported.
const MAX_EXPIRY_NOTICE_MS: u64 = 14 * 86_400_000;

/// A certificate and its key, in PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PemBundle {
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
    /// Whether it is an authority that was made to replace a one-level one, or has succeeded such a replacement.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) supersedes_old_form: bool,
}

impl fmt::Debug for PemBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PemBundle").field("name", &self.name).finish_non_exhaustive()
    }
}

impl PemBundle {
    /// Encodes a certificate that this proxy has generated.
    pub(crate) fn generated(name: &str, certificate: &rcgen::Certificate, key: &rcgen::KeyPair) -> Self {
        Self {
            name: name.to_owned(),
            chain: pem("CERTIFICATE", certificate.der()),
            key: pem("PRIVATE KEY", &key.serialize_der()).into(),
            ..Self::default()
        }
    }

    /// The name of its file in the state directory. A site's name may be too long for that.
    pub(crate) fn file_name(name: &str) -> String {
        digest::fingerprint(name.as_bytes())[..32].to_owned()
    }
}

/// A parsed certificate chain with the matching key.
#[derive(Debug)]
pub(crate) struct TlsCertificate {
    pub(crate) key: Arc<CertifiedKey>,
    /// The names that it covers, in lower case.
    pub(crate) names: Vec<String>,
    pub(crate) bundle: PemBundle,
    pub(crate) fingerprint: String,
    /// Its validity, in Unix milliseconds.
    pub(crate) valid_ms: Range<u64>,
    /// Its name for renewal information (RFC 9773).
    pub(crate) identifier: Option<CertificateIdentifier<'static>>,
}

impl TlsCertificate {
    /// Checks a chain and its key.
    pub(crate) fn of_pem(chain: &str, key: &str) -> Result<Self> {
        Self::new(PemBundle { chain: chain.to_owned(), key: key.to_owned().into(), ..PemBundle::default() })
    }

    pub(crate) fn new(bundle: PemBundle) -> Result<Self> {
        let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(bundle.chain.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| anyhow!("the certificate is not valid PEM"))?;
        let first = chain.first().context("there is no certificate in PEM or DER")?;
        x509_parser::parse_x509_certificate(first).context("the certificate cannot be read")?;

        let key = private_key::certify(chain, &bundle.key)?;
        let leaf = key.end_entity_cert()?.clone().into_owned();
        let (_, parsed) = x509_parser::parse_x509_certificate(&leaf)?;

        let not_before_ms = to_unix_ms(parsed.validity().not_before);
        let not_after_ms = to_unix_ms(parsed.validity().not_after);

        Ok(Self {
            key: Arc::new(key),
            names: dns_names(&parsed),
            bundle,
            fingerprint: digest::fingerprint(&leaf)[..SHOWN_DIGITS].to_owned(),
            valid_ms: not_before_ms..not_after_ms.max(not_before_ms),
            identifier: renewal_identifier(&parsed),
        })
    }

    /// The Unix time in milliseconds at which some sixths of its lifetime have passed.
    pub(crate) fn after_sixths(&self, sixths: u64) -> u64 {
        self.valid_ms.start + (self.valid_ms.end - self.valid_ms.start) / 6 * sixths
    }

    /// Its expiry, if that is past or near: in the last sixth of its lifetime, and at most 14 days ahead.
    pub(crate) fn expiry_warning(&self, now_ms: u64) -> Option<ExpiryWarning> {
        let expiry = Timestamp::from_unix_ms(self.valid_ms.end);
        let warn_from_ms = self.after_sixths(5).max(self.valid_ms.end.saturating_sub(MAX_EXPIRY_NOTICE_MS));

        if now_ms >= self.valid_ms.end {
            Some(ExpiryWarning::Past(expiry))
        } else if now_ms >= warn_from_ms {
            Some(ExpiryWarning::Near(expiry))
        } else {
            None
        }
    }
}

/// An expiry that the administrator should know of.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ExpiryWarning {
    Near(Timestamp),
    Past(Timestamp),
}

impl fmt::Display for ExpiryWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Near(time) => write!(f, "expires at {}", time.to_short_string()),
            Self::Past(time) => write!(f, "expired at {}", time.to_short_string()),
        }
    }
}

fn dns_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let mut names = Vec::new();

    for extension in certificate.extensions() {
        let ParsedExtension::SubjectAlternativeName(alternatives) = extension.parsed_extension() else { continue };
        for name in &alternatives.general_names {
            if let GeneralName::DNSName(name) = name {
                names.push(name.to_ascii_lowercase());
            }
        }
    }

    names
}

fn renewal_identifier(certificate: &X509Certificate<'_>) -> Option<CertificateIdentifier<'static>> {
    let issuer = certificate.extensions().iter().rev().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(issuer) => Some(issuer),
        _ => None,
    })?;

    let key_id = Der::from_slice(issuer.key_identifier.as_ref()?.0);
    let serial = Der::from_slice(certificate.raw_serial());
    Some(CertificateIdentifier::new(key_id, serial).into_owned())
}

fn to_unix_ms(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0) * 1000
}
