//! Basic authentication (RFC 7617). bcrypt is slow on purpose, so checks queue for one thread, and a password that was right is remembered.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::HeaderMap;
use hyper::header::HeaderValue;
use overlay_routes::Reason;
use overlay_routes::limit::client_key;
use overlay_routes::rule::User;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::digest;

/// The most checks that wait, in all and for one client. A browser sends a page's requests at once.
const MAX_WAITING: (usize, usize) = (256, 32);
/// The most passwords that are remembered.
const MAX_KNOWN: usize = 16_384;

#[derive(Debug)]
pub(crate) struct Passwords {
    /// Hashes of right passwords together with their bcrypt hashes.
    known: Mutex<HashSet<String>>,
    waiting: Mutex<Vec<IpAddr>>,
    worker: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self { known: Mutex::default(), waiting: Mutex::default(), worker: Arc::new(Semaphore::new(1)) }
    }
}

/// A client's place in the queue.
struct Waiting<'a>(&'a Passwords, IpAddr);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        waiting.iter().position(|client| *client == self.1).map(|at| waiting.swap_remove(at));
    }
}

impl Passwords {
    /// The name of the user whose password a request has.
    pub(crate) async fn check(
        &self,
        users: &[User],
        headers: &HeaderMap,
        client: IpAddr,
    ) -> Result<HeaderValue, Reason> {
        let given = super::credentials(headers, "Basic")
            .and_then(|text| STANDARD.decode(text).ok())
            .ok_or(Reason::Unauthenticated)?;
        let (name, password) =
            given.split_at(given.iter().position(|byte| *byte == b':').ok_or(Reason::Unauthenticated)?);
        let user = users.iter().find(|user| user.name.as_bytes() == name);
        // An unknown user takes as long as a known one.
        let (hash, password) =
            (user.or(users.first()).ok_or(Reason::Unauthenticated)?.hash.clone(), password[1..].to_vec());
        let key = digest::fingerprint(&[hash.as_bytes(), &given].concat());
        if !self.known.lock().contains(&key) {
            let _place = self.enqueue(client_key(client))?;
            let worker = Arc::clone(&self.worker).acquire_owned().await.map_err(|_| Reason::ProxyBusy)?;
            if !self.known.lock().contains(&key) {
                let checked =
                    tokio::task::spawn_blocking(move || (bcrypt::verify(password, &hash).unwrap_or(false), worker))
                        .await;
                let (_, _worker) =
                    checked.ok().filter(|(is_right, _)| *is_right && user.is_some()).ok_or(Reason::Unauthenticated)?;
                let mut known = self.known.lock();
                if known.len() >= MAX_KNOWN {
                    known.clear();
                }
                known.insert(key);
            }
        }
        user.and_then(|_| HeaderValue::from_bytes(name).ok()).ok_or(Reason::Unauthenticated)
    }

    fn enqueue(&self, client: IpAddr) -> Result<Waiting<'_>, Reason> {
        let mut waiting = self.waiting.lock();
        match (waiting.len() < MAX_WAITING.0, waiting.iter().filter(|other| **other == client).count() < MAX_WAITING.1)
        {
            (_, false) => return Err(Reason::ClientBusy),
            (false, _) => return Err(Reason::ProxyBusy),
            (true, true) => waiting.push(client),
        }
        Ok(Waiting(self, client))
    }
}
