//! Decides when one shared certificate is ordered, and when the authority is asked for its renewal window (RFC 9773).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::error::OrderError;
use super::inner::is_authority;
use super::limits::{OrderPurpose, OrderSubject};
use super::ranking;
use crate::clock::unix_ms;
use crate::tables::ActiveTables;
use crate::tls::certificate::TlsCertificate;

/// The bounds on the time between two requests for renewal information.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(3600);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(86_400);
/// The age from which an authority can have a certificate renewed, unless a third of its lifetime is less.
const MIN_AGE_MS: u64 = 2 * 3_600_000;
const OVERDUE_AFTER: Duration = Duration::from_secs(90);
/// The pause after an order. It is random, so that two hosts that have yielded to each other do not meet again.
const ORDER_PAUSE_MS: Range<u64> = 1000..4000;

/// The Unix time at which a certificate is renewed if the authority suggests none: after two thirds of its lifetime.
pub(super) fn default_time_ms(certificate: &TlsCertificate) -> u64 {
    certificate.after_sixths(4)
}

/// An authority's renewal information.
#[derive(Debug, Clone)]
pub(super) struct RenewalInfo {
    /// The suggested window, in Unix seconds.
    pub(super) window_s: Range<i64>,
    pub(super) retry_after: Duration,
}

/// The timers of one name.
#[derive(Debug, Default)]
pub(super) struct RenewalTimers {
    /// Whether an order or a request for renewal information is in flight.
    is_in_flight: bool,
    /// Since when the certificate has been missing or due.
    due_since: Option<Instant>,
    paused_until: Option<Instant>,
    suggestion: Option<SuggestedRenewal>,
}

pub(super) enum RenewalState {
    InFlight,
    /// This certificate is not due yet.
    Current(Arc<TlsCertificate>),
    /// A certificate is needed, but it is not this host's turn.
    Waiting,
    Due,
}

/// The result of the last request for renewal information.
#[derive(Debug)]
struct SuggestedRenewal {
    /// The certificate that it is about.
    fingerprint: String,
    renew_at_ms: u64,
    next_poll: Instant,
}

impl RenewalTimers {
    pub(super) fn is_in_flight(&self) -> bool {
        self.is_in_flight
    }

    /// Whether a certificate has been needed for longer than an order takes.
    pub(super) fn is_overdue(&self) -> bool {
        self.due_since.is_some_and(|since| since.elapsed() >= OVERDUE_AFTER)
    }

    /// Updates the timers from the certificate in effect.
    pub(super) fn check(
        &mut self,
        subject: &OrderSubject,
        current: Option<Arc<TlsCertificate>>,
        tables: &ActiveTables,
    ) -> RenewalState {
        if self.is_in_flight {
            return RenewalState::InFlight;
        }

        let must_collect = subject.purpose == OrderPurpose::Collection;
        if let Some(certificate) = current
            && !must_collect
            && !self.is_due(&certificate, tables)
        {
            self.due_since = None;
            return RenewalState::Current(certificate);
        }

        let now = Instant::now();
        let due_since = *self.due_since.get_or_insert(now);
        let is_paused = self.paused_until.is_some_and(|until| now < until);
        let may_order = must_collect || now >= due_since + ranking::order_delay(&subject.name, tables);

        if is_paused || !may_order { RenewalState::Waiting } else { RenewalState::Due }
    }

    pub(super) fn needs_info(&self, certificate: &TlsCertificate) -> bool {
        self.suggestion_for(certificate).is_none_or(|suggestion| Instant::now() >= suggestion.next_poll)
    }

    /// Notes the start of an order, or of a request for renewal information.
    pub(super) fn start(&mut self) {
        self.is_in_flight = true;
    }

    pub(super) fn finish_order(&mut self) {
        self.is_in_flight = false;
        self.paused_until = Some(Instant::now() + Duration::from_millis(fastrand::u64(ORDER_PAUSE_MS)));
    }

    /// Takes the result of a request for renewal information.
    pub(super) fn finish_info(&mut self, certificate: &TlsCertificate, result: &Result<RenewalInfo, OrderError>) {
        let suggested_ms = result.as_ref().ok().and_then(|info| suggested_time_ms(certificate, info));
        let retry_after = match result {
            Ok(info) => info.retry_after,
            Err(error) => Duration::from_millis(error.wait.map_or(0, |wait| wait.until_ms.saturating_sub(unix_ms()))),
        };

        self.is_in_flight = false;
        self.suggestion = Some(SuggestedRenewal {
            fingerprint: certificate.fingerprint.clone(),
            renew_at_ms: suggested_ms.unwrap_or(default_time_ms(certificate)),
            next_poll: Instant::now() + retry_after.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
        });
    }

    fn is_due(&self, certificate: &TlsCertificate, tables: &ActiveTables) -> bool {
        if ranking::must_replace(certificate, tables) {
            return true;
        }

        // Clients have installed the inner authority, so age alone never replaces it.
        if is_authority(&certificate.bundle.name) {
            return false;
        }

        match self.suggestion_for(certificate) {
            Some(suggestion) => unix_ms() >= suggestion.renew_at_ms,
            None => unix_ms() >= default_time_ms(certificate),
        }
    }

    fn suggestion_for(&self, certificate: &TlsCertificate) -> Option<&SuggestedRenewal> {
        self.suggestion.as_ref().filter(|suggestion| suggestion.fingerprint == certificate.fingerprint)
    }
}

/// The middle of the suggested window, so that all hosts agree.
fn suggested_time_ms(certificate: &TlsCertificate, info: &RenewalInfo) -> Option<u64> {
    let middle_s = i64::midpoint(info.window_s.start, info.window_s.end);
    let middle_ms = u64::try_from(middle_s).ok()?.saturating_mul(1000);

    // A mistaken authority must cause neither a storm of orders nor an expiry.
    let earliest_ms = certificate.after_sixths(2).min(certificate.valid_ms.start + MIN_AGE_MS);
    let latest_ms = certificate.after_sixths(5);
    Some(middle_ms.clamp(earliest_ms, latest_ms))
}
