//! Gets one shared certificate: from a peer that has it, or else from its authority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use overlay_routes::proxy::AcmeChallenge;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::acme::{AcmeClient, OrderHooks, POLL_TIMEOUT};
use super::challenges::ChallengeResponse;
use super::error::{ErrorKind, OrderError};
use super::inner;
use super::journal::OrderStage;
use super::limits::{OrderLimit, OrderPurpose, OrderSubject};
use super::peers::{self, PeerRequest};
use super::remote::{PublishedRecord, RemoteAccess};
use super::store::CertificateStore;
use crate::clock::unix_ms;
use crate::tables::ActiveTables;
use crate::tls::certificate::{PemBundle, TlsCertificate};

/// The short waits that one job sits out before it counts as failed, and their bounds.
const MAX_SHORT_WAITS: usize = 5;
const MIN_SHORT_WAIT: Duration = Duration::from_secs(1);
const MAX_SHORT_WAIT: Duration = Duration::from_secs(30);
/// How long peers wait for a host that has vanished after finalizing. It is enough for a reboot.
const RESERVATION_MS: u64 = 600_000;
/// The same once the authority has proved slow. It outlasts the back-off between the polls of the first hour.
const SLOW_RESERVATION_MS: u64 = 4_000_000;
/// The longest time for which the resolvers of Let's Encrypt keep an answer, whatever its TTL.
const MAX_CACHE_S: u32 = 60;
const CACHE_MARGIN: Duration = Duration::from_secs(2);

pub(super) struct CertificateOrder<R: RemoteAccess> {
    pub(super) subject: OrderSubject,
    pub(super) issuer: OrderIssuer<R>,
    pub(super) store: &'static CertificateStore,
    pub(super) remote: Arc<R>,
    pub(super) tables: Arc<ActiveTables>,
}

/// The signer of a shared certificate.
pub(super) enum OrderIssuer<R> {
    Acme(Arc<AcmeClient<R>>),
    /// The certificate is that of one of the proxy's own authorities.
    SelfSigned,
}

pub(super) enum OrderOutcome {
    Obtained(PemBundle),
    /// Another host is ordering the certificate, or knows a limit that forbids it.
    Deferred,
}

impl<R: RemoteAccess> CertificateOrder<R> {
    pub(super) async fn run(&self) -> Result<OrderOutcome, OrderError> {
        // Peers come first, because an authority allows only a few duplicates.
        if let Some(outcome) = self.ask_peers().await {
            return Ok(outcome);
        }

        match &self.issuer {
            OrderIssuer::Acme(client) => {
                let current = self.store.issued_by(&self.subject.name, &client.directory);
                AcmeOrder { order: self, client, current, records: Mutex::default() }.run().await
            }
            OrderIssuer::SelfSigned => {
                let current = self.store.shared_certificate(&self.subject.name);
                inner::create_authority(&self.subject.name, current.as_deref(), &self.tables)
                    .map(OrderOutcome::Obtained)
                    .map_err(|error| OrderError::new(ErrorKind::Other, error))
            }
        }
    }

    /// Looks for a peer that has a better certificate, or is ordering one, and learns the peers' limits.
    async fn ask_peers(&self) -> Option<OrderOutcome> {
        let OrderSubject { name, directory, purpose, .. } = &self.subject;
        let request =
            PeerRequest { names: vec![name.clone()], directory: Some(directory.clone()), ..PeerRequest::default() };

        for peer in peers::running(&self.tables) {
            let Ok(response) = self.remote.call_peer(peer, &request).await else { continue };
            self.store.limits.lock().extend(response.limits);

            for theirs in response.bundles.into_iter().flat_map(TlsCertificate::new) {
                if theirs.bundle.name == *name && self.store.is_worth_keeping(&theirs, &self.tables) {
                    return Some(OrderOutcome::Obtained(theirs.bundle));
                }
            }
            if response.ordering.contains(name) && *purpose != OrderPurpose::Collection {
                return Some(OrderOutcome::Deferred);
            }
        }

        None
    }

    async fn tell_peers(&self, request: &PeerRequest) {
        for peer in peers::running(&self.tables) {
            if let Err(why) = self.remote.call_peer(peer, request).await {
                tracing::warn!(host = peer.host.name, %why, "a proxy cannot be notified of a challenge or a rate limit");
            }
        }
    }
}

/// The attempts of one job at the authority.
struct AcmeOrder<'a, R: RemoteAccess> {
    order: &'a CertificateOrder<R>,
    client: &'a AcmeClient<R>,
    current: Option<Arc<TlsCertificate>>,
    /// By key authorization. They outlast an attempt, because the authority may still be validating.
    records: Mutex<BTreeMap<String, PublishedRecord<R::TxtRecord>>>,
}

impl<R: RemoteAccess> AcmeOrder<'_, R> {
    async fn run(&self) -> Result<OrderOutcome, OrderError> {
        let CertificateOrder { subject, store, .. } = self.order;
        if store.limits.lock().blocking_limit(subject).is_some() {
            return Ok(OrderOutcome::Deferred);
        }

        let mut short_waits = 0;
        loop {
            let error = match self.client.order(&subject.name, self.current.as_deref(), self).await {
                Ok(bundle) => return Ok(OrderOutcome::Obtained(bundle)),
                Err(error) => error,
            };

            let limits = OrderLimit::from_refusal(&error, &subject.directory, &subject.name);
            if !limits.is_empty() {
                store.limits.lock().extend(limits.clone());
                self.order.tell_peers(&PeerRequest { limits, ..PeerRequest::default() }).await;
            }

            if error.kind == ErrorKind::Busy && error.wait.is_none() {
                self.extend_reservation().await;
            }

            short_waits += 1;
            let is_worth_waiting = error.wait.is_some() || !self.records.lock().is_empty();
            // An authority's replica may not know a new order yet.
            let may_pass = error.kind.is_transient() || error.kind == ErrorKind::NotFound;
            if !may_pass || !is_worth_waiting || short_waits > MAX_SHORT_WAITS {
                return Err(error);
            }
            if !self.wait_for_limits().await {
                if let Some(wait) = error.wait {
                    store.journal.lock().postpone_collection(&subject.name, wait.until_ms);
                }
                return Err(error);
            }
        }
    }

    /// Waits until the authority cannot remember a record without the new value, if it has looked there lately.
    ///
    /// A domain shares its record with its wildcard, and so do a retry and all names whose CNAMEs lead to one place.
    async fn wait_for_cache_expiry(&self, record: &str, ttl_s: u32) {
        let CertificateOrder { subject, store, .. } = self.order;
        let Some(until_ms) = store.limits.lock().cached_until_ms(&subject.directory, record) else { return };

        let wait = cache_time(ttl_s).min(Duration::from_millis(until_ms.saturating_sub(unix_ms())));
        tracing::info!(name = subject.name, seconds = wait.as_secs(), "an order waits for the authority's DNS cache");
        sleep(wait).await;
    }

    /// Keeps the peers from ordering a duplicate while the authority is slow to issue.
    async fn extend_reservation(&self) {
        let CertificateOrder { subject, store, .. } = self.order;
        let order = store.journal.lock().unfinished(&subject.name, &subject.directory, self.current.as_deref());
        if order.is_some_and(|order| order.stage != OrderStage::Placed) {
            let limits = vec![self.reservation(SLOW_RESERVATION_MS)];
            self.order.tell_peers(&PeerRequest { limits, ..PeerRequest::default() }).await;
        }
    }

    /// A short-lived certificate must not expire while the peers wait.
    fn reservation(&self, duration_ms: u64) -> OrderLimit {
        let sixth_ms = self.current.as_ref().map(|current| current.after_sixths(1) - current.valid_ms.start);
        self.order.subject.reservation(sixth_ms.unwrap_or(u64::MAX).min(duration_ms))
    }

    /// Waits until no limit holds the order up. Returns false if that would take long.
    async fn wait_for_limits(&self) -> bool {
        let deadline_ms = unix_ms() + MAX_SHORT_WAIT.as_millis() as u64;
        let blocking_limit = || self.order.store.limits.lock().blocking_limit(&self.order.subject);

        while blocking_limit().is_none_or(|limit| limit.until_ms <= deadline_ms) {
            sleep(MIN_SHORT_WAIT).await;
            if blocking_limit().is_none() {
                return true;
            }
        }
        false
    }
}

impl<R: RemoteAccess> OrderHooks for AcmeOrder<'_, R> {
    async fn present(&self, response: ChallengeResponse) -> Result<(), OrderError> {
        let settings = &self.client.settings;

        if settings.challenge != AcmeChallenge::Dns {
            // The authority may connect to any host of the proxy.
            self.order.store.challenges.insert(response.clone());
            self.order.tell_peers(&PeerRequest { challenge: Some(response), ..PeerRequest::default() }).await;
            return Ok(());
        }

        let known = self.records.lock().get(&response.key_authorization).map(|it| (it.name.clone(), it.ttl_s));
        let (name, ttl_s) = match known {
            Some(known) => known,
            None => {
                let record = self.order.remote.publish_record(settings, &response).await?;
                let (name, ttl_s) = (record.name.clone(), record.ttl_s);
                self.records.lock().insert(response.key_authorization, record);
                self.wait_for_cache_expiry(&name, ttl_s).await;
                (name, ttl_s)
            }
        };

        // Every host hears of this before the authority looks. One that has not heard yet has published in time.
        let duration_ms = (POLL_TIMEOUT + cache_time(ttl_s)).as_millis() as u64;
        let limits = vec![self.order.subject.dns_cache_limit(&name, duration_ms)];
        self.order.store.limits.lock().extend(limits.clone());
        self.order.tell_peers(&PeerRequest { limits, ..PeerRequest::default() }).await;
        Ok(())
    }

    /// Charges the delegation's share, and keeps the peers from ordering a duplicate if this host crashes.
    async fn before_finalize(&self) -> Result<(), OrderError> {
        let CertificateOrder { subject, store, .. } = self.order;
        self.records.lock().clear();

        if store.limits.lock().exhausted_quota(subject).is_some() {
            return Err(OrderError::new(ErrorKind::RateLimited, "its delegation has used up its share"));
        }
        let mut limits = Vec::from_iter(subject.charge());
        store.limits.lock().extend(limits.clone());

        limits.push(self.reservation(RESERVATION_MS));

        self.order.tell_peers(&PeerRequest { limits, ..PeerRequest::default() }).await;
        Ok(())
    }
}

fn cache_time(ttl_s: u32) -> Duration {
    Duration::from_secs(ttl_s.min(MAX_CACHE_S).into()) + CACHE_MARGIN
}
