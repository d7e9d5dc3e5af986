//! Gets one shared certificate: from a peer that has it, or else from its authority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use overlay_routes::proxy::Challenge;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::acme::{AcmeClient, OrderHooks};
use super::challenges::ChallengeResponse;
use super::error::{ErrorKind, OrderError};
use super::inner;
use super::limits::{Limit, Purpose, Subject};
use super::peers::{self, PeerRequest};
use super::remote::Remote;
use super::store::Store;
use crate::clock::unix_ms;
use crate::tables::Tables;
use crate::tls::certificate::{Bundle, Certificate};

/// The short waits that one job sits out before it counts as failed, and their bounds.
const MAX_SHORT_WAITS: usize = 5;
const MIN_SHORT_WAIT: Duration = Duration::from_secs(1);
const MAX_SHORT_WAIT: Duration = Duration::from_secs(30);
/// How long peers wait for a host that has vanished after finalizing. It is enough for a reboot.
const RESERVATION_MS: u64 = 600_000;

pub(super) struct Order<R: Remote> {
    pub(super) subject: Subject,
    pub(super) issuer: Issuer<R>,
    pub(super) store: &'static Store,
    pub(super) remote: Arc<R>,
    pub(super) tables: Arc<Tables>,
}

/// The signer of a shared certificate.
pub(super) enum Issuer<R> {
    Acme(Arc<AcmeClient<R>>),
    /// The certificate is that of the inner authority.
    SelfSigned,
}

pub(super) enum OrderOutcome {
    Obtained(Bundle),
    /// Another host is ordering the certificate, or knows a limit that forbids it.
    Deferred,
}

impl<R: Remote> Order<R> {
    pub(super) async fn run(&self) -> Result<OrderOutcome, OrderError> {
        // Peers come first, because an authority allows only a few duplicates.
        if let Some(outcome) = self.ask_peers().await {
            return Ok(outcome);
        }

        match &self.issuer {
            Issuer::Acme(client) => {
                let current = self.store.issued_by(&self.subject.name, &client.directory);
                AcmeOrder { order: self, client, current, records: Mutex::default() }.run().await
            }
            Issuer::SelfSigned => inner::create_authority(&self.tables.domain)
                .map(OrderOutcome::Obtained)
                .map_err(|error| OrderError::new(ErrorKind::Other, error)),
        }
    }

    /// Looks for a peer that has a better certificate, or is ordering one, and learns the peers' limits.
    async fn ask_peers(&self) -> Option<OrderOutcome> {
        let Subject { name, directory, purpose, .. } = &self.subject;
        let request =
            PeerRequest { names: vec![name.clone()], directory: Some(directory.clone()), ..PeerRequest::default() };

        for peer in peers::running(&self.tables) {
            let Ok(response) = self.remote.call_peer(peer, &request).await else { continue };
            self.store.limits.lock().extend(response.limits);

            for theirs in response.bundles.into_iter().flat_map(Certificate::new) {
                if theirs.bundle.name == *name && self.store.is_improved_by(&theirs, &self.tables) {
                    return Some(OrderOutcome::Obtained(theirs.bundle));
                }
            }
            if response.ordering.contains(name) && *purpose != Purpose::Collection {
                return Some(OrderOutcome::Deferred);
            }
        }

        None
    }

    async fn tell_peers(&self, request: &PeerRequest) {
        for peer in peers::running(&self.tables) {
            if let Err(why) = self.remote.call_peer(peer, request).await {
                tracing::warn!(host = peer.host.name, %why, "a proxy cannot be told of a challenge or a limit");
            }
        }
    }
}

/// The attempts of one job at the authority.
struct AcmeOrder<'a, R: Remote> {
    order: &'a Order<R>,
    client: &'a AcmeClient<R>,
    current: Option<Arc<Certificate>>,
    /// By key authorization. They outlast an attempt, because the authority may still be validating.
    records: Mutex<BTreeMap<String, R::TxtRecord>>,
}

impl<R: Remote> AcmeOrder<'_, R> {
    async fn run(&self) -> Result<OrderOutcome, OrderError> {
        let Order { subject, store, .. } = self.order;
        if store.limits.lock().obstacle(subject).is_some() {
            return Ok(OrderOutcome::Deferred);
        }

        let mut short_waits = 0;
        loop {
            let error = match self.client.order(&subject.name, self.current.as_deref(), self).await {
                Ok(bundle) => return Ok(OrderOutcome::Obtained(bundle)),
                Err(error) => error,
            };

            let limits = Limit::after(&error, &subject.directory, &subject.name);
            if !limits.is_empty() {
                store.limits.lock().extend(limits.clone());
                self.order.tell_peers(&PeerRequest { limits, ..PeerRequest::default() }).await;
            }

            short_waits += 1;
            let is_worth_waiting = error.wait.is_some() || !self.records.lock().is_empty();
            // An authority's replica may not know a new order yet.
            let may_pass = error.kind.is_transient() || error.kind == ErrorKind::NotFound;
            if !may_pass || !is_worth_waiting || short_waits > MAX_SHORT_WAITS {
                return Err(error);
            }
            if !self.sit_out_limits().await {
                if let Some(wait) = error.wait {
                    store.journal.lock().postpone_collection(&subject.name, wait.until_ms);
                }
                return Err(error);
            }
        }
    }

    /// Waits until no limit holds the order up. Returns false if that would take long.
    async fn sit_out_limits(&self) -> bool {
        let deadline_ms = unix_ms() + MAX_SHORT_WAIT.as_millis() as u64;
        let obstacle = || self.order.store.limits.lock().obstacle(&self.order.subject);

        while obstacle().is_none_or(|limit| limit.until_ms <= deadline_ms) {
            sleep(MIN_SHORT_WAIT).await;
            if obstacle().is_none() {
                return true;
            }
        }
        false
    }
}

impl<R: Remote> OrderHooks for AcmeOrder<'_, R> {
    async fn present(&self, response: ChallengeResponse) -> Result<(), OrderError> {
        let settings = &self.client.settings;

        if settings.challenge != Challenge::Dns {
            // The authority may connect to any host of the proxy.
            self.order.store.challenges.insert(response.clone());
            self.order.tell_peers(&PeerRequest { challenge: Some(response), ..PeerRequest::default() }).await;
        } else if !self.records.lock().contains_key(&response.key_authorization) {
            let record = self.order.remote.publish_record(settings, &response).await?;
            self.records.lock().insert(response.key_authorization, record);
        }
        Ok(())
    }

    /// Charges the delegation's share, and keeps the peers from ordering a duplicate if this host crashes.
    async fn before_finalize(&self) -> Result<(), OrderError> {
        let Order { subject, store, .. } = self.order;
        self.records.lock().clear();

        if store.limits.lock().exhausted_share(subject).is_some() {
            return Err(OrderError::new(ErrorKind::RateLimited, "its delegation has used up its share"));
        }
        let mut limits = Vec::from_iter(subject.expense());
        store.limits.lock().extend(limits.clone());

        // A short-lived certificate must not expire while the peers wait.
        let sixth_ms = self.current.as_ref().map(|current| current.after_sixths(1) - current.valid_ms.start);
        limits.push(subject.reservation(sixth_ms.unwrap_or(u64::MAX).min(RESERVATION_MS)));

        self.order.tell_peers(&PeerRequest { limits, ..PeerRequest::default() }).await;
        Ok(())
    }
}
