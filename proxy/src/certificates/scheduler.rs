//! Decides what to ask of an authority next, and runs it as a job: orders, deactivations and renewal information.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::task::JoinSet;

use super::acme::AcmeClient;
use super::backoff::{OrderBackoff, OrderInputs, WildcardFallback};
use super::error::{ErrorKind, OrderError, WaitScope};
use super::inner::is_authority;
use super::journal::{OrderStage, SavedOrder};
use super::limits::{OrderLimit, OrderPurpose, OrderSubject, WEEK_MS};
use super::order::{CertificateOrder, OrderIssuer, OrderOutcome};
use super::pacing::OrderPacing;
use super::public_pki::without_wildcard;
use super::remote::RemoteAccess;
use super::renewal::{RenewalInfo, RenewalState, RenewalTimers};
use super::repository::CertificateRepository;
use super::requirements::{CertificateRequirements, OrderRequirement};
use super::store::CertificateStore;
use crate::clock::unix_ms;
use crate::storage::StateDirectory;
use crate::tables::ActiveTables;
use crate::tls::certificate::TlsCertificate;

/// With this many jobs in flight, nothing more is asked of an authority.
const MAX_JOBS: usize = 4;
/// The jobs that first orders for claims may take, so that slow ones hold nothing else up.
const MAX_CLAIM_JOBS: usize = 2;
/// An order is given up at this age. Let's Encrypt keeps one for a week, and it must still be found for deactivation.
const ORDER_LIFETIME_MS: u64 = WEEK_MS - 86_400_000;
/// The longest life of an authorization at Let's Encrypt.
const AUTHORIZATION_LIFETIME_MS: u64 = 30 * 86_400_000;
/// The least delay after a failed deactivation. It grows with the order's age.
const MIN_DEACTIVATION_DELAY_MS: u64 = 5000;

pub(super) struct OrderScheduler<R: RemoteAccess> {
    remote: Arc<R>,
    store: &'static CertificateStore,
    storage: StateDirectory,
    /// By directory: the proxy's authority, and former ones that still have orders.
    clients: BTreeMap<String, Arc<AcmeClient<R>>>,
    /// One for each name that needs a shared certificate, or still has a job in flight.
    renewals: BTreeMap<String, RenewalTimers>,
    pub(super) backoff: OrderBackoff,
    pacing: OrderPacing,
    /// By domain. A wildcard and its apex take turns, because they share a record, and perhaps an authorization.
    running: BTreeMap<String, RunningJob>,
    jobs: JoinSet<FinishedJob>,
}

enum RunningJob {
    Order { subject: OrderSubject, requirement: OrderRequirement, inputs: Box<OrderInputs> },
    Deactivation,
}

pub(super) enum FinishedJob {
    Order { name: String, result: Result<OrderOutcome, OrderError> },
    Deactivation { order: SavedOrder, result: Result<(), OrderError> },
    RenewalInfo { certificate: Arc<TlsCertificate>, result: Result<RenewalInfo, OrderError> },
}

impl<R: RemoteAccess> OrderScheduler<R> {
    pub(super) fn new(remote: Arc<R>, store: &'static CertificateStore, storage: StateDirectory) -> Self {
        Self {
            remote,
            store,
            clients: BTreeMap::new(),
            renewals: BTreeMap::new(),
            backoff: OrderBackoff::load(storage.clone()),
            pacing: OrderPacing::new(),
            running: BTreeMap::new(),
            jobs: JoinSet::new(),
            storage,
        }
    }

    /// Catches up with the definitions and the credentials.
    pub(super) fn update(&mut self, requirements: &CertificateRequirements<'_>, tables: &ActiveTables) {
        let directory = &requirements.directory;
        let journal = &self.store.journal;

        if let Some(settings) = &tables.settings.acme
            && self.clients.get(directory).is_none_or(|client| *client.settings != *settings)
        {
            let client = AcmeClient::new(settings.clone(), Arc::clone(&self.remote), self.storage.clone(), journal);
            self.clients.insert(directory.clone(), Arc::new(client));
        }
        if self.running.is_empty() {
            let has_orders = |former: &str| journal.lock().all().any(|order| order.directory == former);
            self.clients.retain(|known, _| known == directory || has_orders(known));
        }

        self.renewals.retain(|name, renewal| requirements.shared.contains_key(name) || renewal.is_in_flight());
        for name in requirements.shared.keys() {
            self.renewals.entry(name.clone()).or_default();
        }

        let credentials = self.remote.credentials_revision();
        let inputs = |name: &str| {
            let definitions = requirements.shared.get(name)?.definitions;
            Some(OrderInputs { definitions, directory: directory.clone(), credentials })
        };
        self.backoff.update(inputs, unix_ms());
    }

    /// Starts the orders that are due, the most urgent first, and then asks when the others will be.
    pub(super) fn start_orders(&mut self, requirements: &CertificateRequirements<'_>, tables: &Arc<ActiveTables>) {
        let mut due = Vec::new();
        let mut current = Vec::new();

        for (name, requirement) in &requirements.shared {
            let Some(renewal) = self.renewals.get_mut(name) else { continue };
            let subject = requirements.order_subject(name, self.store);
            let held = self.store.issued_by(name, &subject.directory).or_else(|| self.store.shared_certificate(name));

            match renewal.check(&subject, held, tables) {
                RenewalState::InFlight | RenewalState::Waiting => {}
                RenewalState::Due => due.push((subject, requirement)),
                RenewalState::Current(certificate) => {
                    self.backoff.reset(name);
                    current.push(certificate);
                }
            }
        }

        // Names that keep failing must not crowd out those that have not been tried.
        due.sort_by_key(|(subject, _)| {
            let failures = self.backoff.failure(&subject.name).map(|failure| failure.count);
            (subject.purpose, subject.quota.is_some(), !subject.name.starts_with('*'), failures)
        });
        for (subject, requirement) in due {
            if self.may_start(&subject, requirement) && self.pacing.admit(&subject, tables) {
                self.start_order(subject, requirement.clone(), Arc::clone(tables));
            }
        }

        for certificate in current.into_iter().filter(|held| held.bundle.origin == requirements.directory) {
            self.request_renewal_info(certificate);
        }
    }

    /// The names that have needed a certificate for long.
    pub(super) fn overdue(&self) -> BTreeSet<&str> {
        self.renewals.iter().filter(|(_, renewal)| renewal.is_overdue()).map(|(name, _)| name.as_str()).collect()
    }

    fn may_start(&self, subject: &OrderSubject, requirement: &OrderRequirement) -> bool {
        if self.jobs.len() >= MAX_JOBS || self.running.contains_key(without_wildcard(&subject.name)) {
            return false;
        }

        let claims = self.running_orders().filter(|(other, _)| other.charged_quota().is_some());
        if subject.charged_quota().is_some() && claims.count() >= MAX_CLAIM_JOBS {
            return false;
        }

        if let Some(wildcard) = &requirement.instead_of
            && subject.purpose == OrderPurpose::FirstCertificate
            && !self.may_substitute_for(wildcard)
        {
            return false;
        }

        let can_prove =
            self.clients.get(&subject.directory).is_none_or(|client| self.remote.can_order(&client.settings));
        (can_prove || subject.purpose == OrderPurpose::Collection)
            && self.backoff.allows_order(&subject.name, unix_ms())
            && self.store.limits.lock().blocking_limit(subject).is_none()
    }

    /// Whether one more name below a failing wildcard may get a certificate of its own.
    fn may_substitute_for(&self, wildcard: &str) -> bool {
        let is_related = |(subject, requirement): (&OrderSubject, &OrderRequirement)| {
            subject.name == wildcard || requirement.instead_of.as_deref() == Some(wildcard)
        };

        match self.backoff.fallback(wildcard) {
            WildcardFallback::Off | WildcardFallback::Rechecking => false,
            WildcardFallback::Probing => !self.running_orders().any(is_related) && self.backoff.allows_probe(wildcard),
            WildcardFallback::On => true,
        }
    }

    fn running_orders(&self) -> impl Iterator<Item = (&OrderSubject, &OrderRequirement)> {
        self.running.values().filter_map(|running| match running {
            RunningJob::Order { subject, requirement, .. } => Some((subject, requirement)),
            RunningJob::Deactivation => None,
        })
    }

    fn start_order(&mut self, subject: OrderSubject, requirement: OrderRequirement, tables: Arc<ActiveTables>) {
        let name = subject.name.clone();
        let issuer = match self.clients.get(&subject.directory) {
            Some(client) if !is_authority(&name) => OrderIssuer::Acme(Arc::clone(client)),
            _ => OrderIssuer::SelfSigned,
        };
        let inputs = OrderInputs {
            definitions: requirement.definitions,
            directory: subject.directory.clone(),
            credentials: self.remote.credentials_revision(),
        };

        self.renewals.entry(name.clone()).or_default().start();
        self.store.orders_in_flight.lock().insert(name.clone());
        let running = RunningJob::Order { subject: subject.clone(), requirement, inputs: Box::new(inputs) };
        self.running.insert(without_wildcard(&name).to_owned(), running);

        let order = CertificateOrder { subject, issuer, store: self.store, remote: Arc::clone(&self.remote), tables };
        self.jobs.spawn(async move { FinishedJob::Order { name, result: order.run().await } });
    }

    fn request_renewal_info(&mut self, certificate: Arc<TlsCertificate>) {
        let Some(client) = self.idle_client(&certificate.bundle.origin) else { return };
        let Some(renewal) = self.renewals.get_mut(&certificate.bundle.name) else { return };

        if renewal.needs_info(&certificate) {
            renewal.start();
            self.jobs.spawn(async move {
                let result = client.renewal_info(&certificate).await;
                FinishedJob::RenewalInfo { certificate, result }
            });
        }
    }

    /// The client for a directory, if there is room for a job and the authority takes requests.
    fn idle_client(&self, directory: &str) -> Option<Arc<AcmeClient<R>>> {
        let is_open = self.jobs.len() < MAX_JOBS && !self.store.limits.lock().is_authority_paused(directory);
        self.clients.get(directory).filter(|_| is_open).cloned()
    }

    /// Closes the orders that are no longer needed, and deactivates their authorizations.
    pub(super) fn clean_up(&mut self, repository: &CertificateRepository) {
        let orders: Vec<SavedOrder> = self.store.journal.lock().all().cloned().collect();

        for order in orders {
            if self.running.contains_key(without_wildcard(&order.name)) {
                continue;
            }

            let age_ms = unix_ms().saturating_sub(order.placed_ms);
            let current = self.store.issued_by(&order.name, &order.directory);
            let is_done = order.is_fulfilled_by(current.as_deref()) && repository.is_saved(&order.name);

            match order.stage {
                _ if age_ms >= AUTHORIZATION_LIFETIME_MS => self.store.journal.lock().remove(&order),
                OrderStage::Closed { deactivate_at_ms } if unix_ms() >= deactivate_at_ms => {
                    self.start_deactivation(order)
                }
                OrderStage::Placed | OrderStage::Finalizing { .. } if is_done || age_ms >= ORDER_LIFETIME_MS => {
                    self.store.journal.lock().close(order);
                }
                _ => {}
            }
        }
    }

    fn start_deactivation(&mut self, order: SavedOrder) {
        let Some(client) = self.idle_client(&order.directory) else { return };
        let domain = without_wildcard(&order.name);

        // A later order may have got the same authorization, and would become invalid with it.
        let is_related =
            |other: &SavedOrder| other.directory == order.directory && without_wildcard(&other.name) == domain;
        if self.store.journal.lock().all().any(|other| other.is_open() && is_related(other)) {
            return;
        }

        self.running.insert(domain.to_owned(), RunningJob::Deactivation);
        self.jobs.spawn(async move {
            let result = client.deactivate(&order).await;
            FinishedJob::Deactivation { order, result }
        });
    }

    /// Waits for the end of a job; `None` if there is none.
    pub(super) async fn next_finished(&mut self) -> Option<FinishedJob> {
        self.jobs.join_next().await?.ok()
    }

    pub(super) fn finish(&mut self, job: FinishedJob, repository: &mut CertificateRepository, tables: &ActiveTables) {
        match job {
            FinishedJob::Order { name, result } => self.finish_order(name, result, repository, tables),
            FinishedJob::Deactivation { order, result } => self.finish_deactivation(order, result),
            FinishedJob::RenewalInfo { certificate, result } => {
                if let Some(renewal) = self.renewals.get_mut(&certificate.bundle.name) {
                    renewal.finish_info(&certificate, &result);
                }
            }
        }
    }

    fn finish_order(
        &mut self,
        name: String,
        result: Result<OrderOutcome, OrderError>,
        repository: &mut CertificateRepository,
        tables: &ActiveTables,
    ) {
        let running = self.running.remove(without_wildcard(&name));
        let Some(RunningJob::Order { subject, requirement, inputs }) = running else { return };

        let result = match result {
            Ok(OrderOutcome::Obtained(bundle)) => {
                if let Some(wildcard) = &requirement.instead_of {
                    self.backoff.recheck(wildcard);
                }
                self.store.limits.lock().end_reservation(&bundle.origin, &name);
                repository.install(bundle, tables).map_err(|error| OrderError::new(ErrorKind::BadCertificate, error))
            }
            Ok(OrderOutcome::Deferred) => {
                self.pacing.refund(&subject, tables);
                Ok(())
            }
            Err(error) => Err(error),
        };

        // The certificate is installed first, so that a peer always sees either it or the order.
        self.store.orders_in_flight.lock().remove(&name);
        if let Some(renewal) = self.renewals.get_mut(&name) {
            renewal.finish_order();
        }

        if let Err(error) = result {
            self.backoff.record(name, *inputs, error, unix_ms());
        }
    }

    fn finish_deactivation(&mut self, order: SavedOrder, result: Result<(), OrderError>) {
        self.running.remove(without_wildcard(&order.name));

        let Err(why) = result else { return self.store.journal.lock().remove(&order) };
        tracing::warn!(name = order.name, %why, "an authorization is not deactivated");
        if !why.kind.is_transient() {
            return self.store.journal.lock().remove(&order);
        }

        if why.wait.is_some_and(|wait| wait.scope == WaitScope::All) {
            self.store.limits.lock().extend(OrderLimit::from_refusal(&why, &order.directory, &order.name));
        }
        let delay_ms = (unix_ms().saturating_sub(order.placed_ms) / 2).max(MIN_DEACTIVATION_DELAY_MS);
        let deactivate_at_ms = why.wait.map_or(0, |wait| wait.until_ms).max(unix_ms() + delay_ms);
        self.store.journal.lock().insert(SavedOrder { stage: OrderStage::Closed { deactivate_at_ms }, ..order });
    }
}
