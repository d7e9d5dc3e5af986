//! The authority for inner names. It can sign only names in the overlay's domain, so trusting it risks no other.

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use time::{Duration, OffsetDateTime};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use crate::tls::certificate::{AUTHORITY, Bundle, Certificate, pem};

const AUTHORITY_LASTS: Duration = Duration::days(20 * 365);
/// Each proxy issues its own, and again after half of this time.
const CERTIFICATE_LASTS: Duration = Duration::days(7);
/// The allowance for clients whose clock is behind.
const BACKDATED: Duration = Duration::hours(1);

fn valid_for(mut params: CertificateParams, time: Duration) -> CertificateParams {
    let now = OffsetDateTime::now_utc();
    (params.not_before, params.not_after) = (now - BACKDATED, now + time);
    params
}

fn authority_params(domain: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Overlay network sites");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])].map(GeneralSubtree::IpAddress);
    let permitted_subtrees = vec![GeneralSubtree::DnsName(domain.to_owned())];
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: addresses.into() });
    params
}

pub(super) fn bundle(name: &str, certificate: &rcgen::Certificate, key: &KeyPair) -> Bundle {
    let (chain, key) = (pem("CERTIFICATE", certificate.der()), pem("PRIVATE KEY", &key.serialize_der()));
    Bundle { name: name.to_owned(), chain, key: key.into(), ..Bundle::default() }
}

/// Makes an authority with a key on P-256.
pub(super) fn found(domain: &str) -> Result<Bundle> {
    let key = KeyPair::generate()?;
    let certificate = valid_for(authority_params(domain), AUTHORITY_LASTS).self_signed(&key)?;
    Ok(Bundle { origin: domain.to_owned(), ..bundle(AUTHORITY, &certificate, &key) })
}

/// Issues a certificate for a site. Its origin is the authority's fingerprint.
pub(super) fn issue(authority: &Certificate, name: &str) -> Result<Certificate> {
    let signing = KeyPair::try_from(&PrivateKeyDer::from_pem_slice(authority.bundle.key.as_bytes())?)?;
    let (issuer, key) = (Issuer::new(authority_params(&authority.bundle.origin), signing), KeyPair::generate()?);
    let mut params = valid_for(CertificateParams::new([name.to_owned()])?, CERTIFICATE_LASTS);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Overlay network site");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    Certificate::new(Bundle {
        origin: authority.fingerprint.clone(),
        ..bundle(name, &params.signed_by(&key, &issuer)?, &key)
    })
}
