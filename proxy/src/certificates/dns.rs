//! The DNS challenge (RFC 8555, section 8.4): creates a TXT record, waits until the zone's servers have it, and removes it.
//!
//! A record is in the [`journal`] before the provider hears of it, and stays there until the provider has removed it.
//! Only that one value is ever added or removed, so several orders and other ACME clients can share a name.

mod cloudflare;
mod error;
mod exchange;
mod http;
mod journal;
mod message;
mod propagation;
mod record;
mod resolvers;
mod rfc2136;
#[cfg(test)]
mod tests;
mod webhook;
mod zone;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use instant_acme::ExternalAccountKey;
use overlay_routes::proxy::{AcmeChallenge, AcmeSettings};
use overlay_wire::service::TimeSpan;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

pub(super) use self::error::DnsError;
use self::http::HttpClient;
use self::journal::RecordJournal;
pub(super) use self::journal::TxtRecordGuard;
use self::record::{ChallengeRecord, RecordChange};
use self::zone::{RecordLocation, ZoneLocator};
use super::credentials::{AcmeCredentials, DnsProvider, ProviderApi};
use super::remote::PublishedRecord;
use crate::status::SharedStatus;
use crate::storage::StateDirectory;
use crate::tables::ActiveTables;
use crate::upstream::{FetchTrust, HttpFetcher};

const TICK: Duration = Duration::from_secs(1);
/// The wait before an earlier process's records are removed. In that time a resumed order can take its record over.
const SWEEP_DELAY: Duration = Duration::from_secs(15);
/// The default of lego for Cloudflare.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
/// We see only the nearest of Cloudflare's servers, and the authority asks from several continents.
const ANYCAST_DELAY: Duration = Duration::from_secs(5);

pub(super) struct DnsSolver {
    directory: PathBuf,
    credentials: ArcSwap<AcmeCredentials>,
    journal: RecordJournal,
    cloudflare: Mutex<cloudflare::CloudflareCache>,
    fetcher: &'static HttpFetcher,
    /// The hosts whose containers may answer for a webhook that is a service without TLS; none until the tables are read.
    /// This keeps other members from posing as the webhook.
    trust: ArcSwap<FetchTrust>,
}

impl DnsSolver {
    /// Reads the credentials in the directory of certificate files.
    pub(super) fn open(directory: &Path, storage: &StateDirectory, fetcher: &'static HttpFetcher) -> Self {
        Self {
            directory: directory.to_owned(),
            credentials: ArcSwap::from_pointee(AcmeCredentials::read(directory)),
            journal: RecordJournal::new(storage.subdirectory("dns-records")),
            cloudflare: Mutex::default(),
            fetcher,
            trust: ArcSwap::from_pointee(FetchTrust::new(None, Some(&[]))),
        }
    }

    /// Follows the file of credentials, reports problems and removes used records, until it is dropped.
    pub(super) async fn run(&self, tables: &ArcSwap<ActiveTables>, status: &SharedStatus) {
        let follow = async {
            loop {
                self.refresh(&tables.load(), status);
                sleep(TICK).await;
            }
        };
        tokio::join!(follow, self.remove_records());
    }

    /// Whether this host has the credentials that the challenge needs.
    pub(super) fn can_order(&self, settings: &AcmeSettings) -> bool {
        settings.challenge != AcmeChallenge::Dns || self.credentials.load().provider().is_ok()
    }

    /// A number that changes with the credentials, and not with a restart.
    pub(super) fn credentials_revision(&self) -> u64 {
        self.credentials.load().revision()
    }

    pub(super) fn external_account(&self, settings: &AcmeSettings) -> Result<Option<ExternalAccountKey>, DnsError> {
        Ok(self.credentials.load().external_account(&settings.directory.0)?)
    }

    /// Takes the credentials out of a text that a server has sent.
    pub(super) fn redact(&self, text: &str) -> String {
        self.credentials.load().redact(text)
    }

    /// Creates the record for a challenge, and waits until the authority can see it.
    ///
    /// The record is removed when the result is dropped, and also if this fails or is cancelled.
    pub(super) async fn present(
        &self,
        settings: &AcmeSettings,
        domain: &str,
        key_authorization: &str,
    ) -> Result<PublishedRecord<TxtRecordGuard>, DnsError> {
        let provider = self.credentials.load().provider()?;
        let mut record = ChallengeRecord::new(domain, key_authorization);
        let (guard, location) = self.create_following_cnames(&mut record, settings, &provider).await?;

        if let Some(delay) = settings.dns_delay {
            sleep(delay.duration()).await;
        } else {
            let timeout = settings.dns_timeout.map(TimeSpan::duration).or(provider.propagation_timeout);
            propagation::wait(&location, &record.value(), timeout.unwrap_or(DEFAULT_TIMEOUT)).await?;
            if matches!(provider.api, ProviderApi::Cloudflare(_)) {
                sleep(ANYCAST_DELAY).await;
            }
        }
        Ok(PublishedRecord { _guard: guard, name: record.name, ttl_s: provider.ttl_s })
    }

    /// Creates a record at the end of its name's chain of CNAMEs.
    async fn create_following_cnames(
        &self,
        record: &mut ChallengeRecord,
        settings: &AcmeSettings,
        provider: &DnsProvider,
    ) -> Result<(TxtRecordGuard, RecordLocation), DnsError> {
        let mut locator = ZoneLocator::new(settings);
        let challenge_location = locator.locate(message::parse_name(&record.name)?).await?;

        if challenge_location.cname.is_none() || !provider.follows_cnames {
            return self.create(record, challenge_location).await;
        }

        // `*.example.com` often leads to a dynamic DNS service. A record at the name itself overrides that.
        let mut first_error = None;
        if locator.is_from_wildcard(&challenge_location).await {
            match self.create(record, challenge_location.clone()).await {
                Ok(created) => return Ok(created),
                Err(error) => first_error = Some(error),
            }
        }

        let at_target = async { self.create(record, locator.follow(challenge_location).await?).await };
        at_target.await.map_err(|error| first_error.unwrap_or(error))
    }

    async fn create(
        &self,
        record: &mut ChallengeRecord,
        location: RecordLocation,
    ) -> Result<(TxtRecordGuard, RecordLocation), DnsError> {
        record.name = location.name.to_string().to_ascii_lowercase();
        let is_new = !self.journal.contains(record);
        let guard = self.journal.insert(record).await.map_err(DnsError::Journal)?;

        if let Err(error) = self.apply(RecordChange::Add, record).await {
            if is_new && error.has_changed_nothing() {
                self.journal.remove(record);
            }
            return Err(error);
        }

        self.journal.confirm(record);
        tracing::info!(name = record.name, "a challenge's record was created");
        Ok((guard, location))
    }

    async fn apply(&self, change: RecordChange, record: &ChallengeRecord) -> Result<(), DnsError> {
        let credentials = self.credentials.load_full();
        let provider = credentials.provider()?;
        let trust = self.trust.load_full();
        let client = HttpClient { fetcher: self.fetcher, trust: &trust, credentials: &credentials };

        match &provider.api {
            ProviderApi::Cloudflare(api) => {
                cloudflare::apply(api, &client, &self.cloudflare, change, record, provider.ttl_s).await
            }
            ProviderApi::Rfc2136(server) => rfc2136::apply(server, self.fetcher, change, record, provider.ttl_s).await,
            ProviderApi::Webhook(webhook) => webhook::apply(webhook, &client, change, record).await,
        }
    }

    fn refresh(&self, tables: &ActiveTables, status: &SharedStatus) {
        let credentials = AcmeCredentials::read(&self.directory);
        if credentials.revision() != self.credentials_revision() {
            self.journal.retry_now();
            *self.cloudflare.lock() = cloudflare::CloudflareCache::default();
        }

        let problems = credentials.problems(tables.settings.acme.as_ref());
        status.set_problems("dns challenge", problems.into_iter().chain(self.journal.problems()));
        self.credentials.store(Arc::new(credentials));
        self.trust.store(Arc::new(FetchTrust::new(None, Some(&tables.settings.hosts))));
    }

    async fn remove_records(&self) {
        let mut sweep_at = Some(Instant::now() + SWEEP_DELAY);

        loop {
            if sweep_at.take_if(|at| Instant::now() >= *at).is_some() {
                self.journal.load();
            }

            while let Some(removal) = self.journal.next_removal() {
                let record = &removal.record;
                match self.apply(RecordChange::Remove, record).await {
                    Ok(()) => {
                        self.journal.remove(record);
                        tracing::info!(name = record.name, "a challenge's record was removed");
                    }
                    Err(error) => self.journal.postpone(record, error),
                }
            }
            sleep(TICK).await;
        }
    }
}
