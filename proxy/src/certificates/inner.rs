//! The proxy's own certificate authorities: one for inner names (those in the overlay's domain), and one for each of `local_domains`.
//!
//! Some clients ignore the constraints of a root. So each authority is an intermediate that can sign only server certificates within its
//! domain, below a root whose key is discarded at once.
//!
//! In the *old form*, that of 0.5.0, the inner authority is a root itself, and its key has a second root for all local domains. A proxy
//! never creates that form. Clients may have installed it, so a stored one stays until `replace_old_authorities` is set.

use anyhow::Result;
use overlay_routes::proxy::LOCAL_AUTHORITY;
use overlay_routes::rewrite::HostName;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use crate::clock::unix_ms;
use crate::storage::StateDirectory;
use crate::tables::ActiveTables;
use crate::tls::certificate::{INNER_AUTHORITY, PemBundle, TlsCertificate, pem};

const LOCAL_FILE: &str = "local-authority";
const AUTHORITY_LIFETIME: Duration = Duration::days(20 * 365);
/// Each proxy issues its own, and again after half of this time.
const CERTIFICATE_LIFETIME: Duration = Duration::days(7);
/// The allowance for clients whose clock is behind.
const BACKDATED: Duration = Duration::hours(1);

/// The common name of the old form's second root. An iPhone lets its owner trust only an authority that has one.
const OLD_LOCAL_NAME: &str = "Overlay network local names";
/// The extension `nameConstraints` (RFC 5280, section 4.2.1.10).
const NAME_CONSTRAINTS: [u64; 4] = [2, 5, 29, 30];

/// Whether a shared certificate is one of these authorities.
pub(super) fn is_authority(name: &str) -> bool {
    name == INNER_AUTHORITY || name.starts_with(LOCAL_AUTHORITY)
}

/// The domain for which an authority signs.
pub(super) fn domain_of<'a>(name: &'a str, tables: &'a ActiveTables) -> &'a str {
    name.strip_prefix(LOCAL_AUTHORITY).unwrap_or(&tables.domain)
}

/// Creates an authority with a new key. Its chain ends with the root.
pub(super) fn create_authority(
    name: &str,
    current: Option<&TlsCertificate>,
    tables: &ActiveTables,
) -> Result<PemBundle> {
    let domain = domain_of(name, tables);
    let key = KeyPair::generate()?;
    let mut params = authority_params([domain], common_name(name).as_deref());

    let root_key = KeyPair::generate()?;
    let mut root = authority_params([domain], Some(&format!("Overlay network root for {domain:.39}")));
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    let root_certificate = root.self_signed(&root_key)?;

    params.use_authority_key_identifier_extension = true;
    let mut bundle = PemBundle::generated(name, &params.signed_by(&key, &Issuer::new(root, root_key))?, &key);
    bundle.chain += &pem("CERTIFICATE", root_certificate.der());

    let supersedes_old_form =
        current.is_some_and(|current| has_old_form(current) || current.bundle.supersedes_old_form);
    Ok(PemBundle { origin: domain.to_owned(), supersedes_old_form, ..bundle })
}

/// The certificate that clients install, in PEM.
pub(super) fn root_of(authority: &TlsCertificate) -> String {
    authority.key.cert.last().map(|root| pem("CERTIFICATE", root)).unwrap_or_default()
}

pub(super) fn has_old_form(authority: &TlsCertificate) -> bool {
    authority.key.cert.len() == 1
}

/// The inner authority has none in either form. Its subject is in saved authorities, and in the certificates that they issue.
fn common_name(authority: &str) -> Option<String> {
    authority.strip_prefix(LOCAL_AUTHORITY).map(|domain| format!("Overlay network names in {domain:.39}"))
}

/// Issues a certificate for a site. Its origin is the authority's fingerprint.
pub(super) fn issue(authority: &TlsCertificate, name: &str, is_local: bool) -> Result<TlsCertificate> {
    let subject = common_name(&authority.bundle.name);
    let subject = subject.as_deref().or(is_local.then_some(OLD_LOCAL_NAME));
    let issuer = Issuer::new(authority_params([], subject), signing_key(authority)?);

    let mut params = CertificateParams::new([name.to_owned()])?;
    set_validity(&mut params, CERTIFICATE_LIFETIME);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Overlay network site");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;

    // This key signs every handshake, and the library's default, P-384, is many times slower.
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut bundle = PemBundle::generated(name, &params.signed_by(&key, &issuer)?, &key);
    if let [intermediate, _root] = &authority.key.cert[..] {
        bundle.chain += &pem("CERTIFICATE", intermediate);
    }
    TlsCertificate::new(PemBundle { origin: authority.fingerprint.clone(), ..bundle })
}

/// The old form's root for the local domains. It is saved, so that it stays the same until they or the key change.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LocalAuthority {
    domains: Vec<String>,
    /// The fingerprint of the inner authority.
    origin: String,
    /// In PEM; empty without domains.
    pub(super) certificate: String,
}

impl LocalAuthority {
    pub(super) fn load(storage: &StateDirectory) -> Self {
        storage.load(LOCAL_FILE).unwrap_or_default()
    }

    pub(super) fn update(
        &mut self,
        authority: &TlsCertificate,
        domains: &[HostName],
        storage: &StateDirectory,
    ) -> Result<()> {
        let domains: Vec<String> = domains.iter().map(|domain| domain.0.clone()).collect();
        if domains == self.domains && (domains.is_empty() || self.origin == authority.fingerprint) {
            return Ok(());
        }

        *self = Self::default();
        if !domains.is_empty() {
            let mut params = authority_params(domains.iter().map(String::as_str), Some(OLD_LOCAL_NAME));
            // Firefox refuses two certificates with one issuer and one serial number.
            params.serial_number = Some(fastrand::u64(1..).into());

            let certificate = pem("CERTIFICATE", params.self_signed(&signing_key(authority)?)?.der());
            *self = Self { domains, origin: authority.fingerprint.clone(), certificate };
        }
        Ok(storage.save(LOCAL_FILE, self)?)
    }
}

fn signing_key(authority: &TlsCertificate) -> Result<KeyPair> {
    Ok(KeyPair::try_from(&PrivateKeyDer::from_pem_slice(authority.bundle.key.as_bytes())?)?)
}

fn set_validity(params: &mut CertificateParams, lifetime: Duration) {
    let now = OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_millis(unix_ms());
    params.not_before = now - BACKDATED;
    params.not_after = now + lifetime;
}

fn authority_params<'a>(domains: impl IntoIterator<Item = &'a str>, common_name: Option<&str>) -> CertificateParams {
    let mut params = CertificateParams::default();
    set_validity(&mut params, AUTHORITY_LIFETIME);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Overlay network sites");
    if let Some(name) = common_name {
        params.distinguished_name.push(DnType::CommonName, name);
    }

    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.custom_extensions = vec![name_constraints(domains)];
    params
}

/// Permits the names in these domains, and no IP address, mail address or URI. rcgen cannot write the last of those.
fn name_constraints<'a>(domains: impl IntoIterator<Item = &'a str>) -> CustomExtension {
    const SEQUENCE: u8 = 0x30;
    const PERMITTED: u8 = 0xa0;
    const EXCLUDED: u8 = 0xa1;
    const MAIL: u8 = 0x81;
    const DNS: u8 = 0x82;
    const URI: u8 = 0x86;
    const IP: u8 = 0x87;
    let subtree = |kind, name: &[u8]| der(SEQUENCE, &der(kind, name));

    // A kind of name that is not listed is not limited at all, so two kinds get a domain that cannot exist (RFC 6761).
    let mut permitted: Vec<u8> = domains.into_iter().flat_map(|domain| subtree(DNS, domain.as_bytes())).collect();
    permitted.extend([subtree(MAIL, b".invalid"), subtree(URI, b".invalid")].concat());
    let excluded = [subtree(IP, &[0; 8]), subtree(IP, &[0; 32])].concat();

    let content = der(SEQUENCE, &[der(PERMITTED, &permitted), der(EXCLUDED, &excluded)].concat());
    let mut extension = CustomExtension::from_oid_content(&NAME_CONSTRAINTS, content);
    extension.set_criticality(true);
    extension
}

/// Encodes a value of less than 64 KiB in DER.
fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = match (content.len() as u16).to_be_bytes() {
        [0, short @ ..0x80] => vec![short],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [&[tag], &length[..], content].concat()
}
