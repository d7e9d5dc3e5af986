//! The timeout after which a controller that does not answer counts as gone.
//!
//! A controller answers nobody while it translates objects into routes.
//! Most translations reuse earlier results and are quick, so the limit follows the
//! longest recent one, not the last.

use std::time::{Duration, Instant};

/// The limit if translations take no time: three heartbeats.
const BASE_SILENCE: Duration = Duration::from_millis(1500);
/// The longest translation that counts. It gives the duration of the Lease as the limit.
const MAX_TRANSLATION: Duration = Duration::from_millis(4500);
/// Full translations can be minutes apart, but a single stall must not delay failovers for good.
const HALF_LIFE: Duration = Duration::from_secs(600);

/// A decaying maximum of the translation times of all linked controllers.
#[derive(Debug, Default)]
pub(in crate::gateway) struct SilenceLimit {
    peak: Duration,
    measured_at: Option<Instant>,
}

impl SilenceLimit {
    pub(in crate::gateway) fn handle_translation(&mut self, duration: Duration, now: Instant) {
        if duration > self.translation_time(now) {
            self.peak = duration.min(MAX_TRANSLATION);
            self.measured_at = Some(now);
        }
    }

    pub(in crate::gateway) fn translation_time(&self, now: Instant) -> Duration {
        let age = self.measured_at.map_or(Duration::ZERO, |measured_at| now.saturating_duration_since(measured_at));
        self.peak.mul_f64(0.5_f64.powf(age.div_duration_f64(HALF_LIFE)))
    }

    pub(in crate::gateway) fn limit(&self, now: Instant) -> Duration {
        BASE_SILENCE + self.translation_time(now) * 3
    }
}
