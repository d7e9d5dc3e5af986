//! Verifies the client certificates of one host of a Gateway, with the depth and the revocation lists of nginx.
//!
//! The handshake only proves that the client has the key. Its chain is judged at the first request, and again whenever
//! the requirement changes, so a revocation also reaches open connections.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use overlay_routes::gateway::{ClientCertificates, VerifyClient, authorities, revocation_lists};
use overlay_routes::site::TlsVersion;
use overlay_routes::values::CertificateList;
use parking_lot::Mutex;
use tokio_rustls::rustls::Error;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier as _;
use x509_parser::certificate::X509Certificate;
use x509_parser::num_bigint::BigUint;

use super::failure::TlsFailure;
use super::verifiers::{AnyClientWithKey, TrustedClient};
use super::{ServerSettings, parse, signatures, subject};
use crate::digest;

/// The most certificates of a chain that are considered. webpki allows six between the client's and the root.
const MAX_CHAIN: usize = 8;

/// A host's requirement, ready to judge chains.
#[derive(Debug)]
pub(crate) struct HostClients {
    pub(crate) requirement: ClientCertificates,
    /// The settings that ask for a certificate, unless the requirement is off. They resume no session.
    pub(crate) config: Option<ServerSettings>,
    /// A hash of everything that a verdict depends on.
    id: u64,
    listed: CertificateList,
    verifier: TrustedClient,
    /// By the issuer's name in DER.
    revocations: HashMap<Vec<u8>, RevocationList>,
}

/// The revocation lists of one issuer. They come from the same Secret as the authorities, so their signatures add nothing.
#[derive(Debug, Default)]
struct RevocationList {
    serials: HashSet<BigUint>,
    /// In Unix seconds.
    expires: i64,
}

/// The certificates that a client has sent when it was asked; none if it has declined.
#[derive(Debug)]
pub(crate) struct ClientChain {
    certificates: Vec<CertificateDer<'static>>,
    verdict: Mutex<Option<Arc<CertificateVerdict>>>,
}

/// A client's certificate, as one requirement sees it.
#[derive(Debug)]
pub(crate) struct CertificateVerdict {
    requirement_id: u64,
    pub(crate) failure: Option<TlsFailure>,
    pub(crate) subject: String,
    pub(crate) issuer: String,
    pub(crate) der: CertificateDer<'static>,
}

impl ClientChain {
    pub(crate) fn new(sent: &[CertificateDer<'static>]) -> Self {
        Self { certificates: sent.iter().take(MAX_CHAIN).cloned().collect(), verdict: Mutex::default() }
    }
}

impl HostClients {
    pub(crate) fn new(requirement: ClientCertificates) -> Result<Self> {
        let listed = authorities(&requirement.ca).map_err(|why| anyhow!(why))?;
        let verifier = TrustedClient::new(&listed)?;
        let revocations = requirement.crl.as_deref().map(read_revocations).transpose().context("ca.crl")?;

        let config = (requirement.verify != VerifyClient::Off).then(|| {
            let possession_verifier = Arc::new(AnyClientWithKey(verifier.root_hint_subjects().to_vec()));
            ServerSettings::new(possession_verifier, TlsVersion::Tls12)
        });
        let depth = requirement.max_intermediates.to_string();
        let id = digest::short(&[&requirement.ca, requirement.crl.as_deref().unwrap_or_default(), &depth]);
        Ok(Self { requirement, config, id, listed, verifier, revocations: revocations.unwrap_or_default() })
    }

    /// Judges a chain; `None` if it is empty.
    pub(crate) fn judge(&self, chain: &ClientChain) -> Option<Arc<CertificateVerdict>> {
        let (own, offered) = chain.certificates.split_first()?;
        let mut known = chain.verdict.lock();
        if known.as_ref().is_some_and(|verdict| verdict.requirement_id == self.id) {
            return known.clone();
        }

        let failure = self.verify(own, offered, UnixTime::now()).err().map(|error| match error {
            Error::InvalidCertificate(error) => TlsFailure::of_certificate(&error),
            other => TlsFailure::InvalidCertificate(other.to_string()),
        });
        let names = parse(own).map(|leaf| (subject::rfc2253(leaf.subject()), subject::rfc2253(leaf.issuer())));
        let (subject, issuer) = names.unwrap_or_default();
        *known =
            Some(Arc::new(CertificateVerdict { requirement_id: self.id, failure, subject, issuer, der: own.clone() }));
        known.clone()
    }

    fn verify(&self, own: &CertificateDer<'_>, offered: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let path = self.path(parse(own)?, offered);

        // The verifier gets only this path, so it cannot take another that has a revoked certificate.
        let issuers: Vec<CertificateDer<'_>> = path.iter().skip(1).map(|issuer| issuer.as_raw().into()).collect();
        self.verifier.verify_client_cert(own, &issuers, now)?;

        if issuers.len().saturating_sub(1) > self.requirement.max_intermediates as usize {
            return Err(TlsFailure::ChainTooLong.into());
        }
        Ok(self.check_revocations(&path, now)?)
    }

    /// The certificate and its issuers, as far as signatures lead. Listed issuers come before the client's, as in OpenSSL.
    fn path<'a>(&'a self, leaf: X509Certificate<'a>, offered: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
        let all = self.listed.0.iter().map(Vec::as_slice).chain(offered.iter().map(|der| &der[..]));
        let mut candidates: Vec<_> = all.filter_map(|der| parse(der).ok()).collect();

        let mut path = vec![leaf];
        while let Some(last) = path.last().filter(|last| path.len() < MAX_CHAIN && !is_issued_by(last, last)) {
            let Some(index) = candidates.iter().position(|candidate| is_issued_by(last, candidate)) else { break };
            path.push(candidates.remove(index));
        }
        path
    }

    /// Requires a current list from each issuer, as nginx does once there is any.
    fn check_revocations(&self, path: &[X509Certificate<'_>], now: UnixTime) -> Result<(), TlsFailure> {
        if self.revocations.is_empty() {
            return Ok(());
        }

        for (index, certificate) in path.iter().enumerate() {
            let is_anchor = index + 1 == path.len() && self.listed.0.iter().any(|der| der == certificate.as_raw());
            match self.revocations.get(certificate.issuer().as_raw()) {
                Some(list) if list.serials.contains(&certificate.serial) => return Err(TlsFailure::Revoked),
                Some(list) if list.expires >= now.as_secs() as i64 => {}
                _ if is_anchor => {}
                _ => return Err(TlsFailure::NoRevocationList),
            }
        }
        Ok(())
    }
}

fn is_issued_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == issuer.subject().as_raw() && signatures::verify_issued(certificate, issuer).is_ok()
}

fn read_revocations(pem: &str) -> Result<HashMap<Vec<u8>, RevocationList>> {
    let mut by_issuer = HashMap::<_, RevocationList>::new();
    for der in revocation_lists(pem).map_err(|why| anyhow!(why))? {
        let (_, list) = x509_parser::parse_x509_crl(&der)?;
        let known = by_issuer.entry(list.issuer().as_raw().to_vec()).or_default();
        known.serials.extend(list.iter_revoked_certificates().map(|revoked| revoked.serial().clone()));
        known.expires = known.expires.max(list.next_update().map_or(i64::MAX, |time| time.timestamp()));
    }
    Ok(by_issuer)
}
