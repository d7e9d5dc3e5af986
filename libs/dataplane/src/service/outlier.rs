//! Outlier detection: ejects backends whose connects fail.
//!
//! A rule on the backend's host may refuse one client and admit its neighbours, which looks like a failure from here. So failures
//! count only for their own client, until several clients fail and the backend has answered one of them before.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use super::connect_results::FailedClient;
use super::table::{Backend, BackendState, Frontend, OutlierSettings};

/// The most clients whose failures are remembered per backend. The one that failed longest ago makes room.
const MAX_CLIENTS: usize = 256;

impl BackendState {
    /// Whether the backend is ejected: for all clients, or for some while it answers no other.
    #[must_use]
    pub fn is_ejected(&self, now_ms: u64) -> bool {
        self.is_ejected_for_all(now_ms) || self.witnesses.shown_until.load(Relaxed) > now_ms
    }

    pub(super) fn is_ejected_for_all(&self, now_ms: u64) -> bool {
        self.ejected_until.load(Relaxed) > now_ms
    }

    /// Whether the backend is ejected for this client because of the client's own failures.
    pub(super) fn is_avoided_by(&self, client: IpAddr, now_ms: u64) -> bool {
        self.witnesses.has_failed.load(Relaxed)
            && self.witnesses.failed.lock().clients.iter().any(|it| it.address == client && it.until > now_ms)
    }

    pub(super) fn is_ejected_for(&self, client: IpAddr, now_ms: u64) -> bool {
        self.is_ejected_for_all(now_ms) || self.is_avoided_by(client, now_ms)
    }

    /// Records that the backend has answered a client.
    pub(super) fn note_answer(&self, client: IpAddr) {
        let (word, bit) = self.witnesses.answered_bit(client);
        word.fetch_or(bit, Relaxed);
        if !self.witnesses.has_failed.load(Relaxed) {
            return;
        }
        self.failures.store(0, Relaxed);
        self.ejections.store(0, Relaxed);
        self.witnesses.shown_until.store(0, Relaxed);
        let mut failed = self.witnesses.failed.lock();
        failed.streak = None;
        failed.clients.retain(|it| it.address != client);
        self.witnesses.has_failed.store(!failed.clients.is_empty(), Relaxed);
    }
}

/// Counts a failed connect, and ejects the backend for a while after too many in a row.
pub(super) fn note_failure(frontend: &Frontend, address: SocketAddr, client: IpAddr, now_ms: u64) {
    let Some(backend) = frontend.backend(address) else { return };
    let (state, outlier) = (&backend.state, &frontend.outlier);
    // Compute these before taking the lock, because they inspect every backend.
    let may_eject_for_all = may_eject(frontend, |it| it.state.is_ejected_for_all(now_ms));
    let may_avoid = may_eject(frontend, |it| it.state.is_ejected_for(client, now_ms));
    let (word, bit) = state.witnesses.answered_bit(client);
    let was_answered = word.fetch_and(!bit, Relaxed) & bit != 0;

    let mut failed = state.witnesses.failed.lock();
    state.witnesses.has_failed.store(true, Relaxed);
    let (first, are_several, any_was_answered) = failed.streak.unwrap_or((client, false, false));
    let (are_several, any_was_answered) = (are_several || first != client, any_was_answered || was_answered);
    failed.streak = Some((first, are_several, any_was_answered));
    let failures = state.failures.fetch_add(1, Relaxed).saturating_add(1);
    let is_due = |failures| outlier.consecutive != 0 && failures >= outlier.consecutive;
    if is_due(failures) && are_several && any_was_answered && may_eject_for_all && !state.is_ejected_for_all(now_ms) {
        let times = state.ejections.fetch_add(1, Relaxed).saturating_add(1);
        state.failures.store(0, Relaxed);
        state.ejected_until.store(pause_end(outlier, times, now_ms), Relaxed);
    }

    let known = failed.clients.iter().position(|it| it.address == client);
    let new = FailedClient { address: client, failures: 0, ejections: 0, until: 0 };
    let mut own = known.map_or(new, |at| failed.clients.remove(at));
    own.failures = own.failures.saturating_add(1);
    if is_due(own.failures) && may_avoid && own.until <= now_ms {
        let ejections = own.ejections.saturating_add(1);
        own = FailedClient { failures: 0, ejections, until: pause_end(outlier, ejections, now_ms), ..own };
        state.witnesses.shown_until.fetch_max(own.until, Relaxed);
    }
    if failed.clients.len() >= MAX_CLIENTS {
        failed.clients.remove(0);
    }
    failed.clients.push(own);
}

/// Whether enough backends would remain after another ejection.
fn may_eject(frontend: &Frontend, is_out: impl Fn(&Backend) -> bool) -> bool {
    let usable = frontend.backends().iter().filter(|backend| backend.share() > 0);
    let (all, out) = usable.fold((0u32, 0u32), |(all, out), backend| (all + 1, out + u32::from(is_out(backend))));
    out + 1 < all && (out + 1) * 100 <= all * frontend.outlier.max_percent
}

fn pause_end(outlier: &OutlierSettings, times: u32, now_ms: u64) -> u64 {
    let pause = outlier.base.saturating_mul(times).min(outlier.max);
    now_ms + u64::try_from(pause.as_millis()).unwrap_or(u64::MAX / 2)
}
