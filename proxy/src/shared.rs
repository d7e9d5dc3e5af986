//! The state that all connections share, such as the tables, certificates, limits and cache. It lasts as long as the process.

use std::hash::RandomState;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::Duration;

use arc_swap::ArcSwap;
use overlay_control::api::Problem;
use overlay_routes::limit::RateLimiter;
use overlay_routes::site::TlsVersion;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::certificates::CertificateStore;
use crate::clients::ClientLimiter;
use crate::clock::now_ms;
use crate::filters::{PasswordChecker, SharedCache, TokenIssuers, injected_faults};
use crate::observe::RequestObservers;
use crate::status::SharedStatus;
use crate::tables::ActiveTables;
use crate::tables::admission;
use crate::tickets::TicketStore;
use crate::tls::{RefusedClients, ServerSettings};
use crate::upstream::HttpFetcher;

/// The stages of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProcessStage {
    /// It waits for its tables.
    Starting,
    Serving,
    /// Its pod is being deleted. It still accepts connections, but keeps none alive.
    Leaving,
    /// A successor accepts the connections, and this process finishes its own.
    Replaced,
    /// It finishes its connections, and nobody follows.
    Stopping,
}

#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) tables: ArcSwap<ActiveTables>,
    /// When tables were last applied.
    pub(crate) updated_ms: AtomicU64,
    /// Whether overlayd does not answer.
    pub(crate) is_daemon_away: AtomicBool,
    pub(crate) certificates: CertificateStore,
    /// The TLS settings of the sites that ask for no client's certificate.
    pub(crate) tls: ServerSettings,
    /// The same for those that require TLS 1.3.
    pub(crate) tls13_only: ServerSettings,
    pub(crate) refused_clients: RefusedClients,
    pub(crate) clients: ClientLimiter,
    pub(crate) tickets: TicketStore,
    pub(crate) limiter: Mutex<RateLimiter>,
    /// Hashes the keys of the limiter, so that no client can aim at another's bucket.
    pub(crate) limiter_hasher: RandomState,
    pub(crate) passwords: PasswordChecker,
    pub(crate) token_issuers: TokenIssuers,
    pub(crate) cache: SharedCache,
    pub(crate) observers: RequestObservers,
    pub(crate) fetcher: HttpFetcher,
    pub(crate) status: SharedStatus,
    stage: watch::Sender<ProcessStage>,
    /// The same, for requests, which take no lock.
    stage_number: AtomicU8,
    has_successor: AtomicBool,
}

impl SharedState {
    pub(crate) fn new(observers: RequestObservers, fetcher: HttpFetcher) -> anyhow::Result<Self> {
        Ok(Self {
            tables: ArcSwap::default(),
            updated_ms: AtomicU64::new(0),
            is_daemon_away: AtomicBool::new(false),
            certificates: CertificateStore::default(),
            tls: crate::tls::for_clients(None, TlsVersion::Tls12)?,
            tls13_only: crate::tls::for_clients(None, TlsVersion::Tls13)?,
            refused_clients: RefusedClients::default(),
            clients: ClientLimiter::default(),
            tickets: TicketStore::default(),
            limiter: Mutex::default(),
            limiter_hasher: RandomState::new(),
            passwords: PasswordChecker::default(),
            token_issuers: TokenIssuers::default(),
            cache: SharedCache::default(),
            observers,
            fetcher,
            status: SharedStatus::default(),
            stage: watch::Sender::new(ProcessStage::Starting),
            stage_number: AtomicU8::new(ProcessStage::Starting as u8),
            has_successor: AtomicBool::new(false),
        })
    }

    pub(crate) fn activate(&self, tables: Arc<ActiveTables>) {
        self.cache.resize(usize::try_from(tables.settings.cache_size.0).unwrap_or(usize::MAX));

        let listeners = &tables.listeners;
        if listeners.ports().next().is_some() && !Arc::ptr_eq(listeners, &self.tables.load().listeners) {
            self.observers.routes.update_routes(listeners.sites().flat_map(|compiled| &compiled.site.rules));
        }

        let before = self.tables.swap(Arc::clone(&tables));
        if tables.sites.values().next().is_some() {
            admission::evict_refused(&self.clients, &before, &tables);
        }
        self.updated_ms.store(now_ms(), Relaxed);
    }

    /// The time for which a client may stop reading.
    pub(crate) fn send_timeout(&self) -> Duration {
        self.tables.load().settings.send_timeout.duration()
    }

    /// The conditions that `status` shows although the host is healthy.
    pub(crate) fn fallbacks(&self) -> Vec<Problem> {
        let mut fallbacks = injected_faults(&self.tables.load());
        fallbacks.extend(self.refused_clients.fallbacks());
        fallbacks
    }

    /// Moves on to a stage, unless the process is past it.
    pub(crate) fn enter_stage(&self, stage: ProcessStage) {
        self.has_successor.fetch_or(stage == ProcessStage::Replaced, Relaxed);
        self.stage_number.fetch_max(stage as u8, Relaxed);
        self.stage.send_modify(|now| *now = stage.max(*now));
    }

    pub(crate) fn has_reached(&self, stage: ProcessStage) -> bool {
        self.stage_number.load(Relaxed) >= stage as u8
    }

    /// Whether a successor speaks for this host now.
    pub(crate) fn is_replaced(&self) -> bool {
        self.has_successor.load(Relaxed)
    }

    /// Waits until the process is in a stage, or past it.
    pub(crate) async fn wait_for_stage(&self, stage: ProcessStage) {
        let _ = self.stage.subscribe().wait_for(|now| *now >= stage).await;
    }
}
