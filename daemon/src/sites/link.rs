//! The reports of this host's proxy: its state, its counters, and its requests for a tap. The proxy faces the internet, so all are bounded.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::{Problem, ProxyReport, ProxyState, RequestLine, SiteFigure, Tapped};

/// The seconds without a report after which the proxy counts as stopped. They are counted, so a pause of the daemon does not add up.
const MAX_SILENT_SECONDS: u32 = 5;
/// The most pairs of site and service that have counters.
const MAX_FIGURES: usize = 16_384;
/// The most requests that wait for a tap.
const MAX_LINES: usize = 2048;
/// The most problems of a proxy.
const MAX_PROBLEMS: usize = 40;
/// The most bytes of a proxy's state, which every member stores.
const MAX_STATE_BYTES: usize = 500_000;
/// How long the proxy goes on reporting requests after a tap has last asked.
const TAP_LASTS: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct ProxyLink {
    state: ProxyState,
    /// Whether the state was reported to this process, and not loaded from the file.
    is_reported: bool,
    problems: Vec<Problem>,
    silent_seconds: u32,
    pub(crate) connections: u32,
    pub(crate) figures: BTreeMap<(String, String), SiteFigure>,
    lines: VecDeque<RequestLine>,
    /// The number of all requests for a tap so far, the lost ones included.
    line_count: u64,
    tapped_until: Option<Instant>,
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
        for more in report.figures.iter().filter(|it| it.site.len() + it.service.len() < 512) {
            let key = (more.site.clone(), more.service.clone());
            let key = if self.figures.len() < MAX_FIGURES || self.figures.contains_key(&key) {
                key
            } else {
                Default::default()
            };
            let empty = |(site, service): &(String, String)| SiteFigure {
                site: site.clone(),
                service: service.clone(),
                ..SiteFigure::default()
            };
            self.figures.entry(key).or_insert_with_key(empty).add(more);
        }
        if self.tapped_until.is_some() {
            let count = report.lines.len() as u64;
            self.line_count = self.line_count.saturating_add(report.lost_lines).saturating_add(count);
            self.lines.extend(
                report.lines.into_iter().filter(|line| serde_json::to_vec(line).is_ok_and(|it| it.len() < 8192)),
            );
            self.lines.drain(..self.lines.len().saturating_sub(MAX_LINES));
        }
        has_state || was_silent != self.is_silent()
    }

    /// Counts a second.
    pub(super) fn handle_tick(&mut self, now: Instant) {
        self.silent_seconds = self.silent_seconds.saturating_add(1);
        if self.tapped_until.take_if(|until| *until <= now).is_some() {
            self.lines = VecDeque::new();
        }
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

    pub(super) fn is_tapped(&self) -> bool {
        self.tapped_until.is_some()
    }

    /// The requests from a position on, or none for a new tap.
    pub(crate) fn tap(&mut self, from: Option<u64>, now: Instant) -> Tapped {
        self.tapped_until = Some(now + TAP_LASTS);
        let new = from.map_or(0, |from| self.line_count.saturating_sub(from));
        let kept = self.lines.len().min(usize::try_from(new).unwrap_or(usize::MAX));
        let lines = self.lines.range(self.lines.len() - kept..).cloned().collect();
        Tapped { lines, lost: new - kept as u64, next: self.line_count }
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

    #[test]
    fn slow_tap_is_told_what_it_has_lost() {
        let (mut link, now) = (ProxyLink::default(), Instant::now());
        let from = link.tap(None, now).next;
        link.handle_report(ProxyReport {
            lines: vec![RequestLine::default(); MAX_LINES + 5],
            lost_lines: 2,
            ..ProxyReport::default()
        });
        let tapped = link.tap(Some(from), now);
        assert_eq!((tapped.lines.len(), tapped.lost), (MAX_LINES, 7));
        assert_eq!(link.tap(Some(tapped.next), now).lines, []);
    }
}
