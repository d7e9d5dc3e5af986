//! Estimates from the order and size of its segments whether an HTTP connection is idle. No payload is read.
//!
//! The estimate only chooses the moment at which a connection is closed. It never lets a packet pass.

use std::time::Duration;

use super::{FlowDirection, TcpTrack};

/// Shorter segments begin no message. An idle HTTP/2 connection sends such: a PING with a WINDOW_UPDATE has 30 bytes.
const MIN_MESSAGE_BYTES: u32 = 31;
/// The most segments of a short response: its head and its body.
const SHORT_RESPONSE_SEGMENTS: u8 = 2;
/// The silence after which a short response counts as complete.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// The same for one that may be a stream.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// A server may be waiting for a window that has no room for a segment of this size (RFC 9293, section 3.8.6.2.1).
const FULL_SEGMENT_BYTES: u32 = 1460;

/// The progress of the latest request.
#[derive(Clone, Copy, Default, Debug)]
pub(super) enum RequestProgress {
    /// The client waits for a response.
    Requested,
    /// The response has begun.
    Answered { segments: u8 },
    /// The segments were not seen, because the kernel or an earlier daemon carried them.
    #[default]
    Unknown,
}

impl RequestProgress {
    /// The state before the first request.
    pub(super) const NONE: Self = Self::Answered { segments: 0 };

    #[inline]
    pub(super) fn note_segment(&mut self, direction: FlowDirection, payload_len: u32) {
        match (direction, &mut *self) {
            (FlowDirection::Reply, Self::Answered { segments }) => *segments = segments.saturating_add(1),
            _ if payload_len < MIN_MESSAGE_BYTES => {}
            (FlowDirection::Original, _) => *self = Self::Requested,
            (FlowDirection::Reply, Self::Requested) => *self = Self::Answered { segments: 1 },
            (FlowDirection::Reply, Self::Unknown) => {}
        }
    }
}

impl TcpTrack {
    /// Whether a steady connection seems to have no response under way, after this long without a packet.
    pub(crate) fn seems_idle(&self, silence: Duration) -> bool {
        let [client, server] = &self.sides;

        // A request that the server has not received gets no response.
        if server.max_ack != client.end {
            return silence >= LONG_PAUSE;
        }

        let is_window_full = !self.liberal && server.max_end.wrapping_sub(server.end) < FULL_SEGMENT_BYTES;
        if client.max_ack != server.end || is_window_full {
            return false;
        }

        match server.exchange {
            RequestProgress::Requested => false,
            RequestProgress::Answered { segments: ..=SHORT_RESPONSE_SEGMENTS } => silence >= SHORT_PAUSE,
            RequestProgress::Answered { .. } | RequestProgress::Unknown => silence >= LONG_PAUSE,
        }
    }

    /// The next sequence number that the sender of this direction expects.
    pub(crate) fn expected_by(&self, direction: FlowDirection) -> u32 {
        self.sides[direction as usize].max_ack
    }
}
