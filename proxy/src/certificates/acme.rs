//! Orders certificates (RFC 8555), and asks when to renew them (RFC 9773). Each host has its own account.

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use instant_acme::{
    Account, AccountBuilder, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error,
    HttpClient, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use overlay_routes::proxy::{Acme, Challenge};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::sync::Mutex;

use super::challenges::ChallengeResponse;
use super::remote::{Authority, ChallengeSolver, RenewalInfo};
use crate::storage::Storage;
use crate::tls::certificate::{Bundle, Certificate, pem};
use crate::upstream::{Fetcher, Trust};

/// The schedule for polling an order.
const POLLING: RetryPolicy =
    RetryPolicy::new().initial_delay(Duration::from_millis(250)).backoff(1.5).timeout(Duration::from_secs(90));

pub(super) struct AcmeClient {
    settings: Acme,
    fetcher: &'static Fetcher,
    storage: Storage,
    account: Mutex<Option<Account>>,
}

impl Authority for AcmeClient {
    fn settings(&self) -> &Acme {
        &self.settings
    }

    async fn order(&self, name: &str, replaces: Option<&Certificate>, solver: &impl ChallengeSolver) -> Result<Bundle> {
        let account = self.account().await?;

        let created = self.create_order(&account, name, replaces).await;
        if created.as_ref().is_err_and(is_unknown_account) {
            self.forget_account().await;
        }
        let mut order = created?;

        self.start_challenges(&mut order, name, solver).await?;
        wait_until_ready(&mut order).await?;
        let key = finalize(&mut order, name).await?;
        let chain = order.poll_certificate(&POLLING).await?;

        Ok(Bundle {
            name: name.to_owned(),
            chain,
            key: pem("PRIVATE KEY", &key.serialize_der()).into(),
            origin: self.directory(),
            account: account.id().to_owned(),
            ..Bundle::default()
        })
    }

    async fn renewal_info(&self, certificate: &Certificate) -> Result<RenewalInfo> {
        let identifier = certificate.identifier.as_ref().context("it names no issuer")?;
        let (info, retry_after) = self.account().await?.renewal_info(identifier).await?;

        let window = info.suggested_window;
        Ok(RenewalInfo { window_s: window.start.unix_timestamp()..window.end.unix_timestamp(), retry_after })
    }
}

impl AcmeClient {
    pub(super) fn new(settings: Acme, fetcher: &'static Fetcher, storage: Storage) -> Self {
        Self { settings, fetcher, storage, account: Mutex::default() }
    }

    fn directory(&self) -> String {
        self.settings.directory.0.to_string()
    }

    fn account_file(&self) -> String {
        format!("account-{}", Bundle::file_name(&self.directory()))
    }

    /// This host's account, which is loaded or registered on first use.
    async fn account(&self) -> Result<Account> {
        let mut cached = self.account.lock().await;
        if let Some(account) = &*cached {
            return Ok(account.clone());
        }

        let transport = Transport { fetcher: self.fetcher, trust: Trust::new(self.settings.ca.as_ref(), None) };
        let builder = Account::builder_with_http(Box::new(transport));
        let account = match self.storage.load::<AccountCredentials>(&self.account_file()) {
            Some(credentials) => builder.from_credentials(credentials).await?,
            None => self.register(builder).await?,
        };

        *cached = Some(account.clone());
        Ok(account)
    }

    async fn register(&self, builder: AccountBuilder) -> Result<Account> {
        let contact = self.settings.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact = contact.as_deref();
        let request =
            NewAccount { contact: contact.as_slice(), terms_of_service_agreed: true, only_return_existing: false };

        let (account, credentials) = builder.create(&request, self.directory(), None).await?;
        self.storage.save(&self.account_file(), &credentials).context("the account cannot be saved")?;
        Ok(account)
    }

    async fn forget_account(&self) {
        self.storage.remove(&self.account_file());
        *self.account.lock().await = None;
    }

    async fn create_order(
        &self,
        account: &Account,
        name: &str,
        replaces: Option<&Certificate>,
    ) -> Result<Order, Error> {
        let identifiers = [Identifier::Dns(name.to_owned())];
        let request = || match &self.settings.profile {
            Some(profile) => NewOrder::new(&identifiers).profile(profile),
            None => NewOrder::new(&identifiers),
        };

        // Only the account that has ordered a certificate can replace it, and only once.
        if let Some(old) = replaces
            && old.bundle.account == account.id()
            && let Some(identifier) = &old.identifier
        {
            let replacement = account.new_order(&request().replaces(identifier.clone())).await;
            let is_refused = matches!(replacement, Err(Error::Unsupported(_) | Error::Api(_)));
            if !is_refused {
                return replacement;
            }
        }

        account.new_order(&request()).await
    }

    /// Presents the response to each pending challenge, and asks the authority to validate it.
    async fn start_challenges(&self, order: &mut Order, name: &str, solver: &impl ChallengeSolver) -> Result<()> {
        let kind = match self.settings.challenge {
            Challenge::Http => ChallengeType::Http01,
            Challenge::TlsAlpn => ChallengeType::TlsAlpn01,
        };

        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }

            let mut challenge = authorization
                .challenge(kind.clone())
                .context("the authority does not offer the proxy's kind of challenge")?;
            let key_authorization = challenge.key_authorization().as_str().to_owned();

            solver.present(ChallengeResponse { name: name.to_owned(), key_authorization }).await;
            challenge.set_ready().await?;
        }

        Ok(())
    }
}

/// Whether an error has the type `accountDoesNotExist` (RFC 8555, section 6.7).
fn is_unknown_account(error: &Error) -> bool {
    let Error::Api(problem) = error else { return false };
    problem.r#type.as_deref().is_some_and(|urn| urn.ends_with("accountDoesNotExist"))
}

async fn wait_until_ready(order: &mut Order) -> Result<()> {
    let general_cause = match order.poll_ready(&POLLING).await {
        Ok(OrderStatus::Ready) => return Ok(()),
        Ok(status) => format!("the order is {status:?}"),
        Err(error) => error.to_string(),
    };

    bail!(challenge_error(order).await.unwrap_or(general_cause))
}

/// The authority's reason for failing a challenge.
async fn challenge_error(order: &mut Order) -> Option<String> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    let state = authorization.refresh().await.ok()?;

    let problem = state.challenges.iter().find_map(|challenge| challenge.error.as_ref())?;
    Some(problem.detail.clone().unwrap_or_else(|| problem.to_string()))
}

/// Sends a signing request for a new key, and returns the key.
async fn finalize(order: &mut Order, name: &str) -> Result<KeyPair> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();

    order.finalize_csr(params.serialize_request(&key)?.der()).await?;
    Ok(key)
}

/// Sends the ACME library's requests with the proxy's own HTTP client.
struct Transport {
    fetcher: &'static Fetcher,
    trust: Trust,
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let fetcher = self.fetcher;
        let trust = self.trust.clone();

        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();

            match fetcher.fetch(Request::from_parts(head, body), &trust).await {
                Ok(response) => Ok(response.map(Full::new).into()),
                Err(error) => Err(Error::Other(error.into())),
            }
        })
    }
}
