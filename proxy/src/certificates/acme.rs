//! Orders certificates (RFC 8555), and asks when to renew them (RFC 9773). Each proxy has its own account.

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use instant_acme::{
    Account, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error, HttpClient,
    Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use overlay_routes::proxy::{Acme, Challenge};
use overlay_routes::values::Certificates;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::sync::Mutex;

use super::store::Proof;
use crate::storage::Storage;
use crate::tls::certificate::{Bundle, Certificate, pem};
use crate::upstream::{Fetcher, Trust};

/// The waits for the authority's verdict.
const POLLING: RetryPolicy =
    RetryPolicy::new().initial_delay(Duration::from_millis(250)).backoff(1.5).timeout(Duration::from_secs(90));
/// The shortest and the longest time between two questions about a renewal.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_secs(3600), Duration::from_secs(86_400));

/// The proxy's relation with one authority.
pub(super) struct Client {
    pub(super) settings: Acme,
    fetcher: &'static Fetcher,
    storage: Storage,
    account: Mutex<Option<Account>>,
}

struct Http(&'static Fetcher, Option<Certificates>);

impl HttpClient for Http {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let (fetcher, ca, (head, body)) = (self.0, self.1.clone(), request.into_parts());
        Box::pin(async move {
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            let answer = fetcher.fetch(Request::from_parts(head, body), &Trust::new(ca.as_ref(), None)).await;
            answer.map(|answer| answer.map(Full::new).into()).map_err(|error| Error::Other(error.into()))
        })
    }
}

impl Client {
    pub(super) fn new(settings: Acme, fetcher: &'static Fetcher, storage: Storage) -> Self {
        Self { settings, fetcher, storage, account: Mutex::default() }
    }

    pub(super) fn directory(&self) -> String {
        self.settings.directory.0.to_string()
    }

    fn account_file(&self) -> String {
        format!("account-{}", Bundle::file(&self.directory()))
    }

    async fn account(&self) -> Result<Account> {
        let mut known = self.account.lock().await;
        if let Some(account) = &*known {
            return Ok(account.clone());
        }
        let builder = Account::builder_with_http(Box::new(Http(self.fetcher, self.settings.ca.clone())));
        let account = match self.storage.load::<AccountCredentials>(&self.account_file()) {
            Some(credentials) => builder.from_credentials(credentials).await?,
            None => {
                let contact = self.settings.email.as_ref().map(|email| format!("mailto:{email}"));
                let contact = contact.as_deref();
                let new = NewAccount {
                    contact: contact.as_slice(),
                    terms_of_service_agreed: true,
                    only_return_existing: false,
                };
                let (account, credentials) = builder.create(&new, self.directory(), None).await?;
                self.storage.save(&self.account_file(), &credentials).context("the account cannot be saved")?;
                account
            }
        };
        Ok(known.insert(account).clone())
    }

    /// Orders a certificate. `publish` makes sure that every proxy can give a proof before the authority asks for it.
    pub(super) async fn order<F: Future<Output = ()>>(
        &self,
        name: &str,
        old: Option<&Certificate>,
        publish: impl Fn(Proof) -> F,
    ) -> Result<Bundle> {
        let (account, identifiers) = (self.account().await?, [Identifier::Dns(name.to_owned())]);
        let plain =
            || self.settings.profile.iter().fold(NewOrder::new(&identifiers), |order, profile| order.profile(profile));
        // Only the account that has ordered a certificate can replace it, and only once.
        let replaced = old.filter(|old| old.bundle.account == account.id()).and_then(|old| old.identifier.clone());
        let mut order = match replaced {
            Some(replaced) => account.new_order(&plain().replaces(replaced)).await,
            None => Err(Error::Unsupported("a replacement")),
        };
        if matches!(order, Err(Error::Unsupported(_) | Error::Api(_))) {
            order = account.new_order(&plain()).await;
        }
        if matches!(&order, Err(Error::Api(problem)) if problem.r#type.as_deref().is_some_and(|it| it.ends_with("accountDoesNotExist")))
        {
            self.storage.remove(&self.account_file());
            *self.account.lock().await = None;
        }
        let mut order = order?;
        let kind =
            if self.settings.challenge == Challenge::Http { ChallengeType::Http01 } else { ChallengeType::TlsAlpn01 };
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending {
                let mut challenge = authorization
                    .challenge(kind.clone())
                    .context("the authority does not offer the proxy's kind of challenge")?;
                publish(Proof {
                    name: name.to_owned(),
                    key_authorization: challenge.key_authorization().as_str().to_owned(),
                })
                .await;
                challenge.set_ready().await?;
            }
        }
        let status = order.poll_ready(&POLLING).await;
        if !matches!(status, Ok(OrderStatus::Ready)) {
            let general = status.map_or_else(|error| error.to_string(), |status| format!("the order is {status:?}"));
            bail!(refusal(&mut order).await.unwrap_or(general));
        }
        let (key, mut params) = (KeyPair::generate()?, CertificateParams::new([name.to_owned()])?);
        params.distinguished_name = DistinguishedName::new();
        order.finalize_csr(params.serialize_request(&key)?.der()).await?;
        let (chain, key) = (order.poll_certificate(&POLLING).await?, pem("PRIVATE KEY", &key.serialize_der()));
        Ok(Bundle {
            name: name.to_owned(),
            chain,
            key: key.into(),
            origin: self.directory(),
            account: account.id().to_owned(),
            ..Bundle::default()
        })
    }

    /// The time at which the authority wants a certificate renewed, in Unix milliseconds, and when to ask again.
    pub(super) async fn renewal_time(&self, held: &Certificate) -> (Option<u64>, Duration) {
        let asked = async {
            let identifier = held.identifier.as_ref().ok_or_else(|| anyhow!("it names no issuer"))?;
            anyhow::Ok(self.account().await?.renewal_info(identifier).await?)
        };
        let Ok((info, again)) = asked.await else { return (None, ASK_AGAIN.0) };
        let window = info.suggested_window;
        // The middle, so that all proxies agree.
        let seconds = i64::midpoint(window.start.unix_timestamp(), window.end.unix_timestamp());
        (u64::try_from(seconds).ok().map(|seconds| seconds.saturating_mul(1000)), again.clamp(ASK_AGAIN.0, ASK_AGAIN.1))
    }
}

/// The authority's reason for failing a challenge.
async fn refusal(order: &mut Order) -> Option<String> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    let problem =
        authorization.refresh().await.ok()?.challenges.iter().find_map(|challenge| challenge.error.clone())?;
    Some(problem.detail.clone().unwrap_or_else(|| problem.to_string()))
}
