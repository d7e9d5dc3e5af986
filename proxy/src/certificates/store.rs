//! The certificates in force, and the choice of one for a handshake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_routes::names::certificate_names;
use overlay_routes::site::{Source, Supply};
use parking_lot::{Mutex, RwLock};

use super::challenges::Challenges;
use super::expected::ExpectedFiles;
use super::inner;
use crate::clock::unix_ms;
use crate::tables::{CompiledSite, Tables};
use crate::tls::certificate::{Certificate, INNER_AUTHORITY};

/// The name under which the file `default` is kept. It serves clients that name no server, and sites named `*`.
pub(super) const DEFAULT: &str = "*";

pub(super) type CertificatesByName = BTreeMap<String, Arc<Certificate>>;

#[derive(Debug, Default)]
pub(crate) struct Store {
    /// The certificates from files, under each name that they cover.
    pub(super) files: ArcSwap<CertificatesByName>,
    pub(super) expected: ArcSwap<ExpectedFiles>,
    /// The certificates that the hosts share: one for each site that uses ACME, and the inner authority.
    pub(super) shared: RwLock<CertificatesByName>,
    /// The names for which this host has an order in flight.
    pub(crate) ordering: Mutex<BTreeSet<String>>,
    pub(crate) challenges: Challenges,
    /// The certificates that this host has issued for inner sites.
    inner: Mutex<CertificatesByName>,
}

impl Store {
    /// The source of a site's certificate for one of its hosts.
    pub(crate) fn source(&self, site: &CompiledSite, host: &str, tables: &Tables) -> Source {
        let file = self.file_certificate(host).or_else(|| self.file_certificate(&site.name));
        let has_file = file.as_ref().is_some_and(|certificate| unix_ms() < certificate.valid_ms.end);
        let supply = Supply { has_file, is_inner: site.is_inner, has_acme: tables.settings.acme.is_some() };

        if file.is_some() || self.expected.load().reason(site, host, tables).is_some() {
            Source::after_file(&site.name, &site.site.settings, supply)
        } else {
            Source::of(&site.name, &site.site.settings, supply)
        }
    }

    /// The certificate for a server name, which is empty if the client has sent none.
    pub(crate) fn pick(&self, site: Option<&CompiledSite>, name: &str, tables: &Tables) -> Option<Arc<Certificate>> {
        let file_or_default = || self.file_certificate(name).or_else(|| self.file_certificate(DEFAULT));
        let Some(site) = site else { return file_or_default() };

        match self.source(site, name, tables) {
            Source::Files | Source::None => file_or_default(),
            Source::Acme => self.shared_certificate(&site.name).or_else(|| self.file_certificate(name)),
            Source::Inner => self.inner_certificate(&site.name),
        }
    }

    /// The file that covers a host name. A valid certificate is preferred, and then the exact name to a wildcard.
    pub(super) fn file_certificate(&self, host: &str) -> Option<Arc<Certificate>> {
        let files = self.files.load();
        if files.is_empty() {
            return None;
        }

        let covering = certificate_names(host).filter_map(|name| files.get(&name));
        covering.min_by_key(|certificate| !certificate.valid_ms.contains(&unix_ms())).cloned()
    }

    pub(super) fn shared_certificate(&self, name: &str) -> Option<Arc<Certificate>> {
        self.shared.read().get(name).cloned()
    }

    pub(super) fn insert_shared(&self, certificate: Certificate) {
        self.shared.write().insert(certificate.bundle.name.clone(), Arc::new(certificate));
    }

    /// The certificate of an inner site. It is issued on first use, and again after half of its lifetime.
    fn inner_certificate(&self, name: &str) -> Option<Arc<Certificate>> {
        let authority = self.shared_certificate(INNER_AUTHORITY)?;
        let is_current = |certificate: &Certificate| {
            certificate.bundle.origin == authority.fingerprint && unix_ms() < certificate.after_sixths(3)
        };

        let mut issued = self.inner.lock();
        if let Some(certificate) = issued.get(name)
            && is_current(certificate)
        {
            return Some(Arc::clone(certificate));
        }
        issued.retain(|_, certificate| is_current(certificate));

        match inner::issue(&authority, name).map(Arc::new) {
            Ok(certificate) => {
                issued.insert(name.to_owned(), Arc::clone(&certificate));
                Some(certificate)
            }
            Err(error) => {
                tracing::warn!(name, %error, "no certificate can be issued");
                None
            }
        }
    }
}
