//! Decides whether a request is sent again, where to, and when.
//!
//! A request that no instance has received is always sent again. So is an idempotent one whose instance went away
//! without responding, within the service's budget. All other retries are the rule's choice.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_routes::Reason;
use overlay_routes::balance::AttemptOutcome;

use super::UpstreamCall;
use super::failure::{AttemptFailure, AttemptResult, outcome};
use crate::clock::now_ms;
use crate::upstream::connections::ReusePolicy;
use crate::upstream::lease::InstanceLease;
use crate::upstream::pool::UpstreamInstance;

/// The most attempts that reach no instance.
const MAX_UNSENT: usize = 4;
/// The retries of a request that an instance has received, unless the rule says otherwise.
const DEFAULT_RETRIES: u8 = 2;
/// The pause before an instance is tried again, times the number of attempts. A new rule of the policy needs that long
/// to arrive.
const PAUSE: Duration = Duration::from_millis(60);

/// The failed attempts of one request.
#[derive(Default)]
pub(super) struct RetryState {
    tried: Vec<SocketAddr>,
    /// The number of attempts that no instance has received.
    unsent: u8,
}

/// The next attempt.
pub(super) struct NextAttempt {
    pub(super) instance: Arc<UpstreamInstance>,
    pub(super) pause: Option<Duration>,
}

impl RetryState {
    /// Counts an attempt for or against its instance, and returns whether that has ejected it.
    pub(super) fn update_health(&self, lease: &InstanceLease, result: &AttemptResult) -> bool {
        match outcome(result) {
            // A success needs no time, which saves reading the clock.
            Some(AttemptOutcome::Answered) => lease.record_outcome(AttemptOutcome::Answered, 0),
            // An instance that one request tries again and again has failed once.
            Some(failed) if !self.tried.contains(&lease.instance.address) => lease.record_outcome(failed, now_ms()),
            _ => false,
        }
    }

    /// Decides whether an attempt can risk a connection that the instance may be closing.
    pub(super) fn reuse(&self, call: &UpstreamCall<'_>, attempts: u8) -> ReusePolicy {
        let can_repeat = call.content.upload().is_none()
            && rule_allows_retry(call, &Err(AttemptFailure::Expired), attempts - self.unsent);
        if can_repeat && attempts == 1 { ReusePolicy::Any } else { ReusePolicy::OnlyFresh }
    }

    /// Plans the attempt that follows one to `address`; `None` if its result is final.
    pub(super) fn next(
        &mut self,
        call: &UpstreamCall<'_>,
        address: SocketAddr,
        result: &AttemptResult,
        attempts: u8,
    ) -> Option<NextAttempt> {
        let was_received = !matches!(result, Err(AttemptFailure::Unreachable(_) | AttemptFailure::Unsent));
        let is_allowed = if was_received {
            rule_allows_retry(call, result, attempts - self.unsent)
        } else {
            self.unsent += 1;
            usize::from(self.unsent) < call.pool.max_connects(call.transport, MAX_UNSENT)
        };
        if !is_allowed || call.content.progress().is_some_and(|progress| !progress.can_replay) {
            return None;
        }

        if outcome(result).is_some() {
            self.tried.push(address);
        }
        let instance = call.choose(&self.tried, now_ms()).ok()?;

        let mut pause = None;
        if self.tried.contains(&instance.address) {
            // A pause does not cure this. A silent host may only be restarting its daemon.
            if matches!(result, Err(AttemptFailure::Unreachable(Reason::BackendTls))) {
                return None;
            }
            pause = Some(PAUSE * u32::from(attempts));
        }

        // An idle timeout is not a sign of overload, and the next attempt cannot meet one.
        if was_received && !matches!(result, Err(AttemptFailure::Expired)) {
            if !call.pool.budget.spend() {
                return None;
            }
            let backoff = call.rule.retry.as_ref().and_then(|retry| retry.backoff);
            pause = pause.max(backoff.map(|backoff| backoff.duration().min(call.rule.timeout())));
        }
        Some(NextAttempt { instance, pause })
    }
}

/// Whether a request may be sent again after instances have received it this many times.
fn rule_allows_retry(call: &UpstreamCall<'_>, result: &AttemptResult, times_received: u8) -> bool {
    let retry = call.rule.retry.as_deref();
    let is_retriable = match result {
        Ok(response) => retry.is_some_and(|retry| retry.statuses.contains(&response.status().as_u16())),
        Err(failure) => matches!(
            failure,
            AttemptFailure::Broken
                | AttemptFailure::Stale
                | AttemptFailure::Expired
                | AttemptFailure::Reset(_)
                | AttemptFailure::AttemptTimeout
        ),
    };

    is_retriable
        && (call.head.method.is_idempotent() || retry.is_some_and(|retry| retry.unsafe_methods))
        && times_received <= retry.and_then(|retry| retry.attempts).unwrap_or(DEFAULT_RETRIES)
}
