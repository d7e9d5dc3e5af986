//! The step of a container's query to this host's DNS server or service API. No default of the policy closes those.

use overlay_control::api::{TraceOutcome, TraceStep};
use overlay_plumbing::lease::{Lease, LeaseState};
use overlay_plumbing::ports::listeners;
use overlay_plumbing::ports::table::NAMES_PORT;
use overlay_wire::gossip::TracedPacket;

use super::PacketTracer;
use super::mesh::tuple_of;
use super::sender::SenderKind;
use crate::requests::policy::OwnPortOutcome;

impl PacketTracer {
    /// Ends the path of a peer's packet to one of those servers. The kernel redirects only the DNS queries of spokes there.
    pub(super) async fn stop_peer_packet(&self, packet: &TracedPacket, steps: &mut [TraceStep]) {
        let is_to_host = self.host_info.addresses.contains(&packet.dst);
        let Some(last) = steps.last_mut().filter(|step| is_to_host && step.outcome == TraceOutcome::Pass) else {
            return;
        };
        let TracedPacket { dst, dst_port, protocol, .. } = *packet;
        let is_closed = self.plumbing.read(move |plumber| {
            let server = plumber
                .servers()
                .iter()
                .find(|server| server.asked == dst_port && server.protocol.number() == protocol);
            server.is_some_and(|server| {
                plumber.published().iter().all(|port| port.host_port != dst_port)
                    && listeners::find(&listeners::listeners(server.protocol), Some(dst), dst.is_ipv4(), dst_port)
                        .is_none()
            })
        });
        if !is_closed.await.unwrap_or_default() {
            return;
        }

        let is_query = dst_port == NAMES_PORT;
        if is_query && self.sender(packet.src) == SenderKind::Spoke {
            last.text = "to this host's DNS server".to_owned();
        } else {
            last.permit = self.announcement_advice(packet.src).filter(|_| is_query);
            last.outcome = TraceOutcome::Dropped;
            last.text =
                "nothing listens there: at this port the daemon answers only this host and its containers".to_owned();
        }
    }

    /// `None` for any other packet.
    pub(super) async fn own_server_step(&self, packet: &TracedPacket, leases: &[Lease]) -> Option<TraceStep> {
        let is_sender = |lease: &Lease| lease.state == LeaseState::Committed && lease.addresses.contains(&packet.src);
        if !leases.iter().any(is_sender) {
            return None;
        }
        let called = tuple_of(packet);
        match self.at_own_port(&called).await? {
            OwnPortOutcome::Served(text) => Some(self.own_step("delivery", TraceOutcome::Pass, text.to_owned())),
            OwnPortOutcome::Refused(refusal) => {
                Some(self.refusal_step(&called, (called.dst, called.dst_port).into(), refusal))
            }
            OwnPortOutcome::Redirected(_) => None,
        }
    }
}
