//! Follows a flow by its packets: the bytes passed, and whether it has opened or ended.

use std::sync::atomic::Ordering;

use overlay_wire::packet::{Headers, SctpHeader};

use super::flows::{NatFlow, NatPhase, is_connection};
use super::opening::FlowTime;
use crate::conntrack::sctp::{ends_association, is_associated};

/// One end of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FlowSide {
    Client = 0,
    Backend = 1,
}

/// Counts a packet's bytes and checks them against the rate limit.
#[inline]
pub(super) fn passes(flow: &mut NatFlow, headers: &Headers, from: FlowSide, now_ms: u64) -> bool {
    let bytes = u64::from(headers.total_len);
    if !flow.frontend.volume.take(bytes, flow.bytes_per_sec, now_ms) {
        flow.frontend.counts.limited.fetch_add(1, Ordering::Relaxed);
        return false;
    }
    flow.frontend.counts.bytes[from as usize].fetch_add(bytes, Ordering::Relaxed);
    flow.bytes[from as usize] += bytes;
    true
}

/// Updates the flow from a client's packet.
#[inline]
pub(super) fn note_client(flow: &mut NatFlow, headers: &Headers) {
    if let Some(sctp) = headers.sctp() {
        return note_chunk(flow, sctp, FlowSide::Client);
    }
    let Some(tcp) = headers.tcp() else { return };
    if tcp.flags.ack() {
        flow.expects[FlowSide::Client as usize] = tcp.ack;
        // Only a client that received the backend's SYN knows its sequence number. Data may have followed it.
        flow.unacknowledged.take_if(|syn| (1..=u32::from(u16::MAX)).contains(&tcp.ack.wrapping_sub(*syn)));
    }
    if tcp.flags.rst() && flow.is_challenged && flow.phase == NatPhase::Opening {
        // This ends the earlier connection at the backend (RFC 9293, section 3.5.1), and the SYN comes again. It has to keep these
        // ends: the next SNAT port is likely in TIME-WAIT too, and a client repeats only its first SYN without delay.
        flow.is_unsent = true;
    } else if tcp.flags.rst() {
        flow.set_phase(NatPhase::Closing);
    } else if tcp.flags.fin() {
        flow.fins |= 1;
        if flow.fins == 3 {
            flow.set_phase(NatPhase::Closing);
        }
    }
}

/// Updates the flow from a backend's packet. Returns whether the packet opened it.
#[inline]
pub(super) fn note_backend(flow: &mut NatFlow, headers: &Headers, now: FlowTime) -> bool {
    if let Some(sctp) = headers.sctp() {
        return note_backend_chunk(flow, sctp, now);
    }
    let was_opening = flow.phase == NatPhase::Opening;
    let tcp = headers.tcp();
    if let Some(tcp) = tcp.filter(|tcp| tcp.flags.ack()) {
        flow.expects[FlowSide::Backend as usize] = tcp.ack;
    }
    if tcp.is_some_and(|tcp| tcp.flags.rst()) {
        flow.set_phase(NatPhase::Closing);
        return false;
    }
    // Only once: a backend may ignore resets in TIME-WAIT (RFC 1337), and then the flow must end to get other ends.
    if was_opening && !flow.is_challenged && tcp.is_some_and(|tcp| !tcp.flags.syn()) {
        flow.is_challenged = true;
        return false;
    }
    if flow.is_outside
        && (was_opening || flow.unacknowledged.is_some())
        && let Some(tcp) = tcp.filter(|tcp| was_opening || tcp.flags.syn())
    {
        flow.unacknowledged = Some(tcp.seq);
    }
    if was_opening {
        note_answer(flow, now);
    }
    if tcp.is_some_and(|tcp| tcp.flags.fin()) {
        flow.fins |= 2;
        if flow.fins == 3 {
            flow.set_phase(NatPhase::Closing);
        }
    }
    was_opening
}

/// Leaves the opening phase at the backend's first answer.
fn note_answer(flow: &mut NatFlow, now: FlowTime) {
    flow.set_phase(NatPhase::Open);
    flow.syn = None;
    flow.tried = Vec::new();
    flow.state.note_answer(flow.client.ip());
    if is_connection(flow.protocol) {
        let us = now.at.saturating_duration_since(flow.opened).as_micros().try_into().unwrap_or(u32::MAX);
        flow.state.note_latency(us, now.ms);
        flow.frontend.counts.note_connect(us);
    }
}

/// Notes an SCTP packet's tag, and the end of the association.
fn note_chunk(flow: &mut NatFlow, sctp: &SctpHeader, from: FlowSide) {
    if ends_association(&mut flow.expects, sctp, from as usize) {
        flow.fins = if sctp.chunk == SctpHeader::ABORT { 0 } else { 3 };
        flow.set_phase(NatPhase::Closing);
    }
}

/// A backend keeps no state for an INIT, so the association is open only once it has accepted the cookie.
fn note_backend_chunk(flow: &mut NatFlow, sctp: &SctpHeader, now: FlowTime) -> bool {
    note_chunk(flow, sctp, FlowSide::Backend);
    if flow.phase == NatPhase::Opening {
        note_answer(flow, now);
        flow.unacknowledged = Some(0);
    }
    flow.unacknowledged.take_if(|_| is_associated(sctp)).is_some()
}
