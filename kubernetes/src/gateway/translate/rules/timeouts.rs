//! Turns the timeouts and retries of a route into those of a rule.

use overlay_routes::kubernetes::fields::parse_optional;
use overlay_routes::rule::{RetryPolicy, RuleLimits};
use overlay_routes::{Rule, ValidationError};
use overlay_wire::service::TimeSpan;

use crate::gateway::resources::route::RuleSpec;

/// The longest timeout that a rule can have. It stands for `0s`, by which a route asks for none.
const NEVER: TimeSpan = TimeSpan::from_millis(u32::MAX);
const DEFAULT_RETRIES: u8 = 2;

pub(super) fn apply(spec: &RuleSpec, rule: &mut Rule) -> Result<(), ValidationError> {
    let whole_request = timeout(spec.timeouts.request.as_deref())?;
    let each_attempt = timeout(spec.timeouts.backend_request.as_deref())?;

    let Some(retry) = &spec.retry else {
        rule.timeout = whole_request.into_iter().chain(each_attempt).min();
        return Ok(());
    };

    let retries = match retry.attempts {
        Some(attempts @ 0..) => attempts.min(RuleLimits::KUBERNETES.max_retries.into()) as u8,
        _ => DEFAULT_RETRIES,
    };
    let attempts = u32::from(retries) + 1;
    let all_attempts = each_attempt.map(|timeout| TimeSpan::from_millis(timeout.as_millis().saturating_mul(attempts)));

    rule.timeout = whole_request.or(all_attempts);
    rule.retry = Some(Box::new(RetryPolicy {
        attempts: Some(retries),
        statuses: retry.codes.clone(),
        timeout: each_attempt,
        backoff: parse_optional("", retry.backoff.as_deref())?,
        unsafe_methods: false,
    }));
    Ok(())
}

fn timeout(text: Option<&str>) -> Result<Option<TimeSpan>, ValidationError> {
    let timeout: Option<TimeSpan> = parse_optional("", text)?;
    Ok(timeout.map(|timeout| if timeout.is_zero() { NEVER } else { timeout }))
}
