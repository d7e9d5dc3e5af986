//! Basic authentication (RFC 7617). Hashes are slow on purpose, so checks queue for one thread, and a password that was right is remembered.

mod hashes;

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::HeaderMap;
use hyper::header::HeaderValue;
use overlay_routes::Reason;
use overlay_routes::limit::client_key;
use overlay_routes::rule::HtpasswdUser;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};

use super::refusal::AuthRefusal;
use crate::digest;

/// The most checks that wait.
const MAX_WAITING: usize = 256;
/// The same for one client.
const MAX_WAITING_PER_CLIENT: usize = 32;
/// The most passwords that are remembered.
const MAX_KNOWN: usize = 16_384;

#[derive(Debug)]
pub(crate) struct PasswordChecker {
    /// Hashes of right passwords together with their stored hashes.
    known: Mutex<HashSet<String>>,
    waiting: Mutex<Vec<Weak<PendingCheck>>>,
    worker: Arc<Semaphore>,
}

impl Default for PasswordChecker {
    fn default() -> Self {
        Self { known: Mutex::default(), waiting: Mutex::default(), worker: Arc::new(Semaphore::new(1)) }
    }
}

/// A place in the queue. The requests of one client that have the same credentials share it.
#[derive(Debug)]
struct PendingCheck {
    client: IpAddr,
    key: String,
    is_right: OnceCell<bool>,
}

impl PasswordChecker {
    /// The name of the user whose password a request has.
    pub(crate) async fn check(
        &self,
        users: &[HtpasswdUser],
        realm: &str,
        headers: &HeaderMap,
        client: IpAddr,
    ) -> Result<HeaderValue, AuthRefusal> {
        let missing = || AuthRefusal::of_password(realm, "the request has no password, or several");
        let malformed = || AuthRefusal::of_password(realm, "the credentials are not NAME:PASSWORD in Base64");
        let unknown_user = || AuthRefusal::of_password(realm, "the user is not in `basic_auth`");

        let encoded = super::credentials(headers, "Basic").ok_or_else(missing)?;
        let credentials = STANDARD.decode(encoded).map_err(|_| malformed())?;
        let colon = credentials.iter().position(|byte| *byte == b':').ok_or_else(malformed)?;
        let name = &credentials[..colon];
        let password = &credentials[colon + 1..];

        // An unknown user is checked against another's hash, so that it takes as long as a known one.
        let user = users.iter().find(|user| user.name.as_bytes() == name);
        let hash = &user.or(placeholder_user(users, name)).ok_or_else(unknown_user)?.hash;
        let key = digest::fingerprint(&[hash.as_bytes(), &credentials].concat());

        if !self.is_known(&key) {
            let check = self.enqueue(client_key(client), key)?;
            let verifying = || self.verify(&check.key, password, hash, user.is_some());
            if !*check.is_right.get_or_init(verifying).await && user.is_some() {
                return Err(AuthRefusal::of_password(realm, "the password is wrong"));
            }
        }

        let user = user.ok_or_else(unknown_user)?;
        HeaderValue::from_bytes(user.name.as_bytes()).map_err(|_| malformed())
    }

    fn is_known(&self, key: &str) -> bool {
        self.known.lock().contains(key)
    }

    fn remember(&self, key: String) {
        let mut known = self.known.lock();
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert(key);
    }

    fn enqueue(&self, client: IpAddr, key: String) -> Result<Arc<PendingCheck>, Reason> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|check| check.strong_count() > 0);

        let own: Vec<_> = waiting.iter().filter_map(Weak::upgrade).filter(|check| check.client == client).collect();
        if let Some(same) = own.iter().find(|check| check.key == key) {
            return Ok(Arc::clone(same));
        }
        if own.len() >= MAX_WAITING_PER_CLIENT {
            return Err(Reason::ClientBusy);
        }
        if waiting.len() >= MAX_WAITING {
            return Err(Reason::ProxyBusy);
        }

        let check = Arc::new(PendingCheck { client, key, is_right: OnceCell::new() });
        waiting.push(Arc::downgrade(&check));
        Ok(check)
    }

    /// Checks a password on another thread. That holds the worker meanwhile, so a client cannot free it by leaving.
    async fn verify(&self, key: &str, password: &[u8], hash: &str, is_user: bool) -> bool {
        let Ok(worker) = Arc::clone(&self.worker).acquire_owned().await else { return false };
        // Another client further up the queue may have had the same password.
        if self.is_known(key) {
            return true;
        }

        let (password, hash) = (password.to_vec(), hash.to_owned());
        let task = tokio::task::spawn_blocking(move || hashes::matches(&password, &hash).then_some(worker));
        let Some(_worker) = task.await.ok().flatten().filter(|_| is_user) else { return false };
        self.remember(key.to_owned());
        true
    }
}

/// The user whose hash an unknown name is checked against. Hashes differ in cost, so clients must not be able to predict it.
fn placeholder_user<'a>(users: &'a [HtpasswdUser], name: &[u8]) -> Option<&'a HtpasswdUser> {
    let choice = digest::short(&[&users.first()?.hash, &String::from_utf8_lossy(name)]);
    users.get(choice as usize % users.len())
}
