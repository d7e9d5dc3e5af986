//! Sizes the receive windows of a connection of HTTP/2 (RFC 9113, section 5.2).
//!
//! A stream carries at most one window in each round trip, and a slow reader leaves a whole window in memory. So the
//! window grows only where both the distance and the reader's speed call for it, and shrinks when memory is short.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::Context;
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::Instant;

const MAX_BYTES: u32 = 16 << 20;
/// The window while memory is short.
const SMALL_BYTES: u32 = 256 * 1024;
/// The rate for which a window is large enough: 256 MB a second.
const BYTES_PER_MICROSECOND: u64 = 256;
/// The window, as a multiple of the bytes that were read in one round trip.
const HEADROOM: u64 = 8;
/// The pause after a measurement that has changed nothing.
const PAUSE: Duration = Duration::from_millis(100);

/// The feedback from the readers of a connection's bodies.
#[derive(Debug, Default)]
pub(crate) struct WindowConsumption {
    pub(super) bytes: AtomicU64,
    /// Whether a reader has waited for the peer's data since the last measurement.
    pub(super) has_caught_up: AtomicBool,
    pub(super) is_memory_short: AtomicBool,
    /// Whether the peer should get a ping, even if no measurement is due.
    pub(super) wants_ping: AtomicBool,
}

pub(crate) struct ReceiveWindow {
    pub(crate) consumption: Arc<WindowConsumption>,
    pings: Option<PingPong>,
    desired_bytes: u32,
    announced_bytes: u32,
    /// The consumption at the last ping.
    pinged_bytes: u64,
    /// When the ping that is under way was sent.
    pinged_at: Option<Instant>,
    paused_until: Option<Instant>,
}

impl ReceiveWindow {
    /// The window of each stream at first.
    pub(crate) const INITIAL_BYTES: u32 = 1 << 20;
    /// The window of the whole connection. It is too large to fill, so that a paused stream stalls no other.
    pub(crate) const CONNECTION_BYTES: u32 = 1 << 30;

    pub(crate) fn new(pings: Option<PingPong>) -> Self {
        Self {
            consumption: Arc::default(),
            pings,
            desired_bytes: Self::INITIAL_BYTES,
            announced_bytes: Self::INITIAL_BYTES,
            pinged_bytes: 0,
            pinged_at: None,
            paused_until: None,
        }
    }

    /// Measures, and announces a new window if one is due. Call it before each poll of the connection.
    pub(crate) fn adjust(&mut self, context: &mut Context<'_>, announce: impl FnOnce(u32) -> Result<(), h2::Error>) {
        self.measure(context);
        self.ping_if_requested(context);

        let bytes = if self.consumption.is_memory_short.load(Relaxed) { SMALL_BYTES } else { self.desired_bytes };
        // It fails while the peer has not confirmed the previous one.
        if bytes != self.announced_bytes && announce(bytes).is_ok() {
            self.announced_bytes = bytes;
        }
    }

    fn ping_if_requested(&mut self, context: &mut Context<'_>) {
        if self.pinged_at.is_none()
            && self.consumption.wants_ping.load(Relaxed)
            && let Some(pings) = &mut self.pings
            && pings.send_ping(Ping::opaque()).is_ok()
        {
            self.consumption.wants_ping.store(false, Relaxed);
            self.pinged_bytes = self.consumption.bytes.load(Relaxed);
            self.pinged_at = Some(Instant::now());
            // This has the task woken for the reply.
            let _ = pings.poll_pong(context);
        }
    }

    fn measure(&mut self, context: &mut Context<'_>) {
        let Some(pings) = &mut self.pings else { return };
        let consumed_bytes = self.consumption.bytes.load(Relaxed);

        // gRPC servers hang up after three pings with no data between them.
        if self.pinged_at.is_none()
            && consumed_bytes - self.pinged_bytes >= u64::from(self.desired_bytes) / 2
            && self.consumption.has_caught_up.load(Relaxed)
            && self.desired_bytes < MAX_BYTES
            && self.paused_until.is_none_or(|until| Instant::now() >= until)
            && pings.send_ping(Ping::opaque()).is_ok()
        {
            self.consumption.has_caught_up.store(false, Relaxed);
            self.pinged_bytes = consumed_bytes;
            self.pinged_at = Some(Instant::now());
        }

        let Some(pinged_at) = self.pinged_at.take_if(|_| pings.poll_pong(context).is_ready()) else { return };
        let for_distance = pinged_at.elapsed().as_micros() as u64 * BYTES_PER_MICROSECOND;
        let for_reader = (consumed_bytes - self.pinged_bytes) * HEADROOM;
        let needed_bytes = for_distance.min(for_reader).min(MAX_BYTES.into()) as u32;

        if needed_bytes > self.desired_bytes {
            self.desired_bytes = needed_bytes;
        } else {
            self.paused_until = Some(Instant::now() + PAUSE);
        }
    }
}
