//! Sends a request to a service and waits for the head of its response, in as many attempts as it may make.

mod attempt;
mod failure;
mod retry;
mod send;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hyper::Response;
use hyper::http::request::Parts;
use overlay_routes::{Reason, Rule};
use tokio::time::{Instant, sleep};

use self::failure::Failure;
use self::retry::Retries;
use super::client_pool::ClientPool;
use super::connect::{Ends, Transport};
use super::download::Download;
use super::lease::Lease;
use super::logins::Session;
use super::pool::{Instance, Pool};
use super::upload::Content;
use crate::clock::ms_at;

/// The requests in flight to one service, unless the rule says otherwise. It leaves room for the other services.
const DEFAULT_MAX_REQUESTS: u32 = 4096;

/// A request to a service.
#[derive(Debug)]
pub(crate) struct Call<'a> {
    pub(crate) pool: &'a Arc<Pool>,
    pub(crate) transport: &'a Transport,
    pub(crate) rule: &'a Rule,
    pub(crate) head: &'a Parts,
    pub(crate) content: &'a Content,
    pub(crate) downstream: Downstream<'a>,
    pub(crate) is_websocket: bool,
    pub(crate) started: Instant,
}

/// The client for which a call is made.
#[derive(Debug)]
pub(crate) struct Downstream<'a> {
    pub(crate) ends: Ends,
    /// Its own connections, if it cannot use the shared ones.
    pub(crate) client_pool: Option<&'a ClientPool>,
    pub(crate) session: Session<'a>,
}

/// The attempts that a call has made.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// The instance to try first; afterwards the one that was tried last.
    pub(crate) instance: Option<Arc<Instance>>,
    pub(crate) count: u8,
    pub(crate) ejections: u8,
    /// The cause of the last failure.
    pub(crate) cause: Option<String>,
}

impl Call<'_> {
    pub(crate) async fn exchange(&self, attempts: &mut Attempts) -> Result<Response<Download>, Reason> {
        let max_requests = self.rule.max_requests.map_or(DEFAULT_MAX_REQUESTS, |limit| limit.get());
        if self.pool.in_flight.load(Relaxed) >= max_requests {
            return Err(Reason::BackendBusy);
        }
        self.pool.budget.earn();

        let mut instance = self.first_instance(attempts.instance.take())?;
        let mut began = self.started;
        let mut retries = Retries::default();

        loop {
            attempts.count += 1;
            attempts.instance = Some(Arc::clone(&instance));

            // The lease and the response are released before the pause.
            let retry = {
                let mut lease = self.lease(instance);
                let result = attempt::run(self, &mut lease, began).await;
                match &result {
                    Ok(_) => lease.instance.failures.note_response(self.transport.id),
                    Err(Failure::Client(_) | Failure::Unsent | Failure::Stale) => {}
                    Err(failure) => {
                        let cause = lease.cause.take().unwrap_or_else(|| failure.reason().meaning().to_owned());
                        lease.instance.failures.note(self.transport.id, failure.reason(), &cause);
                        attempts.cause = Some(cause);
                    }
                }
                if retries.update_health(&lease, &result) {
                    attempts.ejections += 1;
                }

                let Some(retry) = retries.next(self, lease.instance.address, &result, attempts.count) else {
                    let response = result.map_err(Failure::reason)?;
                    let upload = self.content.upload().cloned();
                    return Ok(response.map(|body| Download::new(body, lease, upload, self.rule.idle_timeout())));
                };
                retry
            };

            if let Some(pause) = retry.pause {
                Box::pin(sleep(pause)).await;
            }
            instance = retry.instance;
            began = Instant::now();
        }
    }

    fn first_instance(&self, preferred: Option<Arc<Instance>>) -> Result<Arc<Instance>, Reason> {
        let now_ms = ms_at(self.started);
        match self.downstream.session.instance(self.pool, now_ms).or(preferred) {
            Some(instance) => Ok(instance),
            None => self.choose(&[], now_ms),
        }
    }

    fn choose(&self, tried: &[SocketAddr], now_ms: u64) -> Result<Arc<Instance>, Reason> {
        match self.downstream.client_pool {
            Some(client_pool) => client_pool.choose(self.pool, tried, now_ms),
            None => self.pool.choose(tried, now_ms),
        }
    }

    fn lease(&self, instance: Arc<Instance>) -> Lease {
        let private = self.downstream.session.connections(&instance, &self.head.headers);
        Lease::new(self.pool, instance, self.downstream.client_pool, private)
    }
}

#[cfg(test)]
mod tests;
