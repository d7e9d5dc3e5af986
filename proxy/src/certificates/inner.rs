//! The authority for inner names. It can sign only names in the overlay's domain, so trusting it risks no other.

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use time::{Duration, OffsetDateTime};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use crate::clock::unix_ms;
use crate::tls::certificate::{Bundle, Certificate, INNER_AUTHORITY};

const AUTHORITY_LIFETIME: Duration = Duration::days(20 * 365);
/// Each proxy issues its own, and again after half of this time.
const CERTIFICATE_LIFETIME: Duration = Duration::days(7);
/// The allowance for clients whose clock is behind.
const BACKDATED: Duration = Duration::hours(1);

/// Creates an authority with a new key.
pub(super) fn create_authority(domain: &str) -> Result<Bundle> {
    let mut params = authority_params(domain);
    set_validity(&mut params, AUTHORITY_LIFETIME);

    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    Ok(Bundle { origin: domain.to_owned(), ..Bundle::generated(INNER_AUTHORITY, &certificate, &key) })
}

/// Issues a certificate for a site. Its origin is the authority's fingerprint.
pub(super) fn issue(authority: &Certificate, name: &str) -> Result<Certificate> {
    let signing_key = KeyPair::try_from(&PrivateKeyDer::from_pem_slice(authority.bundle.key.as_bytes())?)?;
    let issuer = Issuer::new(authority_params(&authority.bundle.origin), signing_key);

    let mut params = CertificateParams::new([name.to_owned()])?;
    set_validity(&mut params, CERTIFICATE_LIFETIME);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Overlay network site");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;

    // This key signs every handshake, and the library's default, P-384, is many times slower.
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.signed_by(&key, &issuer)?;
    Certificate::new(Bundle { origin: authority.fingerprint.clone(), ..Bundle::generated(name, &certificate, &key) })
}

fn set_validity(params: &mut CertificateParams, lifetime: Duration) {
    let now = OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_millis(unix_ms());
    params.not_before = now - BACKDATED;
    params.not_after = now + lifetime;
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
