//! Verifies the certificates that OpenSSL makes by default, and that webpki refuses because the web has no use for them.
//!
//! Such a certificate passes if it is pinned, or if a chain leads from it to a listed authority (RFC 5280, section 6).
//! Name constraints are not evaluated here, so a chain that has any is refused.

use std::time::Duration;

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::failure::TlsFailure;
use super::{names, parse, signatures};

/// The most certificates of a peer's chain that are considered, as in webpki. This bounds the work for one handshake.
const MAX_INTERMEDIATES: usize = 6;

/// The role of a certificate's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertificatePurpose {
    Client,
    Server,
}

/// The parameters of one verification. Certificates are in DER.
pub(super) struct ChainVerification<'a> {
    /// The certificates that pass as they are.
    pub(super) pinned: &'a [Vec<u8>],
    /// The certificates at which a chain may end.
    pub(super) authorities: &'a [Vec<u8>],
    pub(super) purpose: CertificatePurpose,
    pub(super) now: UnixTime,
}

impl ChainVerification<'_> {
    /// Whether a certificate is of a kind that webpki cannot judge. For all others its refusal stands.
    pub(super) fn applies_to(&self, leaf: &X509Certificate<'_>) -> bool {
        self.is_pinned(leaf)
            || leaf.version() == X509Version::V1
            || leaf.is_ca()
            || self.purpose == CertificatePurpose::Server && names::has_only_common_name(leaf)
    }

    /// Checks everything but the names.
    pub(super) fn verify(&self, leaf: &X509Certificate<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        self.check_dates(leaf)?;
        self.check_purpose(leaf)?;
        if self.is_pinned(leaf) {
            return Ok(());
        }

        check_extensions(leaf)?;
        self.verify_chain(leaf, intermediates)
    }

    fn is_pinned(&self, leaf: &X509Certificate<'_>) -> bool {
        self.pinned.iter().any(|der| der == leaf.as_raw())
    }

    fn verify_chain(&self, leaf: &X509Certificate<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        let authorities: Vec<_> = self.authorities.iter().filter_map(|der| parse(der).ok()).collect();
        let mut offered: Vec<_> =
            intermediates.iter().take(MAX_INTERMEDIATES).filter_map(|der| parse(der).ok()).collect();
        // Otherwise the owner of any version 1 certificate could issue others.
        offered.retain(|intermediate| intermediate.is_ca());

        let mut current = leaf;
        for depth in 0..=offered.len() {
            if let Some(result) = self.find_issuer(current, &authorities, depth) {
                return result.map(drop);
            }
            current = self.find_issuer(current, &offered, depth).ok_or(CertificateError::UnknownIssuer)??;
        }
        Err(CertificateError::UnknownIssuer.into())
    }

    /// Tries the candidates that have the issuer's name, and returns `None` if there are none.
    fn find_issuer<'a, 'der>(
        &self,
        certificate: &X509Certificate<'_>,
        candidates: &'a [X509Certificate<'der>],
        depth: usize,
    ) -> Option<Result<&'a X509Certificate<'der>, Error>> {
        let mut refusal = None;
        for candidate in candidates {
            if candidate.subject().as_raw() != certificate.issuer().as_raw() {
                continue;
            }
            match self.check_issuer(certificate, candidate, depth) {
                Ok(()) => return Some(Ok(candidate)),
                Err(error) => refusal = Some(error),
            }
        }
        refusal.map(Err)
    }

    /// `depth` is the number of intermediates below the issuer.
    fn check_issuer(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &X509Certificate<'_>,
        depth: usize,
    ) -> Result<(), Error> {
        signatures::verify_issued(certificate, issuer)?;
        if !may_issue(issuer, depth) {
            return Err(TlsFailure::NoAuthority.into());
        }

        self.check_dates(issuer).map_err(|_| TlsFailure::AuthorityExpired)?;
        self.check_purpose(issuer)?;
        check_extensions(issuer)
    }

    fn check_dates(&self, certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
        let not_before = unix_time(certificate.validity().not_before);
        let not_after = unix_time(certificate.validity().not_after);

        if self.now < not_before {
            return Err(CertificateError::NotValidYetContext { time: self.now, not_before });
        }
        if self.now > not_after {
            return Err(CertificateError::ExpiredContext { time: self.now, not_after });
        }
        Ok(())
    }

    fn check_purpose(&self, certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
        let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let is_allowed = usage.is_none_or(|usage| match self.purpose {
            CertificatePurpose::Client => usage.value.client_auth,
            CertificatePurpose::Server => usage.value.server_auth,
        });
        if is_allowed { Ok(()) } else { Err(CertificateError::InvalidPurpose) }
    }
}

/// Whether a certificate is plainly no authority. webpki would let it issue others once it is listed.
pub(super) fn is_end_entity(der: &[u8]) -> bool {
    parse(der).is_ok_and(|certificate| match certificate.basic_constraints() {
        Ok(Some(constraints)) => !constraints.value.ca,
        _ => certificate.subject().as_raw() != certificate.issuer().as_raw(),
    })
}

fn may_issue(issuer: &X509Certificate<'_>, depth: usize) -> bool {
    // Version 1 cannot mark an authority. As in OpenSSL, only a root counts as one.
    if issuer.version() == X509Version::V1 {
        return issuer.subject().as_raw() == issuer.issuer().as_raw();
    }

    let Ok(Some(constraints)) = issuer.basic_constraints() else { return false };
    let Ok(usage) = issuer.key_usage() else { return false };
    constraints.value.ca
        && constraints.value.path_len_constraint.is_none_or(|max_depth| depth <= max_depth as usize)
        && usage.is_none_or(|usage| usage.value.key_cert_sign())
}

/// Refuses a certificate with restrictions that this module does not enforce.
fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), Error> {
    for extension in certificate.extensions() {
        if extension.oid == OID_X509_EXT_NAME_CONSTRAINTS {
            return Err(TlsFailure::NameConstraints.into());
        }

        let is_understood = matches!(
            extension.parsed_extension(),
            ParsedExtension::BasicConstraints(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::SubjectAlternativeName(_)
        );
        if extension.critical && !is_understood {
            return Err(CertificateError::UnhandledCriticalExtension.into());
        }
    }
    Ok(())
}

fn unix_time(time: ASN1Time) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().try_into().unwrap_or(0)))
}
