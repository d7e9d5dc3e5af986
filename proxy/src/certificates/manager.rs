//! The loop that gives every site a certificate: it reads files, reports, fetches from peers, orders and renews.
//!
//! Anything that waits for the network runs as a job, whose result comes back to the loop.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use arc_swap::ArcSwap;
use overlay_control::api::{CertificateState, ProxyPeer, ProxyRunState};
use overlay_routes::proxy::{AcmeChallenge, AcmeSettings, LOCAL_AUTHORITY};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::exposure::KeyExposure;
use super::files::CertificateFiles;
use super::inner::{self, LocalAuthority};
use super::peers::{self, PeerRequest, PeerResponse};
use super::plain;
use super::remote::RemoteAccess;
use super::replication::{self, CertificateReplication};
use super::report::{CertificateReport, OrderReport};
use super::repository::CertificateRepository;
use super::requirements::{CertificateRequirements, SiteFault};
use super::scheduler::OrderScheduler;
use super::store::CertificateStore;
use crate::clock::unix_ms;
use crate::status::SharedStatus;
use crate::storage::StateDirectory;
use crate::tables::ActiveTables;
use crate::tls::certificate::{INNER_AUTHORITY, TlsCertificate};

const TICK: Duration = Duration::from_millis(500);
/// The time between two passes while nothing changes, for each site and certificate. A pass takes microseconds for each.
const IDLE_INTERVAL_PER_NAME: Duration = Duration::from_millis(1);
/// The limit of that time, and so the most by which a renewal, a retry or a warning is late.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after a start, in which the public address is announced.
const FIRST_ORDER_DELAY: Duration = Duration::from_secs(4);
/// Gossip may still name a certificate that a peer has replaced. This pause keeps that from becoming a busy loop.
const FETCH_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct CertificateManager<R: RemoteAccess> {
    remote: Arc<R>,
    store: &'static CertificateStore,
    tables: &'static ArcSwap<ActiveTables>,
    status: &'static SharedStatus,
    storage: StateDirectory,
    files: CertificateFiles,
    repository: CertificateRepository,
    scheduler: OrderScheduler<R>,
    exposure: KeyExposure,
    local_authority: LocalAuthority,
    replication: CertificateReplication,
    /// The names whose certificates are fetched from peers.
    needed: BTreeSet<String>,
    fetches: JoinSet<FinishedFetch>,
    /// The time of the first order; `None` once it has come.
    first_order: Option<Instant>,
    /// `None` if files have changed or a job has finished since.
    last_pass: Option<ManagerPass>,
}

/// One pass over all sites and certificates.
struct ManagerPass {
    tables: Weak<ActiveTables>,
    credentials_revision: u64,
    repeat_at: Instant,
}

impl ManagerPass {
    fn is_current(&self, tables: &Arc<ActiveTables>, credentials_revision: u64) -> bool {
        self.credentials_revision == credentials_revision
            && self.tables.as_ptr() == Arc::as_ptr(tables)
            && Instant::now() < self.repeat_at
    }
}

struct FinishedFetch {
    host: String,
    result: Result<PeerResponse>,
}

impl<R: RemoteAccess> CertificateManager<R> {
    /// Applies the saved certificates and those in `directory`.
    pub(super) fn open(
        remote: R,
        store: &'static CertificateStore,
        tables: &'static ArcSwap<ActiveTables>,
        status: &'static SharedStatus,
        storage: StateDirectory,
        directory: PathBuf,
    ) -> Self {
        let remote = Arc::new(remote);
        plain::load(store, &storage);

        let files = CertificateFiles::open(directory, storage.clone());
        store.expected.store(Arc::new(files.expected()));
        status.change_state(|state| state.key = remote.fingerprint().to_owned());

        let mut manager = Self {
            remote: Arc::clone(&remote),
            store,
            tables,
            status,
            files,
            repository: CertificateRepository::new(store, &storage),
            scheduler: OrderScheduler::new(remote, store, storage.clone()),
            exposure: KeyExposure::load(storage.clone()),
            local_authority: LocalAuthority::load(&storage),
            replication: CertificateReplication::default(),
            needed: BTreeSet::new(),
            fetches: JoinSet::new(),
            first_order: Some(Instant::now() + FIRST_ORDER_DELAY),
            last_pass: None,
            storage,
        };
        manager.load_state();
        manager.reload_files();
        manager.refresh(&tables.load());
        manager
    }

    /// Runs until it is dropped, which also cancels its jobs.
    pub(super) async fn run(mut self) {
        loop {
            self.tick();

            tokio::select! {
                () = sleep(TICK) => continue,
                Some(Ok(fetch)) = self.fetches.join_next() => self.finish_fetch(fetch),
                Some(job) = self.scheduler.next_finished() => {
                    self.scheduler.finish(job, &mut self.repository, &self.tables.load());
                }
            }
            self.last_pass = None;
        }
    }

    fn load_state(&self) {
        self.repository.load();
        self.store.journal.lock().load(&self.storage);
        self.store.limits.lock().load(&self.storage);
    }

    fn tick(&mut self) {
        self.reload_files();

        // In a take-over, the predecessor has gone on ordering while this process started.
        if self.first_order.take_if(|time| Instant::now() >= *time).is_some() {
            self.load_state();
            self.last_pass = None;
        }

        let tables = self.tables.load_full();
        let credentials_revision = self.remote.credentials_revision();
        if self.last_pass.as_ref().is_some_and(|pass| pass.is_current(&tables, credentials_revision)) {
            return;
        }

        let requirements = self.refresh(&tables);
        for peer in peers::running(&tables) {
            self.fetch_from(peer, &tables);
        }

        if self.first_order.is_none() && self.may_order(&tables) {
            self.scheduler.clean_up(&self.repository);
            self.scheduler.start_orders(&requirements, &tables);
        }

        let repeat_at = Instant::now() + self.idle_interval(&tables);
        self.last_pass = Some(ManagerPass { tables: Arc::downgrade(&tables), credentials_revision, repeat_at });
    }

    fn idle_interval(&self, tables: &ActiveTables) -> Duration {
        let names = tables.sites.values().count() + self.store.files.load().len() + self.store.shared.read().len();
        let interval = IDLE_INTERVAL_PER_NAME * u32::try_from(names).unwrap_or(u32::MAX);
        interval.min(MAX_IDLE_INTERVAL)
    }

    fn reload_files(&mut self) {
        if self.files.reload(unix_ms()) {
            self.store.expected.store(Arc::new(self.files.expected()));
            self.store.files.store(Arc::new(self.files.certificates_by_name()));
            self.last_pass = None;
        }
    }

    /// Catches up with the store and the tables, and reports. This needs no network.
    fn refresh<'a>(&mut self, tables: &'a ActiveTables) -> CertificateRequirements<'a> {
        let now_ms = unix_ms();
        self.repository.activate_best(tables);
        self.update_old_local_authority(tables);

        let requirements = CertificateRequirements::of(tables, self.store, &self.scheduler.backoff, now_ms);
        self.needed = requirements.shared.keys().chain(&requirements.covering).cloned().collect();
        self.scheduler.update(&requirements, tables);
        self.replication.forget_stopped_peers(tables);

        let still_plain = plain::update(self.store, &self.storage, tables);
        self.report(&requirements, &still_plain, tables);

        let is_needed = |name: &str| requirements.shared.contains_key(name) || requirements.in_use.contains(name);
        self.repository.remove_expired(is_needed, now_ms);
        self.exposure.update(self.needed.iter(), self.store, tables, self.status, now_ms);
        requirements
    }

    /// Keeps the local authority of 0.5.0 for as long as any host has it.
    fn update_old_local_authority(&mut self, tables: &ActiveTables) {
        let Some(authority) = self.store.shared_certificate(INNER_AUTHORITY) else { return };
        let is_in_use =
            !self.local_authority.certificate.is_empty() || tables.other_peers().any(|peer| peer.needs_old_authority);
        let is_kept = is_in_use && inner::has_old_form(&authority);
        self.store.has_old_local_authority.store(is_kept, Relaxed);

        let domains = if is_kept { &tables.settings.local_domains[..] } else { &[] };
        if let Err(error) = self.local_authority.update(&authority, domains, &self.storage) {
            tracing::warn!(%error, "the certificate for the local domains is not saved");
        }
    }

    fn report(&self, requirements: &CertificateRequirements<'_>, still_plain: &[&str], tables: &ActiveTables) {
        let mut report = CertificateReport::default();
        report.add_problems(self.files.problems());
        report.add_problems(self.repository.problem());

        // A flood of claims must not hide a failed renewal.
        let (surplus, faults): (Vec<_>, Vec<_>) =
            requirements.faults.iter().copied().partition(|(_, fault)| matches!(fault, SiteFault::TooManyOrders));
        for (name, fault) in faults {
            report.add_site_fault(name, fault, tables, self.files.directory());
        }
        let (backoff, overdue) = (&self.scheduler.backoff, self.scheduler.overdue());
        OrderReport { requirements, store: self.store, backoff, overdue, tables }.add_to(&mut report);
        for (name, fault) in surplus {
            report.add_site_fault(name, fault, tables, self.files.directory());
        }

        for name in still_plain {
            report.add_plain(name);
        }
        report.add_files(&self.store.files.load());
        report.add_problems(self.replication.problems(&tables.name));

        let root_of = |name: &str| self.store.shared_certificate(name).map(|authority| inner::root_of(&authority));
        let local = requirements.shared.keys().filter(|name| name.starts_with(LOCAL_AUTHORITY));
        let local: String = local.filter_map(|name| root_of(name)).collect();
        report.publish(
            self.status,
            root_of(INNER_AUTHORITY).map(|inner| inner + &self.local_authority.certificate + &local),
        );

        // Peers know this before the challenge is switched on, so they keep to their ranks from the first order.
        let by_dns = AcmeSettings { challenge: AcmeChallenge::Dns, ..tables.settings.acme.clone().unwrap_or_default() };
        let has_dns_provider = self.remote.can_order(&by_dns);
        self.status.change_state(|state| state.has_dns_provider = has_dns_provider);

        let has_old_authority =
            self.store.shared_certificate(INNER_AUTHORITY).is_some_and(|it| inner::has_old_form(&it));
        self.status.change_state(|state| state.has_old_authority = has_old_authority);
    }

    /// Starts to fetch those of a peer's certificates that may be better than this host's.
    fn fetch_from(&mut self, peer: &ProxyPeer, tables: &ActiveTables) {
        let is_needed = |offer: &CertificateState| {
            self.needed.contains(&offer.name) && replication::may_be_better(offer, self.store, tables)
        };
        let Some(names) = self.replication.start_fetch(peer, is_needed) else { return };

        let remote = Arc::clone(&self.remote);
        let peer = peer.clone();
        self.fetches.spawn(async move {
            let result = remote.call_peer(&peer, &PeerRequest { names, ..PeerRequest::default() }).await;
            sleep(FETCH_PAUSE).await;
            FinishedFetch { host: peer.host.name, result }
        });
    }

    /// Whether the cluster knows this proxy as running and not revoked.
    ///
    /// Peers do not answer a proxy that they do not know. A revoked host would have to replace each new certificate at
    /// once, and so use up the authority's limits.
    fn may_order(&self, tables: &ActiveTables) -> bool {
        let own = tables.peers.iter().find(|peer| peer.key == self.remote.fingerprint());
        own.is_some_and(|own| own.host.state == ProxyRunState::Running && !tables.revoked.contains(&own.id))
    }

    fn finish_fetch(&mut self, FinishedFetch { host, result }: FinishedFetch) {
        let bundles = match result {
            Ok(response) => response.bundles,
            Err(error) => return self.replication.record_failure(host, &error),
        };
        let tables = self.tables.load_full();
        let mut rejected = Vec::new();

        for theirs in bundles.into_iter().flat_map(TlsCertificate::new) {
            let name = &theirs.bundle.name;

            if self.needed.contains(name) && self.store.is_worth_keeping(&theirs, &tables) {
                tracing::info!(name, from = host, "a certificate was fetched");
                self.store.limits.lock().end_reservation(&theirs.bundle.origin, name);
                let _ = self.repository.install(theirs.bundle, &tables);
            } else {
                rejected.push(theirs.fingerprint);
            }
        }

        self.replication.record_success(host, rejected);
    }
}
