//! Serves the requests of one connection, within limits on its buffers and on its time.
//!
//! hyper has no timeouts for idle or stalled connections. A watchdog adds them by progress, so that long streams live.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use overlay_routes::Reason;
use tokio::time::{Instant, sleep};

use crate::clients::ConnectionPermit;
use crate::clock::now_ms;
use crate::observe::{Event, Record};
use crate::request::{self, Caller};
use crate::shared::{Shared, Stage};
use crate::stream::Stream;

/// The most bytes of a request's head.
const MAX_HEAD_BYTES: usize = 64 * 1024;
/// The most bytes of a response that wait for the client, for each request.
const BUFFER_BYTES: usize = 128 * 1024;
/// The most requests at a time on a connection of HTTP/2.
const MAX_STREAMS: u32 = 100;
/// The most bytes of one body that a client of HTTP/2 may send ahead.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The same for all bodies on a connection.
const CONNECTION_WINDOW_BYTES: u32 = 512 * 1024;
/// The time for the head of the first request.
const FIRST_REQUEST_MS: u64 = 10_000;
/// The time for the head of each further one. It is longer than the 60 s after which common load balancers close theirs.
const IDLE_MS: u64 = 75_000;
/// The time for a client to read on.
const STALLED_MS: u64 = 60_000;
/// How often a connection looks at these times, and at the stage of the process.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an idle connection of HTTP/1.1 stays open after an upgrade. A request that crossed its closing would fail, so a busy client
/// is told in a response.
const FAREWELL_MS: u64 = 5000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    Http2,
}

pub(super) fn spawn(shared: &'static Shared, stream: Stream, protocol: Protocol, caller: Caller) {
    let io = TokioIo::new(stream);
    let caller = Arc::new(caller);
    let watchdog = Watchdog { shared, protocol, caller: Arc::clone(&caller), opened_ms: now_ms(), closing_ms: None };
    let service = service_fn(move |request| {
        // The future is large, and hyper would copy it several times.
        let response = Box::pin(request::handle(shared, Arc::clone(&caller), request));
        async move { Ok::<_, Infallible>(response.await) }
    });

    match protocol {
        Protocol::Http1 => {
            let connection = http1::Builder::new()
                .max_buf_size(BUFFER_BYTES)
                .max_header_size(MAX_HEAD_BYTES)
                .serve_connection(io, service)
                .with_upgrades();
            tokio::spawn(watchdog.run(Box::pin(connection), |connection| connection.graceful_shutdown()));
        }
        Protocol::Http2 => {
            let connection = http2::Builder::new(TokioExecutor::new())
                .max_concurrent_streams(MAX_STREAMS)
                .max_header_list_size(MAX_HEAD_BYTES as u32)
                .max_send_buf_size(BUFFER_BYTES / 2)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .serve_connection(io, service);
            tokio::spawn(watchdog.run(Box::pin(connection), |connection| connection.graceful_shutdown()));
        }
    }
}

struct Watchdog {
    shared: &'static Shared,
    protocol: Protocol,
    caller: Arc<Caller>,
    opened_ms: u64,
    /// When it began to close the connection.
    closing_ms: Option<u64>,
}

enum Verdict {
    Continue,
    /// Finish the requests in flight, and take no more.
    Close,
    Abort,
}

impl Watchdog {
    async fn run<C: Future<Output = hyper::Result<()>>>(mut self, mut connection: Pin<Box<C>>, close: fn(Pin<&mut C>)) {
        let mut timer = pin!(sleep(CHECK_INTERVAL));
        let mut is_armed = false;

        let serving = std::future::poll_fn(|context| {
            // Looking at the timer is far cheaper than polling it, and this runs for every request.
            while (timer.is_elapsed() || !std::mem::replace(&mut is_armed, true))
                && timer.as_mut().poll(context).is_ready()
            {
                match self.judge(now_ms()) {
                    Verdict::Continue => {}
                    Verdict::Close => close(connection.as_mut()),
                    Verdict::Abort => return Poll::Ready(Ok(())),
                }
                timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
                is_armed = false;
            }
            connection.as_mut().poll(context)
        });

        if let Err(error) = serving.await
            && error.is_parse()
        {
            self.record_parse_error(&error);
        }
    }

    /// Counts and logs a request that hyper has refused by itself.
    fn record_parse_error(&self, error: &hyper::Error) {
        let mut record = Record::new(&self.shared.observers, Instant::now(), self.shared.tables.load().interest());
        record.describe(|line| line.client = Some(self.caller.ends.client.ip()));
        record.refuse(if error.is_parse_too_large() { Reason::HeadTooLarge } else { Reason::Malformed });
    }

    fn judge(&mut self, now_ms: u64) -> Verdict {
        let ConnectionPermit { requests, unread, active_ms, .. } = &*self.caller.permit;
        let is_idle = requests.load(Relaxed) == 0;
        let active_ms = active_ms.load(Relaxed);
        let silent_ms = now_ms.saturating_sub(active_ms.max(self.opened_ms));
        let has_expired = is_idle && silent_ms >= IDLE_MS;

        let sent_no_request = active_ms == 0 && silent_ms >= FIRST_REQUEST_MS;
        let stopped_reading = unread.load(Relaxed) > 0 && silent_ms >= STALLED_MS;
        let ignores_close =
            has_expired && self.closing_ms.is_some_and(|since_ms| now_ms >= since_ms + FIRST_REQUEST_MS);
        if sent_no_request || stopped_reading || ignores_close {
            self.shared.observers.general.count(Event::SlowClient);
            return Verdict::Abort;
        }

        let is_ending = match self.protocol {
            Protocol::Http1 => {
                self.shared.has_reached(Stage::Stopping)
                    || silent_ms >= FAREWELL_MS && self.shared.has_reached(Stage::Replaced)
            }
            Protocol::Http2 => self.shared.has_reached(Stage::Replaced) || self.caller.permit.is_ending.load(Relaxed),
        };

        if self.closing_ms.is_none() && (is_ending || has_expired) {
            self.closing_ms = Some(now_ms);
            return Verdict::Close;
        }
        Verdict::Continue
    }
}
