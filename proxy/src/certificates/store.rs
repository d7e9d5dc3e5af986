//! The active certificates (from files, from ACME, or issued by the proxy's own CAs), and the choice of one for a handshake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use arc_swap::ArcSwap;
use overlay_routes::names::certificate_names;
use overlay_routes::proxy::validated_name;
use overlay_routes::site::{AvailableSources, CertificateSource};
use parking_lot::{Mutex, RwLock};

use super::challenges::PendingChallenges;
use super::expected::ExpectedFiles;
use super::journal::OrderJournal;
use super::limits::OrderLimits;
use super::{inner, ranking};
use crate::clock::unix_ms;
use crate::tables::{ActiveTables, CompiledSite};
use crate::tls::certificate::{INNER_AUTHORITY, TlsCertificate};

/// The name under which the file `default` is kept. It serves clients that name no server, and sites named `*`.
pub(super) const DEFAULT: &str = "*";

pub(super) type CertificatesByName = BTreeMap<String, Arc<TlsCertificate>>;

#[derive(Debug, Default)]
pub(crate) struct CertificateStore {
    /// The certificates from files, under each name that they cover.
    pub(super) files: ArcSwap<CertificatesByName>,
    pub(super) expected: ArcSwap<ExpectedFiles>,
    /// The certificates that the hosts share: one for each name that is ordered by ACME, and the proxy's own authorities.
    pub(super) shared: RwLock<CertificatesByName>,
    /// Further certificates for those names, from other ACME directories.
    pub(super) spare: RwLock<BTreeMap<String, Vec<Arc<TlsCertificate>>>>,
    pub(super) journal: Mutex<OrderJournal>,
    pub(super) limits: Mutex<OrderLimits>,
    /// The sites that have spoken plain HTTP, and have had no certificate since.
    pub(super) plain_http_sites: ArcSwap<BTreeSet<String>>,
    /// The names for which this host has an order in flight.
    pub(crate) orders_in_flight: Mutex<BTreeSet<String>>,
    pub(crate) challenges: PendingChallenges,
    /// Whether the inner authority's key signs the local names too, as in 0.5.0.
    pub(super) has_old_local_authority: AtomicBool,
    /// The certificates that this host has issued for inner sites.
    inner: Mutex<CertificatesByName>,
}

impl CertificateStore {
    /// The source of a site's certificate for one of its hosts.
    pub(crate) fn source(&self, site: &CompiledSite, host: &str, tables: &ActiveTables) -> CertificateSource {
        let file = self.file_certificate(host).or_else(|| self.file_certificate(&site.name));
        let has_file = file.as_ref().is_some_and(|certificate| unix_ms() < certificate.valid_ms.end);
        let available = AvailableSources {
            has_file,
            is_inner: tables.is_signed_by_own_ca(site),
            has_acme: tables.settings.acme.is_some(),
        };
        let name = validated_name(&site.name, tables.settings.acme.as_ref());

        if file.is_some() || self.expected.load().reason(site, host, tables).is_some() {
            CertificateSource::after_file(name, &site.site.settings, available)
        } else {
            CertificateSource::of(name, &site.site.settings, available)
        }
    }

    /// Whether a site's clients are meant to use TLS.
    pub(crate) fn expects_tls(&self, site: &CompiledSite, host: &str, tables: &ActiveTables) -> bool {
        self.source(site, host, tables) != CertificateSource::None && !self.stays_plain(site, host, tables)
    }

    /// Whether a site that spoke plain HTTP before ACME goes on doing so, because it has no certificate yet.
    pub(super) fn stays_plain(&self, site: &CompiledSite, host: &str, tables: &ActiveTables) -> bool {
        let needs_tls = site.authenticates || site.site.settings.needs_tls();
        let awaits_acme =
            site.site.settings.certificate.is_none() && self.source(site, host, tables) == CertificateSource::Acme;

        awaits_acme
            && !needs_tls
            && !site.is_inner
            && self.plain_http_sites.load().contains(&site.name)
            && self.expected.load().reason(site, host, tables).is_none()
            && self.pick(Some(site), host, tables).is_none()
    }

    /// The certificate for a server name, which is empty if the client has sent none.
    pub(crate) fn pick(
        &self,
        site: Option<&CompiledSite>,
        name: &str,
        tables: &ActiveTables,
    ) -> Option<Arc<TlsCertificate>> {
        let file_or_default = || self.file_certificate(name).or_else(|| self.file_certificate(DEFAULT));
        let Some(site) = site else {
            return self.file_certificate(name).or_else(|| self.acme_wildcard(name)).or_else(file_or_default);
        };

        match self.source(site, name, tables) {
            CertificateSource::Files | CertificateSource::None => file_or_default(),
            CertificateSource::Acme => {
                self.acme_certificate(&site.name, tables).or_else(|| self.file_certificate(name))
            }
            CertificateSource::Inner => self
                .inner_certificate(&site.name, tables.settings.local_authority(&site.name).filter(|_| !site.is_inner)),
        }
    }

    /// The file that covers a host name. A valid certificate is preferred, and then the exact name to a wildcard.
    pub(super) fn file_certificate(&self, host: &str) -> Option<Arc<TlsCertificate>> {
        let files = self.files.load();
        if files.is_empty() {
            return None;
        }

        let covering = certificate_names(host).filter_map(|name| files.get(&name));
        covering.min_by_key(|certificate| !certificate.valid_ms.contains(&unix_ms())).cloned()
    }

    pub(super) fn shared_certificate(&self, name: &str) -> Option<Arc<TlsCertificate>> {
        self.shared.read().get(name).cloned()
    }

    /// The better of a site's own certificate and the wildcard that covers it.
    pub(super) fn acme_certificate(&self, site: &str, tables: &ActiveTables) -> Option<Arc<TlsCertificate>> {
        let covering = certificate_names(site).filter_map(|name| self.shared_certificate(&name));
        covering.max_by(|left, right| ranking::compare_for_serving(left, right, tables))
    }

    /// The valid wildcard that covers a name without a site. A certificate for that very name would show that it has had one.
    fn acme_wildcard(&self, name: &str) -> Option<Arc<TlsCertificate>> {
        let wildcard = certificate_names(name).find(|covering| covering.starts_with("*."))?;
        self.shared_certificate(&wildcard).filter(|certificate| certificate.valid_ms.contains(&unix_ms()))
    }

    /// All shared certificates of a name, beginning with the active one.
    pub(super) fn all_for_name(&self, name: &str) -> Vec<Arc<TlsCertificate>> {
        let spare = self.spare.read().get(name).cloned().unwrap_or_default();
        self.shared_certificate(name).into_iter().chain(spare).collect()
    }

    /// Applies the first of a name's certificates, and keeps the others as spares.
    pub(super) fn set_all_for_name(&self, name: &str, certificates: Vec<Arc<TlsCertificate>>) {
        let mut certificates = certificates.into_iter();
        self.shared.write().extend(certificates.next().map(|best| (name.to_owned(), best)));
        self.spare.write().insert(name.to_owned(), certificates.collect());
    }

    pub(super) fn issued_by(&self, name: &str, origin: &str) -> Option<Arc<TlsCertificate>> {
        self.all_for_name(name).into_iter().find(|certificate| certificate.bundle.origin == origin)
    }

    /// Whether a peer's certificate is worth keeping.
    pub(super) fn is_worth_keeping(&self, theirs: &TlsCertificate, tables: &ActiveTables) -> bool {
        let name = &theirs.bundle.name;

        // It would be removed at once as an expired spare, and then fetched again.
        let is_useless = theirs.valid_ms.end <= unix_ms() && self.shared_certificate(name).is_some();
        !is_useless && ranking::is_better(theirs, self.issued_by(name, &theirs.bundle.origin).as_deref(), tables)
    }

    /// The certificate of an inner or a local site. It is issued on first use, and again after half of its lifetime.
    fn inner_certificate(&self, name: &str, local_authority: Option<String>) -> Option<Arc<TlsCertificate>> {
        let is_local = local_authority.is_some();
        let signer = local_authority.filter(|_| !self.has_old_local_authority.load(Relaxed));
        let authority = self.shared_certificate(signer.as_deref().unwrap_or(INNER_AUTHORITY))?;
        // The clock may have been set back since it was issued.
        let is_fresh = |certificate: &TlsCertificate| {
            (certificate.valid_ms.start..certificate.after_sixths(3)).contains(&unix_ms())
        };
        let is_current =
            |certificate: &TlsCertificate| certificate.bundle.origin == authority.fingerprint && is_fresh(certificate);

        let mut issued = self.inner.lock();
        let key = if is_local { format!("local {name}") } else { name.to_owned() };
        if let Some(certificate) = issued.get(&key)
            && is_current(certificate)
        {
            return Some(Arc::clone(certificate));
        }
        issued.retain(|_, certificate| is_fresh(certificate));

        match inner::issue(&authority, name, is_local).map(Arc::new) {
            Ok(certificate) => {
                issued.insert(key, Arc::clone(&certificate));
                Some(certificate)
            }
            Err(error) => {
                tracing::warn!(name, %error, "no certificate can be issued");
                None
            }
        }
    }
}
