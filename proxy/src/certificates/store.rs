//! The certificates in force, and the answers to the challenges under way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_routes::names::certificate_names;
use overlay_routes::site::{Source, Supply};
use parking_lot::{Mutex, RwLock};
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::sign::CertifiedKey;

use super::expected::Expected;
use super::inner;
use crate::clock::{now_ms, unix_ms};
use crate::tables::{CompiledSite, Tables};
use crate::tls;
use crate::tls::certificate::{AUTHORITY, Certificate};

/// The name under which the file `default` is kept. It serves clients that name no server, and sites named `*`.
pub(super) const DEFAULT: &str = "*";
/// How long the answer to a challenge is kept.
const PROOF_LASTS_MS: u64 = 300_000;
/// The most such answers.
const MAX_PROOFS: usize = 256;

/// The answer to a challenge (RFC 8555, section 8.1).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Proof {
    pub(super) name: String,
    /// The token, a dot, and the thumbprint of the account's key.
    pub(super) key_authorization: String,
}

#[derive(Debug, Default)]
pub(crate) struct Store {
    /// By each name that they cover.
    pub(super) files: ArcSwap<BTreeMap<String, Arc<Certificate>>>,
    pub(super) expected: ArcSwap<Expected>,
    /// Those that the proxies share: by site, and the inner authority.
    pub(super) shared: RwLock<BTreeMap<String, Arc<Certificate>>>,
    /// The names for which this proxy is about to order, or has.
    pub(crate) ordering: Mutex<BTreeSet<String>>,
    /// The certificates of inner sites.
    issued: Mutex<BTreeMap<String, Arc<Certificate>>>,
    /// Each with its end; the newest comes last.
    proofs: Mutex<Vec<(Proof, u64)>>,
}

impl Store {
    pub(super) fn file(&self, host: &str) -> Option<Arc<Certificate>> {
        let files = self.files.load();
        if files.is_empty() {
            return None;
        }
        let covering = certificate_names(host).filter_map(|name| files.get(&name));
        covering.min_by_key(|held| !held.valid_ms.contains(&unix_ms())).cloned()
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<Certificate>> {
        self.shared.read().get(name).cloned()
    }

    /// The source of a site's certificate for one of its hosts.
    pub(crate) fn source(&self, served: &CompiledSite, host: &str, tables: &Tables) -> Source {
        let file = self.file(host).or_else(|| self.file(&served.name));
        let has_file = file.as_ref().is_some_and(|held| unix_ms() < held.valid_ms.end);
        let supply = Supply { has_file, is_inner: served.is_inner, has_acme: tables.settings.acme.is_some() };

        if file.is_some() || self.expected.load().reason(served, host, tables).is_some() {
            Source::after_file(&served.name, &served.site.settings, supply)
        } else {
            Source::of(&served.name, &served.site.settings, supply)
        }
    }

    /// The certificate for a server name, which is empty if the client has sent none.
    pub(crate) fn pick(&self, served: Option<&CompiledSite>, name: &str, tables: &Tables) -> Option<Arc<Certificate>> {
        let file = || self.file(name).or_else(|| self.file(DEFAULT));
        let Some(served) = served else { return file() };
        match self.source(served, name, tables) {
            Source::Files | Source::None => file(),
            Source::Acme => self.get(&served.name).or_else(|| self.file(name)),
            Source::Inner => self.issue(&served.name),
        }
    }

    fn issue(&self, name: &str) -> Option<Arc<Certificate>> {
        let (authority, mut issued) = (self.get(AUTHORITY)?, self.issued.lock());
        let is_current =
            |held: &Certificate| held.bundle.origin == authority.fingerprint && unix_ms() < held.after_sixths(3);
        if !issued.get(name).is_some_and(|held| is_current(held)) {
            issued.retain(|_, held| is_current(held));
            let failed = |error: &_| tracing::warn!(name, %error, "no certificate can be issued");
            issued.insert(name.to_owned(), Arc::new(inner::issue(&authority, name).inspect_err(failed).ok()?));
        }
        issued.get(name).cloned()
    }

    pub(super) fn add_proof(&self, proof: Proof) {
        let mut proofs = self.proofs.lock();
        proofs.retain(|(_, until_ms)| now_ms() < *until_ms);
        let excess = proofs.len().saturating_sub(MAX_PROOFS - 1);
        proofs.drain(..excess);
        proofs.push((proof, now_ms() + PROOF_LASTS_MS));
    }

    fn proof(&self, name: &str, fits: impl Fn(&str) -> bool) -> Option<String> {
        let proofs = self.proofs.lock();
        let found = proofs
            .iter()
            .rfind(|(it, until_ms)| it.name == name && fits(&it.key_authorization) && now_ms() < *until_ms);
        found.map(|(proof, _)| proof.key_authorization.clone())
    }

    /// The answer to the challenge HTTP-01.
    pub(crate) fn http_proof(&self, name: &str, token: &str) -> Option<String> {
        self.proof(name, |text| text.split('.').next() == Some(token))
    }

    /// The certificate for the challenge TLS-ALPN-01 (RFC 8737).
    pub(crate) fn tls_proof(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let digest = ring::digest::digest(&ring::digest::SHA256, self.proof(name, |_| true)?.as_bytes());
        let (key, mut params) = (KeyPair::generate().ok()?, CertificateParams::new([name.to_owned()]).ok()?);
        params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest.as_ref())];
        let certificate = params.self_signed(&key).ok()?.der().clone();
        let key = tls::PROVIDER.key_provider.load_private_key(PrivateKeyDer::Pkcs8(key.serialize_der().into())).ok()?;
        Some(Arc::new(CertifiedKey::new(vec![certificate], key)))
    }
}
