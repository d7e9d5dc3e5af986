//! Sends a request to a service and waits for the head of its response, in as many attempts as it may make.
//!
//! The loop is here. `attempt` runs one attempt within its timeouts, `send` speaks the protocol, `failure` classifies
//! what went wrong, and `retry` decides whether another attempt follows.

mod attempt;
mod failure;
mod retry;
mod send;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use hyper::Response;
use hyper::http::request::Parts;
use overlay_routes::{Reason, Rule};
use tokio::time::{Instant, sleep};

use self::failure::{AttemptFailure, AttemptResult};
use self::retry::RetryState;
use super::client_pool::ClientPool;
use super::connect::{SocketAddresses, UpstreamTransport};
use super::connections::ReusePolicy;
use super::download::DownloadBody;
use super::failures::printable;
use super::lease::InstanceLease;
use super::logins::LoginSession;
use super::pool::{InstancePool, UpstreamInstance};
use super::upload::RequestContent;
use crate::clock::ms_at;
use crate::protocol::Requester;

/// A request to a service.
#[derive(Debug)]
pub(crate) struct UpstreamCall<'a> {
    pub(crate) pool: &'a Arc<InstancePool>,
    pub(crate) transport: &'a UpstreamTransport,
    pub(crate) rule: &'a Rule,
    pub(crate) head: &'a Parts,
    pub(crate) content: &'a RequestContent,
    pub(crate) downstream: Downstream<'a>,
    /// Whether the request may turn its connection into a tunnel.
    pub(crate) is_tunnel: bool,
    pub(crate) started: Instant,
}

/// The client for which a call is made.
#[derive(Debug)]
pub(crate) struct Downstream<'a> {
    pub(crate) addresses: SocketAddresses,
    /// The client's own connections in the mesh, where it cannot use the shared ones.
    pub(crate) client_pool: Option<&'a ClientPool>,
    pub(crate) session: LoginSession<'a>,
}

/// The attempts that a call has made.
#[derive(Debug, Default)]
pub(crate) struct AttemptSummary {
    /// The instance to try first; afterwards the one that was tried last.
    pub(crate) instance: Option<Arc<UpstreamInstance>>,
    pub(crate) count: u8,
    /// The number of attempts whose failure ejected their instance.
    pub(crate) ejections: u8,
    /// The cause of the last failure.
    pub(crate) cause: Option<String>,
    /// The code with which the instance has reset the last attempt.
    pub(crate) reset: Option<h2::Reason>,
}

/// One attempt of a call.
struct CallAttempt<'a> {
    call: &'a UpstreamCall<'a>,
    requester: Option<&'a Arc<Requester>>,
    began: Instant,
    reuse: ReusePolicy,
    /// Set as soon as the instance may have received any of the request.
    is_sent: AtomicBool,
    /// The cause of its failure, for people.
    cause: OnceLock<String>,
}

impl CallAttempt<'_> {
    /// Notes the cause of a failure, and returns the failure.
    fn fail(&self, failure: AttemptFailure, cause: impl ToString) -> AttemptFailure {
        let _ = self.cause.set(cause.to_string());
        failure
    }

    /// Whether the client has closed its side. A tunnel is exempt: it passes the close on after the last bytes.
    fn has_client_closed(&self) -> bool {
        !self.call.is_tunnel && self.requester.is_some_and(|requester| requester.has_closed())
    }

    /// Passes the result on to the call's summary and to the instance's list of failures.
    fn report(self, result: &AttemptResult, instance: &UpstreamInstance, attempts: &mut AttemptSummary) {
        let transport_id = self.call.transport.settings_id();
        let Err(failure) = *result else { return instance.failures.note_response(transport_id) };

        attempts.cause = self.cause.into_inner().as_deref().map(printable);
        attempts.reset = if let AttemptFailure::Reset(code) = failure { Some(code) } else { None };

        // Some failures say nothing about the instance, such as a client that has left.
        if failure::outcome(result).is_some() {
            let cause = attempts.cause.as_deref().unwrap_or(failure.reason().meaning());
            instance.failures.note(transport_id, failure.reason(), cause);
        }
    }
}

impl UpstreamCall<'_> {
    /// Makes a call of the proxy's own, such as a copy for a mirror.
    pub(crate) async fn exchange(&self, attempts: &mut AttemptSummary) -> Result<Response<Box<DownloadBody>>, Reason> {
        self.exchange_for(None, attempts).await
    }

    /// Makes a call, and returns the result of its last attempt. Interim responses go to the `requester`.
    pub(crate) async fn exchange_for(
        &self,
        requester: Option<&Arc<Requester>>,
        attempts: &mut AttemptSummary,
    ) -> Result<Response<Box<DownloadBody>>, Reason> {
        // Every call adds to the service's retry budget.
        self.pool.budget.earn();

        let mut instance = self.first_instance(attempts.instance.take())?;
        let mut began = Instant::now();
        let mut retries = RetryState::default();

        loop {
            attempts.count += 1;
            attempts.instance = Some(Arc::clone(&instance));

            // The lease and the response are released before the pause.
            let retry = {
                let mut lease = self.lease(instance);
                let reuse = retries.reuse(self, attempts.count);
                let attempt = CallAttempt {
                    call: self,
                    requester,
                    began,
                    reuse,
                    is_sent: AtomicBool::new(false),
                    cause: OnceLock::new(),
                };
                let result = attempt::run(&attempt, &mut lease).await;

                attempt.report(&result, &lease.instance, attempts);
                if retries.update_health(&lease, &result) {
                    attempts.ejections += 1;
                }

                let Some(retry) = retries.next(self, lease.instance.address, &result, attempts.count) else {
                    // This result is final. A response takes the lease along in its body.
                    let response = result.map_err(AttemptFailure::reason)?;
                    let upload = self.content.upload().cloned();
                    return Ok(response.map(|body| DownloadBody::new(body, lease, upload, requester, self.rule)));
                };
                retry
            };

            if let Some(pause) = retry.pause {
                // Pauses are rare, so the box keeps the timer out of every call's future.
                Box::pin(sleep(pause)).await;
            }
            instance = retry.instance;
            began = Instant::now();
        }
    }

    fn is_in_mesh(&self) -> bool {
        self.downstream.client_pool.is_some()
    }

    fn speaks_http2(&self) -> bool {
        self.transport.protocol.is_http2_for(self.head.version) && !self.is_tunnel
    }

    /// Chooses the instance for the first attempt: the one with the client's login, else the preferred one, else any.
    fn first_instance(&self, preferred: Option<Arc<UpstreamInstance>>) -> Result<Arc<UpstreamInstance>, Reason> {
        let now_ms = ms_at(self.started);
        match self.downstream.session.instance(self.pool, now_ms).or(preferred) {
            Some(instance) => Ok(instance),
            None => self.choose(&[], now_ms),
        }
    }

    fn choose(&self, tried: &[SocketAddr], now_ms: u64) -> Result<Arc<UpstreamInstance>, Reason> {
        match self.downstream.client_pool {
            Some(client_pool) => client_pool.choose(self.pool, tried, now_ms),
            None => self.pool.choose(tried, now_ms),
        }
    }

    fn lease(&self, instance: Arc<UpstreamInstance>) -> InstanceLease {
        let login_connections = self.downstream.session.connections(&instance, &self.head.headers);
        InstanceLease::new(self.pool, instance, self.downstream.client_pool, login_connections)
    }
}

#[cfg(test)]
mod tests;
