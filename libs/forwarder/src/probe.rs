//! Data-path probes: ICMP echoes between host addresses through the very encapsulation in use. Data is "up" only while
//! such an echo really comes back.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use overlay_dataplane::probing::{EchoProbe, PathProber};
use overlay_wire::packet::{Headers, Transport};

/// Echoes remembered, in seconds at one per second.
const WINDOW: usize = 32;
/// Echoes lost in a row before the data path counts as down.
const LOST_IN_A_ROW: u32 = 3;
/// How long ago the first lost echo must have been sent: the time that three take at the rate at which a lost peer is
/// probed. Right after the start, echoes are at most 100 ms apart, so three unanswered ones may only mean a long round
/// trip.
const LOST_FOR: Duration = Duration::from_millis(750);

#[derive(Clone, Copy, Debug)]
struct DataPathProbe {
    sequence: u16,
    at: Instant,
    /// Its round trip, once it is answered.
    took: Option<Duration>,
}

/// The probe results of one peer.
#[derive(Debug, Default)]
pub struct ProbeState {
    sent: [Option<DataPathProbe>; WINDOW],
    next: u16,
    /// Echoes in a row that had no answer when the next was sent, and when the first of them was sent.
    unanswered: u32,
    unanswered_since: Option<Instant>,
    is_down: bool,
    round_trip: Option<Duration>,
    last_answer: Option<Instant>,
    /// The probes of sizes and runs.
    pub path: PathProber,
}

/// Whether packets reach a peer and come back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataPathState {
    /// No echo was sent yet, or the first ones are still under way.
    Unknown,
    /// An echo came back, and it is not down since.
    Up,
    /// Three in a row or more were lost, the first of them 750 ms ago or longer.
    Down,
}

impl ProbeState {
    /// Records an echo that is about to be sent, and returns its sequence number.
    pub fn send(&mut self, now: Instant) -> u16 {
        if let Some(last) = self.sent[usize::from(self.next.wrapping_sub(1)) % WINDOW]
            && last.took.is_none()
        {
            self.unanswered = self.unanswered.saturating_add(1);
            let since = *self.unanswered_since.get_or_insert(last.at);
            self.is_down = self.unanswered >= LOST_IN_A_ROW && now.saturating_duration_since(since) >= LOST_FOR;
        }
        let sequence = self.next;
        self.next = self.next.wrapping_add(1);
        self.sent[usize::from(sequence) % WINDOW] = Some(DataPathProbe { sequence, at: now, took: None });
        sequence
    }

    /// Records a reply, even to an echo that counted as lost. Returns the round trip, or `None` if it matches no echo.
    pub fn answer(&mut self, sequence: u16, now: Instant) -> Option<Duration> {
        let sent = self.sent[usize::from(sequence) % WINDOW].as_mut()?;
        if sent.sequence != sequence || sent.took.is_some() {
            return None;
        }
        let round_trip = *sent.took.insert(now.saturating_duration_since(sent.at));
        (self.unanswered, self.unanswered_since, self.is_down) = (0, None, false);
        self.last_answer = Some(now);
        // Smoothed as TCP does (RFC 6298, section 2): seven parts old, one part new.
        self.round_trip = Some(self.round_trip.map_or(round_trip, |old| (old * 7 + round_trip) / 8));
        Some(round_trip)
    }

    /// Whether the last echo has no answer yet, although others had.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        let last = self.sent[usize::from(self.next.wrapping_sub(1)) % WINDOW];
        self.last_answer.is_some() && last.is_some_and(|last| last.took.is_none())
    }

    /// Whether the last echo should have been answered by now, as others before it were.
    #[must_use]
    pub fn is_late(&self, now: Instant) -> bool {
        let last = self.sent[usize::from(self.next.wrapping_sub(1)) % WINDOW];
        let timeout = self.round_trip.map_or(LATE, |round_trip| LATE.max(round_trip * 4));
        self.last_answer.is_some()
            && last.is_some_and(|last| last.took.is_none() && now.saturating_duration_since(last.at) > timeout)
    }

    /// The data path's state.
    #[must_use]
    pub fn state(&self) -> DataPathState {
        match self.last_answer {
            _ if self.is_down => DataPathState::Down,
            Some(_) => DataPathState::Up,
            None => DataPathState::Unknown,
        }
    }

    /// Smoothed round trip.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }

    /// The shortest of the remembered round trips, which a busy host hardly changes.
    #[must_use]
    pub fn shortest_round_trip(&self) -> Option<Duration> {
        self.sent.iter().flatten().filter_map(|sent| sent.took).min()
    }

    /// Share of echoes lost of those remembered and due, 0 to 1.
    #[must_use]
    pub fn loss(&self, now: Instant) -> f64 {
        let due = |sent: &&DataPathProbe| {
            sent.took.is_some() || now.saturating_duration_since(sent.at) > Duration::from_secs(1)
        };
        let all = self.sent.iter().flatten().filter(due).count();
        let lost = self.sent.iter().flatten().filter(due).filter(|sent| sent.took.is_none()).count();
        if all == 0 { 0.0 } else { lost as f64 / all as f64 }
    }
}

/// An echo that took longer than this, and than four round trips, is taken for lost.
const LATE: Duration = Duration::from_millis(300);

/// Payload of the periodic echoes, in bytes.
pub const PAYLOAD: usize = 24;

/// Builds an echo request with `payload` bytes behind its header; `None` when the families differ.
#[must_use]
pub fn echo_request(from: IpAddr, to: IpAddr, id: u16, sequence: u16, payload: usize) -> Option<Vec<u8>> {
    let payload = vec![0x6f; payload];
    let mut out = Vec::with_capacity(payload.len() + 64);
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), 64)
            .icmpv4_echo_request(id, sequence)
            .write(&mut out, &payload)
            .ok()?,
        (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), 64)
            .icmpv6_echo_request(id, sequence)
            .write(&mut out, &payload)
            .ok()?,
        _ => return None,
    }
    Some(out)
}

/// Builds the probe at a position in its round, counted from 1: an echo request padded with zeros.
///
/// Each request of a round is 16 bytes longer than the one before, which is WireGuard's step. So the member cannot send two answers
/// in one run, and a fault on its side is not taken for one on ours.
#[must_use]
pub fn padded_request((from, to): (IpAddr, IpAddr), id: u16, probe: EchoProbe, position: usize) -> Option<Vec<u8>> {
    let mut packet = echo_request(from, to, id, probe.sequence, PAYLOAD + 16 * position)?;
    packet.resize(packet.len().max(probe.size.into()), 0);
    Some(packet)
}

/// Whether an echo reply answers a [`padded_request`].
#[must_use]
pub(crate) fn is_of_path(headers: &Headers) -> bool {
    usize::from(headers.total_len - headers.l4_offset) > 8 + PAYLOAD
}

/// Identifier and sequence number of an echo reply.
#[must_use]
pub(crate) fn reply_ids(headers: &Headers, packet: &[u8]) -> Option<(u16, u16)> {
    let Transport::Icmp(icmp) = headers.transport else { return None };
    let is_reply = matches!((headers.is_ipv4(), icmp.kind), (true, 0) | (false, 129));
    let at = usize::from(headers.l4_offset) + 6;
    let sequence = packet.get(at..at + 2)?.first_chunk().map(|bytes| u16::from_be_bytes(*bytes))?;
    is_reply.then_some((icmp.id?, sequence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_lost_in_a_row_is_down_and_one_answer_is_up() {
        let mut probes = ProbeState::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(probes.state(), DataPathState::Unknown);
        let first = probes.send(start);
        assert_eq!(probes.answer(first, at(3)), Some(Duration::from_millis(3)));
        assert_eq!(probes.state(), DataPathState::Up);
        for ms in [1000, 1250, 1500] {
            probes.send(at(ms));
            assert_eq!(probes.state(), DataPathState::Up);
        }
        let last = probes.send(at(1750));
        assert_eq!(probes.state(), DataPathState::Down);
        assert!(probes.answer(last, at(1753)).is_some());
        assert_eq!(probes.state(), DataPathState::Up);
    }

    #[test]
    fn long_round_trip_is_not_down_while_echoes_follow_each_other_quickly() {
        let mut probes = ProbeState::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let first = probes.send(start);
        for ms in (100..=700).step_by(100) {
            probes.send(at(ms));
            assert_eq!(probes.state(), DataPathState::Unknown, "after {ms} ms");
        }
        assert!(probes.answer(first, at(710)).is_some());
        // From here on all are lost; the one sent at 700 ms is the first without an answer.
        for ms in (800..=1400).step_by(100) {
            probes.send(at(ms));
            assert_eq!(probes.state(), DataPathState::Up, "after {ms} ms");
        }
        probes.send(at(1500));
        assert_eq!(probes.state(), DataPathState::Down);
        // One that counted as lost was only late.
        assert_eq!(probes.answer(first + 8, at(1550)), Some(Duration::from_millis(750)));
        assert_eq!(probes.state(), DataPathState::Up);
    }

    #[test]
    fn repeated_or_invented_answers_count_for_nothing() {
        let mut probes = ProbeState::default();
        let now = Instant::now();
        let sequence = probes.send(now);
        assert!(probes.answer(sequence, now).is_some());
        assert!(probes.answer(sequence, now).is_none());
        assert!(probes.answer(sequence + 7, now).is_none());
    }

    #[test]
    fn request_and_reply_carry_the_sequence() {
        for (from, to, request, reply) in [("10.0.0.1", "10.0.0.2", 8, 0), ("fd00::1", "fd00::2", 128, 129)] {
            let mut packet =
                echo_request(from.parse().expect("ip"), to.parse().expect("ip"), 77, 513, PAYLOAD).expect("one family");
            let headers = Headers::parse(&packet).expect("valid");
            assert_eq!(reply_ids(&headers, &packet), None, "a request is not a reply");
            let at = usize::from(headers.l4_offset);
            assert_eq!(packet[at], request);
            packet[at] = reply;
            let headers = Headers::parse(&packet).expect("valid");
            assert_eq!(reply_ids(&headers, &packet), Some((77, 513)));
        }
    }
}
