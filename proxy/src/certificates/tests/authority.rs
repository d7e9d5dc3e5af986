//! An ACME authority that does as a test says, and counts its requests.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_routes::proxy::Acme;
use parking_lot::Mutex;
use rcgen::{CertificateParams, KeyPair};
use time::OffsetDateTime;

use super::{DAY, unix_s};
use crate::certificates::challenges::ChallengeResponse;
use crate::certificates::remote::{Authority, ChallengeSolver, RenewalInfo};
use crate::tls::certificate::{Bundle, Certificate};

pub(super) const REFUSAL: &str = "the name does not resolve";

#[derive(Default)]
pub(super) struct AuthorityState {
    pub(super) refuses: bool,
    /// The time that an order takes.
    pub(super) latency_s: u64,
    pub(super) clock_behind_s: u64,
    pub(super) renewal_info: Option<RenewalInfo>,
    pub(super) orders: usize,
    pub(super) info_requests: usize,
}

impl AuthorityState {
    /// Suggests a renewal window, in seconds from now.
    pub(super) fn suggest(&mut self, window: Range<u64>, retry_after_s: u64) {
        let from_now = |seconds: u64| (unix_s() + seconds).cast_signed();
        let window_s = from_now(window.start)..from_now(window.end);
        self.renewal_info = Some(RenewalInfo { window_s, retry_after: Duration::from_secs(retry_after_s) });
    }
}

/// Issues certificates for 90 days.
pub(super) struct FakeAuthority {
    pub(super) settings: Acme,
    pub(super) state: Arc<Mutex<AuthorityState>>,
}

impl Authority for FakeAuthority {
    fn settings(&self) -> &Acme {
        &self.settings
    }

    async fn order(&self, name: &str, _: Option<&Certificate>, solver: &impl ChallengeSolver) -> Result<Bundle> {
        self.state.lock().orders += 1;
        solver.present(ChallengeResponse { name: name.to_owned(), key_authorization: "token.key".to_owned() }).await;

        let latency = Duration::from_secs(self.state.lock().latency_s);
        tokio::time::sleep(latency).await;

        let state = self.state.lock();
        ensure!(!state.refuses, REFUSAL);

        let now = unix_s() - state.clock_behind_s;
        Ok(Bundle { origin: self.settings.directory.0.to_string(), ..self_signed(name, now..now + 90 * DAY) })
    }

    async fn renewal_info(&self, _: &Certificate) -> Result<RenewalInfo> {
        let mut state = self.state.lock();
        state.info_requests += 1;
        state.renewal_info.clone().context("it has no renewal information")
    }
}

/// A certificate that is valid between two Unix times.
pub(super) fn self_signed(name: &str, validity: Range<u64>) -> Bundle {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.not_before = OffsetDateTime::UNIX_EPOCH + Duration::from_secs(validity.start);
    params.not_after = OffsetDateTime::UNIX_EPOCH + Duration::from_secs(validity.end);

    let key = KeyPair::generate().unwrap();
    Bundle::generated(name, &params.self_signed(&key).unwrap(), &key)
}
