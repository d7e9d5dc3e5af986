//! The loop that gives every site a certificate: it reads files, reports, fetches from peers, orders and renews.
//!
//! Anything that waits for the network runs as a job, whose result comes back to the loop.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use arc_swap::ArcSwap;
use overlay_control::api::{CertificateState, Problem, ProxyPeer, ProxyRun};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::backoff::{Backoff, DefinitionsHash};
use super::exposure::Exposure;
use super::files::Files;
use super::order::{Issuer, Order, OrderOutcome};
use super::peers::{self, PeerRequest, PeerResponse};
use super::ranking;
use super::remote::{Authority, Remote, RenewalInfo};
use super::renewal::{Renewal, RenewalState};
use super::replication::{self, Replication};
use super::report::Report;
use super::requirements::Requirements;
use super::store::Store;
use crate::board::Board;
use crate::clock::unix_ms;
use crate::storage::Storage;
use crate::tables::Tables;
use crate::tls::certificate::{Bundle, Certificate, INNER_AUTHORITY};

const TICK: Duration = Duration::from_millis(500);
/// The time between two passes while nothing changes, for each site and certificate. A pass takes microseconds for each.
const IDLE_INTERVAL_PER_NAME: Duration = Duration::from_millis(1);
/// The limit of that time, and so the most by which a renewal, a retry or a warning is late.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// With this many jobs in flight, nothing more is asked of an authority.
const MAX_JOBS: usize = 4;
/// The delay after a start, in which the public address is announced.
const FIRST_ORDER_DELAY: Duration = Duration::from_secs(4);
/// Gossip may still name a certificate that a peer has replaced. This pause keeps that from becoming a busy loop.
const FETCH_PAUSE: Duration = Duration::from_millis(100);
/// The subdirectory in which the shared certificates are saved.
const SHARED_DIRECTORY: &str = "shared";

pub(super) struct Manager<R: Remote> {
    remote: Arc<R>,
    store: &'static Store,
    tables: &'static ArcSwap<Tables>,
    board: &'static Board,
    storage: Storage,
    files: Files,
    exposure: Exposure,
    authority: Option<Arc<R::Authority>>,
    /// One for each name that needs a shared certificate, or still has a job in flight.
    renewals: BTreeMap<String, Renewal>,
    backoff: Backoff,
    replication: Replication,
    jobs: JoinSet<FinishedJob>,
    save_problem: Option<Problem>,
    /// `None` if files have changed or a job has finished since.
    last_pass: Option<Pass>,
}

/// One pass over all sites and certificates.
struct Pass {
    tables: Weak<Tables>,
    repeat_at: Instant,
}

impl Pass {
    fn is_current(&self, tables: &Arc<Tables>) -> bool {
        self.tables.as_ptr() == Arc::as_ptr(tables) && Instant::now() < self.repeat_at
    }
}

enum FinishedJob {
    Fetch { host: String, result: Result<PeerResponse> },
    Order { name: String, definitions: DefinitionsHash, result: Result<OrderOutcome> },
    RenewalInfo { certificate: Arc<Certificate>, info: Option<RenewalInfo> },
}

impl<R: Remote> Manager<R> {
    /// Puts the saved certificates and those in `directory` in force.
    pub(super) fn open(
        remote: R,
        store: &'static Store,
        tables: &'static ArcSwap<Tables>,
        board: &'static Board,
        storage: Storage,
        directory: PathBuf,
    ) -> Self {
        let saved = storage.subdirectory(SHARED_DIRECTORY).load_all();
        for certificate in saved.into_iter().flat_map(Certificate::new) {
            store.insert_shared(certificate);
        }

        let files = Files::open(directory, storage.clone());
        store.expected.store(Arc::new(files.expected()));
        board.change_state(|state| state.key = remote.fingerprint().to_owned());

        let mut manager = Self {
            remote: Arc::new(remote),
            store,
            tables,
            board,
            files,
            exposure: Exposure::load(storage.clone()),
            authority: None,
            renewals: BTreeMap::new(),
            backoff: Backoff::load(storage.clone()),
            replication: Replication::default(),
            jobs: JoinSet::new(),
            save_problem: None,
            last_pass: None,
            storage,
        };
        manager.reload_files();
        manager.refresh(&tables.load());
        manager
    }

    /// Runs until it is dropped, which also cancels its jobs.
    pub(super) async fn run(mut self) {
        let first_order = Instant::now() + FIRST_ORDER_DELAY;

        loop {
            self.tick(first_order);

            tokio::select! {
                () = sleep(TICK) => {}
                Some(Ok(job)) = self.jobs.join_next() => self.finish(job),
            }
        }
    }

    fn tick(&mut self, first_order: Instant) {
        self.reload_files();

        let tables = self.tables.load_full();
        if self.last_pass.as_ref().is_some_and(|pass| pass.is_current(&tables)) {
            return;
        }

        let requirements = self.refresh(&tables);
        for peer in peers::running(&tables) {
            self.fetch_from(peer, &tables);
        }

        let mut repeat_at = Instant::now() + self.idle_interval(&tables);
        if Instant::now() < first_order {
            repeat_at = repeat_at.min(first_order);
        } else if self.may_order(&tables) {
            for (name, definitions) in requirements.shared {
                self.renew(name, definitions, &tables);
            }
        }
        self.last_pass = Some(Pass { tables: Arc::downgrade(&tables), repeat_at });
    }

    fn idle_interval(&self, tables: &Tables) -> Duration {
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
    fn refresh<'a>(&mut self, tables: &'a Tables) -> Requirements<'a> {
        let now_ms = unix_ms();

        let acme = tables.settings.acme.as_ref();
        if self.authority.as_deref().map(Authority::settings) != acme {
            self.authority = acme.map(|settings| Arc::new(self.remote.authority(settings.clone())));
        }

        let requirements = Requirements::of(tables, self.store, now_ms);
        self.renewals.retain(|name, renewal| requirements.shared.contains_key(name) || renewal.is_in_flight());
        for name in requirements.shared.keys() {
            self.renewals.entry(name.clone()).or_default();
        }
        self.backoff.update(&requirements.shared, now_ms);
        self.replication.forget_stopped_peers(tables);

        self.report(&requirements, tables, now_ms);
        self.maintain_shared(&requirements, tables, now_ms);
        self.exposure.update(requirements.shared.keys(), self.store, tables, self.board, now_ms);
        requirements
    }

    fn report(&self, requirements: &Requirements<'_>, tables: &Tables, now_ms: u64) {
        let mut report = Report::default();
        report.add_problems(self.files.problems());
        report.add_problems(self.save_problem.clone());

        for (name, fault) in &requirements.faults {
            report.add_site_fault(name, *fault, tables, self.files.directory());
        }
        for name in requirements.shared.keys() {
            let current = self.store.shared_certificate(name);
            report.add_shared(name, current.as_deref(), self.backoff.failure(name), now_ms);
        }
        report.add_files(&self.store.files.load());
        report.add_problems(self.replication.problems(&tables.name));

        report.publish(self.board, self.store.shared_certificate(INNER_AUTHORITY).as_deref());
    }

    /// Removes expired certificates that no site needs, and records that new hosts may have the keys of the others.
    fn maintain_shared(&mut self, requirements: &Requirements<'_>, tables: &Tables, now_ms: u64) {
        let certificates: Vec<Arc<Certificate>> = self.store.shared.read().values().cloned().collect();

        for certificate in certificates {
            let bundle = &certificate.bundle;
            if !requirements.shared.contains_key(&bundle.name) && now_ms >= certificate.valid_ms.end {
                self.store.shared.write().remove(&bundle.name);
                self.storage.subdirectory(SHARED_DIRECTORY).remove(&Bundle::file_name(&bundle.name));
            } else if host_ids(tables).any(|id| !bundle.known_to.contains(id)) {
                let _ = self.install(bundle.clone(), tables);
            }
        }
    }

    /// Saves a shared certificate and puts it in force. It fails only if the bundle cannot be parsed.
    fn install(&mut self, mut bundle: Bundle, tables: &Tables) -> Result<()> {
        bundle.known_to.extend(host_ids(tables).cloned());
        let certificate = Certificate::new(bundle)?;

        let file = Bundle::file_name(&certificate.bundle.name);
        let saved = self.storage.subdirectory(SHARED_DIRECTORY).save(&file, &certificate.bundle);
        self.save_problem =
            saved.err().map(|error| self.storage.problem("a certificate is in force but not saved", &error));

        self.store.insert_shared(certificate);
        Ok(())
    }

    /// Starts to fetch those of a peer's certificates that may be better than this host's.
    fn fetch_from(&mut self, peer: &ProxyPeer, tables: &Tables) {
        let is_wanted = |offer: &CertificateState| {
            self.renewals.contains_key(&offer.name) && replication::may_be_better(offer, self.store, tables)
        };
        let Some(names) = self.replication.start_fetch(peer, is_wanted) else { return };

        let remote = Arc::clone(&self.remote);
        let peer = peer.clone();
        self.jobs.spawn(async move {
            let result = remote.call_peer(&peer, &PeerRequest { names, challenge: None }).await;
            sleep(FETCH_PAUSE).await;
            FinishedJob::Fetch { host: peer.host.name, result }
        });
    }

    /// Whether the cluster knows this proxy as running and not revoked.
    ///
    /// Peers do not answer a proxy that they do not know. A revoked host would have to replace each new certificate at
    /// once, and so use up the authority's limits.
    fn may_order(&self, tables: &Tables) -> bool {
        let own = tables.peers.iter().find(|peer| peer.key == self.remote.fingerprint());
        own.is_some_and(|own| own.host.state == ProxyRun::Running && !tables.revoked.contains(&own.id))
    }

    /// Orders a certificate if that is due, or asks the authority when it will be.
    fn renew(&mut self, name: String, definitions: DefinitionsHash, tables: &Arc<Tables>) {
        let issuer = match &self.authority {
            Some(authority) if name != INNER_AUTHORITY => Issuer::Acme(Arc::clone(authority)),
            _ => Issuer::SelfSigned,
        };
        let has_room = self.jobs.len() < MAX_JOBS;
        let Some(renewal) = self.renewals.get_mut(&name) else { return };

        match renewal.check(&name, self.store.shared_certificate(&name), tables) {
            RenewalState::InFlight | RenewalState::Waiting => {}
            RenewalState::Due => {
                if has_room && self.backoff.allows_order(&name, unix_ms()) {
                    renewal.start();
                    self.start_order(name, definitions, issuer, Arc::clone(tables));
                }
            }
            RenewalState::Current(certificate) => {
                self.backoff.reset(&name);

                if let Issuer::Acme(authority) = issuer
                    && has_room
                    && renewal.needs_info(&certificate)
                {
                    renewal.start();
                    self.request_renewal_info(authority, certificate);
                }
            }
        }
    }

    fn start_order(
        &mut self,
        name: String,
        definitions: DefinitionsHash,
        issuer: Issuer<R::Authority>,
        tables: Arc<Tables>,
    ) {
        self.store.ordering.lock().insert(name.clone());

        let order = Order { name, issuer, store: self.store, remote: Arc::clone(&self.remote), tables };
        self.jobs.spawn(async move {
            let result = order.run().await;
            FinishedJob::Order { name: order.name, definitions, result }
        });
    }

    fn request_renewal_info(&mut self, authority: Arc<R::Authority>, certificate: Arc<Certificate>) {
        self.jobs.spawn(async move {
            let info = authority.renewal_info(&certificate).await.ok();
            FinishedJob::RenewalInfo { certificate, info }
        });
    }

    fn finish(&mut self, job: FinishedJob) {
        self.last_pass = None;

        match job {
            FinishedJob::Fetch { host, result: Ok(response) } => self.finish_fetch(host, response.bundles),
            FinishedJob::Fetch { host, result: Err(error) } => self.replication.record_failure(host, &error),
            FinishedJob::Order { name, definitions, result } => self.finish_order(name, definitions, result),
            FinishedJob::RenewalInfo { certificate, info } => {
                if let Some(renewal) = self.renewals.get_mut(&certificate.bundle.name) {
                    renewal.finish_info(&certificate, info.as_ref());
                }
            }
        }
    }

    fn finish_fetch(&mut self, host: String, bundles: Vec<Bundle>) {
        let tables = self.tables.load_full();
        let mut rejected = Vec::new();

        for theirs in bundles.into_iter().flat_map(Certificate::new) {
            let name = &theirs.bundle.name;
            let own = self.store.shared_certificate(name);

            if self.renewals.contains_key(name) && ranking::is_better(&theirs, own.as_deref(), &tables) {
                tracing::info!(name, from = host, "a certificate was fetched");
                let _ = self.install(theirs.bundle, &tables);
            } else {
                rejected.push(theirs.fingerprint);
            }
        }

        self.replication.record_success(host, rejected);
    }

    fn finish_order(&mut self, name: String, definitions: DefinitionsHash, result: Result<OrderOutcome>) {
        let result = match result {
            Ok(OrderOutcome::Obtained(bundle)) => self.install(bundle, &self.tables.load_full()),
            Ok(OrderOutcome::LeftToPeer) => Ok(()),
            Err(error) => Err(error),
        };

        // The certificate is installed first, so that a peer always sees either it or the order.
        self.store.ordering.lock().remove(&name);
        if let Some(renewal) = self.renewals.get_mut(&name) {
            renewal.finish_order();
        }

        if let Err(error) = result {
            self.backoff.record(name, definitions, &error, unix_ms());
        }
    }
}

/// The known ids of the proxy's hosts.
fn host_ids(tables: &Tables) -> impl Iterator<Item = &String> {
    tables.peers.iter().map(|peer| &peer.id).filter(|id| !id.is_empty())
}
