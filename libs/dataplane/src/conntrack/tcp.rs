//! TCP state and window tracking of one flow, seen from the middle.
//!
//! The window rules are those of G. van Rooij, "Real Stateful TCP Packet Filtering in IP Filter" (2001): with what each
//! side has sent, acknowledged and offered, four bounds hold for every genuine segment. Resets follow RFC 5961: one
//! inside the window passes, but only the exact sequence number ends the flow here. A super-packet is one segment with
//! the payload of all.

mod exchange;
mod saved;
mod shared;

use overlay_wire::packet::{TcpFlags, TcpHeader};

use crate::reason::DropReason;
use exchange::RequestProgress;
pub(crate) use saved::TCP_BYTES;

/// Slack for acknowledgements that arrive late, in bytes: a window without scaling (van Rooij, section 4.4).
const MIN_ACK_WINDOW: u32 = 66_000;

/// How far behind a bare acknowledgement may be and still pass, in bytes: the largest possible window (RFC 7323,
/// section 2.3).
const LATE_ACK_WINDOW: u32 = 1 << 30;

/// The direction of a packet within its flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlowDirection {
    Original,
    Reply,
}

impl FlowDirection {
    #[inline]
    pub(crate) fn opposite(self) -> Self {
        match self {
            Self::Original => Self::Reply,
            Self::Reply => Self::Original,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TcpState {
    SynSent,
    SynReceived,
    Established,
    /// One side has sent FIN.
    FinWait,
    /// Both sides have sent FIN.
    LastAck,
    /// Both FINs are acknowledged.
    TimeWait,
    /// Reset.
    Closed,
}

/// One side's sequence numbers and window. All comparisons are modulo 2^32.
#[derive(Clone, Copy, Default, Debug)]
struct TcpSide {
    /// Initial sequence number of the last SYN.
    start: u32,
    /// Highest sequence number sent, plus one.
    end: u32,
    /// Highest sequence number the other side's window allows, plus one.
    max_end: u32,
    /// Largest window offered, scaled; 0 until the side is heard.
    max_window: u32,
    max_ack: u32,
    /// The sequence number after the FIN, or after the SYN that [`TcpSide::SYN`] refers to.
    fin_end: u32,
    scale: u8,
    marks: u8,
    /// Only the server's is used. It fits here without making a flow larger.
    exchange: RequestProgress,
}

impl TcpSide {
    const OFFERED_SCALE: u8 = 1;
    const ACKED: u8 = 2;
    const FIN: u8 = 4;
    const FIN_ACKED: u8 = 8;
    /// Another SYN from the opener passed without changing the state. Its end is stored in the FIN field of whichever
    /// side has sent no FIN.
    const SYN: u8 = 16;

    #[inline]
    fn has(&self, mark: u8) -> bool {
        self.marks & mark != 0
    }

    fn open(tcp: &TcpHeader, end: u32) -> Self {
        let marks = if tcp.window_scale.is_some() { Self::OFFERED_SCALE } else { 0 };
        Self {
            start: tcp.seq,
            end,
            max_end: end,
            max_window: u32::from(tcp.window).max(1),
            scale: tcp.window_scale.unwrap_or(0),
            marks,
            exchange: RequestProgress::NONE,
            ..Self::default()
        }
    }
}

/// Both sides of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TcpTrack {
    sides: [TcpSide; 2],
    pub(crate) state: TcpState,
    /// The windows are too uncertain to enforce: the connection was picked up mid-stream, restarted unnoticed, or
    /// fragmented.
    liberal: bool,
    /// Both sides sent SYN.
    simultaneous: bool,
    /// Whether the connection was restored and no segment has confirmed it since.
    uncertain: bool,
}

/// The effect of a segment on its flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TcpVerdict {
    /// It belongs to the flow, which lives on.
    Pass,
    /// It passes without touching the flow's state or timeout.
    PassUntouched,
    /// It opens a new connection with the same tuple; the old flow is over.
    Reopen,
    /// It does not belong.
    Drop(DropReason),
}

#[inline]
fn before(a: u32, b: u32) -> bool {
    (a.wrapping_sub(b) as i32) < 0
}

#[inline]
fn after(a: u32, b: u32) -> bool {
    before(b, a)
}

/// Flag combinations that real stacks send, without PSH, ECE and CWR.
#[inline]
pub(crate) fn flags_are_valid(flags: TcpFlags) -> bool {
    const SYN: u8 = TcpFlags::SYN;
    const ACK: u8 = TcpFlags::ACK;
    const RST: u8 = TcpFlags::RST;
    const FIN: u8 = TcpFlags::FIN;
    const URG: u8 = TcpFlags::URG;
    let core = flags.0 & !(TcpFlags::PSH | TcpFlags::ECE | TcpFlags::CWR);
    core == ACK
        || core == ACK | FIN
        || core == SYN
        || core == SYN | ACK
        || core == RST
        || core == RST | ACK
        || core == ACK | URG
        || core == ACK | FIN | URG
        || core == SYN | URG
}

/// The sequence number that follows a segment.
#[inline]
fn segment_end(tcp: &TcpHeader, payload_len: u32) -> u32 {
    tcp.seq.wrapping_add(payload_len).wrapping_add(u32::from(tcp.flags.syn())).wrapping_add(u32::from(tcp.flags.fin()))
}

impl TcpTrack {
    /// A connection opened by a SYN.
    pub(crate) fn open(tcp: &TcpHeader, payload_len: u32) -> Self {
        let side = TcpSide::open(tcp, segment_end(tcp, payload_len));
        Self {
            sides: [side, TcpSide::default()],
            state: TcpState::SynSent,
            liberal: false,
            simultaneous: false,
            uncertain: false,
        }
    }

    /// Whether the server has answered the SYN with its own, whatever the client did then.
    pub(crate) fn has_server_agreed(&self) -> bool {
        self.sides[1].max_window != 0
    }

    /// The sequence number that follows all that the server has sent.
    pub(crate) fn server_end(&self) -> u32 {
        self.sides[1].end
    }

    /// A connection found in mid-stream; its windows stay unknown, so it is judged liberally.
    pub(crate) fn pick_up(tcp: &TcpHeader, payload_len: u32, direction: FlowDirection) -> Self {
        let mut track = Self {
            sides: [TcpSide::default(); 2],
            state: TcpState::Established,
            liberal: true,
            simultaneous: false,
            uncertain: false,
        };
        track.update(tcp, payload_len, direction);
        track
    }

    /// Stops enforcing the windows, because a segment's length is unknown.
    pub(crate) fn set_liberal(&mut self) {
        self.liberal = true;
    }

    /// Judges a segment whose flags are valid and, if it belongs, updates the state.
    pub(crate) fn segment(&mut self, tcp: &TcpHeader, payload_len: u32, direction: FlowDirection) -> TcpVerdict {
        let flags = tcp.flags;
        if flags.rst() {
            return self.reset(tcp, direction);
        }
        if flags.syn() {
            return if flags.ack() {
                self.syn_ack(tcp, payload_len, direction)
            } else {
                self.syn(tcp, payload_len, direction)
            };
        }
        if self.state == TcpState::SynSent {
            return match direction {
                FlowDirection::Original => TcpVerdict::Drop(DropReason::TcpState),
                // A listener with an old half-open connection answers SYN with a bare ACK; the opener then resets it
                // (RFC 9293, section 3.5.1).
                FlowDirection::Reply => TcpVerdict::PassUntouched,
            };
        }
        if !self.liberal && self.sides[direction as usize].max_window == 0 {
            // The side never answered the SYN, and the connection was reset.
            return TcpVerdict::Drop(DropReason::TcpState);
        }
        if !self.in_window(tcp, payload_len, direction) {
            return if self.is_late_ack(tcp, payload_len, direction) {
                TcpVerdict::PassUntouched
            } else {
                TcpVerdict::Drop(DropReason::TcpWindow)
            };
        }
        self.uncertain = false;
        self.update(tcp, payload_len, direction);
        self.advance(tcp, payload_len, direction);
        TcpVerdict::Pass
    }

    fn syn(&mut self, tcp: &TcpHeader, payload_len: u32, direction: FlowDirection) -> TcpVerdict {
        if self.uncertain && matches!(self.state, TcpState::Established | TcpState::FinWait) {
            return TcpVerdict::Reopen;
        }
        let end = segment_end(tcp, payload_len);
        match (self.state, direction) {
            (TcpState::TimeWait | TcpState::Closed | TcpState::LastAck, _) => TcpVerdict::Reopen,
            (TcpState::SynSent, FlowDirection::Original) => {
                *self = Self::open(tcp, payload_len);
                TcpVerdict::Pass
            }
            (TcpState::SynSent, FlowDirection::Reply) => {
                self.sides[1] = TcpSide::open(tcp, end);
                self.negotiate_scales();
                self.state = TcpState::SynReceived;
                self.simultaneous = true;
                TcpVerdict::Pass
            }
            (TcpState::SynReceived, _) if self.sides[direction as usize].start == tcp.seq => TcpVerdict::Pass,
            (TcpState::SynReceived, FlowDirection::Original) => {
                *self = Self::open(tcp, payload_len);
                TcpVerdict::Pass
            }
            // The other end answers with a challenge ACK (RFC 5961, section 4), or with SYN-ACK if it has forgotten the connection;
            // nothing changes until then.
            (TcpState::Established | TcpState::FinWait, FlowDirection::Original) => {
                if let Some(side) = self.sides.iter_mut().find(|side| !side.has(TcpSide::FIN)) {
                    side.fin_end = end;
                    side.marks |= TcpSide::SYN;
                }
                TcpVerdict::PassUntouched
            }
            (TcpState::SynReceived | TcpState::Established | TcpState::FinWait, FlowDirection::Reply) => {
                TcpVerdict::Drop(DropReason::TcpState)
            }
        }
    }

    fn syn_ack(&mut self, tcp: &TcpHeader, payload_len: u32, direction: FlowDirection) -> TcpVerdict {
        let known = self.sides[direction as usize];
        match (self.state, direction) {
            (TcpState::SynSent, FlowDirection::Reply) => {
                let opener = &self.sides[0];
                if !after(tcp.ack, opener.start) || after(tcp.ack, opener.end) {
                    return TcpVerdict::Drop(DropReason::TcpWindow);
                }
                self.sides[1] = TcpSide::open(tcp, segment_end(tcp, payload_len));
                self.negotiate_scales();
                self.update(tcp, payload_len, direction);
                self.state = TcpState::SynReceived;
                TcpVerdict::Pass
            }
            // Sent again because the last ACK was lost, or the answer to a simultaneous SYN.
            (TcpState::SynReceived | TcpState::Established | TcpState::FinWait, _)
                if known.max_window != 0
                    && known.start == tcp.seq
                    && (direction == FlowDirection::Reply || self.simultaneous) =>
            {
                if !self.in_window(tcp, payload_len, direction) {
                    return TcpVerdict::Drop(DropReason::TcpWindow);
                }
                self.update(tcp, payload_len, direction);
                TcpVerdict::Pass
            }
            // Both ends have forgotten the connection, and this answers the SYN that passed untouched: another one begins.
            (TcpState::Established | TcpState::FinWait, FlowDirection::Reply)
                if self.sides.iter().any(|side| side.has(TcpSide::SYN) && side.fin_end == tcp.ack) =>
            {
                let start = tcp.ack.wrapping_sub(1);
                let opener = TcpSide { start, end: tcp.ack, max_end: tcp.ack, max_window: 1, ..TcpSide::default() };
                *self = Self {
                    sides: [opener, TcpSide::open(tcp, segment_end(tcp, payload_len))],
                    state: TcpState::SynReceived,
                    // The opener's window scale was not stored.
                    liberal: true,
                    simultaneous: false,
                    uncertain: false,
                };
                self.update(tcp, payload_len, direction);
                TcpVerdict::Pass
            }
            _ => TcpVerdict::Drop(DropReason::TcpState),
        }
    }

    /// Window scaling counts only when both sides offered it (RFC 7323, section 2.2).
    fn negotiate_scales(&mut self) {
        if !self.sides.iter().all(|side| side.has(TcpSide::OFFERED_SCALE)) {
            for side in &mut self.sides {
                side.scale = 0;
            }
        }
    }

    fn reset(&mut self, tcp: &TcpHeader, direction: FlowDirection) -> TcpVerdict {
        let sender = self.sides[direction as usize];
        let receiver = self.sides[direction.opposite() as usize];
        if self.state == TcpState::SynSent {
            // RFC 9293, section 3.10.7.3: an answer must acknowledge the SYN. The opener may always give up.
            let answers = tcp.flags.ack() && after(tcp.ack, receiver.start) && !after(tcp.ack, receiver.end);
            if direction == FlowDirection::Reply && !answers {
                return TcpVerdict::Drop(DropReason::TcpReset);
            }
            self.state = TcpState::Closed;
            return TcpVerdict::Pass;
        }
        if matches!(self.state, TcpState::TimeWait | TcpState::Closed) {
            // A closed end answers a late segment with a reset. There is nothing left to protect.
            return TcpVerdict::PassUntouched;
        }
        let acked = receiver.has(TcpSide::ACKED);
        if (acked && before(tcp.seq, receiver.max_ack)) || !self.in_window(tcp, 0, direction) {
            return TcpVerdict::Drop(DropReason::TcpReset);
        }
        let exact = !acked || tcp.seq == receiver.max_ack || tcp.seq == sender.end;
        if exact || self.state != TcpState::Established {
            self.state = TcpState::Closed;
            return TcpVerdict::Pass;
        }
        // The receiver responds with a challenge ACK; the flow stays until a reset has the exact sequence number.
        TcpVerdict::PassUntouched
    }

    /// Whether a segment lies within van Rooij's four bounds.
    #[inline]
    fn in_window(&self, tcp: &TcpHeader, payload_len: u32, direction: FlowDirection) -> bool {
        let sender = &self.sides[direction as usize];
        let receiver = &self.sides[direction.opposite() as usize];
        if self.liberal || sender.max_window == 0 {
            return true;
        }
        if receiver.max_window == 0 {
            // It never answered the SYN, so it has sent nothing that could be acknowledged.
            return false;
        }
        let end = segment_end(tcp, payload_len);
        let ack = acknowledged(tcp, receiver);
        before(tcp.seq, sender.max_end.wrapping_add(1))
            && after(end, sender.end.wrapping_sub(receiver.max_window).wrapping_sub(1))
            && before(ack, receiver.end.wrapping_add(1))
            && after(ack, receiver.end.wrapping_sub(sender.max_window.max(MIN_ACK_WINDOW)).wrapping_sub(1))
    }

    /// Whether an out-of-window segment is a bare acknowledgement that was overtaken by more than a window. This
    /// happens to the last segment of a handshake when data is handled on another core. Such a segment carries nothing
    /// new and is harmless. With data or FIN it would be the attack of RFC 5961, section 5.
    fn is_late_ack(&self, tcp: &TcpHeader, payload_len: u32, direction: FlowDirection) -> bool {
        let sender = &self.sides[direction as usize];
        let receiver = &self.sides[direction.opposite() as usize];
        let is_recent = |number: u32, end: u32| !before(number, end.wrapping_sub(LATE_ACK_WINDOW));
        payload_len == 0
            && !tcp.flags.fin()
            && receiver.max_window != 0
            && !after(tcp.seq, sender.max_end)
            && is_recent(tcp.seq, sender.end)
            && !after(tcp.ack, receiver.end)
            && is_recent(tcp.ack, receiver.end)
    }

    /// Updates both sides from a genuine segment.
    #[inline]
    fn update(&mut self, tcp: &TcpHeader, payload_len: u32, direction: FlowDirection) {
        let end = segment_end(tcp, payload_len);
        let (originals, replies) = self.sides.split_at_mut(1);
        let (sender, receiver) = match direction {
            FlowDirection::Original => (&mut originals[0], &mut replies[0]),
            FlowDirection::Reply => (&mut replies[0], &mut originals[0]),
        };
        let window = if tcp.flags.syn() { u32::from(tcp.window) } else { u32::from(tcp.window) << sender.scale };
        if sender.max_window == 0 {
            // The first segment seen from this side, in mid-stream.
            sender.end = end;
            sender.max_window = window.max(1);
            sender.max_end = end.wrapping_add(sender.max_window);
            if receiver.max_window == 0 && tcp.flags.ack() {
                receiver.end = tcp.ack;
                receiver.max_end = tcp.ack;
            }
        }
        let ack = acknowledged(tcp, receiver);
        sender.max_window = sender.max_window.max(window);
        if after(end, sender.end) {
            sender.end = end;
            let server = if direction == FlowDirection::Reply { &mut *sender } else { &mut *receiver };
            server.exchange.note_segment(direction, payload_len);
        }
        if tcp.flags.ack() && (!sender.has(TcpSide::ACKED) || after(tcp.ack, sender.max_ack)) {
            sender.max_ack = tcp.ack;
            sender.marks |= TcpSide::ACKED;
        }
        if receiver.max_window != 0 && after(end, sender.max_end) {
            receiver.max_window = receiver.max_window.saturating_add(end.wrapping_sub(sender.max_end)).min(1 << 30);
        }
        let allowed = ack.wrapping_add(window.max(1));
        if after(allowed, receiver.max_end) {
            receiver.max_end = allowed;
        }
    }

    /// Advances the state for an in-window segment.
    #[inline]
    fn advance(&mut self, tcp: &TcpHeader, payload_len: u32, direction: FlowDirection) {
        let (own, other) = (direction as usize, direction.opposite() as usize);
        if self.state == TcpState::SynReceived && (direction == FlowDirection::Original || self.simultaneous) {
            self.state = TcpState::Established;
        }
        if tcp.flags.fin() {
            self.sides.iter_mut().for_each(|side| side.marks &= !TcpSide::SYN);
            self.sides[own].marks |= TcpSide::FIN;
            self.sides[own].fin_end = segment_end(tcp, payload_len);
        }
        if !self.sides[own].has(TcpSide::FIN) && !self.sides[other].has(TcpSide::FIN) {
            return;
        }
        let other_side = &mut self.sides[other];
        if other_side.has(TcpSide::FIN) && tcp.flags.ack() && !before(tcp.ack, other_side.fin_end) {
            other_side.marks |= TcpSide::FIN_ACKED;
        }
        if matches!(self.state, TcpState::TimeWait | TcpState::Closed) {
            return;
        }
        let all = |mark| self.sides.iter().all(|side| side.has(mark));
        self.state = if all(TcpSide::FIN) && all(TcpSide::FIN_ACKED) {
            TcpState::TimeWait
        } else if all(TcpSide::FIN) {
            TcpState::LastAck
        } else {
            TcpState::FinWait
        };
    }

    /// Whether both ends are done, so that the next SYN opens another connection.
    pub(crate) fn is_over(&self) -> bool {
        matches!(self.state, TcpState::TimeWait | TcpState::Closed | TcpState::LastAck)
    }

    /// Whether a segment of this direction that an ICMP error quotes could be in flight.
    pub(crate) fn quotes(&self, seq: u32, direction: FlowDirection) -> bool {
        let sender = &self.sides[direction as usize];
        let receiver = &self.sides[direction.opposite() as usize];
        if self.liberal || sender.max_window == 0 {
            return true;
        }
        let window = receiver.max_window.max(MIN_ACK_WINDOW);
        !after(seq, sender.end) && after(seq, sender.end.wrapping_sub(window).wrapping_sub(1))
    }
}

/// The acknowledgement a segment makes; one without ACK repeats the last.
#[inline]
fn acknowledged(tcp: &TcpHeader, receiver: &TcpSide) -> u32 {
    // Some stacks send RST with ACK set and nothing acknowledged.
    if !tcp.flags.ack() || (tcp.flags.rst() && tcp.ack == 0) { receiver.end } else { tcp.ack }
}

#[cfg(test)]
mod tests;
