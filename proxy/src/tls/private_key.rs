//! Loads the key of a certificate, and says why one cannot be used.

use std::sync::Arc;

use overlay_routes::pem;
use tokio_rustls::rustls::SignatureScheme;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::{Error as PemError, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519};
use x509_parser::public_key::PublicKey;

use super::{PROVIDER, parse};

/// The sizes with which the TLS library signs.
const RSA_BITS: [usize; 3] = [2048, 3072, 4096];
/// The most certificates of a chain among which the key's own is looked for.
const MAX_CANDIDATES: usize = 8;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("the key has a passphrase")]
    Encrypted,
    #[error("there is no private key")]
    Missing,
    #[error("the key is cut off or damaged")]
    Damaged,
    #[error("its key is {0}; RSA with 2,048, 3,072 or 4,096 bits, P-256, P-384 and Ed25519 are supported")]
    Unsupported(String),
    #[error("the key does not belong to the certificate")]
    Mismatch,
}

/// Pairs a key with its certificate, which it moves to the front of the chain.
pub(super) fn certify(mut chain: Vec<CertificateDer<'static>>, key_pem: &str) -> Result<CertifiedKey, KeyError> {
    if pem::is_encrypted(key_pem) {
        return Err(KeyError::Encrypted);
    }
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|error| match error {
        PemError::NoItemsFound => KeyError::Missing,
        _ => KeyError::Damaged,
    })?;

    let mut candidates = chain.iter().take(MAX_CANDIDATES).enumerate();
    let Some((index, key)) = candidates.find_map(|(index, certificate)| Some((index, load(&key, certificate)?))) else {
        return Err(chain.first().and_then(unsupported_kind).map_or(KeyError::Mismatch, KeyError::Unsupported));
    };

    // Such a chain begins with its root.
    chain[..=index].reverse();
    Ok(CertifiedKey::new(chain, key))
}

/// Loads a key if it belongs to a certificate.
fn load(key: &PrivateKeyDer<'_>, certificate: &CertificateDer<'_>) -> Option<Arc<dyn SigningKey>> {
    let key = pem::with_public_part(key, certificate).unwrap_or_else(|| key.clone_key());
    let key = signing_key(&key)?;

    // The same check in rustls cannot read a version 1 certificate.
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let is_pair = key.public_key().is_none_or(|public| *public == *parsed.public_key().raw);
    is_pair.then_some(key)
}

/// Loads a key that ring accepts. AWS-LC signs with one of P-384, because ring would slow every full handshake down.
fn signing_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    let accepted = PROVIDER.key_provider.load_private_key(key.clone_key()).ok()?;
    if accepted.choose_scheme(&[SignatureScheme::ECDSA_NISTP384_SHA384]).is_none() {
        return Some(accepted);
    }
    Some(aws_lc_rs::sign::any_ecdsa_type(key).unwrap_or(accepted))
}

/// Names the kind of a certificate's key, unless it is supported.
fn unsupported_kind(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse(certificate).ok()?;
    let key_info = parsed.public_key();

    if let Ok(PublicKey::RSA(key)) = key_info.parsed() {
        let bits = key.key_size();
        return (!RSA_BITS.contains(&bits)).then(|| format!("RSA with {bits} bits"));
    }

    let curve = key_info.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
    let kind = curve.as_ref().unwrap_or(&key_info.algorithm.algorithm);
    if [OID_EC_P256, OID_NIST_EC_P384, OID_SIG_ED25519].contains(kind) {
        None
    } else if *kind == OID_NIST_EC_P521 {
        Some("P-521".to_owned())
    } else {
        Some(format!("of the type {kind}"))
    }
}
