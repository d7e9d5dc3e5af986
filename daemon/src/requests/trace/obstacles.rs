//! The steps at which a fault around the daemon ends a path: another firewall, or a name that the sender cannot look up.

use std::net::IpAddr;

use overlay_control::api::{Problem, TraceOutcome, TraceStep};
use overlay_dataplane::{FlowTuple, PacketTables};
use overlay_wire::gossip::TracedPacket;

use super::PacketTracer;
use crate::requests::endpoints::engines::is_of_docker;

impl PacketTracer {
    /// The step of a container that calls a name and gets no answer from DNS. Its engine knows the containers beside it.
    pub(super) fn lookup_step(&self, called: &str, packet: &TracedPacket) -> Option<TraceStep> {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        let is_name = called.parse::<IpAddr>().is_err();
        if !is_name || !tables.is_own_container(packet.src) || tables.is_own_container(packet.dst) {
            return None;
        }

        // Docker's plugin passes queries on from the host, so they do not meet the firewall's rules for containers.
        let attachments = self.plumbing.local_attachments().borrow().clone();
        let (endpoint, _) = attachments.iter().find(|(_, attachment)| attachment.addresses.contains(&packet.src))?;
        let problem = if is_of_docker(endpoint) {
            self.engine_requests.name_problem()?
        } else {
            self.firewalls.latest.load().names.as_ref()?.problem.clone()
        };
        Some(self.stop("name", format!("{}: {}", problem.what, problem.why), problem))
    }

    /// The step of a packet that another firewall drops: in a device's tunnel, or between a container and the TUN.
    pub(super) fn firewall_step(&self, tuple: &FlowTuple, tables: &PacketTables) -> Option<TraceStep> {
        let blocked = self.firewalls.latest.load();
        if let Some(closure) = blocked.underlay.as_ref().filter(|_| tables.policy.device_name(tuple.src).is_some())
            && tables.spoke(tuple.src).is_some()
        {
            return Some(self.stop("firewall", closure.problem.what.clone(), closure.problem.clone()));
        }

        let problem = if tuple.dst.is_ipv4() { &blocked.forwarded_v4 } else { &blocked.forwarded_v6 }.clone()?;

        let has_container = tables.is_own_container(tuple.src) || tables.is_own_container(tuple.dst);
        has_container.then(|| self.stop("firewall", problem.what.clone(), problem))
    }

    /// The doubt about a packet from or to a Docker container of this host, while some of those are cut off.
    pub(super) fn detachment_warning(&self, packet: &TracedPacket) -> Option<String> {
        let problem = self.engine_requests.detachment()?;
        let attachments = self.plumbing.local_attachments().borrow().clone();
        let mut ends = attachments
            .iter()
            .filter(|(_, it)| it.addresses.contains(&packet.src) || it.addresses.contains(&packet.dst));
        ends.any(|(endpoint, _)| is_of_docker(endpoint))
            .then(|| format!("whether it arrives, because {}", problem.what))
    }

    fn stop(&self, step: &str, text: String, problem: Problem) -> TraceStep {
        TraceStep { permit: Some(problem.next), ..self.own_step(step, TraceOutcome::Dropped, text) }
    }
}
