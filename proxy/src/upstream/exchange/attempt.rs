//! Runs one attempt within its timeouts. They count from the last progress of the request's body, so long uploads live.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_routes::Reason;
use tokio::time::{Instant, sleep_until};

use super::Call;
use super::failure::{AttemptResult, Failure};
use super::send::send;
use crate::upstream::lease::Lease;

/// How often a waiting request checks whether its instance still exists.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(call: &Call<'_>, lease: &mut Lease, began: Instant) -> AttemptResult {
    let instance = Arc::clone(&lease.instance);
    let is_sent = AtomicBool::new(false);
    let first_check = Deadlines::new(call, began, call.started).attempt.min(began + CHECK_INTERVAL);
    let mut sending = pin!(send(call, lease, began, &is_sent));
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
            break if is_sent.load(Relaxed) { Failure::Stale } else { Failure::Unsent };
        }
        match check_deadlines(call, began) {
            Ok(next_check) => timer.as_mut().reset(next_check),
            Err(failure) => break failure,
        }
    };

    // A faulty body breaks the connection too, and the instance is not to blame for that.
    let body_fault = call.content.progress().and_then(|progress| progress.fault);
    Err(body_fault.map_or(failure, Failure::Client))
}

/// Fails if time is up, and otherwise returns when to check again.
fn check_deadlines(call: &Call<'_>, began: Instant) -> Result<Instant, Failure> {
    let now = Instant::now();
    let progress = call.content.progress();
    let waits_for_client = progress.is_some_and(|progress| progress.waits_for_client);
    let deadlines = Deadlines::new(call, began, progress.map_or(call.started, |progress| progress.last_read));

    if now >= deadlines.request {
        return Err(if waits_for_client { Failure::Client(Reason::ClientSlow) } else { Failure::RequestTimeout });
    }
    if now >= deadlines.attempt && !waits_for_client {
        return Err(Failure::AttemptTimeout);
    }

    let next_deadline = if now < deadlines.attempt { deadlines.attempt } else { deadlines.request };
    Ok(next_deadline.min(now + CHECK_INTERVAL))
}

struct Deadlines {
    request: Instant,
    /// Never later than the request's.
    attempt: Instant,
}

impl Deadlines {
    fn new(call: &Call<'_>, began: Instant, last_progress: Instant) -> Self {
        let request = last_progress.max(call.started) + call.rule.timeout();
        let attempt = match call.rule.retry.as_ref().and_then(|retry| retry.timeout) {
            Some(timeout) => request.min(last_progress.max(began) + timeout.duration()),
            None => request,
        };
        Self { request, attempt }
    }
}
