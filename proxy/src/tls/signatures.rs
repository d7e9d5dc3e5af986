//! Verifies signatures with the provider's algorithms. Unlike webpki, this also takes the key from a version 1 certificate.

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, crypto};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;

use super::failure::TlsFailure;
use super::{PROVIDER, parse};

/// Checks that the peer of a TLS 1.2 handshake has the key of its certificate.
pub(super) fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let supported = &PROVIDER.signature_verification_algorithms;
    if ParsedCertificate::try_from(certificate).is_ok() {
        return crypto::verify_tls12_signature(message, certificate, signed, supported);
    }

    let Some((_, algorithms)) = supported.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme) else {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    };
    verify(algorithms.iter().copied(), &parse(certificate)?, message, signed.signature())?;
    Ok(HandshakeSignatureValid::assertion())
}

/// The same for TLS 1.3.
pub(super) fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let supported = &PROVIDER.signature_verification_algorithms;
    if ParsedCertificate::try_from(certificate).is_ok() {
        return crypto::verify_tls13_signature(message, certificate, signed, supported);
    }

    let parsed = parse(certificate)?;
    crypto::verify_tls13_signature_with_raw_key(message, &parsed.public_key().raw.into(), signed, supported)
}

/// Checks that the issuer's key has signed a certificate.
pub(super) fn verify_issued(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> Result<(), Error> {
    // Only the inner copy of the algorithm is signed (RFC 5280, section 4.1.1.2).
    if certificate.signature_algorithm != certificate.tbs_certificate.signature {
        return Err(CertificateError::BadEncoding.into());
    }

    let algorithm_id = sequence_field(certificate.as_raw(), 1).ok_or(CertificateError::BadEncoding)?;
    let supported = PROVIDER.signature_verification_algorithms.all.iter().copied();
    let algorithms = supported.filter(|algorithm| algorithm.signature_alg_id().as_ref() == algorithm_id);
    verify(algorithms, issuer, certificate.tbs_certificate.as_ref(), &certificate.signature_value.data)
}

/// Verifies with the algorithm that fits the signer's kind of key.
fn verify(
    mut algorithms: impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm>,
    signer: &X509Certificate<'_>,
    message: &[u8],
    signature: &[u8],
) -> Result<(), Error> {
    let key = signer.public_key();
    let key_kind = sequence_field(key.raw, 0).ok_or(CertificateError::BadEncoding)?;
    let Some(algorithm) = algorithms.find(|algorithm| algorithm.public_key_alg_id().as_ref() == key_kind) else {
        return Err(TlsFailure::UnsupportedAlgorithm.into());
    };

    let verified = algorithm.verify_signature(&key.subject_public_key.data, message, signature);
    verified.map_err(|_| CertificateError::BadSignature.into())
}

/// The contents of one field of a DER sequence. The provider identifies algorithms by these bytes.
fn sequence_field(der: &[u8], index: usize) -> Option<&[u8]> {
    let (_, sequence) = Any::from_der(der).ok()?;
    let mut rest = sequence.data;
    for _ in 0..index {
        (rest, _) = Any::from_der(rest).ok()?;
    }

    let (_, field) = Any::from_der(rest).ok()?;
    Some(field.data)
}
