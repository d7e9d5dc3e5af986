//! The steps at which a fault around the daemon ends a path: another firewall, or a name that the sender cannot look up.

use std::net::IpAddr;

use overlay_control::api::{Problem, TraceOutcome, TraceStep};
use overlay_dataplane::{Tables, Tuple};
use overlay_wire::gossip::TracedPacket;

use super::Tracer;

impl Tracer {
    /// The step of a container that calls a name and gets no answer from DNS. Its engine knows the containers beside it.
    pub(super) fn lookup_step(&self, called: &str, packet: &TracedPacket) -> Option<TraceStep> {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        let is_name = called.parse::<IpAddr>().is_err();
        if !is_name || !tables.is_own_container(packet.src) || tables.is_own_container(packet.dst) {
            return None;
        }

        let blocked = self.firewalls.latest.load();
        let closed = blocked.names.as_ref().map(|closure| closure.problem.clone());
        let problem = closed.or_else(|| self.engine_requests.name_problem(packet.src))?;
        Some(self.stop("name", format!("{}: {}", problem.what, problem.why), problem))
    }

    /// The step of a packet between a container and the TUN that a forward chain drops.
    pub(super) fn firewall_step(&self, tuple: &Tuple, tables: &Tables) -> Option<TraceStep> {
        let blocked = self.firewalls.latest.load();
        let problem = if tuple.dst.is_ipv4() { &blocked.forwarded_v4 } else { &blocked.forwarded_v6 }.clone()?;

        let has_container = tables.is_own_container(tuple.src) || tables.is_own_container(tuple.dst);
        has_container.then(|| self.stop("firewall", problem.what.clone(), problem))
    }

    fn stop(&self, step: &str, text: String, problem: Problem) -> TraceStep {
        TraceStep { permit: Some(problem.next), ..self.own_step(step, TraceOutcome::Dropped, text) }
    }
}
