//! The parts of `policy test` that need the tracer: it sees through a service's address, and asks another host about its own ports.

use std::net::SocketAddr;

use overlay_control::api::{PolicyTest, PolicyTestResult, PolicyTestVerdict, TraceOutcome};
use overlay_dataplane::{EndClass, FlowTuple, PartyKind};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::gossip::TracedPacket;
use overlay_wire::policy::FilterAction;

use super::PacketTracer;
use super::kernel::DROPPED_AT_BORDER;
use super::mesh::tuple_of;
use super::sender::SenderKind;
use crate::requests::policy::OwnPortOutcome;

fn packet_of(test: &PolicyTest) -> TracedPacket {
    let (src_port, dst_port) = (test.source_port.unwrap_or(0), test.port.unwrap_or(0));
    let tuple = FlowTuple { src: test.from, dst: test.to, protocol: test.protocol, src_port, dst_port };
    let size = overlay_dataplane::trace::smallest(&tuple);
    TracedPacket { protocol: test.protocol, src: test.from, dst: test.to, src_port, dst_port, size, may_fragment: true }
}

impl PacketTracer {
    /// The instance to which a call to a service's address leads. Rules see that instead.
    pub(crate) fn instance_behind(&self, test: &PolicyTest) -> Option<SocketAddr> {
        let is_virtual = self.packet_path.shared.services.load().is_virtual(test.to);
        let is_translated_here = self.owner(test.from) == Some(PrefixOwner::Local);
        let (_, instance) = self.backend_step(&packet_of(test)).filter(|_| is_virtual && is_translated_here)?;
        instance.filter(|instance| instance.ip() != test.from)
    }

    /// Like [`Self::at_own_port`], and also for this host's own calls to its published ports.
    pub(crate) async fn at_any_own_port(&self, called: &FlowTuple) -> Option<OwnPortOutcome> {
        if !self.is_own(called.src) || !self.is_own(called.dst) {
            return self.at_own_port(called).await;
        }
        let target = self.published_target(called).await?;
        let is_near = self.packet_path.shared.snapshot.load().tables.is_own_container(target.ip());
        let keeps_source = is_near && !called.dst.is_loopback() && called.dst.is_ipv4() == target.is_ipv4();
        let src = if keeps_source { called.dst } else { self.own_prefix_address(1, target.ip())? };
        Some(OwnPortOutcome::Redirected(FlowTuple { src, dst: target.ip(), dst_port: target.port(), ..*called }))
    }

    /// Corrects a verdict of this host's filter, where something before or behind it refuses the call.
    pub(crate) async fn complete_verdict(&self, test: &PolicyTest, result: &mut PolicyTestResult) {
        let tables = &self.packet_path.shared.snapshot.load_full().tables;
        // That is how the filter sees a call to a published port.
        let is_target =
            tables.policy.published_ports(test.to).any(|port| port == (test.protocol, test.port.unwrap_or(0)));
        let is_inward = self.sender(test.from) == SenderKind::Outside && tables.in_pool(test.to) && !is_target;
        if result.verdict == PolicyTestVerdict::Allow
            && is_inward
            && !tables.is_node
            && !self.may_enter(test.from).await
        {
            (result.verdict, result.rule) = (PolicyTestVerdict::Deny, None);
            DROPPED_AT_BORDER.clone_into(&mut result.reason);
            result.steps.push(format!("guard: {DROPPED_AT_BORDER}"));
            result.checks.clear();
        }
        self.ask_called_host(test, result).await;
    }

    /// Completes the verdict on a call to another host, which alone knows its open ports, and its addresses in its networks.
    async fn ask_called_host(&self, test: &PolicyTest, result: &mut PolicyTestResult) {
        let packet = packet_of(test);
        let snapshot = self.packet_path.shared.snapshot.load_full();
        let is_call = result.verdict == PolicyTestVerdict::Allow
            && matches!(snapshot.tables.party(test.to).kind, PartyKind::Host | PartyKind::Network)
            && self.owner(test.from) == Some(PrefixOwner::Local);
        let Some(PrefixOwner::Member(host)) = self.target_owner(&packet).filter(|_| is_call) else { return };

        let (steps, missing) = self.ask_part(host, &packet).await;
        result.steps.extend(missing.map(|why| format!("policy: {why}")));
        let Some(refusal) = steps.last().filter(|step| step.outcome == TraceOutcome::Denied) else { return };

        // The answer does not say whether the sender is told.
        let there = snapshot.tables.policy.decide(&tuple_of(&packet), EndClass::Member, EndClass::Host);
        let is_told = there.action == FilterAction::Reject;
        result.verdict = if is_told { PolicyTestVerdict::Reject } else { PolicyTestVerdict::Deny };
        result.rule = None;
        result.reason = format!("on {}: {}", refusal.host, refusal.text);
        result.steps.push(format!("policy: {}", result.reason));
        result.checks.clear();
    }
}
