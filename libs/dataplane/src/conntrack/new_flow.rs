//! Decides packets that match no flow, and creates the flows that the filter allows.
//!
//! A connection normally begins with its handshake. A packet from the middle of one is *picked up* only shortly after a
//! start, at an egress gateway, or on an additional path of an SCTP association. All of this runs under the shard's lock.

use overlay_wire::packet::SctpHeader;
use overlay_wire::policy::FilterAction;

use super::entry::{FlowEntry, ProtocolState, Tick};
use super::key::FlowKey;
use super::sctp::{SctpState, SctpTrack, is_associated};
use super::shard::ConntrackShard;
use super::tcp::{FlowDirection, TcpState, TcpTrack};
use super::{
    Conntrack, ConntrackPacket, FlowAdmission, Observers, UpperLayer, ask_filter, is_provisional, original_ends,
};
use crate::note::{DecisionRecorder, PacketStage};
use crate::path::PathExit;
use crate::policy::RuleLog;
use crate::policy::pod_policy::FlowAge;
use crate::reason::DropReason;

impl Conntrack {
    /// Decides a packet that belongs to no flow: asks the filter, and tracks the flow if it may pass.
    #[cold]
    #[expect(clippy::too_many_arguments, reason = "all of it is at hand where it is called")]
    pub(super) fn open_flow<R: DecisionRecorder>(
        &self,
        shard: &mut ConntrackShard,
        observers: Observers<'_, R>,
        key: &FlowKey,
        hash: u64,
        layer: &UpperLayer<'_>,
        packet: &ConntrackPacket<'_>,
        now: Tick,
    ) -> FlowAdmission {
        let Observers { log, recorder } = observers;
        let payload_len = packet.headers.payload_len() as u32;
        let tables = packet.tables;

        // The notes may still describe a flow that this packet has just ended.
        recorder.note(|notes| {
            notes.flow = None;
            notes.decision = None;
        });

        let is_mid_stream = matches!(layer, UpperLayer::Tcp(tcp) if !tcp.flags.syn())
            || matches!(layer, UpperLayer::Sctp(sctp) if !sctp.is_init());
        let age = if is_mid_stream { FlowAge::Established } else { FlowAge::New };

        let mut direction = FlowDirection::Original;
        let track = match layer {
            UpperLayer::Tcp(tcp) if tcp.flags.syn() && !tcp.flags.ack() => {
                ProtocolState::Tcp(TcpTrack::open(tcp, payload_len))
            }
            UpperLayer::Tcp(tcp) => {
                // A gateway takes over connections at any time. Their own host has tracked them from the start.
                let is_too_late = self.is_pickup_over(now) && !packet.is_at_gateway();
                if tcp.flags.rst() || tcp.flags.syn() || is_too_late {
                    return FlowAdmission::Drop(DropReason::TcpNoFlow);
                }

                direction = match guess_direction(recorder, key, packet, DropReason::TcpNoFlow) {
                    Ok(direction) => direction,
                    Err(admission) => return admission,
                };
                ProtocolState::Tcp(TcpTrack::pick_up(tcp, payload_len, direction))
            }
            UpperLayer::Sctp(sctp) if sctp.is_init() => ProtocolState::Sctp(SctpTrack::new(SctpState::Opening)),
            UpperLayer::Sctp(sctp) => {
                if !is_associated(sctp) || (self.is_pickup_over(now) && !is_additional_path(sctp, key, packet)) {
                    return FlowAdmission::Drop(DropReason::SctpNoFlow);
                }

                direction = match guess_direction(recorder, key, packet, DropReason::SctpNoFlow) {
                    Ok(direction) => direction,
                    Err(admission) => return admission,
                };
                ProtocolState::Sctp(SctpTrack::new(SctpState::Established))
            }
            UpperLayer::EchoReply => return FlowAdmission::Drop(DropReason::IcmpNoFlow),
            UpperLayer::EchoRequest => ProtocolState::Echo,
            UpperLayer::Udp => ProtocolState::Udp,
            UpperLayer::Other => ProtocolState::Other,
        };

        // A packet is taken for a reply only if `guess_direction` has found that the filter allows its flow.
        if direction == FlowDirection::Original
            && let Err(admission) = check_filter(log, recorder, key, packet, age, now)
        {
            return admission;
        }

        recorder.note(|notes| notes.reached = PacketStage::Table);
        let original = if direction == FlowDirection::Original { *key } else { key.reversed() };
        let source = original.source();
        if !self.source_quotas.allows(source) && !self.make_space_for(shard, source, packet, now) {
            return FlowAdmission::Drop(DropReason::SourceShare);
        }

        let peer = packet.peer.map_or(u32::MAX, |peer| peer.0);
        let mut entry = FlowEntry::new(original, track, now, tables.revision, peer);
        if direction == FlowDirection::Reply {
            entry.replied = true;
        }
        entry.is_carried = packet.path.leg.is_some();
        entry.assured = is_mid_stream;
        if let ProtocolState::Tcp(track) = &mut entry.track {
            entry.assured = track.state == TcpState::Established;
            // The windows cannot be followed if a fragment hides the segment's length, or at a gateway: the connection
            // may go through another gateway for a while, and come back.
            if packet.headers.is_partial() || packet.is_at_gateway() {
                track.set_liberal();
            }
        }
        entry.count(direction, packet.segments, packet.headers.total_len.into());

        match shard.insert(entry, hash, now, &self.source_quotas) {
            Some(_) => FlowAdmission::Pass,
            None => FlowAdmission::Drop(DropReason::ConntrackFull),
        }
    }

    /// Tries to make space for a source that has used up the ordinary quota, if necessary by evicting one of its own
    /// flows. Returns whether it may open another.
    #[inline]
    fn make_space_for(
        &self,
        shard: &mut ConntrackShard,
        source: [u64; 2],
        packet: &ConntrackPacket<'_>,
        now: Tick,
    ) -> bool {
        let tables = packet.tables;
        if tables.proxies.contains(&packet.headers.src) && self.source_quotas.allows_proxy(source) {
            return true;
        }

        let mut has_evicted = shard.evict_idle_from(source, now, &self.source_quotas);
        // A gateway address stands for many clients, and one that floods must not lock the others out.
        if !has_evicted && tables.is_gateway_address(packet.headers.src) {
            has_evicted = shard.remove_unconnected_from(source, &self.source_quotas);
        }
        has_evicted && self.source_quotas.allows(source)
    }
}

/// Asks the filter about a packet in the original direction of a new flow, and logs the decision unless it is only traced.
#[inline]
fn check_filter<R: DecisionRecorder>(
    log: &mut RuleLog,
    recorder: &mut R,
    key: &FlowKey,
    packet: &ConntrackPacket<'_>,
    age: FlowAge,
    now: Tick,
) -> Result<(), FlowAdmission> {
    let tables = packet.tables;
    let tuple = key.tuple();
    let decision = ask_filter(packet, &tuple, FlowDirection::Original, age);

    recorder.note(|notes| {
        notes.reached = PacketStage::Policy;
        notes.decision = Some(decision);
    });
    if R::IS_REAL {
        tables.policy.record(&tuple, decision, log);
        let ends = original_ends(FlowDirection::Original, packet.path);
        log.flow_events.note(&tables.policy, &tuple, (decision, ends), packet.now);
    }

    if let Some(end) = decision.missing() {
        return Err(FlowAdmission::PendingLabels(end.address_in(&tuple)));
    }
    match decision.action {
        FilterAction::Allow => {
            // The peer will need the source's labels to decide the same flow.
            if R::IS_REAL
                && tables.policy.peer_may_need_labels()
                && let PathExit::Peer(peer) = packet.path.exit
            {
                log.introductions.note(tuple.src, peer, tables.revision);
            }
            Ok(())
        }
        // A sender that gets no reply retries, and by then this host will have heard from the other members.
        FilterAction::Reject if is_provisional(tables, &tuple, decision, now) => {
            Err(FlowAdmission::Drop(decision.drop_reason()))
        }
        FilterAction::Deny => Err(FlowAdmission::Drop(decision.drop_reason())),
        FilterAction::Reject => Err(FlowAdmission::Reject(decision.drop_reason())),
    }
}

/// Whether a packet may begin an additional path of a multi-homed association. The filter must allow both directions, or the
/// far end of an association that a policy has cut could open it again.
fn is_additional_path(sctp: &SctpHeader, key: &FlowKey, packet: &ConntrackPacket<'_>) -> bool {
    sctp.chunk == SctpHeader::HEARTBEAT
        && ask_filter(packet, &key.tuple(), FlowDirection::Original, FlowAge::New).allows()
        && ask_filter(packet, &key.reversed().tuple(), FlowDirection::Reply, FlowAge::New).allows()
}

/// Guesses the direction of a packet from the middle of an unknown connection. If the filter allows neither direction,
/// the packet waits for missing labels or is dropped as `no_flow`.
fn guess_direction<R: DecisionRecorder>(
    recorder: &mut R,
    key: &FlowKey,
    packet: &ConntrackPacket<'_>,
    no_flow: DropReason,
) -> Result<FlowDirection, FlowAdmission> {
    let tuple = key.tuple();
    let forward = ask_filter(packet, &tuple, FlowDirection::Original, FlowAge::Established);
    let backward = ask_filter(packet, &tuple.reversed(), FlowDirection::Reply, FlowAge::Established);

    // If the rules allow both directions, guess from the ports who opened the connection: the server has the lower one.
    // Later rules are checked against that direction. Only a container opens a connection through an egress gateway.
    let is_reply = !packet.is_egress() && backward.allows() && (tuple.src_port < tuple.dst_port || !forward.allows());
    let is_original = forward.allows() && !is_reply;
    recorder.note(|notes| notes.decision = Some(if is_original { forward } else { backward }));
    if is_original {
        return Ok(FlowDirection::Original);
    }
    if is_reply {
        return Ok(FlowDirection::Reply);
    }

    let unlabelled = match (forward.missing(), backward.missing()) {
        (Some(end), _) => end.address_in(&tuple),
        (None, Some(end)) => end.address_in(&tuple.reversed()),
        (None, None) => return Err(FlowAdmission::Drop(no_flow)),
    };
    recorder.note(|notes| notes.reached = PacketStage::Policy);
    Err(FlowAdmission::PendingLabels(unlabelled))
}
