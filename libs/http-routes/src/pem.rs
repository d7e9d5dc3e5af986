//! Files with certificates and keys, as tools write them.
//!
//! PEM (RFC 7468) and DER become plain PEM. Other formats are recognised, so that a refusal can name the command that converts them.

pub mod key_pair;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use der::{AnyRef, Decode as _, Encode as _, Tag, TagNumber, Tagged as _};
use overlay_wire::ShellWord;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::file;

/// The first bytes of Java's formats JKS and JCEKS.
const KEY_STORE_MAGIC: [&[u8]; 2] = [b"\xfe\xed\xfe\xed", b"\xce\xce\xce\xce"];
/// The first bytes of PKCS #12 with indefinite lengths, which is not valid DER.
const STREAMED_PKCS12: &[u8] = b"\x30\x80\x02\x01\x03";

/// A format that has to be converted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ForeignFormat {
    #[error("the key has a passphrase")]
    EncryptedKey,
    #[error("it is a PKCS #12 archive")]
    Pkcs12,
    #[error("it is a PKCS #7 bundle")]
    Pkcs7 { encoding: &'static str },
    #[error("it is a Java key store")]
    KeyStore,
    #[error("it is Traefik's store of certificates")]
    Traefik,
    #[error("it has OpenSSL's trust settings")]
    TrustedCertificate,
    #[error("it is a signing request")]
    SigningRequest,
}

/// The contents that a conversion must yield.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredContents {
    /// Only certificates.
    Certificates,
    /// Private keys too.
    WithKeys,
}

impl ForeignFormat {
    /// The shell command that converts such a file to PEM, if there is one.
    #[must_use]
    pub fn conversion(self, path: &str, required: RequiredContents) -> Option<String> {
        let input = ShellWord(path).to_string();
        let output = ShellWord(format!("{path}.pem")).to_string();
        let unpack = |archive: &str, keys: &str| format!("openssl pkcs12 -legacy {keys} -in {archive} -out {output}");

        Some(match (self, required) {
            (Self::Pkcs12, RequiredContents::Certificates) => unpack(&input, "-nokeys"),
            (Self::Pkcs12, RequiredContents::WithKeys) => unpack(&input, "-nodes"),
            (Self::Pkcs7 { encoding }, _) => {
                format!("openssl pkcs7 -print_certs -inform {encoding} -in {input} -out {output}")
            }
            (Self::TrustedCertificate, _) => format!("openssl x509 -in {input} -out {output}"),
            (Self::KeyStore, RequiredContents::Certificates) => {
                format!("keytool -list -rfc -keystore {input} > {output}")
            }
            (Self::KeyStore, RequiredContents::WithKeys) => {
                let archive = ShellWord(format!("{path}.p12")).to_string();
                let export = format!("keytool -importkeystore -srckeystore {input} -destkeystore {archive}");
                format!("{export} && {} && rm {archive}", unpack(&archive, "-nodes"))
            }
            (Self::EncryptedKey, RequiredContents::WithKeys) => format!("openssl pkey -in {input} -out {output}"),
            (Self::Traefik, RequiredContents::WithKeys) => format!(
                "jq -r '.[].Certificates[]? | .certificate + .key' {input} | nl | \
                 (umask 077; while read -r n pem; do echo \"$pem\" | base64 -d > {input}.$n.pem; done)"
            ),
            (Self::EncryptedKey | Self::Traefik, RequiredContents::Certificates) | (Self::SigningRequest, _) => {
                return None;
            }
        })
    }
}

/// Writes DER as PEM.
#[must_use]
pub fn encode(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// Converts a file's contents to PEM. Anything unknown comes back as text, for the reader of PEM to refuse.
///
/// # Errors
/// If the file is in another known format.
pub fn from_file(bytes: &[u8]) -> Result<String, ForeignFormat> {
    if KEY_STORE_MAGIC.iter().any(|magic| bytes.starts_with(magic)) {
        return Err(ForeignFormat::KeyStore);
    }
    if let Some(label) = der_label(bytes)? {
        return Ok(encode(label, bytes));
    }

    // Comments around the blocks may be in any encoding.
    let text = file::decode(bytes.to_vec()).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned());
    match foreign_text(&text) {
        Some(format) => Err(format),
        None => Ok(tidy(&text)),
    }
}

/// Whether the key in a text of PEM has a passphrase.
#[must_use]
pub fn is_encrypted(text: &str) -> bool {
    text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("4,ENCRYPTED")
}

/// Gives an elliptic-curve key the public part of its certificate. Other keys yield `None`.
///
/// RFC 5915 makes that part optional, and Java leaves it out. The TLS library needs it, and checks that the two belong together.
#[must_use]
pub fn with_public_part(key: &PrivateKeyDer<'_>, certificate: &CertificateDer<'_>) -> Option<PrivateKeyDer<'static>> {
    let ec_key = match key {
        PrivateKeyDer::Pkcs8(_) => sequence(sequence(key.secret_der())?.get(2)?.value())?,
        _ => sequence(key.secret_der())?,
    };
    let [version, secret, ..] = ec_key[..] else { return None };
    if secret.tag() != Tag::OctetString {
        return None;
    }

    let anchor = webpki::anchor_from_trusted_cert(certificate).ok()?;
    let key_info = AnyRef::new(Tag::Sequence, &anchor.subject_public_key_info).ok()?.to_der().ok()?;
    let point = sequence(&key_info)?.pop()?.to_der().ok()?;
    let public = AnyRef::new(Tag::ContextSpecific { constructed: true, number: TagNumber(1) }, &point).ok()?;

    Some(PrivateKeyDer::Sec1([version, secret, public].to_der().ok()?.into()))
}

/// Tells the structures apart by the types of their fields.
fn der_label(bytes: &[u8]) -> Result<Option<&'static str>, ForeignFormat> {
    let tags: Vec<Tag> = sequence(bytes).iter().flatten().map(AnyRef::tag).collect();

    match tags[..] {
        [Tag::Sequence, Tag::Sequence, Tag::BitString] => Ok(Some("CERTIFICATE")),
        [Tag::Integer, Tag::Sequence, Tag::OctetString, ..] => Ok(Some("PRIVATE KEY")),
        [Tag::Integer, Tag::OctetString, ..] => Ok(Some("EC PRIVATE KEY")),
        [Tag::Integer, Tag::Integer, Tag::Integer, ..] => Ok(Some("RSA PRIVATE KEY")),
        [Tag::Integer, Tag::Sequence, ..] => Err(ForeignFormat::Pkcs12),
        [Tag::Sequence, Tag::OctetString] => Err(ForeignFormat::EncryptedKey),
        [Tag::ObjectIdentifier, _] => Err(ForeignFormat::Pkcs7 { encoding: "der" }),
        _ if bytes.starts_with(STREAMED_PKCS12) => Err(ForeignFormat::Pkcs12),
        _ => Ok(None),
    }
}

fn sequence(bytes: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    Vec::from_der(bytes).ok()
}

fn foreign_text(text: &str) -> Option<ForeignFormat> {
    if text.contains("BEGIN CERTIFICATE-") || text.contains("PRIVATE KEY-") {
        return None;
    }

    let marks = [
        ("BEGIN PKCS7-", ForeignFormat::Pkcs7 { encoding: "pem" }),
        ("BEGIN TRUSTED CERTIFICATE-", ForeignFormat::TrustedCertificate),
        ("CERTIFICATE REQUEST-", ForeignFormat::SigningRequest),
        ("\"Certificates\":", ForeignFormat::Traefik),
    ];
    marks.into_iter().find(|(mark, _)| text.contains(mark)).map(|(_, format)| format)
}

/// Removes byte order marks and indentation, and parts the blocks that `cat` has joined without a line break.
fn tidy(text: &str) -> String {
    let text = text.replace('\u{feff}', "").replace("\r\n", "\n").replace("----------BEGIN", "-----\n-----BEGIN");
    text.split(['\n', '\r']).map(str::trim).collect::<Vec<_>>().join("\n")
}
