//! ICMP in the flow table. An echo exchange is a flow of its own. An error belongs to the flow of the packet that it
//! quotes, and neither creates a flow nor prolongs one.

use overlay_wire::icmp::{QuotedPacket, QuotedTransport};

use super::entry::ProtocolState;
use super::key::FlowKey;
use super::tcp::FlowDirection;
use super::{Conntrack, ConntrackPacket, FlowAdmission, flow_note, recheck};
use crate::note::{DecisionRecorder, PacketStage};
use crate::reason::DropReason;

const UNRELATED: FlowAdmission = FlowAdmission::Drop(DropReason::IcmpUnrelated);

impl Conntrack {
    /// Decides an ICMP error by the packet it quotes, which must have been sent by the error's receiver in a live flow.
    pub(crate) fn icmp_error<R: DecisionRecorder>(
        &self,
        recorder: &mut R,
        packet: &ConntrackPacket<'_>,
        bytes: &[u8],
    ) -> FlowAdmission {
        recorder.note(|notes| notes.reached = PacketStage::Flow);

        let Some(quote) = QuotedPacket::parse(bytes, packet.headers) else { return UNRELATED };
        if quote.src != packet.headers.dst {
            return UNRELATED;
        }
        let Some(key) = quoted_key(&quote) else { return UNRELATED };

        let now = self.tick(packet.now);
        let hash = key.symmetric_hash(&self.secret);
        let mut shard = self.shards[self.shard_of(hash)].lock();
        let Some((handle, quoted_direction)) = shard.find(&key, hash) else { return UNRELATED };
        let Some(entry) = shard.get(handle).filter(|entry| entry.expires > now) else { return UNRELATED };

        // The error travels in the opposite direction to the packet it quotes.
        let error_direction = quoted_direction.opposite();
        recorder.note(|notes| notes.flow = Some(flow_note(entry, error_direction)));
        if entry.revision != packet.tables.revision {
            match recheck(entry, error_direction, recorder, packet, now) {
                Ok(()) => {}
                // Errors do not wait for labels.
                Err(FlowAdmission::PendingLabels(_)) => return FlowAdmission::Drop(DropReason::IdentityUnknown),
                Err(admission) => {
                    self.end_denied(&mut shard, handle, now);
                    return admission;
                }
            }
        }

        if let Some(slot) = self.offload_slot(entry) {
            entry.load_windows(slot);
        }

        // A forged error may quote a direction in which nothing was sent, or a sequence number that was not.
        let has_sent = quoted_direction == FlowDirection::Original || entry.replied;
        let is_plausible = match (&entry.track, &quote.transport) {
            (ProtocolState::Tcp(track), QuotedTransport::Tcp { seq, .. }) => track.quotes(*seq, quoted_direction),
            _ => true,
        };
        if !has_sent || !is_plausible {
            return UNRELATED;
        }

        match entry.count_icmp_error(now) {
            Ok(()) => FlowAdmission::Pass,
            Err(reason) => FlowAdmission::Drop(reason),
        }
    }
}

/// The source and destination "port" of an echo message; `None` for other messages. The identifier is the request's
/// source port and the reply's destination port, so that the two keys are each other's reverse.
#[inline]
pub(super) fn echo_ports(kind: u8, id: u16) -> Option<(u16, u16)> {
    match kind {
        // Echo request of ICMP and ICMPv6.
        8 | 128 => Some((id, 0)),
        // Echo reply.
        0 | 129 => Some((0, id)),
        _ => None,
    }
}

/// The key of the packet that an error quotes; `None` if that packet cannot be matched to a flow.
pub(super) fn quoted_key(quote: &QuotedPacket) -> Option<FlowKey> {
    let (src_port, dst_port) = match quote.transport {
        QuotedTransport::Tcp { src_port, dst_port, .. }
        | QuotedTransport::Udp { src_port, dst_port }
        | QuotedTransport::Sctp { src_port, dst_port } => (src_port, dst_port),
        QuotedTransport::Icmp { kind, id, .. } => echo_ports(kind, id)?,
        QuotedTransport::Other => (0, 0),
        QuotedTransport::LaterFragment => return None,
    };
    Some(FlowKey::new(quote.src, quote.dst, quote.protocol, src_port, dst_port))
}
