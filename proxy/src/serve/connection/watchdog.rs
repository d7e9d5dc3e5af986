//! Decides when a client's connection ends. Its timeouts count from the last progress, so that long streams live.
//!
//! In the mesh, a silent client is left alone, as it would be without the proxy.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use overlay_wire::mesh::MeshSide;
use tokio::time::{Instant, Sleep, sleep};

use crate::clock::now_ms;
use crate::observe::ProxyEvent;
use crate::protocol::http1::Http1Control;
use crate::request::{CallerConnection, ProxyMode};
use crate::shared::{ProcessStage, SharedState};

/// The time for the head of the first request.
const FIRST_REQUEST_MS: u64 = 10_000;
/// The time for the head of each further one. It is longer than the 60 s after which common load balancers close theirs.
const IDLE_MS: u64 = 75_000;
/// How often a connection looks at these times, and at the stage of the process.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an idle connection of HTTP/1.1 stays open after an upgrade. A request that crossed its closing would fail,
/// so a busy client is told in a response.
const UPGRADE_GRACE_MS: u64 = 5000;

/// The watchdog's order to a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WatchdogAction {
    Continue,
    /// Finish the requests in flight, and take no more.
    Close,
    /// Write what can be written at once. The connection is dropped after that.
    Abort,
}

pub(super) struct ConnectionWatchdog<'a> {
    shared: &'static SharedState,
    caller: &'a CallerConnection,
    /// The connection, if it is HTTP/1.
    http1: Option<&'a Http1Control>,
    /// When it began to close the connection.
    closing_ms: Option<u64>,
}

impl<'a> ConnectionWatchdog<'a> {
    pub(super) fn new(
        shared: &'static SharedState,
        caller: &'a CallerConnection,
        http1: Option<&'a Http1Control>,
    ) -> Self {
        Self { shared, caller, http1, closing_ms: None }
    }

    /// Polls a connection until it ends; `None` if it was aborted.
    pub(super) async fn run<T>(
        mut self,
        mut poll: impl FnMut(&mut Context<'_>, WatchdogAction) -> Poll<T>,
    ) -> Option<T> {
        let permit = &self.caller.permit;
        let mut timer = pin!(sleep(CHECK_INTERVAL));
        let mut evicted = pin!(permit.evicted.raised());
        let mut is_armed = false;

        std::future::poll_fn(|context| {
            // Looking at these two is far cheaper than polling them, and this runs for every request.
            if !std::mem::replace(&mut is_armed, true) {
                let _ = timer.as_mut().poll(context);
                let _ = evicted.as_mut().poll(context);
            }
            let verdict = if permit.evicted.is_raised() {
                WatchdogAction::Abort
            } else if timer.is_elapsed() || self.owes_goaway() {
                restart(timer.as_mut(), context);
                self.judge(now_ms())
            } else {
                WatchdogAction::Continue
            };

            match poll(context, verdict) {
                Poll::Pending if verdict == WatchdogAction::Abort => Poll::Ready(None),
                polled => polled.map(Some),
            }
        })
        .await
    }

    fn judge(&mut self, now_ms: u64) -> WatchdogAction {
        let permit = &self.caller.permit;
        permit.sweep();

        // Its last request has had the time until this check to reach the instance.
        if self.http1.is_some_and(Http1Control::has_peer_reset) {
            return WatchdogAction::Abort;
        }

        // The end of a response may still be queued after its request has stopped counting.
        let blocked_since_ms = self.http1.and_then(Http1Control::blocked_since_ms);
        if blocked_since_ms.is_some() {
            permit.active_ms.store(now_ms, Relaxed);
        }
        let silent_ms = now_ms.saturating_sub(permit.active_ms.load(Relaxed));
        let is_long_idle = permit.is_idle() && silent_ms >= IDLE_MS;

        let sent_no_request = !permit.has_had_request.load(Relaxed) && silent_ms >= FIRST_REQUEST_MS;
        let stopped_reading = blocked_since_ms.is_some_and(|since_ms| {
            Duration::from_millis(now_ms.saturating_sub(since_ms)) >= self.shared.send_timeout()
        });
        let ignores_close =
            is_long_idle && self.closing_ms.is_some_and(|since_ms| now_ms >= since_ms + FIRST_REQUEST_MS);
        if ignores_close || !self.caller.is_in_mesh() && (sent_no_request || stopped_reading) {
            self.shared.observers.general.count(ProxyEvent::SlowClient);
            return WatchdogAction::Abort;
        }

        if self.closing_ms.is_none() && (self.is_ending(silent_ms) || is_long_idle && !self.may_stay_idle()) {
            self.closing_ms = Some(now_ms);
            return WatchdogAction::Close;
        }
        WatchdogAction::Continue
    }

    fn is_ending(&self, silent_ms: u64) -> bool {
        if self.http1.is_some() {
            let is_leaving = self.shared.has_reached(ProcessStage::Leaving);
            self.shared.has_reached(ProcessStage::Stopping) || is_leaving && silent_ms >= UPGRADE_GRACE_MS
        } else {
            self.owes_goaway()
                || self.shared.has_reached(ProcessStage::Replaced)
                || self.caller.permit.is_ending.load(Relaxed)
        }
    }

    /// Whether a client of HTTP/2 has yet to be told to leave. The address may move to another node before the next check.
    fn owes_goaway(&self) -> bool {
        self.http1.is_none()
            && self.shared.has_reached(ProcessStage::Leaving)
            && self.closing_ms.is_none()
            && self.caller.permit.has_had_request.load(Relaxed)
    }

    fn may_stay_idle(&self) -> bool {
        match &self.caller.mode {
            ProxyMode::Mesh(ticket) => !has_left_mesh(self.shared, ticket.side, self.caller.addresses.server),
            ProxyMode::Site(_) | ProxyMode::Gateway { .. } => false,
        }
    }
}

/// Whether the service that a connection has called needs the proxy no longer.
pub(in crate::serve) fn has_left_mesh(shared: &SharedState, side: MeshSide, called: SocketAddr) -> bool {
    side == MeshSide::Client
        && shared.tables.load().mesh.frontends.get(&called).is_none_or(|frontend| frontend.is_ending())
}

fn restart(mut timer: Pin<&mut Sleep>, context: &mut Context<'_>) {
    timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
    if timer.poll(context).is_ready() {
        context.waker().wake_by_ref();
    }
}
