//! Chooses the certificate of each host: the one listed for it, another of its Ingress that covers it, or the class's default.
//!
//! An Ingress's certificate is shown only for its own hosts, whatever else it covers.

use std::collections::BTreeSet;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::cluster::{ClusterLookup, SecretError};
use super::spec::{IngressObject, IngressTls};
use super::verdict::IngressWarning;
use crate::gateway::{ANY_HOST, TlsCredential};
use crate::kubernetes::ObjectKey;
use crate::names::{certificate_names, covers};

/// The certificates of one set of proxies.
pub(super) struct IngressCertificates {
    default: Option<Result<SecretCertificate, SecretError>>,
    own: Vec<TlsCredential>,
    /// The hosts that have one of `own`.
    supplied: BTreeSet<String>,
    /// The hosts for which an Ingress asks for TLS.
    secure: BTreeSet<String>,
    uncovered: Vec<UncoveredHost>,
}

/// A host for which its Ingress brings no certificate.
struct UncoveredHost {
    ingress: ObjectKey,
    host: String,
    cause: UncoveredCause,
}

enum UncoveredCause {
    NoTls,
    Unlisted,
    NoSecret,
    Unusable(SecretError),
}

struct SecretCertificate {
    credential: TlsCredential,
    /// Its DNS names; empty if they cannot be read.
    names: Vec<String>,
}

/// One item of an Ingress's `tls`.
struct TlsItem<'a> {
    tls: &'a IngressTls,
    certificate: Option<Result<SecretCertificate, SecretError>>,
    hosts: Vec<String>,
}

impl IngressCertificates {
    pub(super) fn new(default: Option<&ObjectKey>, cluster: &mut dyn ClusterLookup) -> Self {
        let default = default.map(|secret| SecretCertificate::read(cluster, secret));
        Self { default, own: Vec::new(), supplied: BTreeSet::new(), secure: BTreeSet::new(), uncovered: Vec::new() }
    }

    /// Adds an Ingress with its host names. The oldest must come first.
    pub(super) fn insert(
        &mut self,
        object: IngressObject<'_>,
        hosts: BTreeSet<String>,
        cluster: &mut dyn ClusterLookup,
    ) {
        let mut tls_items = Vec::new();
        for tls in &object.spec.tls {
            let secret = ObjectKey::new(&object.key.namespace, &tls.secret_name);
            let certificate = (!secret.name.is_empty()).then(|| SecretCertificate::read(cluster, &secret));
            tls_items.push(TlsItem { tls, certificate, hosts: Vec::new() });
        }

        for host in hosts {
            if let Some(index) = self.choose(&tls_items, &host) {
                tls_items[index].hosts.push(host.clone());
                self.supplied.insert(host.clone());
                self.secure.insert(host);
                continue;
            }

            let listed = tls_items.iter().find(|tls_item| tls_item.lists(&host));
            if listed.is_some() || !tls_items.is_empty() && self.default_covers(&host) {
                self.secure.insert(host.clone());
            }
            let cause = match listed.map(|tls_item| &tls_item.certificate) {
                Some(Some(Err(error))) => UncoveredCause::Unusable(error.clone()),
                Some(_) => UncoveredCause::NoSecret,
                None if tls_items.is_empty() => UncoveredCause::NoTls,
                None => UncoveredCause::Unlisted,
            };
            self.uncovered.push(UncoveredHost { ingress: object.key.clone(), host, cause });
        }

        for tls_item in tls_items.into_iter().filter(|tls_item| !tls_item.hosts.is_empty()) {
            if let Some(Ok(certificate)) = tls_item.certificate {
                self.own.push(TlsCredential { hosts: Some(tls_item.hosts), ..certificate.credential });
            }
        }
    }

    /// Whether `ssl-redirect` applies to a host.
    pub(super) fn is_secure(&self, host: &str) -> bool {
        self.secure.contains(host)
    }

    /// The warnings about hosts for which no Ingress has a certificate.
    pub(super) fn warnings(&self) -> impl Iterator<Item = (&ObjectKey, IngressWarning)> {
        self.still_uncovered().filter_map(|UncoveredHost { ingress, host, cause }| {
            let is_covered = self.default_covers(host);
            let warning = match (cause, &self.default) {
                (UncoveredCause::Unusable(error), _) if is_covered => {
                    IngressWarning::DefaultCertificateInstead(error.clone())
                }
                (UncoveredCause::Unusable(error), _) => IngressWarning::UnusableCertificate(error.clone()),
                (_, Some(Err(error))) => IngressWarning::UnusableCertificate(error.clone()),
                _ if is_covered => return None,
                (UncoveredCause::NoTls, _) => return None,
                (UncoveredCause::Unlisted, _) => IngressWarning::UnlistedHost(host.clone()),
                (UncoveredCause::NoSecret, None) => IngressWarning::NoCertificate,
                (UncoveredCause::NoSecret, Some(_)) => IngressWarning::UncoveredHost(host.clone()),
            };
            Some((ingress, warning))
        })
    }

    /// The certificates of the listener. The first serves all other names.
    pub(super) fn into_credentials(mut self, cluster: &dyn ClusterLookup) -> Vec<TlsCredential> {
        let hosts = self.still_uncovered().map(|need| &need.host).filter(|host| self.default_covers(host));
        let hosts = Some(hosts.cloned().collect());

        let first = match self.default {
            Some(Ok(certificate)) => TlsCredential { hosts, ..certificate.credential },
            _ => cluster.fallback_certificate(),
        };
        self.own.insert(0, first);
        self.own
    }

    fn choose(&self, tls_items: &[TlsItem<'_>], host: &str) -> Option<usize> {
        let find = |fits: &dyn Fn(&TlsItem<'_>, &SecretCertificate) -> bool| {
            tls_items
                .iter()
                .position(|tls_item| matches!(&tls_item.certificate, Some(Ok(usable)) if fits(tls_item, usable)))
        };
        find(&|tls_item, certificate| tls_item.lists(host) && certificate.may_cover(host))
            .or_else(|| find(&|_, certificate| certificate.covers(host)))
            .or_else(|| find(&|tls_item, _| tls_item.lists(host) && !self.default_covers(host)))
    }

    fn default_covers(&self, host: &str) -> bool {
        matches!(&self.default, Some(Ok(certificate)) if certificate.may_cover(host))
    }

    fn still_uncovered(&self) -> impl Iterator<Item = &UncoveredHost> {
        self.uncovered.iter().filter(|need| !self.supplied.contains(&need.host))
    }
}

impl TlsItem<'_> {
    fn lists(&self, host: &str) -> bool {
        self.tls.hosts.is_empty() || certificate_names(host).any(|name| self.tls.hosts.contains(&name))
    }
}

impl SecretCertificate {
    fn read(cluster: &mut dyn ClusterLookup, secret: &ObjectKey) -> Result<Self, SecretError> {
        let credential = cluster.certificate(secret)?;
        Ok(Self { names: dns_names(&credential.chain).unwrap_or_default(), credential })
    }

    fn covers(&self, host: &str) -> bool {
        self.names.iter().any(|name| covers(name, host))
    }

    fn may_cover(&self, host: &str) -> bool {
        self.names.is_empty() || host == ANY_HOST || self.covers(host)
    }
}

fn dns_names(chain: &str) -> Option<Vec<String>> {
    let der = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let leaf = webpki::EndEntityCert::try_from(&der).ok()?;
    Some(leaf.valid_dns_names().map(str::to_ascii_lowercase).collect())
}
