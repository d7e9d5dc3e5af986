//! The advice beside a step that stops a packet.

use overlay_dataplane::{
    DecidedBy, DefaultReason, DropReason, FlowEnd, OwnerLocation, PacketStage, PacketTables, StepOutcome,
};
use overlay_wire::gossip;

use super::mesh::tuple_of;
use super::{PacketTracer, PathPart, pod_policy};

impl PacketTracer {
    /// The change that would permit the packet.
    pub(super) fn permit(
        &self,
        tables: &PacketTables,
        packet: &gossip::TracedPacket,
        stage: PacketStage,
        outcome: StepOutcome,
        by: Option<DecidedBy>,
        part: PathPart,
    ) -> Option<String> {
        let reason = outcome.reason()?;
        if let Some(advice) = self.spoke_advice(tables, packet, reason, by) {
            return Some(advice);
        }
        let gossip::TracedPacket { src, dst, .. } = *packet;
        Some(match (stage, reason) {
            (PacketStage::Policy, _) => {
                let rule = self.gossip_view.view.load().allowing_rule(tables, &tuple_of(packet));
                match by {
                    Some(DecidedBy::Labels { of, .. }) => {
                        let address = if of == FlowEnd::Source { src } else { dst };
                        format!(
                            "the labels of {address}, which its host tells when it is reached; or the rule `{rule}` in front"
                        )
                    }
                    Some(DecidedBy::Gate(direction)) => {
                        pod_policy::permitting_change(tables.policy.pod_policy()?, direction, packet).unwrap_or_else(
                            || "a running pod with that address: `kubectl get pods -A -o wide`".to_owned(),
                        )
                    }
                    Some(DecidedBy::PodLabels(of)) => {
                        pod_policy::labels_advice(tables, if of == FlowEnd::Source { src } else { dst })
                    }
                    Some(DecidedBy::Rule(place)) => {
                        format!("the rule `{rule}` in front of rule {} (`overlayctl policy apply FILE`)", place + 1)
                    }
                    Some(DecidedBy::Default(DefaultReason::Internal)) => {
                        "no rule does: an internal network has no route to the outside".to_owned()
                    }
                    Some(DecidedBy::Default(DefaultReason::HostClosed)) => {
                        format!("the rule `{rule}`, which opens the port of the host (`overlayctl policy apply FILE`)")
                    }
                    _ => format!("the rule `{rule}` (`overlayctl policy apply FILE`)"),
                }
            }
            (_, DropReason::NoOwner) => {
                format!("a container with {dst}, or a host that announces it: `overlayctl route why {dst}`")
            }
            (_, DropReason::NoGateway) => self.gateway_advice(tables, src, dst)?,
            (_, DropReason::IdentityUnknown) => {
                format!("the labels of {src}, which egress rules need: `overlayctl endpoint list` shows them")
            }
            (_, DropReason::UnknownPeer) => {
                "the peer that owns the destination is gone; `overlayctl peer list`".to_owned()
            }
            (_, DropReason::SpoofedSource | DropReason::ForeignSource) => match part {
                PathPart::Source => format!(
                    "send it from an address of this host, or from the owner of {src}: `overlayctl route why {src}`"
                ),
                PathPart::Destination(_) => {
                    format!("it has to come from the owner of {src}: `overlayctl route why {src}`")
                }
            },
            (_, DropReason::Transit) => format!("{dst} has to belong to this host: `overlayctl route why {dst}`"),
            (_, DropReason::TooBig) => match tables.owner(dst) {
                Some(OwnerLocation::Peer(peer)) => {
                    let mtu = tables.peer(peer).map_or(0, |peer| peer.inner_mtu.get());
                    format!("packets of at most {mtu} bytes, or fragmentation; docs/guide/troubleshooting.md")
                }
                _ => "smaller packets; docs/guide/troubleshooting.md".to_owned(),
            },
            (_, DropReason::RateLimit | DropReason::PacketRateLimit) => {
                "a higher limit: `overlayctl limit list`, `overlayctl limit set`".to_owned()
            }
            (_, DropReason::ConntrackFull | DropReason::SourceShare) => {
                "fewer flows, or a larger limits.conntrack_entries".to_owned()
            }
            (PacketStage::Flow, _) => "a flow that begins with its first packet; `overlayctl flow list`".to_owned(),
            _ => return None,
        })
    }
}
