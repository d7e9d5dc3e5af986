//! The step of a container's query to this host's DNS server or service API. The kernel lets those pass ahead of the policy.

use overlay_control::api::{TraceOutcome, TraceStep};
use overlay_plumbing::lease::{Lease, LeaseState};
use overlay_plumbing::ports::listeners;
use overlay_plumbing::ports::table::NAMES_PORT;
use overlay_wire::gossip::TracedPacket;

use super::Tracer;
use super::kernel::Sender;

impl Tracer {
    /// Ends the path of a peer's packet to one of those servers. The kernel leads only the DNS queries of spokes there.
    pub(super) async fn stop_stranger(&self, packet: &TracedPacket, steps: &mut [TraceStep]) {
        let is_to_host = self.host_facts.addresses.contains(&packet.dst);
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
        if is_query && self.sender(packet.src) == Sender::Spoke {
            last.text = "to this host's DNS server".to_owned();
        } else {
            last.permit = self.announcement_advice(packet.src).filter(|_| is_query);
            last.outcome = TraceOutcome::Dropped;
            last.text =
                "nothing listens there: at this port the daemon answers only this host and its containers".to_owned();
        }
    }

    /// `None` for any other packet, and for those of pods, to which network policies still apply.
    pub(super) async fn own_server_step(&self, packet: &TracedPacket, leases: &[Lease]) -> Option<TraceStep> {
        let is_sender = |lease: &Lease| lease.state == LeaseState::Committed && lease.addresses.contains(&packet.src);
        if !leases.iter().any(is_sender) || self.directory().pod_at(packet.src).is_some() {
            return None;
        }
        let servers = self.plumbing.read(|plumber| plumber.servers().to_vec()).await.ok()?;
        let asked = (packet.dst, packet.dst_port, packet.protocol);
        let server = servers.iter().find(|it| (it.address.ip(), it.asked, it.protocol.number()) == asked)?;
        let name = if server.asked == NAMES_PORT { "DNS server" } else { "service API" };
        Some(TraceStep {
            host: self.settings.config.load().node.name.clone(),
            step: "delivery".to_owned(),
            outcome: TraceOutcome::Pass,
            text: format!("to this host's {name}, which its containers reach whatever the policy says"),
            permit: None,
        })
    }
}
