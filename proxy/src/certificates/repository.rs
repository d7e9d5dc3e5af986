//! Saves the certificates that the hosts of a proxy share: for each name, the newest from each ACME directory, until it expires.
//!
//! The best is active. The others are *spare*, so that a return to their
//! authority needs no order.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use anyhow::Result;
use overlay_control::api::Problem;

use super::inner::is_authority;
use super::ranking;
use super::store::CertificateStore;
use crate::storage::StateDirectory;
use crate::tables::ActiveTables;
use crate::tls::certificate::{PemBundle, TlsCertificate};

pub(super) struct CertificateRepository {
    store: &'static CertificateStore,
    active: StateDirectory,
    spare: StateDirectory,
    /// The names whose files are out of date.
    unsaved: BTreeSet<String>,
    last_error: Option<io::Error>,
}

impl CertificateRepository {
    pub(super) fn new(store: &'static CertificateStore, storage: &StateDirectory) -> Self {
        Self {
            store,
            active: storage.subdirectory("shared"),
            spare: storage.subdirectory("spare"),
            unsaved: BTreeSet::new(),
            last_error: None,
        }
    }

    /// Adds the saved certificates that are missing from the store, or newer than its own.
    pub(super) fn load(&self) {
        for bundle in [&self.active, &self.spare].into_iter().flat_map(StateDirectory::load_all::<PemBundle>) {
            let name = bundle.name.clone();
            let mut held = self.store.all_for_name(&name);
            let is_known = held.iter().any(|own| own.bundle.chain == bundle.chain || is_authority(&name));
            if is_known {
                continue;
            }

            let Ok(saved) = TlsCertificate::new(bundle).map(Arc::new) else { continue };
            match held.iter_mut().find(|own| own.bundle.origin == saved.bundle.origin) {
                Some(own) if own.valid_ms.start < saved.valid_ms.start => *own = saved,
                Some(_) => {}
                None => held.push(saved),
            }
            self.store.set_all_for_name(&name, held);
        }
    }

    /// Adds a certificate and saves it. It fails only if the bundle cannot be parsed.
    pub(super) fn install(&mut self, mut bundle: PemBundle, tables: &ActiveTables) -> Result<()> {
        bundle.known_to.extend(host_ids(tables).cloned());
        let name = bundle.name.clone();

        let mut held = self.store.all_for_name(&name);
        held.retain(|own| own.bundle.origin != bundle.origin && !is_authority(&name));
        held.push(Arc::new(TlsCertificate::new(bundle)?));
        held.sort_by(|left, right| ranking::compare_for_serving(right, left, tables));

        self.store.set_all_for_name(&name, held);
        self.save(&name);
        Ok(())
    }

    /// Applies the best certificate of each name, and records that new hosts may have the keys.
    pub(super) fn activate_best(&mut self, tables: &ActiveTables) {
        let names: Vec<String> = self.store.shared.read().keys().cloned().collect();

        for name in names {
            let held = self.store.all_for_name(&name);
            for (position, certificate) in held.iter().enumerate() {
                let is_better = position > 0 && ranking::compare_for_serving(certificate, &held[0], tables).is_gt();
                if is_better || host_ids(tables).any(|id| !certificate.bundle.known_to.contains(id)) {
                    let _ = self.install(certificate.bundle.clone(), tables);
                }
            }
        }

        for name in self.unsaved.clone() {
            self.save(&name);
        }
    }

    /// Removes the expired certificates, except the active ones that a site needs.
    pub(super) fn remove_expired(&mut self, is_needed: impl Fn(&str) -> bool, now_ms: u64) {
        let mut spare = self.store.spare.write();
        spare.retain(|_, certificates| {
            for expired in certificates.extract_if(.., |certificate| now_ms >= certificate.valid_ms.end) {
                self.spare.remove(&spare_file(&expired.bundle));
            }
            !certificates.is_empty()
        });

        let is_useless = |certificate: &&Arc<TlsCertificate>| {
            let name = &certificate.bundle.name;
            now_ms >= certificate.valid_ms.end && !spare.contains_key(name) && !is_needed(name)
        };
        let useless: Vec<_> = self.store.shared.read().values().filter(is_useless).cloned().collect();
        for certificate in useless {
            self.store.shared.write().remove(&certificate.bundle.name);
            self.active.remove(&PemBundle::file_name(&certificate.bundle.name));
        }
    }

    pub(super) fn is_saved(&self, name: &str) -> bool {
        !self.unsaved.contains(name)
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let error = self.last_error.as_ref().filter(|_| !self.unsaved.is_empty())?;
        Some(self.active.problem("a certificate is active but not saved", error))
    }

    fn save(&mut self, name: &str) {
        self.unsaved.remove(name);

        if let Err(error) = self.write_files(name) {
            self.unsaved.insert(name.to_owned());
            self.last_error = Some(error);
        }
    }

    /// A certificate that changes places gets its new file before it loses the old one.
    fn write_files(&self, name: &str) -> io::Result<()> {
        let held = self.store.all_for_name(name);
        let Some((best, others)) = held.split_first() else { return Ok(()) };

        for other in others {
            self.spare.save(&spare_file(&other.bundle), &other.bundle)?;
        }
        self.active.save(&PemBundle::file_name(name), &best.bundle)?;
        self.spare.remove(&spare_file(&best.bundle));
        Ok(())
    }
}

fn spare_file(bundle: &PemBundle) -> String {
    PemBundle::file_name(&format!("{} {}", bundle.name, bundle.origin))
}

/// The known ids of the proxy's hosts.
fn host_ids(tables: &ActiveTables) -> impl Iterator<Item = &String> {
    tables.peers.iter().map(|peer| &peer.id).filter(|id| !id.is_empty())
}
