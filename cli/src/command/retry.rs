//! Repeats requests for which the daemon had no capacity, and paces all such repetitions.

use std::time::{Duration, Instant};

use getrandom::SysRng;
use overlay_control::api::{ApiError, Request, Response, call};
use overlay_control::client::DEFAULT_TIMEOUT;
use overlay_control::codes::Code;
use overlay_control::{ControlClient, ControlError};
use rand_core::{Rng as _, UnwrapErr};

use super::Context;
use crate::output::CliError;

/// The timeout of a change, and of any request about definitions. The daemon lets one wait for 20 s, and then run for 60 s.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);
/// The time for which a change is tried again. Hundreds of others may be ahead of it.
const CHANGE_RETRY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The time after which the user is told about the wait.
const SILENT_WAIT: Duration = Duration::from_secs(30);
/// The upper bound of the first pause, which is about the duration of one change.
const FIRST_WINDOW: Duration = Duration::from_millis(50);
/// The upper bound of any pause. With it, 200 waiting commands make 80 attempts per second.
const MAX_WINDOW: Duration = Duration::from_secs(5);

/// Exponential backoff with full jitter.
pub(super) struct RetryBackoff {
    started: Instant,
    timeout: Duration,
    window: Duration,
    has_told_user: bool,
}

impl RetryBackoff {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { started: Instant::now(), timeout, window: FIRST_WINDOW, has_told_user: false }
    }

    /// Closes the connection and waits for the next attempt. Fails with `refusal` once the time is up.
    pub(super) fn pause(&mut self, context: &mut Context<'_>, refusal: ApiError) -> Result<(), ApiError> {
        context.disconnect();

        let waited = self.started.elapsed();
        if waited >= self.timeout {
            return Err(refusal);
        }
        if waited >= SILENT_WAIT && !self.has_told_user {
            context.output.remark(&format!("still trying; {}: {}", refusal.what, refusal.why));
            self.has_told_user = true;
        }

        let share = f64::from(UnwrapErr(SysRng).next_u32()) / f64::from(u32::MAX);
        std::thread::sleep(self.window.mul_f64(share));
        self.window = (self.window * 2).min(MAX_WINDOW);
        Ok(())
    }
}

/// Starts again for as long as another change comes first.
pub(super) fn retry_if_stale<T>(
    context: &mut Context<'_>,
    attempt: impl Fn(&mut Context<'_>) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut backoff = RetryBackoff::new(CHANGE_RETRY_TIMEOUT);
    loop {
        match attempt(context) {
            Err(CliError::Api(error)) if error.code == Code::Stale.name() => backoff.pause(context, error)?,
            outcome => return outcome,
        }
    }
}

/// Sends a request, and sends it again for as long as the daemon turns it away unhandled.
pub(super) fn send(context: &mut Context<'_>, request: &Request) -> Result<Response, CliError> {
    let is_about_definitions =
        request.writes_definitions() || matches!(request, Request::Definition(_) | Request::Assess { .. });
    let is_slow = is_about_definitions || request.is_change() || matches!(request, Request::Exposure(_));
    let timeout = if is_slow { CHANGE_TIMEOUT } else { context.client()?.timeout() };
    let mut backoff = RetryBackoff::new(if is_about_definitions { CHANGE_RETRY_TIMEOUT } else { DEFAULT_TIMEOUT });

    loop {
        let client = context.client()?;
        client.set_timeout(timeout)?;

        match client.call(request.clone()) {
            Err(ControlError::Api(refusal)) if was_overloaded(client, &refusal) => backoff.pause(context, refusal)?,
            Err(error @ (ControlError::Timeout(_) | ControlError::Closed | ControlError::Frame(_)))
                if request.is_change() =>
            {
                return Err(unknown_outcome(request, &error).into());
            }
            answer => return Ok(answer?),
        }
    }
}

/// `BUSY` also stands for a full table, where waiting does not help. In that case the daemon keeps the connection open.
fn was_overloaded(client: &mut ControlClient, refusal: &ApiError) -> bool {
    refusal.code == Code::Busy.name() && matches!(client.call(call::Version), Err(ControlError::Closed))
}

fn unknown_outcome(request: &Request, error: &ControlError) -> ApiError {
    let error = error.to_api();
    let check = if request.writes_definitions() { "see what is active with `overlayctl export`; " } else { "" };
    ApiError {
        what: format!("{}; the request may have been carried out", error.what),
        next: format!("{check}{}", error.next),
        ..error
    }
}
