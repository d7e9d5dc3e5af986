//! The authority for inner names. It can sign only names in the overlay's domain, so trusting it risks no other.
//!
//! Its key has a second certificate for the proxy's local domains. That has another subject, so a change of the list leaves the first valid.

use anyhow::Result;
use overlay_routes::rewrite::HostName;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use crate::clock::unix_ms;
use crate::storage::Storage;
use crate::tls::certificate::{Bundle, Certificate, INNER_AUTHORITY, pem};

const LOCAL_FILE: &str = "local-authority";
const AUTHORITY_LIFETIME: Duration = Duration::days(20 * 365);
/// Each proxy issues its own, and again after half of this time.
const CERTIFICATE_LIFETIME: Duration = Duration::days(7);
/// The allowance for clients whose clock is behind.
const BACKDATED: Duration = Duration::hours(1);

/// Creates an authority with a new key.
pub(super) fn create_authority(domain: &str) -> Result<Bundle> {
    let mut params = authority_params([domain], false);
    set_validity(&mut params, AUTHORITY_LIFETIME);

    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    Ok(Bundle { origin: domain.to_owned(), ..Bundle::generated(INNER_AUTHORITY, &certificate, &key) })
}

/// Issues a certificate for a site. Its origin is the authority's fingerprint.
pub(super) fn issue(authority: &Certificate, name: &str, is_local: bool) -> Result<Certificate> {
    let issuer = Issuer::new(authority_params([], is_local), signing_key(authority)?);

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

/// The certificate for the local domains. It is saved, so that it stays the same until they or the key change.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LocalAuthority {
    domains: Vec<String>,
    /// The fingerprint of the inner authority.
    origin: String,
    /// In PEM; empty without domains.
    pub(super) certificate: String,
}

impl LocalAuthority {
    pub(super) fn load(storage: &Storage) -> Self {
        storage.load(LOCAL_FILE).unwrap_or_default()
    }

    pub(super) fn update(&mut self, authority: &Certificate, domains: &[HostName], storage: &Storage) -> Result<()> {
        let domains: Vec<String> = domains.iter().map(|domain| domain.0.clone()).collect();
        if domains == self.domains && (domains.is_empty() || self.origin == authority.fingerprint) {
            return Ok(());
        }

        *self = Self::default();
        if !domains.is_empty() {
            let mut params = authority_params(domains.iter().map(String::as_str), true);
            set_validity(&mut params, AUTHORITY_LIFETIME);
            // Firefox refuses two certificates with one issuer and one serial number.
            params.serial_number = Some(fastrand::u64(1..).into());

            let certificate = pem("CERTIFICATE", params.self_signed(&signing_key(authority)?)?.der());
            *self = Self { domains, origin: authority.fingerprint.clone(), certificate };
        }
        Ok(storage.save(LOCAL_FILE, self)?)
    }
}

fn signing_key(authority: &Certificate) -> Result<KeyPair> {
    Ok(KeyPair::try_from(&PrivateKeyDer::from_pem_slice(authority.bundle.key.as_bytes())?)?)
}

fn set_validity(params: &mut CertificateParams, lifetime: Duration) {
    let now = OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_millis(unix_ms());
    params.not_before = now - BACKDATED;
    params.not_after = now + lifetime;
}

fn authority_params<'a>(domains: impl IntoIterator<Item = &'a str>, is_local: bool) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Overlay network sites");
    if is_local {
        // An iPhone lets its owner trust only an authority that has a common name.
        params.distinguished_name.push(DnType::CommonName, "Overlay network local names");
    }
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    let addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])].map(GeneralSubtree::IpAddress);
    let permitted_subtrees = domains.into_iter().map(|domain| GeneralSubtree::DnsName(domain.to_owned())).collect();
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: addresses.into() });
    params
}
