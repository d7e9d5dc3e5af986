//! The sinks for finished requests, each a bounded queue: the access log, the tap (a live stream to the daemon) and the span exporter.

use std::io::{self, BufWriter, Write as _};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, SyncSender};

use overlay_control::api::RequestLine;
use overlay_routes::printable::printable_json;
use parking_lot::Mutex;

use super::event::ProxyEvent;
use super::metrics::{MetricSeries, MetricsRegistry};
use super::routes::RouteMetrics;
use super::spans::{MAX_SPANS, SpanExporter, SpanIds};

/// The most lines that wait for the access log.
const MAX_LOG_LINES: usize = 8192;
/// The most requests in one report for a tap, of which there are ten a second.
const MAX_TAP_LINES: usize = 200;

/// The places that want a request's details.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EnabledSinks {
    pub(crate) is_logged: bool,
    pub(crate) is_tapped: bool,
    /// Whether a rule on audit may ask for it to be logged.
    pub(crate) is_audited: bool,
    pub(crate) span: Option<SpanIds>,
}

#[derive(Debug)]
pub(crate) struct RequestObservers {
    pub(crate) metrics: MetricsRegistry,
    pub(crate) routes: RouteMetrics,
    /// The counters of everything that has no site.
    pub(crate) general: Arc<MetricSeries>,
    /// The lines that the access log has not written yet.
    pub(crate) unwritten: Arc<AtomicU32>,
    log: SyncSender<Box<RequestLine>>,
    /// The requests for a tap, and the number of those that had no room.
    tap: Mutex<(Vec<RequestLine>, u64)>,
    spans: tokio::sync::mpsc::Sender<(SpanIds, Box<RequestLine>)>,
}

impl RequestObservers {
    pub(crate) fn start() -> io::Result<(Self, SpanExporter)> {
        let ((log, lines), (spans, finished)) =
            (mpsc::sync_channel(MAX_LOG_LINES), tokio::sync::mpsc::channel(MAX_SPANS));
        let (metrics, unwritten) = (MetricsRegistry::default(), Arc::<AtomicU32>::default());
        let general = metrics.series("", "");
        let counters = (Arc::clone(&unwritten), Arc::clone(&general));
        std::thread::Builder::new()
            .name("access-log".into())
            .spawn(move || write_log(&lines, &counters.0, &counters.1))?;
        let routes = RouteMetrics::default();
        Ok((Self { metrics, routes, general, unwritten, log, tap: Mutex::default(), spans }, SpanExporter(finished)))
    }

    pub(super) fn deliver(&self, line: Box<RequestLine>, sinks: EnabledSinks) {
        if sinks.is_tapped {
            let (lines, lost) = &mut *self.tap.lock();
            if lines.len() < MAX_TAP_LINES { lines.push(*line.clone()) } else { *lost += 1 }
        }
        if let Some(ids) = sinks.span {
            self.general.add(ProxyEvent::SpanLost, self.spans.try_send((ids, line.clone())).is_err().into());
        }
        if sinks.is_logged {
            self.unwritten.fetch_add(1, Relaxed);
            if self.log.try_send(line).is_err() {
                self.unwritten.fetch_sub(1, Relaxed);
                self.general.count(ProxyEvent::LogLineLost);
            }
        }
    }

    pub(crate) fn take_tapped(&self) -> (Vec<RequestLine>, u64) {
        std::mem::take(&mut *self.tap.lock())
    }
}

/// Writes one line of JSON for each request to standard output.
fn write_log(lines: &Receiver<Box<RequestLine>>, unwritten: &AtomicU32, general: &MetricSeries) {
    // The runner of unit tests does not capture this output.
    let output: Box<dyn io::Write> = if cfg!(test) { Box::new(io::sink()) } else { Box::new(io::stdout()) };
    let mut out = BufWriter::new(output);
    while let Ok(first) = lines.recv() {
        let mut count = 0;
        for line in std::iter::once(first).chain(lines.try_iter().take(MAX_LOG_LINES)) {
            // A whole line in one write, because two processes share the output during an upgrade.
            let text = log_line(&line);
            general.add(ProxyEvent::LogLineLost, out.write_all(text.as_bytes()).is_err().into());
            count += 1;
        }
        let _ = out.flush();
        unwritten.fetch_sub(count, Relaxed);
    }
}

fn log_line(request: &RequestLine) -> String {
    printable_json(&serde_json::to_string(request).unwrap_or_default()) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_cannot_steer_the_terminal_that_shows_the_log() {
        let request = RequestLine { path: "/\u{9b}\u{202e}\u{2028}".to_owned(), ..RequestLine::default() };
        let line = log_line(&request);

        assert!(line.is_ascii(), "{line:?}");
        assert_eq!(serde_json::from_str::<RequestLine>(&line).unwrap().path, request.path);
    }
}
