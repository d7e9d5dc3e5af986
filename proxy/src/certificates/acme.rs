//! Orders certificates (RFC 8555), and asks when to renew them (RFC 9773). Each host has its own account.
//!
//! An attempt goes by the status that the authority reports, so it can take up an order at any step.

mod account;
mod transport;

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, Order, OrderStatus,
};
use overlay_routes::proxy::{AcmeChallenge, AcmeSettings, KeyType};
use parking_lot::Mutex;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384};
use tokio::time::{Instant, sleep};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use self::account::LazyAccount;
use self::transport::NEXT_POLL_MS;
use super::challenges::ChallengeResponse;
use super::error::{ErrorKind, OrderError};
use super::journal::{OrderJournal, OrderStage, SavedOrder};
use super::remote::RemoteAccess;
use super::renewal::{self, RenewalInfo};
use crate::clock::unix_ms;
use crate::storage::StateDirectory;
use crate::tls::certificate::{PemBundle, TlsCertificate, pem};

/// The first and the longest pause between two polls of an order.
const POLL_INTERVALS: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(10);
/// How long one attempt polls. A later attempt resumes the order.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_secs(90);
/// The longest pause between two polls that an authority can ask for.
const MAX_POLL_HINT: Duration = Duration::from_secs(120);
/// An order of this age is given up if its challenge is still being validated.
const MAX_VALIDATION_MS: u64 = 3_600_000;
/// An authority's replicas can lag, so a finalized order is given up only when it is missing after this time.
const MISSING_GRACE_MS: u64 = 600_000;
/// An order that the authority has been processing for this long is given up.
const MAX_PROCESSING_MS: u64 = 24 * 3_600_000;

/// The steps of an order that involve more than the authority.
pub(super) trait OrderHooks: Sync {
    /// Puts a response where the authority will look for it. Validation begins when this returns.
    fn present(&self, response: ChallengeResponse) -> impl Future<Output = Result<(), OrderError>> + Send;

    /// Runs before the authority is first asked to issue, and can prevent that.
    fn before_finalize(&self) -> impl Future<Output = Result<(), OrderError>> + Send;
}

pub(super) struct AcmeClient<R> {
    pub(super) settings: Arc<AcmeSettings>,
    pub(super) directory: String,
    account: LazyAccount<R>,
    journal: &'static Mutex<OrderJournal>,
}

impl<R: RemoteAccess> AcmeClient<R> {
    /// Creates a client, without contacting the authority yet.
    pub(super) fn new(
        settings: AcmeSettings,
        remote: Arc<R>,
        storage: StateDirectory,
        journal: &'static Mutex<OrderJournal>,
    ) -> Self {
        let settings = Arc::new(settings);
        let account = LazyAccount::new(remote, Arc::clone(&settings), storage);
        Self { directory: settings.directory.0.to_string(), settings, account, journal }
    }

    /// Resumes the order for a name, or places one. `current` is the name's certificate from this authority.
    pub(super) async fn order(
        &self,
        name: &str,
        current: Option<&TlsCertificate>,
        hooks: &impl OrderHooks,
    ) -> Result<PemBundle, OrderError> {
        let account = self.account.get().await?;

        let attempt = async {
            let (order, saved) = match self.resume(&account, name, current).await? {
                Some(resumed) => resumed,
                None => self.place(&account, name, current).await?,
            };
            self.complete(order, saved, current, hooks).await
        };
        let result = NEXT_POLL_MS.scope(Cell::default(), attempt).await;

        if result.as_ref().is_err_and(|error| error.kind == ErrorKind::UnknownAccount) {
            self.account.forget(&account).await;
        }
        result
    }

    /// Deactivates an order's authorizations (RFC 8555, section 7.5.2), so that a stolen account cannot use them.
    pub(super) async fn deactivate(&self, saved: &SavedOrder) -> Result<(), OrderError> {
        let mut order = self.account.get().await?.order(saved.url.clone()).await?;

        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if matches!(authorization.status, AuthorizationStatus::Pending | AuthorizationStatus::Valid) {
                authorization.deactivate().await?;
            }
        }
        Ok(())
    }

    /// Asks when a certificate should be renewed.
    pub(super) async fn renewal_info(&self, certificate: &TlsCertificate) -> Result<RenewalInfo, OrderError> {
        let Some(identifier) = &certificate.identifier else {
            return Err(OrderError::new(ErrorKind::BadCertificate, "it names no issuer"));
        };
        let (info, retry_after) = self.account.get().await?.renewal_info(identifier).await?;

        let window = info.suggested_window;
        Ok(RenewalInfo { window_s: window.start.unix_timestamp()..window.end.unix_timestamp(), retry_after })
    }

    /// Fetches the unfinished order for a name, unless it can no longer yield a certificate.
    async fn resume(
        &self,
        account: &Account,
        name: &str,
        current: Option<&TlsCertificate>,
    ) -> Result<Option<(Order, SavedOrder)>, OrderError> {
        let Some(saved) = self.journal.lock().unfinished(name, &self.directory, current) else { return Ok(None) };
        if saved.account != account.id() {
            self.journal.lock().remove(&saved);
            return Ok(None);
        }

        let is_just_finalized =
            matches!(saved.stage, OrderStage::Finalizing { since_ms } if unix_ms() < since_ms + MISSING_GRACE_MS);
        match account.order(saved.url.clone()).await.map_err(OrderError::from) {
            Ok(mut order) => {
                let status = order.state().status;
                let is_stuck = status == OrderStatus::Processing
                    && matches!(saved.stage, OrderStage::Finalizing { since_ms } if unix_ms() > since_ms + MAX_PROCESSING_MS);
                if status != OrderStatus::Invalid && !is_stuck {
                    return Ok(Some((order, saved)));
                }
            }
            Err(error) if error.kind.is_transient() || is_just_finalized => return Err(error),
            Err(why) => tracing::warn!(name, %why, "an order cannot be resumed"),
        }

        self.journal.lock().close(saved);
        Ok(None)
    }

    async fn place(
        &self,
        account: &Account,
        name: &str,
        current: Option<&TlsCertificate>,
    ) -> Result<(Order, SavedOrder), OrderError> {
        tracing::info!(name, "a certificate is ordered");
        let algorithm = match self.settings.key_type {
            KeyType::P256 => &PKCS_ECDSA_P256_SHA256,
            KeyType::P384 => &PKCS_ECDSA_P384_SHA384,
        };
        let key = KeyPair::generate_for(algorithm).map_err(|error| OrderError::new(ErrorKind::Other, error))?;
        let order = self.create_order(account, name, current).await?;

        let saved = SavedOrder {
            name: name.to_owned(),
            directory: self.directory.clone(),
            account: account.id().to_owned(),
            url: order.url().to_owned(),
            key: pem("PRIVATE KEY", key.serialized_der()).into(),
            replaces: current.map(|certificate| certificate.fingerprint.clone()),
            placed_ms: unix_ms(),
            stage: OrderStage::Placed,
        };
        self.journal.lock().insert(saved.clone());
        Ok((order, saved))
    }

    async fn create_order(
        &self,
        account: &Account,
        name: &str,
        replaces: Option<&TlsCertificate>,
    ) -> Result<Order, OrderError> {
        let identifiers = [Identifier::Dns(name.to_owned())];
        let request = || match &self.settings.profile {
            Some(profile) => NewOrder::new(&identifiers).profile(profile),
            None => NewOrder::new(&identifiers),
        };

        // Only the account that has ordered a certificate can replace it, and only once. Let's Encrypt may also hand
        // back a pending order without `replaces`, which the library refuses.
        if let Some(old) = replaces
            && old.bundle.account == account.id()
            && let Some(identifier) = &old.identifier
        {
            match account.new_order(&request().replaces(identifier.clone())).await.map_err(OrderError::from) {
                Err(why) if why.wait.is_none() && why.kind != ErrorKind::RateLimited => {
                    tracing::debug!(name, %why, "an order is repeated without `replaces`");
                }
                result => return result,
            }
        }

        Ok(account.new_order(&request()).await?)
    }

    async fn complete(
        &self,
        mut order: Order,
        mut saved: SavedOrder,
        current: Option<&TlsCertificate>,
        hooks: &impl OrderHooks,
    ) -> Result<PemBundle, OrderError> {
        if order.state().status == OrderStatus::Pending {
            // A `Retry-After` is only about its own object.
            let hint = NEXT_POLL_MS.with(Cell::take);
            self.start_challenges(&mut order, &saved, hooks).await?;
            NEXT_POLL_MS.with(|next| next.set(hint));
            poll_while(&mut order, &[OrderStatus::Pending]).await?;
        }

        if order.state().status == OrderStatus::Ready {
            if saved.stage == OrderStage::Placed {
                // A host that cannot save must not make the others wait.
                self.save(&saved, current)?;
                hooks.before_finalize().await?;
                saved.stage = OrderStage::Finalizing { since_ms: unix_ms() };
                self.save(&saved, current)?;
            }

            let request = signing_request(&saved).map_err(|error| OrderError::new(ErrorKind::Other, error))?;
            order.finalize_csr(&request).await?;
        }
        poll_while(&mut order, &[OrderStatus::Ready, OrderStatus::Processing]).await?;

        if order.state().status == OrderStatus::Invalid {
            let error = failure_of(&mut order).await;
            self.journal.lock().close(saved);
            return Err(error);
        }

        let chain = order.certificate().await?.unwrap_or_default();
        accept(saved, chain)
    }

    fn save(&self, order: &SavedOrder, current: Option<&TlsCertificate>) -> Result<(), OrderError> {
        let mut journal = self.journal.lock();

        // A certificate that a crash could lose is better than an expired one.
        if current.is_some_and(|certificate| certificate.expiry_warning(unix_ms()).is_some()) {
            journal.insert(order.clone());
            return Ok(());
        }

        let saved = journal.try_insert(order);
        saved.map_err(|error| OrderError::new(ErrorKind::Storage, format!("its key cannot be saved: {error}")))
    }

    /// Presents the response to each pending challenge, and asks the authority to validate it.
    async fn start_challenges(
        &self,
        order: &mut Order,
        saved: &SavedOrder,
        hooks: &impl OrderHooks,
    ) -> Result<(), OrderError> {
        let kind = match self.settings.challenge {
            AcmeChallenge::Http => ChallengeType::Http01,
            AcmeChallenge::TlsAlpn => ChallengeType::TlsAlpn01,
            AcmeChallenge::Dns => ChallengeType::Dns01,
        };

        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }

            let Some(mut challenge) = authorization.challenge(kind.clone()) else {
                return Err(OrderError::new(
                    ErrorKind::Other,
                    "the authority does not offer the proxy's kind of challenge",
                ));
            };
            if challenge.status == ChallengeStatus::Processing && unix_ms() > saved.placed_ms + MAX_VALIDATION_MS {
                self.journal.lock().close(saved.clone());
                return Err(OrderError::new(
                    ErrorKind::Validation,
                    "the authority has not validated it within an hour",
                ));
            }

            let key_authorization = challenge.key_authorization().as_str().to_owned();
            hooks.present(ChallengeResponse { name: saved.name.clone(), key_authorization }).await?;

            if challenge.status == ChallengeStatus::Pending {
                match challenge.set_ready().await {
                    Err(instant_acme::Error::Api(problem)) => return Err(validation_error(&problem)),
                    result => result?,
                }
            }
        }

        Ok(())
    }
}

/// Polls an order until it has another status, as slowly as the authority asks within reason.
async fn poll_while(order: &mut Order, statuses: &[OrderStatus]) -> Result<(), OrderError> {
    let deadline = Instant::now() + POLL_TIMEOUT;
    let mut interval = POLL_INTERVALS.start;

    while statuses.contains(&order.state().status) {
        if Instant::now() >= deadline {
            return Err(OrderError::new(ErrorKind::Busy, "the authority is still working on it"));
        }

        let asked_ms = NEXT_POLL_MS.with(Cell::take).unwrap_or(0).saturating_sub(unix_ms());
        sleep(Duration::from_millis(asked_ms).clamp(interval, MAX_POLL_HINT)).await;
        interval = (interval * 3 / 2).min(POLL_INTERVALS.end);
        order.refresh().await?;
    }

    Ok(())
}

/// The authority's reason for an invalid order. That of the challenge is the most exact.
async fn failure_of(order: &mut Order) -> OrderError {
    let general = match &order.state().error {
        Some(problem) => OrderError::from(problem),
        None => OrderError::new(ErrorKind::Validation, "the authority has declared the order invalid"),
    };

    match order.authorizations().next().await {
        Some(Ok(authorization)) => {
            let problem = authorization.challenges.iter().find_map(|challenge| challenge.error.as_ref());
            problem.map_or(general, validation_error)
        }
        Some(Err(error)) => OrderError { wait: OrderError::from(error).wait, ..general },
        None => general,
    }
}

/// In a challenge, general types such as `unauthorized` mean a wrong response.
fn validation_error(problem: &instant_acme::Problem) -> OrderError {
    let mut error = OrderError::from(problem);
    if error.kind == ErrorKind::Other {
        error.kind = ErrorKind::Validation;
    }
    error
}

fn signing_request(order: &SavedOrder) -> anyhow::Result<Vec<u8>> {
    let key = KeyPair::try_from(&PrivateKeyDer::from_pem_slice(order.key.as_bytes())?)?;
    let mut params = CertificateParams::new([order.name.clone()])?;
    params.distinguished_name = DistinguishedName::new();

    Ok(params.serialize_request(&key)?.der().to_vec())
}

/// Checks a downloaded certificate. After a refusal the order stays open, so that no further one is issued.
fn accept(order: SavedOrder, chain: String) -> Result<PemBundle, OrderError> {
    let refused = |why: &str| {
        OrderError::new(ErrorKind::BadCertificate, format!("the authority's certificate is refused: {why}"))
    };

    let SavedOrder { name, key, directory: origin, account, placed_ms, .. } = order;
    let bundle = PemBundle { name, chain, key, origin, account, ..PemBundle::default() };
    let certificate = TlsCertificate::new(bundle).map_err(|error| refused(&format!("{error:#}")))?;

    if !certificate.names.contains(&certificate.bundle.name) {
        return Err(refused("it has another name"));
    }
    // A certificate that is due from the start would be ordered again and again.
    if placed_ms.min(unix_ms()) >= renewal::default_time_ms(&certificate) {
        return Err(refused("it is already old, or this host's clock is far ahead"));
    }
    Ok(certificate.bundle)
}
