//! One flow in the table.

use std::time::Duration;

use super::key::FlowKey;
use super::sctp::{SctpState, SctpTrack};
use super::tcp::{FlowDirection, TcpState, TcpTrack};
use crate::reason::{DropReason, TrafficCount};

/// Tenths of a second since the table was created; the unit of timeouts.
pub(crate) type Tick = u32;
pub(crate) const TICKS_PER_SECOND: u32 = 10;

/// ICMP errors passed per flow and second (RFC 1812, section 4.3.2.8, leaves the figure open).
const ICMP_ERRORS_PER_SECOND: u8 = 10;

/// The longest time a request and its reply take. Datagrams that continue beyond it are a conversation, which may pause
/// (Linux uses the same bound, `nf_conntrack_proto_udp.c`).
pub(super) const SINGLE_EXCHANGE: Tick = 2 * TICKS_PER_SECOND;
/// A datagram flow idle for this long may be evicted for another flow once its source has used up its quota.
const EVICTABLE_AFTER: Tick = 10 * TICKS_PER_SECOND;

/// The null index of a list.
pub(super) const NO_SLOT: u32 = u32::MAX;

/// State by protocol.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProtocolState {
    Tcp(TcpTrack),
    Udp,
    Echo,
    Other,
    Sctp(SctpTrack),
}

impl ProtocolState {
    /// Whether the protocol opens its flows with a handshake.
    pub(super) fn is_connection(&self) -> bool {
        matches!(self, Self::Tcp(_) | Self::Sctp(_))
    }

    /// Whether it is a connection that has ended.
    pub(super) fn is_over(&self) -> bool {
        match self {
            Self::Tcp(track) => track.is_over(),
            Self::Sctp(track) => track.state == SctpState::Closed,
            Self::Udp | Self::Echo | Self::Other => false,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct FlowEntry {
    /// The first packet's key.
    pub(crate) original: FlowKey,
    /// The key of packets in the other direction.
    pub(crate) reply: FlowKey,
    pub(crate) track: ProtocolState,
    pub(crate) traffic: [TrafficCount; 2],
    /// The revision of the tables when the filter last checked this flow.
    pub(crate) revision: u64,
    /// The creation time, modulo 2^32, because a restored flow is older than the table.
    pub(crate) created: Tick,
    pub(crate) expires: Tick,
    /// The peer at the far end; `u32::MAX` where both ends are local.
    pub(crate) peer: u32,
    /// Its slot in the kernel's fast path, or [`NO_SLOT`].
    pub(super) slot: u32,
    /// The earliest time at which the flow is offered to the fast path.
    pub(super) offer_at: Tick,
    icmp_window_start: Tick,
    icmp_errors: u8,
    /// A packet came back.
    pub(crate) replied: bool,
    /// Both sides agreed to the flow; it is never evicted for one of another source.
    pub(crate) assured: bool,
    /// The flow goes through a tunnel to a host's underlay address.
    pub(super) is_carried: bool,
    /// The flow was restored from an earlier run.
    pub(super) restored: bool,
    /// Whether its datagrams span more than a [`SINGLE_EXCHANGE`].
    pub(super) is_long_lived: bool,
    /// Whether a local program has sent UDP super-packets. Single datagrams on the fast path would overtake them.
    pub(super) has_super_packets: bool,
    pub(super) live: bool,
    /// Changes when the slot is reused, so that a stale handle finds nothing.
    pub(super) generation: u32,
    pub(super) hash: u64,
    pub(super) previous: u32,
    pub(super) next: u32,
}

impl FlowEntry {
    pub(crate) fn new(original: FlowKey, track: ProtocolState, now: Tick, revision: u64, peer: u32) -> Self {
        let mut entry = Self {
            original,
            reply: original.reversed(),
            track,
            traffic: [TrafficCount::default(); 2],
            revision,
            created: now,
            expires: 0,
            peer,
            slot: NO_SLOT,
            offer_at: 0,
            icmp_window_start: 0,
            icmp_errors: 0,
            replied: false,
            assured: false,
            is_carried: false,
            restored: false,
            is_long_lived: false,
            has_super_packets: false,
            live: true,
            generation: 0,
            hash: 0,
            previous: NO_SLOT,
            next: NO_SLOT,
        };
        entry.refresh(now);
        entry
    }

    /// Whether the slot holds a flow.
    pub(crate) fn is_live(&self) -> bool {
        self.live
    }

    /// How long the flow lives without another packet.
    pub(crate) fn timeout(&self) -> Duration {
        let seconds = match (&self.track, self.replied) {
            (ProtocolState::Tcp(tcp), _) => match tcp.state {
                TcpState::SynSent => 30,
                TcpState::SynReceived => 60,
                // Longer than the two hours of RFC 5382, requirement 5, and keepalives of two hours.
                TcpState::Established => 24 * 3600,
                // One end has closed, but the other may still be preparing its reply.
                TcpState::FinWait => 3600,
                TcpState::LastAck => 30,
                // Only long enough for packets in flight: an hour of short connections must not fill the source's
                // quota.
                TcpState::TimeWait => 10,
                TcpState::Closed => 10,
            },
            // As for TCP, because a program may turn heartbeats off.
            (ProtocolState::Sctp(sctp), _) => match sctp.state {
                SctpState::Opening => 30,
                SctpState::Established => 24 * 3600,
                SctpState::Closed => 10,
            },
            (ProtocolState::Other, true) => 120,
            // A resolver sends each query from a new port, so answered queries must not fill its quota.
            (ProtocolState::Udp, true) if self.is_long_lived => 120,
            (ProtocolState::Udp | ProtocolState::Echo | ProtocolState::Other, _) => 30,
        };
        Duration::from_secs(seconds)
    }

    #[inline]
    pub(super) fn timeout_ticks(&self) -> Tick {
        self.timeout().as_secs() as Tick * TICKS_PER_SECOND
    }

    #[inline]
    pub(crate) fn refresh(&mut self, now: Tick) {
        self.expires = now.saturating_add(self.timeout_ticks());
    }

    /// Whether this is an idle datagram flow from `source`.
    pub(super) fn is_idle_from(&self, source: [u64; 2], now: Tick) -> bool {
        self.live
            && !self.track.is_connection()
            && self.original.source() == source
            && self.expires.saturating_sub(now) + EVICTABLE_AFTER <= self.timeout_ticks()
    }

    /// Whether this is a connection from `source` that has not been completed, or has ended.
    pub(super) fn is_unconnected_from(&self, source: [u64; 2]) -> bool {
        self.live
            && self.track.is_connection()
            && (!self.assured || self.track.is_over())
            && self.original.source() == source
    }

    /// Whether the other end has agreed to a connection, or has sent no error about a flow's UDP datagrams.
    pub(super) fn is_accepted(&self) -> bool {
        match &self.track {
            _ if self.assured => true,
            ProtocolState::Tcp(track) => track.has_server_agreed(),
            ProtocolState::Udp => self.icmp_errors == 0,
            ProtocolState::Echo | ProtocolState::Other | ProtocolState::Sctp(_) => false,
        }
    }

    /// Counts an ICMP error that quotes this flow.
    pub(crate) fn count_icmp_error(&mut self, now: Tick) -> Result<(), DropReason> {
        if now.wrapping_sub(self.icmp_window_start) >= TICKS_PER_SECOND {
            self.icmp_window_start = now;
            self.icmp_errors = 0;
        }
        if self.icmp_errors >= ICMP_ERRORS_PER_SECOND {
            return Err(DropReason::IcmpRate);
        }
        self.icmp_errors += 1;
        Ok(())
    }

    #[inline]
    pub(crate) fn count(&mut self, direction: FlowDirection, packets: u32, bytes: usize) {
        self.traffic[direction as usize].add(packets, bytes);
    }
}
