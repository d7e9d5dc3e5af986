//! This host's account with one authority (RFC 8555, section 7.3).

use std::sync::Arc;

use instant_acme::{Account, AccountBuilder, AccountCredentials, NewAccount};
use overlay_routes::proxy::AcmeSettings;
use tokio::sync::Mutex;

use super::transport::AcmeTransport;
use crate::certificates::error::{ErrorKind, OrderError, WaitScope};
use crate::certificates::public_pki;
use crate::certificates::remote::RemoteAccess;
use crate::clock::unix_ms;
use crate::storage::StateDirectory;
use crate::tls::certificate::PemBundle;

pub(super) struct LazyAccount<R> {
    remote: Arc<R>,
    settings: Arc<AcmeSettings>,
    storage: StateDirectory,
    file: String,
    state: Mutex<AccountState>,
}

#[derive(Default)]
enum AccountState {
    #[default]
    Unknown,
    /// Orders that have queued for the account obey its wait too.
    Refused(OrderError),
    /// Authorities limit new accounts, so a full disk must not cost this one.
    Unsaved(Account, Box<AccountCredentials>),
    Ready(Account),
}

impl<R: RemoteAccess> LazyAccount<R> {
    pub(super) fn new(remote: Arc<R>, settings: Arc<AcmeSettings>, storage: StateDirectory) -> Self {
        let file = format!("account-{}", PemBundle::file_name(&settings.directory.0.to_string()));
        Self { remote, settings, storage, file, state: Mutex::default() }
    }

    /// Returns the account, which is loaded or registered on first use.
    pub(super) async fn get(&self) -> Result<Account, OrderError> {
        let mut state = self.state.lock().await;

        loop {
            *state = match &*state {
                AccountState::Ready(account) => return Ok(account.clone()),
                AccountState::Unsaved(account, credentials) => {
                    self.save(credentials)?;
                    AccountState::Ready(account.clone())
                }
                AccountState::Refused(error) if error.wait.is_some_and(|wait| unix_ms() < wait.until_ms) => {
                    return Err(error.clone());
                }
                AccountState::Unknown | AccountState::Refused(_) => match self.open().await.map_err(as_account_error) {
                    Ok(opened) => opened,
                    Err(error) => {
                        *state = AccountState::Refused(error.clone());
                        return Err(error);
                    }
                },
            };
        }
    }

    /// Forgets an account that the authority does not know, unless another has replaced it.
    pub(super) async fn forget(&self, unknown: &Account) {
        let mut state = self.state.lock().await;

        if matches!(&*state, AccountState::Ready(account) if account.id() == unknown.id()) {
            self.storage.remove(&self.file);
            *state = AccountState::Unknown;
        }
    }

    async fn open(&self) -> Result<AccountState, OrderError> {
        let transport = AcmeTransport { remote: Arc::clone(&self.remote), settings: Arc::clone(&self.settings) };
        let builder = Account::builder_with_http(Box::new(transport));

        match self.storage.load::<AccountCredentials>(&self.file) {
            Some(credentials) => Ok(AccountState::Ready(builder.from_credentials(credentials).await?)),
            None => self.register(builder).await,
        }
    }

    async fn register(&self, builder: AccountBuilder) -> Result<AccountState, OrderError> {
        let contact = self.settings.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact = contact.as_deref();
        let request =
            NewAccount { contact: contact.as_slice(), terms_of_service_agreed: true, only_return_existing: false };

        let binding = self.remote.external_account(&self.settings)?;
        let directory = self.settings.directory.0.to_string();

        // A refused attempt may use up the key for the binding, which works only once.
        if contact.is_none() && public_pki::needs_contact(&directory) {
            let error = OrderError::new(ErrorKind::Account, "this authority registers no account without a contact");
            return Err(OrderError { advice: Some("set the proxy's `acme.email`"), ..error });
        }
        let (account, credentials) = builder.create(&request, directory, binding.as_ref()).await?;
        Ok(AccountState::Unsaved(account, Box::new(credentials)))
    }

    fn save(&self, credentials: &AccountCredentials) -> Result<(), OrderError> {
        let saved = self.storage.save(&self.file, credentials);
        saved.map_err(|error| OrderError::new(ErrorKind::Storage, format!("the account cannot be saved: {error}")))
    }
}

/// Without an account no name can be ordered, whatever type the error has.
fn as_account_error(mut error: OrderError) -> OrderError {
    if let Some(wait) = &mut error.wait {
        wait.scope = WaitScope::All;
    }
    if error.kind.depends_on_name() {
        error.kind = ErrorKind::Account;
    }
    error
}
