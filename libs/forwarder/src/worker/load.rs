//! Notices when traffic begins and when a load has ended, so that an idle host needs neither timers nor buffers for it.

use std::time::{Duration, Instant};

/// Every IPv4 path carries packets of this length (RFC 791), so only longer ones depend on the path MTU.
const SMALL_BYTES: u16 = 576;
/// The segments of a super-packet that belongs to a bulk transfer.
pub(super) const BULK_SEGMENTS: u32 = 8;
/// Large packets count as new traffic after this long without any. It limits how often the daemon is told.
const RESUMES_AFTER: Duration = Duration::from_millis(250);
/// How long buffers are kept after a load. Mapping them again takes a few milliseconds.
const KEEP_BUFFERS: Duration = Duration::from_secs(3);

/// A change in a worker's load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadChange {
    /// Large packets have come after a pause.
    Resumed,
    /// The buffers that a load has filled are no longer needed.
    Ended,
}

#[derive(Debug, Default)]
pub(super) struct LoadMeter {
    /// Whether this turn had a large packet, and when the last such turn began.
    has_large: bool,
    large_at: Option<Instant>,
    /// The same for a bulk transfer or a backlog. The time is forgotten when the load has ended.
    is_loaded: bool,
    loaded_at: Option<Instant>,
}

impl LoadMeter {
    /// Notes a packet or super-packet.
    #[inline]
    pub(super) fn handle_packet(&mut self, len: u16, segments: u32) {
        self.has_large |= len > SMALL_BYTES;
        self.is_loaded |= segments >= BULK_SEGMENTS;
    }

    /// Notes that packets wait in the worker's buffers.
    #[inline]
    pub(super) fn handle_backlog(&mut self) {
        self.is_loaded = true;
    }

    #[inline]
    pub(super) fn end_turn(&mut self, now: Instant) -> Option<LoadChange> {
        if std::mem::take(&mut self.is_loaded) {
            self.loaded_at = Some(now);
        }
        if std::mem::take(&mut self.has_large) {
            let before = self.large_at.replace(now);
            if before.is_none_or(|at| now.saturating_duration_since(at) >= RESUMES_AFTER) {
                return Some(LoadChange::Resumed);
            }
        }

        let ended = self.loaded_at.take_if(|at| now.saturating_duration_since(*at) >= KEEP_BUFFERS);
        ended.map(|_| LoadChange::Ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_packets_after_a_pause_are_new_traffic() {
        let start = Instant::now();
        let mut meter = LoadMeter::default();
        let mut turn = |len, ms| {
            meter.handle_packet(len, 1);
            meter.end_turn(start + Duration::from_millis(ms))
        };

        assert_eq!(turn(SMALL_BYTES, 0), None);
        assert_eq!(turn(1420, 1), Some(LoadChange::Resumed));
        assert_eq!([turn(1420, 200), turn(1420, 400)], [None, None]);
        assert_eq!(turn(1420, 650), Some(LoadChange::Resumed));
    }

    #[test]
    fn load_ends_once_although_light_traffic_goes_on() {
        let start = Instant::now();
        let mut meter = LoadMeter::default();
        meter.handle_packet(60_000, 45);
        meter.end_turn(start);

        let mut ends = Vec::new();
        for tenths in 1..100 {
            meter.handle_packet(1420, 1);
            if tenths == 20 {
                meter.handle_backlog();
            }
            if meter.end_turn(start + Duration::from_millis(100 * tenths)) == Some(LoadChange::Ended) {
                ends.push(tenths);
            }
        }
        assert_eq!(ends, [50]);
    }
}
