//! Runs one attempt within its timeouts. They count from the last progress of the request's body, so long uploads live.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::upstream::DrainLimits;
use overlay_routes::Reason;
use overlay_wire::service::TimeSpan;
use tokio::time::{Instant, sleep_until};

use super::failure::{AttemptFailure, AttemptResult};
use super::send::send;
use super::{CallAttempt, UpstreamCall};
use crate::protocol::grpc;
use crate::upstream::lease::{CLOSED_CLIENT_TIMEOUT, CLOSED_CLIENT_TIMEOUT_HTTP2, InstanceLease};

/// How often a waiting request checks whether its instance still exists.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(attempt: &CallAttempt<'_>, lease: &mut InstanceLease) -> AttemptResult {
    let CallAttempt { call, began, .. } = *attempt;
    let instance = Arc::clone(&lease.instance);
    let mut client_closed_at = None;
    let mut drain_limits = None;
    let first_check = AttemptDeadlines::new(call, began, call.started).attempt.min(began + CHECK_INTERVAL);
    let mut sending = pin!(send(attempt, lease));
    let mut timer = pin!(sleep_until(first_check));

    let failure = loop {
        tokio::select! {
            biased;
            result = &mut sending => match result {
                Ok(response) => return Ok(response),
                Err(failure) => break failure,
            },
            () = &mut timer => {}
        }

        if instance.ended.is_raised() {
            if !attempt.is_sent.load(Relaxed) {
                break attempt.fail(AttemptFailure::Unsent, "the instance has ended");
            }

            let drain_limits = drain_limits
                .get_or_insert_with(|| DrainLimits::new(&instance, call.rule.drain_timeout.map(TimeSpan::duration)));
            let active = call.content.progress().map_or(began, |progress| progress.last_read);
            if !instance.may_be_running.load(Relaxed) || drain_limits.deadline(active) <= Instant::now() {
                break attempt.fail(AttemptFailure::Stale, "the instance has ended");
            }
        }
        if attempt.has_client_closed() {
            let timeout = if call.speaks_http2() { CLOSED_CLIENT_TIMEOUT_HTTP2 } else { CLOSED_CLIENT_TIMEOUT };
            if client_closed_at.get_or_insert_with(Instant::now).elapsed() >= timeout {
                break AttemptFailure::Client(Reason::ClientLeft);
            }
        }

        invite_body(attempt);
        match check_deadlines(call, began) {
            Ok(next_check) => timer.as_mut().reset(next_check),
            Err(failure) => break failure,
        }
    };

    // A faulty body breaks the connection too, and the instance is not to blame for that.
    let body_fault = call.content.progress().and_then(|progress| progress.fault);
    Err(body_fault.map_or(failure, AttemptFailure::Client))
}

/// Answers `Expect` for an instance that ignores it. In the mesh, the client copes with that as it does without one.
fn invite_body(attempt: &CallAttempt<'_>) {
    if let Some(requester) = attempt.requester
        && requester.awaits_continue()
        && attempt.is_sent.load(Relaxed)
        && !attempt.call.is_in_mesh()
    {
        requester.invite_body();
    }
}

/// Fails if time is up, and otherwise returns when to check again.
fn check_deadlines(call: &UpstreamCall<'_>, began: Instant) -> Result<Instant, AttemptFailure> {
    let now = Instant::now();
    let progress = call.content.progress();
    let waits_for_client = progress.is_some_and(|progress| progress.waits_for_client);
    let deadlines = AttemptDeadlines::new(call, began, progress.map_or(call.started, |progress| progress.last_read));

    if grpc::is_call(call.head)
        && grpc::timeout(&call.head.headers).is_some_and(|timeout| now - call.started >= timeout)
    {
        return Err(AttemptFailure::Client(Reason::Timeout));
    }
    if now >= deadlines.request {
        return Err(if waits_for_client {
            AttemptFailure::Client(Reason::ClientSlow)
        } else {
            AttemptFailure::RequestTimeout
        });
    }
    if now >= deadlines.attempt && !waits_for_client {
        return Err(AttemptFailure::AttemptTimeout);
    }

    let next_deadline = if now < deadlines.attempt { deadlines.attempt } else { deadlines.request };
    Ok(next_deadline.min(now + CHECK_INTERVAL))
}

struct AttemptDeadlines {
    request: Instant,
    /// Never later than the request's.
    attempt: Instant,
}

impl AttemptDeadlines {
    fn new(call: &UpstreamCall<'_>, began: Instant, last_progress: Instant) -> Self {
        // A gRPC server sends its head with its first message, so a quiet stream has none.
        let is_open_ended = call.rule.timeout.is_none() && grpc::is_call(call.head);
        let timeout = if is_open_ended { call.rule.idle_timeout() } else { call.rule.timeout() };

        let request = last_progress.max(call.started) + timeout;
        let attempt = match call.rule.retry.as_ref().and_then(|retry| retry.timeout) {
            Some(timeout) => request.min(last_progress.max(began) + timeout.duration()),
            None => request,
        };
        Self { request, attempt }
    }
}
