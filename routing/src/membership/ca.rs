//! The cluster authority: an Ed25519 key that signs certificates and authority records.

use std::fmt;

use blake2::{Blake2s256, Digest};
use overlay_wire::HostId;
use overlay_wire::gossip::body::BodyError;
use overlay_wire::gossip::{Record, RecordKey, RecordKind};
use overlay_wire::membership::{AuthorityBody, CaId, Certificate, SignedCertificate};
use rand_core::CryptoRng;
use zeroize::Zeroizing;

use crate::identity::{IdentityKey, IdentityPublic};

/// Separates the hash that names an authority from every other hash of a public key.
const CA_ID_DOMAIN: &[u8] = b"overlay ca id v1\0";

/// Derives an authority's id from its public key.
#[must_use]
pub fn ca_id(key: &IdentityPublic) -> CaId {
    let hash = Blake2s256::new().chain_update(CA_ID_DOMAIN).chain_update(key.as_bytes()).finalize();
    let mut id = [0; 16];
    id.copy_from_slice(&hash[..16]);
    CaId(id)
}

/// The secret key of a cluster authority.
pub struct CaKey(IdentityKey);

impl CaKey {
    /// Generates a new key.
    pub fn generate(rng: &mut impl CryptoRng) -> Self {
        Self(IdentityKey::generate(rng))
    }

    /// Takes the 32-byte seed form that [`Self::to_bytes`] returns.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        Self(IdentityKey::from_bytes(bytes))
    }

    /// The 32-byte seed form; wiped when dropped.
    #[must_use]
    pub fn to_bytes(&self) -> Zeroizing<[u8; 32]> {
        self.0.to_bytes()
    }

    /// The public half.
    #[must_use]
    pub fn public(&self) -> IdentityPublic {
        self.0.public()
    }

    /// The authority's id.
    #[must_use]
    pub fn id(&self) -> CaId {
        ca_id(&self.public())
    }

    /// Signs a certificate and sets its authority to this one.
    ///
    /// # Errors
    /// When the certificate exceeds a limit.
    pub fn certify(&self, cluster: &[u8; 32], mut certificate: Certificate) -> Result<SignedCertificate, BodyError> {
        certificate.ca = self.id();
        certificate.check()?;
        let signature = self.0.sign(&certificate.signed_bytes(cluster));
        Ok(SignedCertificate { certificate, signature })
    }

    /// Signs an authority record.
    ///
    /// # Errors
    /// When the body exceeds a limit.
    pub fn record(
        &self,
        cluster: &[u8; 32],
        shard: u16,
        version: u64,
        body: &AuthorityBody,
    ) -> Result<Record, BodyError> {
        let key = RecordKey { owner: self.id().as_owner(), kind: RecordKind::AUTHORITY, shard };
        let mut record = Record { key, version, body: body.encode()?, signature: [0; 64] };
        record.signature = self.0.sign(&record.signed_bytes(cluster));
        Ok(record)
    }
}

impl fmt::Debug for CaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CaKey({})", self.id())
    }
}

/// How far issuers' clocks may differ. Certificates from different issuers can be ordered only if they are further
/// apart than this.
const CLOCKS_APART_SECS: u64 = 3600;

/// Whether a certificate predates another for the same host, and so may grant something that has since been withdrawn.
pub(crate) fn is_older(certificate: &Certificate, held: &Certificate) -> bool {
    if certificate.serial.slot() == held.serial.slot() {
        // An issuer that was rolled back may reuse lower numbers.
        return certificate.serial < held.serial && certificate.not_before <= held.not_before;
    }
    certificate.not_before.saturating_add(CLOCKS_APART_SECS) < held.not_before
}

/// Whether a certificate replaces another for the same host. An issuer dates each certificate later than the one it
/// replaces, so the order also holds across issuers.
pub(crate) fn supersedes(certificate: &Certificate, other: &Certificate) -> bool {
    if certificate.serial.slot() == other.serial.slot() {
        return is_older(other, certificate);
    }
    certificate.not_before > other.not_before
}

/// Why a certificate was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The authority is not trusted.
    #[error("the certificate is signed by authority {0}, which is not trusted")]
    Untrusted(CaId),
    /// The signature does not verify.
    #[error("the certificate's signature does not verify")]
    Signature,
    /// The certified identity is not a valid key.
    #[error("the certified identity is not a valid key")]
    Identity,
}

/// Verifies that a trusted authority signed a certificate. Does not check the validity period.
///
/// # Errors
/// When no trusted authority signed it, or the certified key is not valid.
pub fn verify_certificate(
    signed: &SignedCertificate,
    cluster: &[u8; 32],
    trusted: &[IdentityPublic],
) -> Result<IdentityPublic, CertificateError> {
    let ca = signed.certificate.ca;
    let key = trusted.iter().find(|key| ca_id(key) == ca).ok_or(CertificateError::Untrusted(ca))?;
    key.verify(&signed.certificate.signed_bytes(cluster), &signed.signature)
        .map_err(|_| CertificateError::Signature)?;
    IdentityPublic::from_bytes(&signed.certificate.identity).map_err(|_| CertificateError::Identity)
}

/// Whether an AUTHORITY record belongs to a key and bears its signature.
pub(crate) fn is_signed_by(record: &Record, key: &IdentityPublic, cluster: &[u8; 32]) -> bool {
    record.key.kind == RecordKind::AUTHORITY
        && record.key.owner == ca_id(key).as_owner()
        && key.verify(&record.signed_bytes(cluster), &record.signature).is_ok()
}

/// The host that a certificate is for; `None` if its identity is not a valid key.
#[must_use]
pub(crate) fn subject(certificate: &Certificate) -> Option<HostId> {
    IdentityPublic::from_bytes(&certificate.identity).ok().map(|identity| identity.host_id())
}
