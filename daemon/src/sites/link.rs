//! The reports of this host's proxy: its state, its counters, and its requests for a tap. The proxy faces the internet, so all are bounded.

use std::time::Instant;

use overlay_control::ProblemCode;
use overlay_control::api::{Problem, ProxyReport, ProxyState, RequestLog};

/// The seconds without a report after which the proxy counts as stopped. They are counted, so a pause of the daemon does not add up.
const MAX_SILENT_SECONDS: u32 = 5;
/// The most problems of a proxy.
const MAX_PROBLEMS: usize = 40;
/// The most bytes of a proxy's state, which every member stores.
const MAX_STATE_BYTES: usize = 500_000;

#[derive(Debug, Default)]
pub(crate) struct ProxyLink {
    state: ProxyState,
    /// Whether the state was reported to this process, and not loaded from the file.
    is_reported: bool,
    problems: Vec<Problem>,
    silent_seconds: u32,
    pub(crate) connections: u32,
    pub(crate) requests: RequestLog,
}

impl ProxyLink {
    pub(super) fn new(state: ProxyState) -> Self {
        Self { state, ..Self::default() }
    }

    /// Takes a report, and returns whether the proxy's state or problems have changed.
    pub(crate) fn handle_report(&mut self, report: ProxyReport) -> bool {
        let was_silent = self.is_silent();
        let has_state = report.state.is_some();
        if let Some((mut state, mut problems)) = report.state {
            while serde_json::to_vec(&state).is_ok_and(|text| text.len() > MAX_STATE_BYTES) {
                (state.authority, state.key) =
                    (state.authority.filter(|it| it.len() < 4096), state.key.chars().take(64).collect());
                state.certificates.truncate(state.certificates.len() / 2);
            }
            let codes = [
                ProblemCode::ProxyFault,
                ProblemCode::SiteCertificate,
                ProblemCode::SiteInvalid,
                ProblemCode::SiteUnserved,
            ];
            problems.retain(|problem| codes.iter().any(|code| code.name() == problem.code));
            problems.truncate(MAX_PROBLEMS);
            (self.state, self.problems, self.is_reported) = (state, problems, true);
        }
        if let Some(connections) = report.connections {
            (self.connections, self.silent_seconds) = (connections, 0);
        }
        self.requests.add_figures(&report.figures);
        self.requests.add_lines(report.lines, report.lost_lines);
        has_state || was_silent != self.is_silent()
    }

    /// Counts a second.
    pub(super) fn handle_tick(&mut self, now: Instant) {
        self.silent_seconds = self.silent_seconds.saturating_add(1);
        self.requests.handle_timeout(now);
    }

    fn is_silent(&self) -> bool {
        self.silent_seconds > MAX_SILENT_SECONDS
    }

    pub(crate) fn lacks_state(&self) -> bool {
        !self.is_reported
    }

    pub(crate) fn state(&self) -> ProxyState {
        ProxyState { is_serving: self.is_serving(), ..self.state.clone() }
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.state.is_serving && !self.is_silent()
    }

    pub(super) fn problems(&self) -> &[Problem] {
        if self.is_serving() { &self.problems } else { &[] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_proxy_counts_as_stopped_and_a_replaced_process_does_not_revive_it() {
        let mut link = ProxyLink::new(ProxyState { is_serving: true, ..ProxyState::default() });
        (0..=MAX_SILENT_SECONDS).for_each(|_| link.handle_tick(Instant::now()));
        assert!(!link.handle_report(ProxyReport::default()) && !link.is_serving());
        assert!(
            link.handle_report(ProxyReport { connections: Some(0), ..ProxyReport::default() }) && link.is_serving()
        );
    }
}
