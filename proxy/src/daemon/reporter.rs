//! The thread that sends the proxy's state, its metrics and tapped requests to the daemon.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use overlay_control::api::{Done, ProxyReport, SiteStats};
use overlay_control::{Call, ControlError};

use super::connection::ControlConnection;
use crate::shared::SharedState;

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval during a tap, and while the daemon lacks something.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time between two collections of metrics.
const METRICS_INTERVAL: Duration = Duration::from_millis(500);
/// The most series in one request, which keeps it within the socket's limit.
const SERIES_PER_REQUEST: usize = 256;

/// Reports until `is_last` is true, and then once more. `to_call` makes the request for a report.
pub(crate) fn report<C: Call<Answer = Done> + 'static>(
    shared: &'static SharedState,
    socket: &Path,
    to_call: fn(Box<ProxyReport>) -> C,
    is_last: impl Fn() -> bool + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let reporter = DaemonReporter::new(shared, socket, to_call);
    let handle = thread::Builder::new().name("reports".into()).spawn(move || reporter.run(is_last))?;

    let _ = shared.status.reporter.set(handle.thread().clone());
    Ok(handle)
}

pub(super) struct DaemonReporter<C> {
    shared: &'static SharedState,
    connection: ControlConnection,
    to_call: fn(Box<ProxyReport>) -> C,
    unsent_metrics: Vec<SiteStats>,
    collected_at: Instant,
}

impl<C: Call<Answer = Done>> DaemonReporter<C> {
    pub(super) fn new(shared: &'static SharedState, socket: &Path, to_call: fn(Box<ProxyReport>) -> C) -> Self {
        Self {
            shared,
            connection: ControlConnection::new(socket),
            to_call,
            unsent_metrics: Vec::new(),
            collected_at: Instant::now(),
        }
    }

    fn run(mut self, is_last: impl Fn() -> bool) {
        while !is_last() {
            if self.collected_at.elapsed() >= METRICS_INTERVAL {
                self.collect_metrics();
            }

            let interval = self.report().unwrap_or(SHORT_INTERVAL);
            thread::park_timeout(interval);
        }

        self.collect_metrics();
        let _ = self.report();
    }

    pub(super) fn collect_metrics(&mut self) {
        // While the daemon is away, counts stay in their series, where they take no more space.
        if self.unsent_metrics.is_empty() {
            self.unsent_metrics = self.shared.observers.metrics.take();
            self.collected_at = Instant::now();
        }
    }

    /// Sends all updates, and returns the time until the next report.
    pub(super) fn report(&mut self) -> Result<Duration, ControlError> {
        let (lines, lost_lines) = self.shared.observers.take_tapped();

        let daemon_lacks_state = self.send_state()?;
        if !lines.is_empty() || lost_lines > 0 {
            self.send(ProxyReport { lines, lost_lines, ..ProxyReport::default() })?;
        }
        self.send_metrics()?;

        let owes_state = daemon_lacks_state && !self.shared.is_replaced();
        Ok(if owes_state || self.shared.tables.load().is_tapped { SHORT_INTERVAL } else { INTERVAL })
    }

    /// Says that the proxy runs, with its state if that has changed. Returns whether the daemon lacks the state.
    fn send_state(&mut self) -> Result<bool, ControlError> {
        let mut report = ProxyReport::default();
        let state = self.shared.status.take();

        // After an upgrade, the successor speaks for this host.
        if !self.shared.is_replaced() {
            report.state = state;
            report.connections = Some(self.shared.clients.connections.load(Relaxed));
        }
        let has_state = report.state.is_some();

        let response = self.send(report);
        let daemon_lacks_state = match &response {
            Ok(done) => done.changed,
            Err(_) => has_state,
        };
        if daemon_lacks_state {
            self.shared.status.repeat();
        }

        response?;
        Ok(daemon_lacks_state)
    }

    fn send_metrics(&mut self) -> Result<(), ControlError> {
        while !self.unsent_metrics.is_empty() {
            let batch_start = self.unsent_metrics.len().saturating_sub(SERIES_PER_REQUEST);
            let batch = self.unsent_metrics[batch_start..].to_vec();

            self.send(ProxyReport { figures: batch, ..ProxyReport::default() })?;
            self.unsent_metrics.truncate(batch_start);
        }

        Ok(())
    }

    fn send(&mut self, report: ProxyReport) -> Result<Done, ControlError> {
        self.connection.call((self.to_call)(Box::new(report)))
    }
}
